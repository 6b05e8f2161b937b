//! The cluster lock of a storage: the directory `priv/lock/storage-ID` of the config store, as in Proxmox VE.
//!
//! Only one node can create the directory. Another node can break the lock once it has seen it unchanged for 120 s, which is
//! longer than [`quorate_storage::LOCK_VALIDITY`], so a holder never has to refresh it.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use prost_types::Timestamp;
use quorate_client::{ConfigStore, Error as StoreError, ErrorKind};
use quorate_daemon::client::deadline;
use quorate_proto::config::v1::{MkdirRequest, TouchRequest};
use quorate_storage::{ClusterLock, Error};
use tokio::{
    runtime::Handle,
    sync::OwnedMutexGuard,
    time::{Instant, sleep, timeout_at},
};

const DIRECTORY: &str = "priv/lock";
/// How long a caller waits for one holder of the lock.
const WAIT_MAX: Duration = Duration::from_secs(45);
/// Deadline of one write. It is part of the margin between the lock's validity and its expiry.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attempts while another node holds the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The locks of all storages.
#[derive(Debug)]
pub(super) struct StorageLocks {
    store: ConfigStore,
    /// The threads of this daemon queue here, so that at most one competes with other nodes.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

/// A lock that is held. It must be dropped off the runtime's thread.
struct Held {
    store: ConfigStore,
    runtime: Handle,
    path: String,
    /// Of the directory. A lock that was broken and taken by another node has a different one.
    version: u64,
    _turn: OwnedMutexGuard<()>,
}

/// The deadline of a caller that waits for a lock.
struct Wait {
    patience: Duration,
    end: Instant,
    /// The version of the lock when the deadline was set.
    seen: Option<u64>,
}

impl Wait {
    /// Sets a new deadline, unless the lock still has the same holder.
    fn renew(&mut self, path: &str, version: Option<u64>) -> Result<(), String> {
        if version.is_some() && version == self.seen {
            return Err(format!(
                "its cluster lock /etc/pve/{path} has been held for {} s; retry. The lock of a failed node expires after 120 s",
                self.patience.as_secs()
            ));
        }
        (self.end, self.seen) = (Instant::now() + self.patience, version);
        Ok(())
    }
}

fn unavailable(error: StoreError) -> String {
    format!("cannot take its cluster lock: {}", error.message())
}

impl StorageLocks {
    pub(super) fn new(store: ConfigStore) -> Arc<Self> {
        Arc::new(Self { store, turns: Mutex::default() })
    }

