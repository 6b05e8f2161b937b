//! Whether each storage is online: for status requests, metrics and the cluster log.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc, time::Duration};

use futures_util::future::join_all;
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::storage::{Storage as Entry, StorageKind};
use quorate_proto::guest::v1::Storage;
use quorate_storage::Space;
use tokio_util::sync::CancellationToken;

use super::{
    gate::DEADLINE,
    online::{enclosing_share, location, share_problem},
};
use crate::{Error, Storages};

/// How long a listing waits for the storages. A slower one is listed with the result of its previous probe.
const LISTING_TIMEOUT: Duration = Duration::from_millis(450);
/// The monitor pauses for this long, and then for as long again unless a ping comes. It so falls into step with the pings,
/// which come every 10 s, and adds no probes to theirs.
const HALF_PAUSE: Duration = Duration::from_millis(5500);
/// The pause before `storage.cfg` is read again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The equal results in a row after which a directory is reported as empty or not. Nodes probe at different times, and must
/// not disagree just because the first volume has been created.
const STEADY_ROUNDS: u32 = 4;

/// For each shared directory: whether it had volumes in the last round, and in how many rounds in a row.
#[derive(Default)]
struct Occupancy(BTreeMap<String, (bool, u32)>);

impl Occupancy {
    fn note_round(&mut self, found: Vec<(String, bool)>) {
        let before = std::mem::take(&mut self.0);
        for (name, has_volumes) in found {
            let same = before.get(&name).filter(|(had, _)| *had == has_volumes);
            let rounds = same.map_or(1, |(_, rounds)| rounds.saturating_add(1));
            self.0.insert(name, (has_volumes, rounds));
        }
    }

    fn steady(&self) -> BTreeMap<String, bool> {
        let steady = self.0.iter().filter(|(_, (_, rounds))| *rounds >= STEADY_ROUNDS);
        steady.map(|(name, (has_volumes, _))| (name.clone(), *has_volumes)).collect()
    }
}

/// Whether a folder in `images` has an entry; `None` if that cannot be read.
fn has_volumes(images: &Path) -> Option<bool> {
    let is_filled =
        |folder: fs::DirEntry| fs::read_dir(folder.path()).is_ok_and(|mut files| files.next().is_some());
    match fs::read_dir(images) {
        Ok(folders) => Some(folders.flatten().any(is_filled)),
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then_some(false),
    }
}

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

    /// The capacity that the latest probe found, or why the storage is offline. Only a new storage is probed for this.
    pub async fn last_space(&self, entry: &Entry) -> Result<Result<Space, String>, Error> {
        let gate = self.gate(entry).await?;
        if let Err(problem) = self.check_share(entry, None).await {
            return Ok(Err(problem));
        }
        Ok(match gate.last_health() {
            Some(health) => health,
            None => gate.health(LISTING_TIMEOUT).await,
        })
    }

    /// Fails if a storage is within a share that is offline. Without a `limit` for a new probe, the latest one counts.
    async fn check_share(&self, entry: &Entry, limit: Option<Duration>) -> Result<(), String> {
        let config = self.storage_config().await.map_err(|error| chain(&error))?;
        let Some(share) = enclosing_share(&config, entry, &self.node.name) else { return Ok(()) };
        let health = match self.gate(share).await {
            Ok(gate) => match gate.last_health().filter(|_| limit.is_none()) {
                Some(health) => health,
                None => gate.health(limit.unwrap_or(LISTING_TIMEOUT)).await,
            },
            Err(error) => Err(chain(&error)),
        };
        health.map(drop).map_err(|problem| share_problem(share, &problem))
    }

    /// For how long a probe has been waiting for the storage. An online one is probed again after `delay`.
    pub async fn ping(self: &Arc<Self>, entry: &Entry, delay: Duration) -> Result<Duration, Error> {
        let gate = self.gate(entry).await?;
        if matches!(gate.last_health(), Some(Ok(_))) {
            let (storages, name) = (self.clone(), entry.name.clone());
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                storages.pinged.notify_waiters();
                // By name: a probe mounts its share, which may have been removed meanwhile.
                let _ = storages.storage_status(&name).await;
            });
        }
        Ok(gate.probe_age())
    }

    async fn describe(&self, entry: &Entry, limit: Duration) -> Storage {
        let health = match self.gate(entry).await {
            Ok(gate) => match self.check_share(entry, Some(limit)).await {
                Ok(()) => gate.health(limit).await,
                Err(problem) => Err(problem),
            },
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
            Ok(Space { total_bytes, free_bytes, .. }) => {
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
        occupancy: &mut Occupancy,
        observe: impl Fn(&[Storage], &BTreeMap<String, bool>),
    ) -> Result<(), Error> {
        let config = self.storage_config().await?;
        self.gates.retain(|name| config.get(name).is_some());
        let own = config.all().iter().filter(|entry| entry.is_for(&self.node.name));
        let storages = join_all(own.map(|entry| self.describe(entry, DEADLINE))).await;
        observe(&storages, &occupancy.steady());
        let directories = storages
            .iter()
            .filter(|one| one.active && one.shared && StorageKind::of(&one.r#type) == StorageKind::Directory);
        let directories: Vec<String> = directories.map(|one| one.name.clone()).collect();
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
        let mut found = Vec::new();
        for name in directories {
            if let Some(has_volumes) = self.probe_volumes(&name).await {
                found.push((name, has_volumes));
            }
        }
        occupancy.note_round(found);
        Ok(())
    }

    /// Whether a directory storage has volumes; `None` if it does not respond.
    async fn probe_volumes(&self, name: &str) -> Option<bool> {
        let storage = self.storage(name).await.ok()?;
        let images = storage.directory().ok()?.join("images");
        storage.io(move || Ok(has_volumes(&images))).await.ok()?
    }

    /// Probes the storages until `ended`. `observe` gets the results of each round, and whether each shared directory has
    /// volumes, if that is known.
    pub async fn monitor(
        self: Arc<Self>,
        observe: impl Fn(&[Storage], &BTreeMap<String, bool>),
        ended: CancellationToken,
    ) {
        let (mut online, mut occupancy) = (BTreeMap::new(), Occupancy::default());
        let rounds = async {
            loop {
                let probed = self.probe_storages(&mut online, &mut occupancy, &observe).await;
                if let Err(error) = &probed {
                    tracing::debug!(error = chain(error), "cannot probe the storages");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                tokio::time::sleep(HALF_PAUSE).await;
                let _ = tokio::time::timeout(HALF_PAUSE, self.pinged.notified()).await;
            }
        };
        ended.run_until_cancelled(rounds).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_reported_as_empty_or_not_after_four_equal_probes() {
        let directory = tempfile::tempdir().unwrap();
        let (images, mut occupancy) = (directory.path().join("images"), Occupancy::default());
        let mut probe = || {
            occupancy.note_round(vec![("nas".to_owned(), has_volumes(&images).unwrap())]);
            occupancy.steady().get("nas").copied()
        };
        assert_eq!([probe(), probe(), probe(), probe()], [None, None, None, Some(false)]);
        fs::create_dir_all(images.join("100")).unwrap();
        assert_eq!(probe(), Some(false));
        fs::write(images.join("100/vm-100-disk-0.raw"), "").unwrap();
        assert_eq!([probe(), probe(), probe(), probe()], [None, None, None, Some(true)]);
    }
}
