//! Target side of a migration. The paused QEMU resumes only after the config store shows the migration as committed.
//!
//! A journal on local disk lists the volumes allocated for each migration, so that a restarted daemon can delete unused
//! ones. The source drives the migration, but the target also polls the guest's owner and acts on that alone. So a partition
//! after the commit does not leave the guest paused.
//!
//! | config is on | carries this migration's ID | incoming QEMU |
//! |---|---|---|
//! | this node | | resumed, if the guest's state is complete |
//! | the source | yes | waits: the source may still commit |
//! | otherwise | | stopped, and its volumes deleted |

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quorate_daemon::{atomic_file, client::deadline, status::has_reason, tick};
use quorate_formats::guest::VolumeId;
use quorate_proto::guest::v1::{
    FreeVolumeRequest, GetConfigRequest, GetOwnerResponse, GuestState, ListVolumesRequest, ResumeRequest,
    StopIncomingRequest,
};
use quorate_state::Format;
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

use crate::{
    Node,
    error::{Error, Result},
    local::{READ_TIMEOUT, SLOW_TIMEOUT, STORAGE_TIMEOUT, WRITE_TIMEOUT},
};

/// Interval between owner checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The journal entry of an incoming migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) id: String,
    pub(crate) vmid: u32,
    pub(crate) source: String,
    pub(crate) online: bool,
    /// The guest was paused before the migration.
    #[serde(default)]
    pub(crate) paused: bool,
    /// Volumes allocated for the guest.
    pub(crate) volumes: Vec<String>,
    /// An allocation in progress.
    #[serde(default, rename = "making")]
    pub(crate) pending_volume: Option<PendingVolume>,
}

/// A volume allocation whose resulting name is not known yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingVolume {
    storage: String,
    /// The guest's volumes before the allocation.
    before: Vec<String>,
}

impl PendingVolume {
    /// Lists the existing volumes.
    pub(crate) async fn begin(node: &Node, vmid: u32, storage: &str) -> Result<Self> {
        Ok(Self { storage: storage.to_owned(), before: volumes(node, vmid, storage).await? })
    }

    /// Volumes that appeared since; finds the allocation if the daemon died before it learned the name.
    async fn created_since(&self, node: &Node, vmid: u32) -> Result<Vec<String>> {
        let now = volumes(node, vmid, &self.storage).await?;
        Ok(now.into_iter().filter(|volume| !self.before.contains(volume)).collect())
    }
}

/// The guest's volumes on a local storage. On shared storage the source may allocate concurrently.
async fn volumes(node: &Node, vmid: u32, storage: &str) -> Result<Vec<String>> {
    let list = ListVolumesRequest { storage: storage.to_owned(), vmid };
    let found =
        node.local.storage().list_volumes(deadline(list, STORAGE_TIMEOUT)).await?.into_inner().volumes;
    Ok(found.into_iter().filter(|volume| !volume.shared).map(|volume| volume.volume_id).collect())
}

/// Fails unless a volume that was sent before the migration got its entry is still there, and will stay. It has kept its name, so
/// the cleanup of an earlier migration can hit it.
pub(crate) async fn check_provided(node: &Node, entry: &Entry, storage: &str, id: &str) -> Result<()> {
    let is_it =
        |found: &String| found.parse::<VolumeId>().is_ok_and(|it| it.without_base().to_string() == id);
    if node.incoming.has_other(entry) || !volumes(node, entry.vmid, storage).await?.iter().any(is_it) {
        return Err(Error::Internal(format!("the cleanup of an earlier migration affects {id}; retry")));
    }
    Ok(())
}

/// The journal of incoming migrations.
#[derive(Default)]
pub(crate) struct Journal {
    directory: PathBuf,
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Per-migration locks that serialize prepare, discard and resume.
    locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// By migration: since when its reconciliation fails, and the latest error.
    failures: Mutex<BTreeMap<String, (Instant, String)>>,
}

