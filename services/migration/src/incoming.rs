//! What waits on this node for its memory, and by whose word it goes on or ends: the cluster's.
//!
//! A journal on this node's disk names the volumes that were made for each migration, so that a daemon that was killed
//! deletes what never came to be used. The source's daemon leads; but this node asks the cluster, too, who owns the guest, and
//! acts on that alone: a network that is cut after the commit keeps no guest waiting.
//!
//! | the configuration lies | and names this migration | the waiting QEMU |
//! |---|---|---|
//! | here | | goes on, if all of the guest has arrived |
//! | at the source | yes | waits: the source may still commit |
//! | elsewhere | | ends, its volumes are deleted |

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use quorate_daemon::client::deadline;
use quorate_proto::guest::v1::{
    FreeVolumeRequest, GetConfigRequest, GetOwnerRequest, GetOwnerResponse, GuestState, ListVolumesRequest,
    ResumeRequest, StopIncomingRequest,
};
use quorate_state::Format;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{
    Node,
    error::{Error, reason},
    local::{READ, SLOW, WRITE},
};

/// How often what waits here is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A guest that is to come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) id: String,
    pub(crate) vmid: u32,
    pub(crate) source: String,
    pub(crate) online: bool,
    /// Its operator has paused it.
    #[serde(default)]
    pub(crate) paused: bool,
    /// Volumes that were made here for it.
    pub(crate) volumes: Vec<String>,
    /// One more that is being made.
    #[serde(default)]
    pub(crate) making: Option<Making>,
}

/// A volume that is being made: its name is known to nobody yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Making {
    storage: String,
    /// The guest's volumes that are there already.
    before: Vec<String>,
}

impl Making {
    /// Looks at what is there.
    pub(crate) async fn begin(node: &Node, vmid: u32, storage: &str) -> Result<Self, Status> {
        Ok(Self { storage: storage.to_owned(), before: volumes(node, vmid, storage).await? })
    }

    /// What has come since, if whoever wanted it was killed before he was told its name.
    async fn since(&self, node: &Node, vmid: u32) -> Result<Vec<String>, Status> {
        let now = volumes(node, vmid, &self.storage).await?;
        Ok(now.into_iter().filter(|volume| !self.before.contains(volume)).collect())
    }
}

/// A guest's volumes on a storage that only this node sees: on others its owner may make some, too.
async fn volumes(node: &Node, vmid: u32, storage: &str) -> Result<Vec<String>, Status> {
    let list = ListVolumesRequest { storage: storage.to_owned(), vmid };
    let found = node.local.storage().list_volumes(deadline(list, READ)).await?.into_inner().volumes;
    Ok(found.into_iter().filter(|volume| !volume.shared).map(|volume| volume.volume_id).collect())
}

/// All that waits here.
pub(crate) struct Incoming {
    directory: PathBuf,
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Whoever prepares, ends or lets go on waits for the others.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Incoming {
    /// Reads the journal. An entry of a newer release is an error.
    pub(crate) fn open(state: &Path) -> Result<Self, Error> {
        let directory = state.join("incoming");
        let error = |source| Error::Journal { path: directory.clone(), source };
        fs::create_dir_all(&directory).map_err(error)?;
        let mut entries = BTreeMap::new();
        for file in fs::read_dir(&directory).map_err(error)? {
            let path = file.map_err(error)?.path();
            let content = fs::read(&path).map_err(error)?;
            Format::V1.check(path.display(), &content)?;
            match serde_json::from_slice::<Entry>(&content) {
                Ok(entry) => drop(entries.insert(entry.id.clone(), entry)),
                Err(problem) => {
                    tracing::warn!(path = %path.display(), %problem, "is no entry of the journal")
                }
            }
        }
        Ok(Self { directory, entries: Mutex::new(entries), turns: Mutex::default() })
    }

    /// Waits for the turn with a migration: what is being made is not deleted, and forgotten, at the same time.
    pub(crate) async fn turn(&self, id: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = locked(&self.turns);
            // Those that nobody has, or waits for.
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            turns.entry(id.to_owned()).or_default().clone()
        };
        turn.lock_owned().await
    }

    fn path(&self, id: &str) -> PathBuf {
        self.directory.join(format!("{id}.json"))
    }

