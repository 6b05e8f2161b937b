//! Following a migration to its end, also over a lost connection: the migration goes on without its watchers.

use std::{
    io,
    time::{Duration, Instant},
};

use quorate_proto::migration::v1::{
    Ended, MigrateResponse, WatchRequest, WatchResponse, migrate_response::Event,
};
use quorate_types::Reason;
use serde::Serialize;
use tonic::{Code, Status, Streaming};

use super::progress::Display;
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{self, Output},
};

/// How long a migration that was lost out of sight is looked for.
const LOST: Duration = Duration::from_secs(30);
/// Between two attempts to find it.
const AGAIN: Duration = Duration::from_millis(500);

/// What is told, as `-o json` prints it: one document per line. Numbers: [`super::progress`].
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Line {
    Message { message: String },
    Ended { moved: bool, downtime_ms: u64, duration_ms: u64, memory_transferred: u64, problems: Vec<String> },
}

/// The source of migration events.
pub(super) enum EventStream {
    /// The response stream of `Migrate`.
    First(Streaming<MigrateResponse>),
    /// The response stream of `Watch`.
    Later(Streaming<WatchResponse>),
}

impl EventStream {
    async fn next(&mut self) -> Result<Option<MigrateResponse>, Status> {
        match self {
            Self::First(stream) => stream.message().await,
            Self::Later(stream) => Ok(stream.message().await?.and_then(|answer| answer.told)),
        }
    }
}

/// How following ended, if not well.
enum Failed {
    Output(io::Error),
    Call(Status),
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

impl From<Status> for Failed {
    fn from(status: Status) -> Self {
        Self::Call(status)
    }
}

/// Prints what happens until the end.
pub(super) async fn follow(
    client: &Client,
    vmid: u32,
    events: EventStream,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let followed = to_the_end(client, vmid, events, out).await;
    followed.map_err(|failed| match failed {
        Failed::Output(error) => error.into(),
        Failed::Call(status) => client.failure()(status),
    })
}

async fn to_the_end(
    client: &Client,
    vmid: u32,
    mut events: EventStream,
    out: &mut Output<'_>,
) -> Result<Exit, Failed> {
    let mut display = Display::new(!out.is_json());
    let mut known = WatchRequest { vmid, ..WatchRequest::default() };
    loop {
        let told = match events.next().await {
            Ok(Some(told)) => told,
            // Before the first word nobody knows whether there is a migration; but who only watches may ask again.
            Err(status)
                if known.migration_id.is_empty()
                    && !(matches!(events, EventStream::Later(_)) && is_remote_unavailable(&status)) =>
            {
                return Err(status.into());
            }
            Ok(None) | Err(_) => {
                display.clear();
                events = reconnect(client, &known).await?;
                continue;
            }
        };
        (known.migration_id, known.source) = (told.migration_id, told.source);
        match told.event {
            Some(Event::Message(message)) => {
                display.clear();
                out.line(&Line::Message { message: message.clone() }, || message)?;
            }
            Some(Event::Progress(progress)) => display.progress(&progress, out)?,
            Some(Event::Ended(ended)) => {
                display.clear();
                return report_result(ended, out);
            }
            None => {}
        }
    }
}

/// Whether another node's daemon cannot be reached: it may be starting again. That of this node is told at once.
pub(super) fn is_remote_unavailable(status: &Status) -> bool {
    status.code() == Code::Unavailable && std::error::Error::source(status).is_none()
}

/// Looks for a migration that goes on, or has ended meanwhile.
pub(super) async fn reconnect(client: &Client, known: &WatchRequest) -> Result<EventStream, Status> {
    let begun = Instant::now();
    loop {
        let failed = match client.migrations().watch(known.clone()).await {
            Ok(answer) => return Ok(EventStream::Later(answer.into_inner())),
            Err(status) => status,
        };
        if failed.code() == Code::NotFound || begun.elapsed() > LOST {
            let lost = format!(
                "lost track of the migration ({}); 'qm migrations' shows whether it is still running, and 'pvecm guests' \
                 shows which node owns the guest",
                failed.message()
            );
            return Err(quorate_daemon::status::plain(Code::Unavailable, Reason::MigrationOutOfSight, lost));
        }
        tokio::time::sleep(AGAIN).await;
    }
}

fn report_result(ended: Ended, out: &mut Output<'_>) -> Result<Exit, Failed> {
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
    for problem in &ended.problems {
        output::remark("warning", problem);
    }
    let exit = if ended.problems.is_empty() { Exit::Success } else { Exit::Failed };
    let line = Line::Ended {
        moved: true,
        downtime_ms: ended.downtime_ms,
        duration_ms: ended.duration_ms,
        memory_transferred: ended.memory_transferred,
        problems: ended.problems,
    };
    out.line(&line, || text)?;
    Ok(exit)
}