impl Journal {
    /// Reads the journal. An entry of a newer release is an error.
    pub(crate) fn open(state: &Path) -> Result<Self> {
        let directory = state.join("incoming");
        let error = |source| Error::Journal { path: directory.clone(), source };
        fs::create_dir_all(&directory).map_err(error)?;
        let mut entries = BTreeMap::new();
        for file in fs::read_dir(&directory).map_err(error)? {
            let path = file.map_err(error)?.path();
            // The temporary file of an interrupted write. It was never acknowledged, and would outlive its migration.
            if path.extension().is_some_and(|extension| extension == "new") {
                fs::remove_file(&path).map_err(error)?;
                continue;
            }
            let content = fs::read(&path).map_err(error)?;
            Format::V1.check(path.display(), &content)?;
            match serde_json::from_slice::<Entry>(&content) {
                Ok(entry) => drop(entries.insert(entry.id.clone(), entry)),
                Err(problem) => {
                    tracing::warn!(path = %path.display(), %problem, "ignoring an invalid journal entry")
                }
            }
        }
        Ok(Self { directory, entries: Mutex::new(entries), ..Self::default() })
    }

    /// Locks a migration, so that an allocation cannot race with a discard.
    pub(crate) async fn lock_migration(&self, id: &str) -> OwnedMutexGuard<()> {
        let guard = {
            let mut locks = self.locks.lock();
            // Drop the locks that are neither held nor awaited.
            locks.retain(|_, guard| Arc::strong_count(guard) > 1);
            locks.entry(id.to_owned()).or_default().clone()
        };
        guard.lock_owned().await
    }

    fn path(&self, id: &str) -> PathBuf {
        self.directory.join(format!("{id}.json"))
    }

    /// Creates or updates an entry, durably.
    pub(crate) fn write(&self, entry: &Entry) -> Result<()> {
        let path = self.path(&entry.id);
        let content = serde_json::to_vec(&Format::V1.marked(entry)).map_err(std::io::Error::other);
        let written = content.and_then(|content| atomic_file::write(&path, &content));
        written.map_err(|source| Error::Journal { path, source })?;
        self.entries.lock().insert(entry.id.clone(), entry.clone());
        Ok(())
    }

    fn is_busy(&self, id: &str) -> bool {
        self.locks.lock().get(id).is_some_and(|guard| guard.try_lock().is_err())
    }

    /// The entry of a migration.
    pub(crate) fn get(&self, id: &str) -> Option<Entry> {
        self.entries.lock().get(id).cloned()
    }

    /// Whether the guest has an incoming migration.
    pub(crate) fn expects(&self, vmid: u32) -> bool {
        self.entries.lock().values().any(|entry| entry.vmid == vmid)
    }

    /// Whether an earlier migration of the guest has yet to be resumed or discarded.
    fn has_other(&self, entry: &Entry) -> bool {
        self.entries.lock().values().any(|other| other.vmid == entry.vmid && other.id != entry.id)
    }

    /// The number of incoming migrations.
    pub(crate) fn count(&self) -> usize {
        self.entries.lock().len()
    }

    /// The guests that could be neither resumed nor discarded for this long, each with the latest error.
    pub(crate) fn failing_for(&self, time: Duration) -> Vec<(u32, String)> {
        let failures = self.failures.lock().clone();
        let lasting = failures.into_iter().filter(|(_, (since, _))| since.elapsed() >= time);
        lasting.filter_map(|(id, (_, cause))| Some((self.get(&id)?.vmid, cause))).collect()
    }

    fn note_attempt(&self, id: &str, result: &Result<()>) {
        let mut failures = self.failures.lock();
        let since = failures.remove(id).map_or_else(Instant::now, |(since, _)| since);
        if let Err(error) = result {
            failures.insert(id.to_owned(), (since, error.message()));
        }
    }

    fn remove(&self, id: &str) {
        self.failures.lock().remove(id);
        if self.entries.lock().remove(id).is_none() {
            return;
        }
        if let Err(error) = fs::remove_file(self.path(id)) {
            tracing::warn!(id, %error, "cannot remove the journal entry");
        }
    }
}

/// Resumes or discards incoming guests according to the config store, until shutdown.
pub(crate) async fn reconcile_loop(node: Arc<Node>, shutdown: CancellationToken) {
    while shutdown.run_until_cancelled(tick(POLL_INTERVAL)).await.is_some() {
        let waiting: Vec<Entry> = node.incoming.entries.lock().values().cloned().collect();
        // Skip locked migrations so that they do not delay the others.
        for entry in waiting.into_iter().filter(|entry| !node.incoming.is_busy(&entry.id)) {
            let result = reconcile(&node, &entry).await;
            node.incoming.note_attempt(&entry.id, &result);
            if let Err(error) = result {
                tracing::info!(
                    vmid = entry.vmid,
                    error = error.message(),
                    "cannot resume or discard the incoming guest yet; retrying"
                );
            }
        }
    }
}

