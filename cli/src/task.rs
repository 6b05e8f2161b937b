//! Follows the log of a task, also across a restart of a gateway.

use std::time::{Duration, Instant};

use quorate_daemon::client::DaemonChannel;
use quorate_proto::task::v1::{
    LogLine, Task, TaskState, WatchTaskRequest, task_service_client::TaskServiceClient,
};
use tonic::{Code, Status};

use crate::client::Client;

/// Largest response, in bytes.
const RESPONSE_MAX: usize = 64 << 20;
/// How long [`watch`] keeps reconnecting after its stream broke.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// The client of the task service.
pub(crate) fn tasks(client: &Client) -> TaskServiceClient<DaemonChannel> {
    TaskServiceClient::new(client.channel()).max_decoding_message_size(RESPONSE_MAX)
}

/// Passes each line of a task's log to `on_line`, and returns the task once it has ended. The first attempt to connect is
/// repeated only if the task `is_known` to exist.
pub(crate) async fn watch<E: From<Status>>(
    client: &Client,
    mut request: WatchTaskRequest,
    is_known: bool,
    mut on_line: impl FnMut(&LogLine) -> Result<(), E>,
) -> Result<Task, E> {
    let (mut may_retry, mut broken_since) = (is_known, None);
    loop {
        let failure = match tasks(client).watch_task(request.clone()).await {
            Ok(mut stream) => loop {
                may_retry = true;
                let update = match stream.get_mut().message().await {
                    Ok(Some(update)) => update,
                    Ok(None) => break Status::unavailable("the stream ended before the task"),
                    Err(status) => break status,
                };
                broken_since = None;
                for line in &update.lines {
                    request.start = line.number;
                    on_line(line)?;
                }
                let has_ended =
                    |task: &Task| matches!(task.state(), TaskState::Succeeded | TaskState::Failed);
                if let Some(task) = update.task.filter(has_ended) {
                    return Ok(task);
                }
            },
            Err(status) => status,
        };
        let is_final = !may_retry || matches!(failure.code(), Code::NotFound | Code::InvalidArgument);
        if is_final || broken_since.get_or_insert_with(Instant::now).elapsed() > RECONNECT_TIMEOUT {
            return Err(failure.into());
        }
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
}
