//! The stored knowledge of a VM's changes: a file on its node, and the handover after a migration. Both have format 1.

use std::{collections::BTreeMap, fs, path::PathBuf};

use guestd_registry::{Error, Registry};
use guestd_volumes::{blocking, witness::Witness};
use quorate_daemon::atomic_file::{self, AtomicWrite};
use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};

use super::ranges::Ranges;

/// The directory of the handovers in the config store. It is below that of the backup jobs' state, whose rules it shares.
fn handovers() -> String {
    format!("{}/changes", quorate_formats::jobs::record::DIRECTORY)
}

/// The tracked disks of a VM, by key.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) disks: BTreeMap<String, Disk>,
}

/// A tracked disk.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Disk {
    pub(super) volume: String,
    /// Accounts for the writes that `bases` does not list yet.
    pub(super) watch: Watch,
    pub(super) bases: Vec<Base>,
}

/// The source of a disk's latest writes.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Watch {
    /// QEMU's bitmap with this ID.
    Bitmap(String),
    /// The same, where the ID is that of a migration. The bases are in its [`Handover`].
    Arrived(String),
    /// There are none while this witness holds.
    Idle(Witness),
    /// They are unknown, for this reason.
    Lost(String),
}

/// A backup, and the blocks that have changed since.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Base {
    pub(super) storage: String,
    /// The backup carries it too.
    pub(super) token: String,
    /// False until the backup has succeeded.
    pub(super) is_stored: bool,
    pub(super) changed: Ranges,
}

/// The bases of each disk, with all writes on the source of a migration.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Handover {
    pub(super) migration: String,
    pub(super) disks: BTreeMap<String, Vec<Base>>,
}

fn path(registry: &Registry, vmid: Vmid) -> PathBuf {
    registry.root.as_path().join(format!("var/lib/quorate/guestd/changes/{vmid}.json"))
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(&Format::V1.marked(value)).expect("strings and numbers are JSON")
}

impl State {
    /// A file that is missing, damaged or of a later release tracks no disk, which causes a full read.
    pub(super) async fn load(registry: &Registry, vmid: Vmid) -> Self {
        let path = path(registry, vmid);
        let read = move || Format::V1.parse(path.display(), &fs::read(&path).ok()?).ok();
        blocking(read).await.unwrap_or_default()
    }

    /// Replaces the file durably, or removes it if no disk is tracked.
    pub(super) async fn save(&self, registry: &Registry, vmid: Vmid) -> Result<(), Error> {
        let (path, content) = (path(registry, vmid), (!self.disks.is_empty()).then(|| encode(self)));
        let write = move || match content {
            Some(content) => {
                AtomicWrite::new().create_parents().write(&path, content).map_err(Error::file(&path))
            }
            None if path.exists() => atomic_file::remove(&path).map_err(Error::file(&path)),
            None => Ok(()),
        };
        blocking(write).await
    }
}

impl Handover {
    fn path(vmid: Vmid) -> String {
        format!("{}/{vmid}.json", handovers())
    }

    pub(super) async fn publish(&self, registry: &Registry, vmid: Vmid) -> Result<(), Error> {
        registry.store.ensure_dir(&handovers()).await?;
        Ok(registry.store.put(&Self::path(vmid), encode(self), None).await.map(drop)?)
    }

    /// Reads and deletes a VM's handover.
    pub(super) async fn take(registry: &Registry, vmid: Vmid) -> Option<Self> {
        let file = registry.store.get_linearizable(&Self::path(vmid)).await.ok()??;
        // One that stays is harmless, because it names its migration.
        let _ = registry.store.delete(&Self::path(vmid), Some(file.version)).await;
        Format::V1.parse(Self::path(vmid), &file.content).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_files_are_read_and_written_in_format_1() {
        let text = include_str!("../../tests/data/changes-v1.json").trim_end();
        let state: State = Format::V1.parse("changes", text.as_bytes()).unwrap();
        assert_eq!(state.disks["scsi0"].bases[0].changed.extents(), [(1 << 20, 512 << 10)]);
        assert_eq!(encode(&state), text.as_bytes());

        let text = include_str!("../../tests/data/handover-v1.json").trim_end();
        let handover: Handover = Format::V1.parse("handover", text.as_bytes()).unwrap();
        assert_eq!(encode(&handover), text.as_bytes());
    }
}
