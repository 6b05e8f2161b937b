//! Following a migration to its end, also over a lost connection: the migration goes on without its watchers.

use std::time::{Duration, Instant};

use quorate_client::{Cursor, Event as WatchEvent, Watch};
use quorate_daemon::client::DaemonChannel;
use quorate_proto::migration::v1::{
    Ended, MigrateResponse, WatchRequest, WatchResponse, migrate_response::Event,
    migration_service_client::MigrationServiceClient,
};
use quorate_types::Reason;
use serde::Serialize;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Code, Response, Status, Streaming};

use super::progress::Display;
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, warn_all},
};

/// How long to keep reconnecting after the stream of a migration broke.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// The events of a migration that this command has started.
pub(super) type Events<'a> = &'a mut (dyn Stream<Item = Result<MigrateResponse, Status>> + Send + Unpin);

/// What is told, as `-o json` prints it: one document per line. Numbers: [`super::progress`].
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Line {
    Message { message: String },
    Ended { moved: bool, downtime_ms: u64, duration_ms: u64, memory_transferred: u64, problems: Vec<String> },
}

/// The migration to watch: at first any of the guest, then the one that the responses name.
struct MigrationCursor {
    migrations: MigrationServiceClient<DaemonChannel>,
    request: WatchRequest,
}

impl MigrationCursor {
    fn identify(&mut self, response: &MigrateResponse) {
        self.request.migration_id.clone_from(&response.migration_id);
        self.request.source.clone_from(&response.source);
    }

    fn is_identified(&self) -> bool {
        !self.request.migration_id.is_empty()
    }
}

impl Cursor for MigrationCursor {
    type Message = WatchResponse;
    type Item = MigrateResponse;

    async fn open(&mut self) -> Result<Response<Streaming<WatchResponse>>, Status> {
        self.migrations.watch(self.request.clone()).await
    }

    fn receive(&mut self, response: WatchResponse) -> Option<MigrateResponse> {
        response.told.inspect(|response| self.identify(response))
    }

    /// A broken stream is reopened at once, because only the latest event is replayed.
    fn retry_delay(&self, was_open: bool) -> Option<Duration> {
        Some(if was_open { Duration::ZERO } else { RECONNECT_INTERVAL })
    }
}

/// Prints the events of a guest's migration until it ends.
pub(super) async fn follow(
    client: &Client,
    vmid: u32,
    started: Option<Events<'_>>,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let mut display = Display::new(!out.is_json());
    let request = WatchRequest { vmid, ..WatchRequest::default() };
    let mut cursor = MigrationCursor { migrations: client.migrations(), request };
    let mut broken_since = None;
    if let Some(responses) = started {
        loop {
            let response = match responses.try_next().await {
                Ok(Some(response)) if response.queued_for_ha.is_some() => return Ok(()),
                Ok(Some(response)) => response,
                // Before the first response it is unknown whether a migration has started.
                Err(status) if !cursor.is_identified() => return Err(status.into()),
                Ok(None) | Err(_) => break,
            };
            cursor.identify(&response);
            if print(response.event, &mut display, out)? {
                return Ok(());
            }
        }
        display.clear();
        broken_since = Some(Instant::now());
    }

    let mut is_identified = cursor.is_identified();
    let mut watch = Watch::resuming(cursor);
    loop {
        match watch.next().await {
            WatchEvent::Connected => broken_since = None,
            WatchEvent::Message(response) => {
                is_identified = !response.migration_id.is_empty();
                if print(response.event, &mut display, out)? {
                    return Ok(());
                }
            }
            WatchEvent::Disconnected(error) => {
                let status = error.into_status();
                match broken_since {
                    None if !is_identified && !is_remote_unavailable(&status) => return Err(status.into()),
                    None => {
                        display.clear();
                        broken_since = Some(Instant::now());
                    }
                    Some(since) if status.code() == Code::NotFound || since.elapsed() > RECONNECT_TIMEOUT => {
                        return Err(lost_track(&status).into());
                    }
                    Some(_) => {}
                }
            }
        }
    }
}

/// Prints an event. Returns whether it is the last one.
fn print(event: Option<Event>, display: &mut Display, out: &mut Output<'_>) -> Result<bool, Error> {
    match event {
        Some(Event::Message(message)) => {
            display.clear();
            out.line(&Line::Message { message: message.clone() }, || message)?;
        }
        Some(Event::Progress(progress)) => display.progress(&progress, out)?,
        Some(Event::Ended(ended)) => {
            display.clear();
            return report_result(ended, out).map(|()| true);
        }
        None => {}
    }
    Ok(false)
}

/// Whether a daemon behind the gateway is unreachable, perhaps while it restarts. An unreachable gateway is reported at once.
fn is_remote_unavailable(status: &Status) -> bool {
    status.code() == Code::Unavailable && std::error::Error::source(status).is_none()
}

fn lost_track(cause: &Status) -> Status {
    let message = format!(
        "lost track of the migration ({}); 'qm migrations' shows whether it is still running, and 'pvecm guests' \
         shows which node owns the guest",
        cause.message()
    );
    quorate_daemon::status::plain(Code::Unavailable, Reason::MigrationOutOfSight, message)
}

fn report_result(ended: Ended, out: &mut Output<'_>) -> Result<(), Error> {
    if !ended.moved {
        let message = format!("{}; the guest remains on the source node", ended.message);
        return Err(quorate_daemon::status::error_named(Code::Aborted, &ended.reason, message).into());
    }
    let text = format!(
        "migration finished in {} ms (downtime {} ms, {} MiB of memory transferred)",
        ended.duration_ms,
        ended.downtime_ms,
        ended.memory_transferred >> 20
    );
    warn_all(&ended.problems);
    let is_clean = ended.problems.is_empty();
    let line = Line::Ended {
        moved: true,
        downtime_ms: ended.downtime_ms,
        duration_ms: ended.duration_ms,
        memory_transferred: ended.memory_transferred,
        problems: ended.problems,
    };
    out.line(&line, || text)?;
    Exit::Failed.unless(is_clean)
}
