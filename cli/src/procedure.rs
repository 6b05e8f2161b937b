//! Follows procedures: operations that clusterd journals and runs whether or not this command keeps waiting.

use std::time::Duration;

use prost::Message;
use quorate_client::{Cursor, Event, Watch};
use quorate_daemon::client::DaemonChannel;
use quorate_proto::cluster::v1::{
    CancelProcedureRequest, ProcedureEvent, WatchProcedureRequest, WatchProcedureResponse,
    procedure_event::Level, procedure_service_client::ProcedureServiceClient,
    watch_procedure_response::Update,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};
use tonic::{Code, Response, Status, Streaming};

use crate::{
    client::Client,
    error::Error,
    output::{note, remark},
};

/// How long to keep reconnecting while clusterd or the gateway restarts, unless `--timeout` is given.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// Largest message: a result can list every file of a restore.
const MESSAGE_MAX: usize = 64 << 20;

/// Passes each event of a procedure to `on_event` and returns its result. Reconnects if the stream breaks.
///
/// # Errors
/// The procedure's error, or that of the connection if it stays broken.
pub(crate) async fn follow<M: Message + Default>(
    client: &Client,
    id: &str,
    mut on_event: impl FnMut(&ProcedureEvent),
) -> Result<M, Error> {
    let mut watch = Watch::resuming(EventCursor {
        procedures: ProcedureServiceClient::new(client.channel()).max_decoding_message_size(MESSAGE_MAX),
        request: WatchProcedureRequest { id: id.to_owned(), after_sequence: 0 },
    });
    let mut broken_since = None;
    let finished = loop {
        let status = match watch.next().await {
            Event::Connected => {
                broken_since = None;
                continue;
            }
            Event::Message(Update::Event(event)) => {
                on_event(&event);
                continue;
            }
            Event::Message(Update::Finished(procedure)) => break procedure,
            Event::Disconnected(error) => error.into_status(),
        };
        let is_final = matches!(
            status.code(),
            Code::NotFound
                | Code::PermissionDenied
                | Code::Unauthenticated
                | Code::Unimplemented
                | Code::OutOfRange
        );
        if is_final {
            return Err(status.into());
        }
        if broken_since.get_or_insert_with(Instant::now).elapsed() >= client.timeout_or(RECONNECT_TIMEOUT) {
            note(format!("procedure {id} may still be running; clusterd resumes it after a restart"));
            return Err(status.into());
        }
    };
    if let Some(error) = finished.error {
        let status = Status::with_details(Code::from(error.code), error.message, error.details);
        return Err(Error::Call(Box::new(status)));
    }
    let result = finished.result.and_then(|result| M::decode(result.value.as_slice()).ok());
    result.ok_or(Error::Incomplete("the procedure's result"))
}

/// Like [`follow`], but the first Ctrl-C cancels the procedure, and the second stops waiting for it.
///
/// # Errors
/// As for [`follow`]; [`Error::Incomplete`] after the second Ctrl-C.
pub(crate) async fn follow_or_cancel<M: Message + Default>(
    client: &Client,
    id: &str,
    on_event: impl FnMut(&ProcedureEvent),
) -> Result<M, Error> {
    let mut interrupts = signal(SignalKind::interrupt()).map_err(|error| Error::Start(error.into()))?;
    let interrupted_twice = async {
        interrupts.recv().await;
        note(format!("cancelling procedure {id}; press Ctrl-C again to stop waiting"));
        let cancel_and_wait = async {
            cancel_when_reachable(client.clone(), id.to_owned()).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            _ = interrupts.recv() => {}
            () = cancel_and_wait => {}
        }
    };
    tokio::select! {
        biased;
        () = interrupted_twice => {
            note(format!("'pvecm procedure watch {id}' shows the outcome"));
            Err(Error::Incomplete("waiting for the procedure"))
        }
        result = follow(client, id, on_event) => result,
    }
}

/// The position in a procedure's event stream.
struct EventCursor {
    procedures: ProcedureServiceClient<DaemonChannel>,
    request: WatchProcedureRequest,
}

impl Cursor for EventCursor {
    type Message = WatchProcedureResponse;
    type Item = Update;

    const CLOSED: &'static str = "the procedure's event stream ended early";

    async fn open(&mut self) -> Result<Response<Streaming<WatchProcedureResponse>>, Status> {
        self.procedures.watch_procedure(self.request.clone()).await
    }

    fn receive(&mut self, response: WatchProcedureResponse) -> Option<Update> {
        if let Some(Update::Event(event)) = &response.update {
            self.request.after_sequence = event.sequence;
        }
        response.update
    }

    fn retry_delay(&self, _was_open: bool) -> Option<Duration> {
        Some(RECONNECT_INTERVAL)
    }
}

/// Prints an event on standard error.
pub(crate) fn print_event(event: &ProcedureEvent) {
    let kind = match event.level() {
        Level::Step => "step",
        Level::Warning => "warning",
        Level::Note | Level::Unspecified => "note",
    };
    remark(kind, &event.message);
}

/// Requests cancellation, and retries while clusterd restarts.
pub(crate) async fn cancel_when_reachable(client: Client, id: String) {
    while cancel(&client, &id).await.is_err() {
        sleep(RECONNECT_INTERVAL).await;
    }
}

/// Requests cancellation; [`follow`] reports the outcome.
///
/// # Errors
/// Those of the call.
pub(crate) async fn cancel(client: &Client, id: &str) -> Result<(), Error> {
    let request = client.with_new_deadline().request(CancelProcedureRequest { id: id.to_owned() });
    ProcedureServiceClient::new(client.channel()).cancel_procedure(request).await?;
    Ok(())
}