async fn reconcile(node: &Node, entry: &Entry) -> Result<()> {
    match query_action(node, entry).await? {
        Action::Resume => resume(node, &entry.id, entry.vmid, entry.paused, !entry.online).await.map(drop),
        Action::Discard => {
            let _guard = node.incoming.lock_migration(&entry.id).await;
            // Check again under the lock: the previous holder may have resumed the guest, and this may be its only copy.
            let is_pending = node.incoming.get(&entry.id).is_some();
            if is_pending && query_action(node, entry).await? == Action::Discard {
                discard_locked(node, entry).await?;
            }
            Ok(())
        }
        Action::Wait => Ok(()),
    }
}

async fn query_action(node: &Node, entry: &Entry) -> Result<Action> {
    Ok(decide(&node.local.owner(entry.vmid).await?, &node.name, entry))
}

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Resume,
    Discard,
    Wait,
}

fn decide(owner: &GetOwnerResponse, here: &str, entry: &Entry) -> Action {
    if owner.node == here {
        Action::Resume
    } else if owner.node == entry.source && owner.migration_id == entry.id {
        Action::Wait
    } else {
        Action::Discard
    }
}

/// Resumes a migrated guest; returns `false` if its process has died.
pub(crate) async fn resume(
    node: &Node,
    id: &str,
    vmid: u32,
    stay_paused: bool,
    offline: bool,
) -> Result<bool> {
    let _guard = node.incoming.lock_migration(id).await;
    let request = ResumeRequest { vmid, migration_id: id.to_owned(), stay_paused, keep_lock: false };
    let request = quorate_task::on_behalf(deadline(request, WRITE_TIMEOUT));
    let resumed = node.local.support().resume(request).await?.into_inner();
    let state = resumed.status.map(|status| status.state()).unwrap_or_default();
    let alive = offline || state != GuestState::Stopped;
    if !alive && let Some(entry) = node.incoming.get(id) {
        free_unused(node, &entry).await?;
    }
    node.incoming.remove(id);
    Ok(alive)
}

/// Deletes allocated volumes that the config does not use, as when the guest was reassigned here without a commit.
async fn free_unused(node: &Node, entry: &Entry) -> Result<()> {
    let request = GetConfigRequest { vmid: entry.vmid, ..GetConfigRequest::default() };
    let config = node.local.guests().get_config(deadline(request, READ_TIMEOUT)).await?.into_inner();
    let config = String::from_utf8_lossy(&config.text).into_owned();
    for volume_id in entry.volumes.iter().filter(|volume| !mentions(&config, volume)) {
        free(node, volume_id).await?;
    }
    Ok(())
}

/// Whether a config names a volume. On LVM, ZFS and RBD, the ID of disk 1 is also the beginning of that of disk 10.
fn mentions(config: &str, volume_id: &str) -> bool {
    let goes_on = |rest: &str| rest.starts_with(|next: char| next.is_ascii_digit());
    config.split(volume_id).skip(1).any(|rest| !goes_on(rest))
}

/// Deletes a volume unless a guest references it: a migrated guest may have moved on and use it on shared storage.
async fn free(node: &Node, volume_id: &str) -> Result<()> {
    let request = FreeVolumeRequest { volume_id: volume_id.to_owned() };
    match node.local.storage().free_volume(deadline(request, SLOW_TIMEOUT)).await {
        Err(status) if has_reason(&status, Reason::VolumeReferenced) => {
            tracing::info!(volume_id, reason = status.message(), "keeping a volume that is still referenced");
            Ok(())
        }
        freed => Ok(freed.map(drop)?),
    }
}

/// Stops the incoming QEMU and deletes its volumes. Returns QEMU's stderr.
pub(crate) async fn discard(node: &Node, id: &str) -> Result<String> {
    let _guard = node.incoming.lock_migration(id).await;
    match node.incoming.get(id) {
        Some(entry) => discard_locked(node, &entry).await,
        None => Ok(String::new()),
    }
}