    /// Fails once the lock has had one holder for `patience`. A long queue that advances is no failure.
    async fn wait_for(&self, storage: &str, patience: Duration) -> Result<Held, String> {
        let path = format!("{DIRECTORY}/storage-{storage}");
        let queue = {
            let mut turns = self.turns.lock();
            turns.entry(storage.to_owned()).or_default().clone()
        };
        let mut wait = Wait { patience, end: Instant::now() + patience, seen: self.version(&path).await? };
        // One future keeps the caller's place in the queue.
        let mut queued = pin!(queue.lock_owned());
        let turn = loop {
            match timeout_at(wait.end, &mut queued).await {
                Ok(turn) => break turn,
                Err(_) => wait.renew(&path, self.version(&path).await?)?,
            }
        };
        loop {
            if let Some(version) = self.try_take(&path).await.map_err(unavailable)? {
                return Ok(Held {
                    store: self.store.clone(),
                    runtime: Handle::current(),
                    path,
                    version,
                    _turn: turn,
                });
            }
            if Instant::now() >= wait.end {
                wait.renew(&path, self.version(&path).await?)?;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// The version of a lock in this node's replica, which differs for each holder; `None` if it is free.
    async fn version(&self, path: &str) -> Result<Option<u64>, String> {
        let locks = self.store.list(DIRECTORY).await.map_err(unavailable)?;
        Ok(locks.iter().find(|entry| entry.path == path).map(|entry| entry.version))
    }

    /// The version of the lock; `None` if another node holds it.
    async fn try_take(&self, path: &str) -> Result<Option<u64>, StoreError> {
        self.store.ensure_dir(DIRECTORY).await?;
        let mut client = self.store.config_client();
        let create = MkdirRequest { path: path.to_owned(), ..MkdirRequest::default() };
        match client.mkdir(deadline(create, WRITE_TIMEOUT)).await.map_err(StoreError::from) {
            Ok(created) => return Ok(Some(created.into_inner().entry.unwrap_or_default().version)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        let touch = |modified| {
            deadline(
                TouchRequest { path: path.to_owned(), modified, ..TouchRequest::default() },
                WRITE_TIMEOUT,
            )
        };
        // Only the holding node can refresh a lock. This one was then left by a crash or by a write that timed out.
        if let Ok(refreshed) = client.touch(touch(None)).await {
            return Ok(Some(refreshed.into_inner().version));
        }
        // Time 0 breaks the lock if it has expired. The call fails either way.
        let _ = client.touch(touch(Some(Timestamp::default()))).await;
        Ok(None)
    }
}

impl ClusterLock for StorageLocks {
    fn acquire(&self, storage: &str) -> Result<Box<dyn Send>, Error> {
        match Handle::current().block_on(self.wait_for(storage, WAIT_MAX)) {
            Ok(held) => Ok(Box::new(held)),
            Err(reason) => Err(Error::Unusable { storage: storage.to_owned(), reason }),
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Err(error) = self.runtime.block_on(self.store.delete(&self.path, Some(self.version))) {
            tracing::warn!(path = self.path, %error, "cannot release a storage's cluster lock; it will expire");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        time::Duration,
    };

    use futures_util::future::join_all;
    use quorate_storage::ClusterLock as _;

    use crate::{
        blocking,
        testing::{FakeStore, storages},
    };

    #[tokio::test]
    async fn one_thread_of_one_node_holds_the_lock_and_none_without_quorum() {
        static IS_HELD: AtomicBool = AtomicBool::new(false);
        let configd = FakeStore::default();
        let nodes = [storages("hp1", &configd), storages("hp2", &configd)];
        let holders = nodes.iter().cycle().take(6).map(|(_, storages)| {
            let (storages, runtime) = (storages.clone(), tokio::runtime::Handle::current());
            blocking(move || {
                let _held = storages.locks.acquire("san").unwrap();
                assert!(!IS_HELD.swap(true, Ordering::SeqCst));
                // A round trip, during which the others try.
                assert_eq!(
                    runtime.block_on(storages.node.store.names("priv/lock")).unwrap(),
                    ["storage-san"]
                );
                IS_HELD.store(false, Ordering::SeqCst);
            })
        });
        join_all(holders).await;
        assert!(nodes[0].1.node.store.names("priv/lock").await.unwrap().is_empty());

        configd.set_quorate(false);
        let lock = nodes[0].1.locks.clone();
        let error = blocking(move || lock.acquire("san").map(drop)).await.unwrap_err().to_string();
        assert!(error.contains("'san'") && error.contains("cannot take its cluster lock"), "{error}");
    }

    #[tokio::test]
    async fn a_queue_that_advances_outlasts_the_deadline_and_one_that_is_stuck_does_not() {
        let configd = FakeStore::default();
        let (_root, storages) = storages("hp1", &configd);
        let (locks, patience) = (&storages.locks, Duration::from_secs(2));
        let holders = (0..25).map(|_| async move {
            let held = locks.wait_for("san", patience).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
            blocking(move || drop(held)).await;
        });
        join_all(holders).await;

        let held = locks.wait_for("san", patience).await.unwrap();
        let error = locks.wait_for("san", Duration::from_millis(50)).await.map(drop).unwrap_err();
        blocking(move || drop(held)).await;
        assert!(error.contains("has been held"), "{error}");
    }
}
