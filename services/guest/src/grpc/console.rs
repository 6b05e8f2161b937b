//! ConsoleService.

use bytes::Bytes;
use quorate_client::Priority;
use quorate_daemon::status::invalid_field;
use quorate_proto::guest::v1::{self as api, console_service_server::ConsoleService};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::mpsc,
};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::{ResponseStream, Service, vmid};
use crate::{
    checks::access::Access,
    ops::console::{self, Connection, console_outcome, find_console},
};

/// Bytes of output in one response.
const CHUNK_BYTES: usize = 32 << 10;
/// Responses that wait for a slow caller; then the console is no longer read.
const CHANNEL_CAPACITY: usize = 4;

type Requests = ResponseStream<api::OpenConsoleRequest>;
type Responses = mpsc::Sender<Result<api::OpenConsoleResponse, Status>>;

impl Service {
    /// Opens the console that the first request names, and relays it in a task of its own.
    pub(crate) async fn open(
        &self,
        access: Access,
        mut requests: Requests,
    ) -> Result<ResponseStream<api::OpenConsoleResponse>, Status> {
        let first = requests.next().await.ok_or_else(|| invalid_field("vmid", "a VMID is required"))??;
        let vmid = vmid(first.vmid)?;
        let connection = find_console(&self.guests, vmid, first.console(), access).await?.open().await?;
        let opened = format!("opened the {} of guest {vmid}", console::name(first.console()));
        let guests = self.guests.clone();
        tokio::spawn(quorate_task::inherit(async move { guests.cluster_log(Priority::Info, opened).await }));

        let requests = Box::pin(tokio_stream::once(Ok(first)).chain(requests));
        let (guests, shutdown) = (self.guests.clone(), self.shutdown.clone());
        let (responses, stream) = mpsc::channel(CHANNEL_CAPACITY);
        tokio::spawn(async move {
            let ended = connection.ended.clone();
            let outcome = match shutdown.run_until_cancelled(relay(connection, requests, &responses)).await {
                Some(ClosedBy::Caller) => Ok(()),
                Some(ClosedBy::Guest) => console_outcome(&guests, vmid, &ended).await.map_err(Status::from),
                None => Err(Status::unavailable("guestd is stopping")),
            };
            if let Err(status) = outcome {
                let _ = responses.send(Err(status)).await;
            }
        });
        Ok(Box::pin(ReceiverStream::new(stream)))
    }
}

#[quorate_service_macro::service]
impl ConsoleService for Service {
    type OpenConsoleStream = ResponseStream<api::OpenConsoleResponse>;

    async fn open_console(
        &self,
        request: Request<Streaming<api::OpenConsoleRequest>>,
    ) -> Result<Response<Self::OpenConsoleStream>, Status> {
        let access = Access::of(&request);
        self.open(access, Box::pin(request.into_inner())).await.map(Response::new)
    }

    async fn check_console(
        &self,
        request: Request<api::CheckConsoleRequest>,
    ) -> Result<Response<api::CheckConsoleResponse>, Status> {
        let (access, request) = (Access::of(&request), request.into_inner());
        let vmid = vmid(request.vmid)?;
        find_console(&self.guests, vmid, request.console(), access).await?;
        quorate_task::log(format!("the {} is available", console::name(request.console())));
        Ok(Response::new(api::CheckConsoleResponse {}))
    }
}

enum ClosedBy {
    Caller,
    Guest,
}

/// Copies both directions independently, so that a guest that does not read cannot stall its own output.
async fn relay(mut connection: Connection, mut requests: Requests, responses: &Responses) -> ClosedBy {
    let Connection { reader, writer, terminal, ended, .. } = &mut connection;
    let input = async {
        while let Some(Ok(request)) = requests.next().await {
            if let Some((terminal, size)) = terminal.as_ref().zip(request.size.as_ref()) {
                terminal.resize(size);
            }
            // The output reports that the console has closed.
            let _ = writer.write_all(&request.data).await;
        }
    };
    let output = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        // A terminal reports its end as an error.
        while let Ok(read @ 1..) = reader.read(&mut buffer).await {
            let data = Bytes::copy_from_slice(&buffer[..read]);
            let _ = responses.send(Ok(api::OpenConsoleResponse { data })).await;
        }
    };
    tokio::select! {
        () = input => ClosedBy::Caller,
        () = responses.closed() => ClosedBy::Caller,
        () = output => ClosedBy::Guest,
        () = ended.cancelled() => ClosedBy::Guest,
    }
}
