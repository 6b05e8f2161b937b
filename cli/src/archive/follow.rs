//! Following what works on a machine for long, to its end. Ctrl-C takes it back.

use std::io;

use quorate_proto::guest::v1::{CancelTaskRequest, TaskEvent, TaskProgress, task_event::Event};
use serde::Serialize;
use tonic::{Status, Streaming};

use crate::{client::Client, error::Error, output::Output};

/// Between two lines that say how far it is, in percent.
const STEP: u64 = 10;
const GIB: f64 = 1_073_741_824.0;

/// What is told, as `-o json` prints it: one document per line.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Line<'a> {
    Message { message: &'a str },
    Progress { done_bytes: u64, total_bytes: u64, data_bytes: u64 },
}

/// Prints what happens until the end, which `read` tells from events. `vmid` is the machine whose task it is.
pub(crate) async fn follow<T, E>(
    client: &Client,
    vmid: u32,
    mut answers: Streaming<T>,
    read: impl Fn(T) -> (Option<TaskEvent>, Option<E>),
    out: &mut Output<'_>,
) -> Result<E, Error> {
    let mut told = 0;
    let mut asked = false;
    loop {
        let answer = tokio::select! {
            answer = answers.message() => answer.map_err(client.failure())?,
            _ = tokio::signal::ctrl_c() => {
                // Whoever is in a hurry need not see the end.
                if std::mem::replace(&mut asked, true) {
                    return Err(Error::Incomplete("the task"));
                }
                cancel(client, vmid).await.map_err(client.failure())?;
                continue;
            }
        };
        let Some(answer) = answer else { return Err(Error::Incomplete("the task")) };
        let (event, end) = read(answer);
        if let Some(end) = end {
            return Ok(end);
        }
        match event.and_then(|event| event.event) {
            Some(Event::Message(message)) => {
                out.line(&Line::Message { message: &message }, || format!("INFO: {message}"))?
            }
            Some(Event::Progress(progress)) => tell(&progress, &mut told, out)?,
            None => {}
        }
    }
}

async fn cancel(client: &Client, vmid: u32) -> Result<(), Status> {
    let request = client.with_new_deadline().request(CancelTaskRequest { vmid });
    client.archives().cancel_task(request).await.map(drop)
}

fn tell(progress: &TaskProgress, told: &mut u64, out: &mut Output<'_>) -> io::Result<()> {
    let TaskProgress { done_bytes, total_bytes, data_bytes } = *progress;
    let percent = done_bytes.saturating_mul(100).checked_div(total_bytes).unwrap_or(0);
    if percent < *told + STEP && !out.is_json() {
        return Ok(());
    }
    *told = percent;
    let gib = |bytes: u64| bytes as f64 / GIB;
    out.line(&Line::Progress { done_bytes, total_bytes, data_bytes }, || {
        format!(
            "INFO: {percent:>3}% ({:.1} GiB of {:.1} GiB), {:.1} GiB of data",
            gib(done_bytes),
            gib(total_bytes),
            gib(data_bytes)
        )
    })
}
