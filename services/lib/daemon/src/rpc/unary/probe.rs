//! Detects a hung server while reads wait for it. All of a client's reads share one probe, so that they do not add to an overload.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::Request;
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::watch, time::sleep};
use tonic::Status;

use super::body::complete;
use crate::{
    client::Http2,
    rpc::local::PING_INTERVAL,
    trace_context::{BACKGROUND, TRACEPARENT},
};

/// How long a read waits before the server is probed.
const DELAY: Duration = Duration::from_millis(250);

/// Publishes the failure of a check to the waiting reads.
type Failure = watch::Sender<Option<Status>>;

/// Holds a sender while its task runs.
#[derive(Default, Clone)]
pub(super) struct Probe(Arc<Mutex<Option<Failure>>>);

impl Probe {
    /// Starts or joins the periodic health checks on `http2`, which pings while one is open. Returns once a check gets no response.
    pub(super) async fn failure(&self, http2: Http2, runtime: &Handle) -> Status {
        sleep(DELAY).await;
        let start = || {
            runtime.spawn(self.clone().run(http2));
            Failure::new(None)
        };
        let mut failure = self.0.lock().get_or_insert_with(start).subscribe();
        let status = failure.wait_for(Option::is_some).await.ok().and_then(|status| status.clone());
        status.unwrap_or_else(|| Status::unavailable("the health check was aborted"))
    }

    /// Ends after a failure, or when no read waits.
    async fn run(self, http2: Http2) {
        loop {
            if let Err(status) = check(http2.clone()).await {
                if let Some(failure) = self.0.lock().take() {
                    failure.send_replace(Some(status));
                }
                return;
            }
            sleep(PING_INTERVAL).await;
            if self.0.lock().take_if(|failure| failure.is_closed()).is_some() {
                return;
            }
        }
    }
}

async fn check(http2: Http2) -> Result<(), Status> {
    /// The gRPC frame of an empty message.
    const EMPTY: &[u8] = &[0; 5];
    let request = Request::post("/grpc.health.v1.Health/Check")
        .header(http::header::CONTENT_TYPE, "application/grpc")
        .header(TRACEPARENT, BACKGROUND)
        .body(complete(Bytes::from_static(EMPTY), http::HeaderMap::new()))
        .expect("a valid path and valid headers");
    http2.call(request).await.map(drop).map_err(Status::from_error)
}