    /// Notes a guest, or what was made for it since; on disk before it returns.
    pub(crate) fn note(&self, entry: &Entry) -> io::Result<()> {
        let path = self.path(&entry.id);
        let new = path.with_extension("new");
        let content = serde_json::to_vec(&Format::V1.marked(entry)).map_err(io::Error::other)?;
        let mut file = fs::File::create(&new)?;
        io::Write::write_all(&mut file, &content)?;
        file.sync_all()?;
        fs::rename(&new, &path)?;
        fs::File::open(&self.directory)?.sync_all()?;
        self.lock().insert(entry.id.clone(), entry.clone());
        Ok(())
    }

    fn is_busy(&self, id: &str) -> bool {
        locked(&self.turns).get(id).is_some_and(|turn| turn.try_lock().is_err())
    }

    /// The entry of a migration.
    pub(crate) fn get(&self, id: &str) -> Option<Entry> {
        self.lock().get(id).cloned()
    }

    /// Whether a guest is to come.
    pub(crate) fn expects(&self, vmid: u32) -> bool {
        self.lock().values().any(|entry| entry.vmid == vmid)
    }

    /// How many wait here.
    pub(crate) fn count(&self) -> usize {
        self.lock().len()
    }

    fn forget(&self, id: &str) {
        if self.lock().remove(id).is_none() {
            return;
        }
        if let Err(error) = fs::remove_file(self.path(id)) {
            tracing::warn!(id, %error, "cannot be removed from the journal");
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Entry>> {
        locked(&self.entries)
    }
}

/// Ends or finishes what waits here as the cluster says, until shutdown.
pub(crate) async fn look_after(node: Arc<Node>, shutdown: CancellationToken) {
    while shutdown.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await.is_some() {
        let waiting: Vec<Entry> = node.incoming.lock().values().cloned().collect();
        // One that is being prepared or ended is left alone: the others need not wait for it.
        for entry in waiting.into_iter().filter(|entry| !node.incoming.is_busy(&entry.id)) {
            if let Err(status) = settle(&node, &entry).await {
                tracing::info!(vmid = entry.vmid, error = status.message(), "waits for the cluster's word");
            }
        }
    }
}

async fn settle(node: &Node, entry: &Entry) -> Result<(), Status> {
    match ask(node, entry).await? {
        Verdict::GoesOn => resume(node, &entry.id, entry.vmid, entry.paused, !entry.online).await.map(drop),
        Verdict::Ends => {
            let _turn = node.incoming.turn(&entry.id).await;
            // Whoever had the turn may have let it go on: what is ended here may be all that there is of the guest.
            let is_there = node.incoming.get(&entry.id).is_some();
            if is_there && ask(node, entry).await? == Verdict::Ends {
                discard_in_turn(node, entry).await?;
            }
            Ok(())
        }
        Verdict::Undecided => Ok(()),
    }
}

async fn ask(node: &Node, entry: &Entry) -> Result<Verdict, Status> {
    let ask = deadline(GetOwnerRequest { vmid: entry.vmid }, WRITE);
    let owner = node.local.support().get_owner(ask).await?.into_inner();
    Ok(verdict(&owner, &node.name, entry))
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    GoesOn,
    Ends,
    Undecided,
}

/// What becomes of a guest that waits here.
fn verdict(owner: &GetOwnerResponse, here: &str, entry: &Entry) -> Verdict {
    if owner.node == here {
        Verdict::GoesOn
    } else if owner.node == entry.source && owner.migration_id == entry.id {
        Verdict::Undecided
    } else {
        Verdict::Ends
    }
}

/// Lets a guest go on that has arrived; `false` if its process is dead.
pub(crate) async fn resume(
    node: &Node,
    id: &str,
    vmid: u32,
    stay_paused: bool,
    offline: bool,
) -> Result<bool, Status> {
    let _turn = node.incoming.turn(id).await;
    let request = ResumeRequest { vmid, migration_id: id.to_owned(), stay_paused, keep_lock: false };
    let resumed = node.local.support().resume(deadline(request, WRITE)).await?.into_inner();
    let state = resumed.status.map(|status| status.state()).unwrap_or_default();
    let alive = offline || state != GuestState::Stopped;
    if !alive && let Some(entry) = node.incoming.get(id) {
        free_unused(node, &entry).await?;
    }
    node.incoming.forget(id);
    Ok(alive)
}

/// Deletes volumes that were made here for a guest that came in another way, without them.
async fn free_unused(node: &Node, entry: &Entry) -> Result<(), Status> {
    let ask = GetConfigRequest { vmid: entry.vmid, ..GetConfigRequest::default() };
    let config = node.local.guests().get_config(deadline(ask, READ)).await?.into_inner();
    let config = String::from_utf8_lossy(&config.text).into_owned();
    for volume_id in entry.volumes.iter().filter(|volume| !config.contains(volume.as_str())) {
        free(node, volume_id).await?;
    }
    Ok(())
}

/// Deletes a volume unless a guest refers to it: one that did arrive may have moved on, with it on a shared storage.
async fn free(node: &Node, volume_id: &str) -> Result<(), Status> {
    let request = FreeVolumeRequest { volume_id: volume_id.to_owned() };
    match node.local.storage().free_volume(deadline(request, SLOW)).await {
        Err(status) if reason(&status) == "VOLUME_REFERENCED" => {
            tracing::info!(volume_id, reason = status.message(), "the volume is kept");
            Ok(())
        }
        freed => freed.map(drop),
    }
}

/// Ends what was received and deletes its volumes, for its source, which has the guest. Gives QEMU's last words.
pub(crate) async fn discard(node: &Node, id: &str) -> Result<String, Status> {
    let _turn = node.incoming.turn(id).await;
    match node.incoming.get(id) {
        Some(entry) => discard_in_turn(node, &entry).await,
        None => Ok(String::new()),
    }
}

/// The same for whoever has the turn.
pub(crate) async fn discard_in_turn(node: &Node, entry: &Entry) -> Result<String, Status> {
    let mut stderr = String::new();
    if entry.online {
        let request = StopIncomingRequest { vmid: entry.vmid, migration_id: entry.id.clone() };
        match node.local.support().stop_incoming(deadline(request, SLOW)).await {
            Ok(stopped) => stopped.into_inner().stderr.clone_into(&mut stderr),
            // The process on this node is of another migration: this one's is dead.
            Err(status) if reason(&status) == "MIGRATION_MISMATCH" => {}
            Err(status) => return Err(status),
        }
    }
    let nameless = match &entry.making {
        Some(making) => making.since(node, entry.vmid).await?,
        None => Vec::new(),
    };
    for volume_id in entry.volumes.iter().chain(&nameless) {
        free(node, volume_id).await?;
    }
    node.incoming.forget(&entry.id);
    tracing::info!(vmid = entry.vmid, migration = entry.id, "what had been received is gone");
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
            making: None,
        }
    }

