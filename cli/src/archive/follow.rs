//! Following what works on a machine for long, to its end. Ctrl-C takes it back.

use quorate_proto::guest::v1::{CancelTaskRequest, TaskEvent, TaskProgress, task_event::Event};
use serde::Serialize;
use tonic::Streaming;

use crate::{
    client::Client,
    error::Error,
    output::{Output, warn},
};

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

/// Decides when Ctrl-C is passed on.
#[derive(Default)]
struct Cancellation {
    is_requested: bool,
    /// The guest's task is known to be this command's.
    has_task: bool,
    is_sent: bool,
}

impl Cancellation {
    /// `true` at most once.
    fn take_due(&mut self) -> bool {
        self.is_requested && self.has_task && !std::mem::replace(&mut self.is_sent, true)
    }
}

/// Prints a line of a task's log.
pub(crate) fn print_message(message: &str, out: &mut Output<'_>) -> Result<(), Error> {
    match warning(message) {
        Some(text) => warn(text),
        None => out.line(&Line::Message { message }, || format!("INFO: {message}"))?,
    }
    Ok(())
}

/// Prints what happens until the end, which `read` tells from events. `vmid` is the machine whose task it is.
pub(crate) async fn follow<T, E>(
    client: &Client,
    vmid: u32,
    mut answers: Streaming<T>,
    read: impl Fn(T) -> (Option<TaskEvent>, Option<E>),
    out: &mut Output<'_>,
) -> Result<E, Error> {
    follow_with(client, vmid, &mut answers, None, read, out).await
}

/// Like [`follow`]. With `proves_task`, the guest's task may be another caller's, so Ctrl-C takes effect only once a response has
/// shown that it is this one's.
pub(crate) async fn follow_with<T, E>(
    client: &Client,
    vmid: u32,
    answers: &mut Streaming<T>,
    proves_task: Option<fn(&T) -> bool>,
    read: impl Fn(T) -> (Option<TaskEvent>, Option<E>),
    out: &mut Output<'_>,
) -> Result<E, Error> {
    let mut told = 0;
    let mut cancellation = Cancellation { has_task: proves_task.is_none(), ..Cancellation::default() };
    loop {
        if cancellation.take_due() {
            cancel(client, vmid).await?;
        }
        let answer = tokio::select! {
            answer = answers.message() => answer?,
            _ = tokio::signal::ctrl_c() => {
                // Whoever is in a hurry need not see the end.
                if std::mem::replace(&mut cancellation.is_requested, true) {
                    return Err(Error::Incomplete("the task"));
                }
                continue;
            }
        };
        let Some(answer) = answer else { return Err(Error::Incomplete("the task")) };
        cancellation.has_task |= proves_task.is_some_and(|proves| proves(&answer));
        let (event, end) = read(answer);
        if let Some(end) = end {
            return Ok(end);
        }
        match event.and_then(|event| event.event) {
            Some(Event::Message(message)) => print_message(&message, out)?,
            Some(Event::Progress(progress)) => tell(&progress, &mut told, out)?,
            None => {}
        }
    }
}

/// The text of a message that is a warning.
pub(super) fn warning(message: &str) -> Option<&str> {
    message.strip_prefix("WARN: ")
}

async fn cancel(client: &Client, vmid: u32) -> Result<(), Error> {
    let request = client.with_new_deadline().request(CancelTaskRequest { vmid });
    client.archives().cancel_task(request).await?;
    Ok(())
}

/// Prints the progress, as text only if it has advanced by a step since the percentage in `told`.
pub(crate) fn tell(progress: &TaskProgress, told: &mut u64, out: &mut Output<'_>) -> Result<(), Error> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_task_of_this_command_is_cancelled_and_only_once() {
        assert!(!Cancellation { has_task: true, ..Cancellation::default() }.take_due());
        let mut cancellation = Cancellation { is_requested: true, ..Cancellation::default() };
        assert!(!cancellation.take_due());
        cancellation.has_task = true;
        assert_eq!([cancellation.take_due(), cancellation.take_due()], [true, false]);
    }
}
