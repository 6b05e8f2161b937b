//! The user and the task of the running code. Outside a task, logging does nothing and the user is root.

use quorate_client::{ConfigStore, Priority};
use quorate_daemon::{
    caller,
    client::{DEADLINE, deadline},
};
use quorate_proto::config::v1::AppendLogRequest;
use tokio::task::futures::TaskLocalFuture;
use tokio_util::sync::CancellationToken;
use tonic::Request;

use crate::{Origin, ROOT, SeenGuests, Task};

#[derive(Clone)]
struct Scope {
    user: String,
    task: Option<Task>,
}

tokio::task_local! {
    static SCOPE: Scope;
}

/// The user is also the author of the future's writes to the config store.
fn scoped<F: Future>(
    user: String,
    task: Option<Task>,
    future: F,
) -> TaskLocalFuture<String, TaskLocalFuture<Scope, F>> {
    caller::as_author(user.clone(), SCOPE.scope(Scope { user, task }, future))
}

impl Task {
    /// Runs a future as part of this task.
    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        scoped(self.upid().user.clone(), Some(self.clone()), future)
    }
}

/// Runs a future in the name of a user, outside any task.
pub fn as_user<F: Future>(user: String, future: F) -> impl Future<Output = F::Output> {
    scoped(user, None, future)
}

/// Carries the current user, task and [`SeenGuests`] into a future that is about to be spawned.
pub fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    SeenGuests::current().scope(scoped(user(), current(), future))
}

/// The current task.
#[must_use]
pub fn current() -> Option<Task> {
    SCOPE.try_with(|scope| scope.task.clone()).ok().flatten()
}

/// The user for whom the running code works.
#[must_use]
pub fn user() -> String {
    SCOPE.try_with(|scope| scope.user.clone()).unwrap_or_else(|_| ROOT.to_owned())
}

/// Names the current user in a request to another daemon.
pub fn on_behalf<T>(request: Request<T>) -> Request<T> {
    Origin { user: user(), is_async: false }.apply(request)
}

/// [`Task::log`] for the current task.
pub fn log(text: impl AsRef<str>) {
    current().inspect(|task| task.log(text.as_ref()));
}

/// [`Task::warn`] for the current task.
pub fn warn(text: impl AsRef<str>) {
    current().inspect(|task| task.warn(text.as_ref()));
}

/// [`Task::progress`] for the current task.
pub fn progress(done_bytes: u64, total_bytes: u64) {
    current().inspect(|task| task.progress(done_bytes, total_bytes));
}

/// [`Task::accept`] for the current task.
pub fn accept() {
    current().inspect(Task::accept);
}

/// [`Task::cancellation`] for the current task; outside one, a new token.
#[must_use]
pub fn cancellation() -> CancellationToken {
    current().map(|task| task.cancellation()).unwrap_or_default()
}

/// Appends to the cluster log as the current user. Best effort: a failure is only logged locally.
pub async fn cluster_log(store: &ConfigStore, tag: &str, priority: Priority, message: String) {
    let (tag, pid, priority) = (tag.to_owned(), std::process::id(), priority as u32);
    let entry = AppendLogRequest { user: user(), tag, pid, priority, message };
    if let Err(status) = store.status_client().append_log(deadline(entry, DEADLINE)).await {
        tracing::warn!(reason = status.message(), "cannot append to the cluster log");
    }
}