/// Like [`discard`], for a caller that holds the migration's lock.
pub(crate) async fn discard_locked(node: &Node, entry: &Entry) -> Result<String> {
    let mut stderr = String::new();
    if entry.online {
        let request = StopIncomingRequest { vmid: entry.vmid, migration_id: entry.id.clone() };
        match node.local.support().stop_incoming(deadline(request, SLOW_TIMEOUT)).await {
            Ok(stopped) => stopped.into_inner().stderr.clone_into(&mut stderr),
            // The local process belongs to another migration, so this one's has exited.
            Err(status) if has_reason(&status, Reason::MigrationMismatch) => {}
            Err(status) => return Err(status.into()),
        }
    }
    let unrecorded = match &entry.pending_volume {
        Some(pending_volume) => pending_volume.created_since(node, entry.vmid).await?,
        None => Vec::new(),
    };
    for volume_id in entry.volumes.iter().chain(&unrecorded) {
        free(node, volume_id).await?;
    }
    node.incoming.remove(&entry.id);
    tracing::info!(vmid = entry.vmid, migration = entry.id, "discarded the incoming guest and its volumes");
    Ok(stderr)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(id: &str) -> Entry {
        Entry {
            id: id.into(),
            vmid: 100,
            source: "hp1".into(),
            online: true,
            paused: false,
            volumes: vec!["local:x".into()],
            pending_volume: None,
        }
    }

    #[test]
    fn a_longer_volume_id_is_no_mention() {
        let config = "scsi0: s:vm-100-disk-10,size=1G\nunused0: s:vm-100-disk-2";
        let found = [1, 2, 10].map(|number| mentions(config, &format!("s:vm-100-disk-{number}")));
        assert_eq!(found, [false, true, true]);
    }

    #[test]
    fn the_journal_survives_a_restart() {
        let directory = tempfile::tempdir().expect("a directory");
        let incoming = Journal::open(directory.path()).expect("opened");
        incoming.write(&entry("m-1")).expect("written");
        incoming.write(&entry("m-2")).expect("written");
        incoming.remove("m-1");
        let again = Journal::open(directory.path()).expect("opened");
        assert_eq!(again.get("m-1"), None);
        assert_eq!(again.get("m-2"), Some(entry("m-2")));
        assert!(fs::read_to_string(again.path("m-2")).expect("readable").contains(r#""making":null"#));
    }

    #[test]
    fn an_interrupted_write_does_not_revive_a_finished_migration() {
        let directory = tempfile::tempdir().expect("a directory");
        let journal = Journal::open(directory.path()).expect("opened");
        journal.write(&entry("m-1")).expect("written");
        fs::copy(journal.path("m-1"), journal.path("m-1").with_extension("json.new")).expect("copied");
        journal.remove("m-1");
        assert_eq!(Journal::open(directory.path()).expect("opened").get("m-1"), None);
    }

    #[test]
    fn the_owner_of_the_config_decides_between_resume_and_discard() {
        let owner = |node: &str, id: &str| GetOwnerResponse {
            node: node.to_owned(),
            migration_id: id.to_owned(),
            ..GetOwnerResponse::default()
        };
        let of = |owner| decide(&owner, "hp2", &entry("m-1"));
        assert_eq!(of(owner("hp2", "m-1")), Action::Resume);
        assert_eq!(of(owner("hp2", "")), Action::Resume, "unlocked after the commit");
        assert_eq!(of(owner("hp1", "m-1")), Action::Wait);
        assert_eq!(of(owner("hp1", "")), Action::Discard);
        assert_eq!(of(owner("hp1", "m-2")), Action::Discard);
        assert_eq!(of(owner("hp3", "m-1")), Action::Discard, "given to a third node");
        assert_eq!(of(owner("", "")), Action::Discard, "removed");
    }

    #[test]
    fn a_journal_of_a_newer_release_is_rejected_untouched() {
        let directory = tempfile::tempdir().expect("a directory");
        let incoming = Journal::open(directory.path()).expect("opened");
        incoming.write(&entry("m-1")).expect("written");
        let path = incoming.path("m-1");
        let written = fs::read_to_string(&path).expect("readable");
        let newer = written.replace(r#""format_version":1"#, r#""format_version":2"#);
        fs::write(&path, &newer).expect("writable");

        let error = Journal::open(directory.path()).map(drop).expect_err("newer").to_string();

        assert!(error.contains("m-1.json was written by a newer version"), "{error}");
        assert_eq!(fs::read_to_string(&path).expect("readable"), newer);
    }
}
