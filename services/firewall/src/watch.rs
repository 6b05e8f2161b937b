//! The tasks that notify the driver of changes in the config store and of the quorum.

use quorate_client::{ConfigStore, Event, Watch};
use quorate_daemon::{Root, client::daemon_channel};
use quorate_formats::paths::{DATACENTER_CFG, GuestPath};
use quorate_proto::config::v1::{Change, EntryKind};
use tokio_util::sync::CancellationToken;

use crate::{
    driver::Signals,
    files::{COROSYNC_CONF, is_relevant},
};

/// Signals changes of the files that the rules depend on, until shutdown.
pub(crate) async fn store(root: Root, signals: Signals, shutdown: CancellationToken) {
    let mut watch = ConfigStore::local(&root).watch(["firewall", "nodes", COROSYNC_CONF, DATACENTER_CFG]);
    while let Some(event) = shutdown.run_until_cancelled(watch.next()).await {
        match event {
            // The driver's last read may have failed while configd was down.
            Event::Connected => signals.changed.notify_one(),
            Event::Message(batch) => {
                if batch.resync || batch.changes.iter().any(|change| needs_full_read(&signals, change)) {
                    signals.changed.notify_one();
                }
            }
            Event::Disconnected(error) => {
                tracing::debug!(reason = error.message(), "cannot watch the config store; retrying");
            }
        }
    }
}

/// Whether the driver must list all files again. A changed guest config is queued for it instead, if the queue has room.
fn needs_full_read(signals: &Signals, change: &Change) -> bool {
    let Some(entry) = &change.entry else { return false };
    let is_queued = |path: &str| {
        GuestPath::parse(path).is_some() && signals.guest_changed.try_send(path.to_owned()).is_ok()
    };
    let is_pending = |path: &str| is_relevant(&signals.node, path) && !is_queued(path);
    // A change of a directory may affect the files below it.
    let is_parent = |path: &str| {
        entry.kind() == EntryKind::Directory && (path.starts_with("nodes") || path.starts_with("firewall"))
    };
    [&entry.path, &change.old_path].into_iter().any(|path| is_pending(path) || is_parent(path))
}

/// Publishes whether this node is quorate, until shutdown.
pub(crate) async fn quorum(root: Root, signals: Signals, shutdown: CancellationToken) {
    let mut watch = Watch::quorum(daemon_channel(&root, "quorumd"));
    while let Some(event) = shutdown.run_until_cancelled(watch.next()).await {
        // A restart of quorumd is not evidence against the rules, so a disconnection keeps the last value.
        let Event::Message(status) = event else { continue };
        // A standalone node has no quorum to lose.
        let is_quorate = (status.node_id != 0).then_some(status.quorate);
        signals.quorate.send_if_modified(|known| std::mem::replace(known, is_quorate) != is_quorate);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_proto::config::v1::Entry;
    use tokio::sync::{mpsc, watch};

    use super::*;

    const OLD: &str = "nodes/hp2/qemu-server/100.conf";
    const NEW: &str = "nodes/hp1/qemu-server/100.conf";

    fn signals(capacity: usize) -> (Signals, mpsc::Receiver<String>) {
        let (guest_changed, queue) = mpsc::channel(capacity);
        let (quorate, is_stale) = (watch::Sender::new(None), watch::Sender::new(false));
        (Signals { node: "hp1".into(), changed: Arc::default(), guest_changed, quorate, is_stale }, queue)
    }

    fn change(kind: EntryKind, path: &str, old_path: &str) -> Change {
        let entry = Entry { path: path.to_owned(), kind: kind.into(), ..Entry::default() };
        Change { entry: Some(entry), old_path: old_path.to_owned(), ..Change::default() }
    }

    #[test]
    fn a_moved_guest_config_is_queued_with_both_paths() {
        let (signals, mut queue) = signals(2);
        assert!(!needs_full_read(&signals, &change(EntryKind::File, NEW, OLD)));
        assert_eq!([queue.try_recv().unwrap(), queue.try_recv().unwrap()], [NEW, OLD]);
    }

    #[test]
    fn a_change_that_does_not_fit_into_the_queue_causes_a_full_read() {
        let (signals, _queue) = signals(1);
        assert!(needs_full_read(&signals, &change(EntryKind::File, NEW, OLD)));
        assert!(needs_full_read(&signals, &change(EntryKind::File, NEW, "")));
    }

    #[test]
    fn rule_files_and_directories_cause_a_full_read() {
        let (signals, queue) = signals(2);
        assert!(needs_full_read(&signals, &change(EntryKind::File, "firewall/100.fw", "")));
        assert!(needs_full_read(&signals, &change(EntryKind::Directory, "nodes/hp3", "nodes/hp2")));
        assert!(queue.is_empty());
    }
}
