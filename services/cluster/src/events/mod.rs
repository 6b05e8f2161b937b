//! The I/O around [`events_core`], which decides what is notified. It only reads the state of HA, backups and updates, so it
//! cannot delay them.
//!
//! | file | contents |
//! |---|---|
//! | `conditions.rs` | the loop of the planner, and the exchange of boards |
//! | `observe.rs` | its input: votes, HA status and findings |
//! | `jobs.rs`, `tasks.rs` | the results of scheduled backups, and of tasks |
//! | `stored.rs` | their state files |

mod conditions;
mod jobs;
mod observe;
mod stored;
mod tasks;

use std::sync::Arc;

use clusterd_health::Monitor;
use events_core::{Message, Severity, results::Settings};
use quorate_formats::{
    jobs::{DEFAULTS_FILE, NOTIFICATION_KEYS},
    syntax::key_value,
};
use quorate_proto::cluster::v1::{NotificationSeverity, SendNotificationRequest};

use crate::LocalNode;

/// Completes the notification settings of backups from `/etc/vzdump.conf`, whose faults guestd reports.
async fn add_defaults(node: &LocalNode, backups: Vec<&mut Settings>) {
    if backups.is_empty() {
        return;
    }
    let file = tokio::fs::read(node.root.as_path().join(DEFAULTS_FILE)).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&file);
    for settings in backups {
        for key in NOTIFICATION_KEYS {
            if let Some(value) = key_value::get(&text, key) {
                settings.entry(key.to_owned()).or_insert_with(|| value.to_owned());
            }
        }
    }
}

/// Sends this node's notifications until the shutdown.
pub(crate) async fn run(node: Arc<LocalNode>, monitor: Monitor) {
    tokio::join!(
        conditions::run(&node, &monitor),
        node.shutdown.run_until_cancelled(jobs::run(&node)),
        node.shutdown.run_until_cancelled(tasks::run(&node)),
    );
}

/// Queues a message.
async fn send(node: &LocalNode, message: Message) {
    let Message { severity, title, body, fields, mailto, key } = message;
    let severity = match severity {
        Severity::Info => NotificationSeverity::Info,
        Severity::Notice => NotificationSeverity::Notice,
        Severity::Warning => NotificationSeverity::Warning,
        Severity::Error => NotificationSeverity::Error,
    };
    tracing::info!(title, "sending a notification");
    let fields = fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let request =
        SendNotificationRequest { severity: severity.into(), title, message: body, fields, mailto, key };
    if let Err(status) = node.notifier.send(request).await {
        tracing::error!(reason = status.message(), "cannot queue the notification");
    }
}
