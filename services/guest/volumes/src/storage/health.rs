//! Whether each storage is online: for status requests, metrics and the cluster log.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::storage::Storage as Entry;
use quorate_proto::guest::v1::Storage;
use quorate_storage::Space;
use tokio_util::sync::CancellationToken;

use super::{gate::DEADLINE, online::location};
use crate::{Error, Storages};

/// How long a listing waits for the storages. A slower one is listed with the result of its previous probe.
const LISTING_TIMEOUT: Duration = Duration::from_millis(450);
/// The pause between two probes of an idle storage.
const INTERVAL: Duration = Duration::from_secs(10);
/// The pause before `storage.cfg` is read again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Storages {
    /// The storages of `storage.cfg` as this node sees them, by name. Does not wait for a slow or hung one.
    pub async fn storages(&self) -> Result<Vec<Storage>, Error> {
        let config = self.storage_config().await?;
        let mut storages =
            join_all(config.all().iter().map(|entry| self.describe(entry, LISTING_TIMEOUT))).await;
        storages.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(storages)
    }

    /// One storage as it is now. Waits until it responds or counts as hung.
    pub async fn storage_status(&self, name: &str) -> Result<Storage, Error> {
        Ok(self.describe(&self.storage_entry(name).await?, DEADLINE).await)
    }

    async fn describe(&self, entry: &Entry, limit: Duration) -> Storage {
        let health = match self.gate(entry).await {
            Ok(gate) => gate.health(limit).await,
            Err(Error::StorageUnusable { reason, .. }) => Err(reason),
            Err(error) => Err(chain(&error)),
        };
        let location = location(entry).filter(|_| entry.is_for(&self.node.name));
        let path = location.map(|location| self.node.root.as_path().join(location.path));
        let mut storage = Storage {
            name: entry.name.clone(),
            r#type: entry.kind.clone(),
            path: path.map(|path| path.display().to_string()).unwrap_or_default(),
            content: entry.content().into_iter().map(str::to_owned).collect(),
            shared: entry.is_shared(),
            bwlimit: entry.settings.get("bwlimit").cloned().unwrap_or_default(),
            ..Storage::default()
        };
        match health {
            Ok(Space { total_bytes, free_bytes }) => {
                (storage.active, storage.total_bytes, storage.free_bytes) = (true, total_bytes, free_bytes);
            }
            Err(problem) => storage.problem = problem,
        }
        storage
    }

    /// Probes this node's storages once, which also mounts its shares. `online` has the results of the previous round.
    async fn probe_storages(
        &self,
        online: &mut BTreeMap<String, bool>,
        observe: impl Fn(&[Storage]),
    ) -> Result<(), Error> {
        let config = self.storage_config().await?;
        self.gates.retain(|name| config.get(name).is_some());
        let own = config.all().iter().filter(|entry| entry.is_for(&self.node.name));
        let storages = join_all(own.map(|entry| self.describe(entry, DEADLINE))).await;
        observe(&storages);
        let before = std::mem::take(online);
        for Storage { name, active, problem, .. } in storages {
            match (before.get(&name), active) {
                (Some(true), false) => {
                    tracing::warn!(storage = name, problem, "storage went offline");
                    self.node.cluster_log(Priority::Error, format!("storage '{name}': {problem}")).await;
                }
                (None, false) => tracing::warn!(storage = name, problem, "storage is offline"),
                (Some(false), true) => {
                    tracing::info!(storage = name, "storage is online");
                    self.node.cluster_log(Priority::Info, format!("storage '{name}' is online")).await;
                }
                _ => {}
            }
            online.insert(name, active);
        }
        Ok(())
    }

    /// Probes the storages until `ended`. `observe` gets the results of each round.
    pub async fn monitor(self: Arc<Self>, observe: impl Fn(&[Storage]), ended: CancellationToken) {
        let mut online = BTreeMap::new();
        let rounds = async {
            loop {
                let probed = self.probe_storages(&mut online, &observe).await;
                if let Err(error) = &probed {
                    tracing::debug!(error = chain(error), "cannot probe the storages");
                }
                tokio::time::sleep(if probed.is_ok() { INTERVAL } else { RETRY_DELAY }).await;
            }
        };
        ended.run_until_cancelled(rounds).await;
    }
}