    #[test]
    fn the_journal_survives_a_restart_and_forgets_what_is_settled() {
        let directory = tempfile::tempdir().expect("a directory");
        let incoming = Incoming::open(directory.path()).expect("opened");
        incoming.note(&entry("m-1")).expect("written");
        incoming.note(&entry("m-2")).expect("written");
        incoming.forget("m-1");
        let again = Incoming::open(directory.path()).expect("opened");
        assert_eq!(again.get("m-1"), None);
        assert_eq!(again.get("m-2"), Some(entry("m-2")));
    }

    #[test]
    fn what_waits_here_goes_on_or_ends_by_where_its_configuration_lies() {
        let owner = |node: &str, id: &str| GetOwnerResponse {
            node: node.to_owned(),
            migration_id: id.to_owned(),
            ..GetOwnerResponse::default()
        };
        let of = |owner| verdict(&owner, "hp2", &entry("m-1"));
        assert_eq!(of(owner("hp2", "m-1")), Verdict::GoesOn);
        assert_eq!(of(owner("hp2", "")), Verdict::GoesOn, "unlocked after the commit");
        assert_eq!(of(owner("hp1", "m-1")), Verdict::Undecided);
        assert_eq!(of(owner("hp1", "")), Verdict::Ends);
        assert_eq!(of(owner("hp1", "m-2")), Verdict::Ends);
        assert_eq!(of(owner("hp3", "m-1")), Verdict::Ends, "given to a third node");
        assert_eq!(of(owner("", "")), Verdict::Ends, "removed");
    }

    #[test]
    fn a_journal_of_a_newer_release_is_rejected_untouched() {
        let directory = tempfile::tempdir().expect("a directory");
        let incoming = Incoming::open(directory.path()).expect("opened");
        incoming.note(&entry("m-1")).expect("written");
        let path = incoming.path("m-1");
        let written = fs::read_to_string(&path).expect("readable");
        let newer = written.replace(r#""format_version":1"#, r#""format_version":2"#);
        fs::write(&path, &newer).expect("writable");

        let error = Incoming::open(directory.path()).map(drop).expect_err("newer").to_string();

        assert!(error.contains("m-1.json was written by a newer version"), "{error}");
        assert_eq!(fs::read_to_string(&path).expect("readable"), newer);
    }
}
