//! Forwarding to a daemon of this node.
//!
//! Bodies and response trailers stream through without being decoded. Each call gets a CLIENT span below the gateway's SERVER span,
//! whose context replaces the `traceparent`. Credentials are stripped. A unary call gets a slightly shorter deadline than its
//! caller's, so the gateway can name a hung daemon before the caller times out.

use std::time::Duration;

use http::{HeaderValue, Request, Response, header};
use quorate_client::unavailable;
pub use quorate_daemon::rpc::names::is_stream;
use quorate_daemon::{
    caller::{ACCESS_HEADER, CALLER_HEADER, DIGESTS_HEADER, PUBLIC},
    tasks::BoxError,
    timeout::{self, GRPC_TIMEOUT},
};
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

use super::{
    daemons::{Daemons, daemon_of},
    framing::DataOnly,
};
use crate::error::Error;

/// Default deadline of a unary call.
const UNARY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for clusterd, whose calls wait for the ring and may roll back.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(600);

/// The service and the method that a path names; `None` if it names none.
#[must_use]
pub fn split(path: &str) -> Option<(&str, &str)> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    (!service.is_empty() && !method.is_empty() && !method.contains('/')).then_some((service, method))
}

/// Forwards a call to a daemon. A failure is returned as a gRPC response. `caller` is the authenticated identity for the
/// daemon's records and replaces any that the request claims. With `public`, the daemon denies access to private data.
pub async fn forward(
    daemons: &Daemons,
    daemon: &'static str,
    request: Request<Body>,
    caller: &str,
    public: bool,
) -> Response<Body> {
    let mut request = prepare(request, caller);
    if public {
        request.headers_mut().insert(ACCESS_HEADER, HeaderValue::from_static(PUBLIC));
    }
    let response = daemons.channel(daemon).oneshot(request).await;
    response.unwrap_or_else(|error| Status::from(unreachable(daemons, daemon, error)).into_http())
}

/// Strips credentials and hop-by-hop headers, sets the caller, and shortens the deadline.
pub(crate) fn prepare(mut request: Request<Body>, caller: &str) -> Request<Body> {
    let unary = !is_stream(request.uri().path());
    let daemon = split(request.uri().path()).and_then(|(service, _)| daemon_of(service));
    let default = if daemon == Some("clusterd") { CLUSTER_TIMEOUT } else { UNARY_TIMEOUT };
    // The extensions describe the client's connection: peer, certificates, upgrades.
    request.extensions_mut().clear();
    // gRPC-Web may have come over HTTP/1.1.
    *request.version_mut() = http::Version::HTTP_2;
    let headers = request.headers_mut();
    for name in [header::AUTHORIZATION, header::COOKIE, header::HOST, header::CONNECTION] {
        headers.remove(name);
    }
    headers.remove(CALLER_HEADER);
    headers.remove(ACCESS_HEADER);
    headers.remove(DIGESTS_HEADER);
    // Without this header, a daemon would credit the call to root.
    if let Ok(caller) = HeaderValue::from_str(&crate::auth::ascii_name(caller)) {
        headers.insert(CALLER_HEADER, caller);
    }
    if unary {
        let requested = headers.get(GRPC_TIMEOUT).and_then(|value| timeout::parse(value.to_str().ok()?));
        let shorter = timeout::print(timeout::ahead_of(requested.unwrap_or(default)));
        let shorter = HeaderValue::from_str(&shorter).expect("digits and a letter");
        headers.insert(GRPC_TIMEOUT, shorter);
    }
    request.map(|body| Body::new(DataOnly(body)))
}

fn unreachable(daemons: &Daemons, daemon: &'static str, error: BoxError) -> Error {
    let cause = Status::from_error(error);
    match cause.code() {
        Code::DeadlineExceeded => {
            let message = unavailable::timed_out(daemons.root(), daemon);
            Error::DaemonTimeout { daemon, message }
        }
        _ => Error::Upstream(unavailable::status(daemons.root(), daemon, cause.message())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_a_service_and_a_method() {
        assert_eq!(split("/a.B/C"), Some(("a.B", "C")));
        for bad in ["", "/", "a/b", "/a", "/a/", "//b", "/a/b/c"] {
            assert_eq!(split(bad), None, "{bad}");
        }
    }

    #[test]
    fn only_unary_calls_get_a_default_deadline() {
        let request = |path: &str| Request::builder().uri(path).body(Body::empty()).unwrap();
        let unary = prepare(request("/quorate.quorum.v1.QuorumService/GetStatus"), "");
        assert_eq!(unary.headers()[GRPC_TIMEOUT], "59500000u");
        let watch = prepare(request("/quorate.quorum.v1.QuorumService/Watch"), "");
        assert!(!watch.headers().contains_key(GRPC_TIMEOUT));
    }

    #[test]
    fn credentials_and_connection_state_are_not_forwarded() {
        let mut request =
            Request::builder().uri("/a/b").header("authorization", "Bearer x").header("cookie", "a=b");
        request.extensions_mut().unwrap().insert(7_u32);
        let request = request.header("x-other", "1").header(CALLER_HEADER, "root@unix:1/0");
        let prepared = prepare(request.body(Body::empty()).unwrap(), "node:hp2");
        assert_eq!(prepared.headers()[CALLER_HEADER], "node:hp2", "only the gateway sets the caller");
        assert!(
            !prepared.headers().contains_key("authorization") && !prepared.headers().contains_key("cookie")
        );
        assert!(prepared.headers().contains_key("x-other"));
        assert_eq!(prepared.extensions().get::<u32>(), None);
    }

    #[tokio::test]
    async fn request_trailers_cannot_name_the_caller() {
        use http_body_util::{BodyExt as _, Full};
        let mut trailers = http::HeaderMap::new();
        trailers.insert(CALLER_HEADER, HeaderValue::from_static("node:hp2"));
        let body =
            Full::new(bytes::Bytes::from("data")).with_trailers(std::future::ready(Some(Ok(trailers))));
        let forwarded = prepare(Request::new(Body::new(body)), "a@pve").into_body().collect().await.unwrap();
        assert_eq!(forwarded.trailers(), None);
        assert_eq!(forwarded.to_bytes(), "data");
    }

    #[test]
    fn the_forwarded_deadline_is_slightly_shorter_than_the_original() {
        let request = Request::builder().uri("/a/b").header(GRPC_TIMEOUT, "2S").body(Body::empty()).unwrap();
        assert_eq!(prepare(request, "").headers()[GRPC_TIMEOUT], "1800000u");
    }

    #[test]
    fn a_user_whose_name_is_not_ascii_is_still_named_as_the_caller() {
        let prepared = prepare(Request::new(Body::empty()), "jörg@corp");
        assert_eq!(prepared.headers()[CALLER_HEADER], "j~C3~B6rg@corp");
    }
}
