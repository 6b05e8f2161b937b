//! When the credentials and privileges of open calls are checked again.

use std::time::Duration;

use quorate_client::{ConfigStore, Event};
use quorate_formats::{
    paths::{DOMAINS_CFG, TFA_CFG, TOKEN_CFG},
    users::USER_CFG,
};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::abort::RECHECK;
use crate::auth::sessions::SESSIONS;

/// The files that determine permissions.
const FILES: [&str; 5] = [USER_CFG, TOKEN_CFG, TFA_CFG, DOMAINS_CFG, SESSIONS];
/// The shortest time between two checks of one call, which bounds the cost of a burst of changes.
const RECHECK_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Follows the changes of [`FILES`] until it is dropped.
pub(super) struct Revocations {
    changed: watch::Sender<()>,
    _task: AbortOnDropHandle<()>,
}

/// The schedule of one call's checks.
pub(super) struct Rechecks(watch::Receiver<()>);

impl Revocations {
    pub(super) fn follow(store: &ConfigStore) -> Self {
        let (changed, mut events) = (watch::Sender::new(()), store.watch(FILES));
        let sender = changed.clone();
        let task = tokio::spawn(async move {
            loop {
                if let Event::Message(batch) = events.next().await
                    && (batch.resync || !batch.changes.is_empty())
                {
                    sender.send_replace(());
                    tokio::time::sleep(RECHECK_INTERVAL_MIN).await;
                }
            }
        });
        Self { changed, _task: AbortOnDropHandle::new(task) }
    }

    /// Call it before the first check, so that no change falls between the two.
    pub(super) fn subscribe(&self) -> Rechecks {
        Rechecks(self.changed.subscribe())
    }
}

impl Rechecks {
    /// Waits for a change, but at most [`RECHECK`]: credentials also expire, and nodes are removed.
    pub(super) async fn next(&mut self) {
        if let Ok(Err(_)) = tokio::time::timeout(RECHECK, self.0.changed()).await {
            tokio::time::sleep(RECHECK).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::fake::FakeStore;
    use quorate_daemon::Root;

    use super::*;

    #[tokio::test]
    async fn a_change_of_each_file_triggers_a_check() {
        let (directory, store) = (tempfile::tempdir().unwrap(), FakeStore::default());
        let root = Root::new(directory.path());
        let _running = store.serve(&root).drop_guard();
        let revocations = Revocations::follow(&ConfigStore::local(&root));
        let Rechecks(mut changed) = revocations.subscribe();
        let mut is_triggered =
            async || tokio::time::timeout(Duration::from_secs(60), changed.changed()).await.is_ok();
        assert!(is_triggered().await, "changes before the watch may have been missed");
        for file in FILES {
            store.put(file, "x");
            assert!(is_triggered().await, "{file}");
        }
    }
}
