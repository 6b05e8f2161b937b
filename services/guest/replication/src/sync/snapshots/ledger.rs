//! `snapshots.json`: the snapshot that each part on this node belongs to.
//!
//! A name alone proves nothing, because the guest may have deleted a snapshot and taken another of that name while this node was
//! away. Both roles keep the file, since they swap. The job deletes only parts that it lists, never a snapshot of the host's admin.

use std::collections::BTreeSet;

use guestd_registry::Registry;
use quorate_proto::guest::v1 as api;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::{Result, sync::local};

const FILE: &str = "snapshots.json";
/// Held while the file of any guest is read and replaced.
static UPDATE: Mutex<()> = Mutex::const_new(());

/// The data that a snapshot has in one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::sync) struct Part {
    pub(in crate::sync) volume: String,
    pub(in crate::sync) name: String,
    /// The snapshot's `snaptime`.
    pub(in crate::sync) time: u64,
    /// The snapshot has the volume for itself, as for its memory. Otherwise the volume has a snapshot of this name.
    pub(in crate::sync) is_whole: bool,
}

impl Part {
    /// Whether the two cannot exist side by side.
    fn has_place_of(&self, other: &Self) -> bool {
        self.volume == other.volume && (self.is_whole || other.is_whole || self.name == other.name)
    }
}

impl From<api::ReplicaSnapshotPart> for Part {
    fn from(api::ReplicaSnapshotPart { volume_id, name, time, is_whole }: api::ReplicaSnapshotPart) -> Self {
        Self { volume: volume_id, name, time, is_whole }
    }
}

impl From<Part> for api::ReplicaSnapshotPart {
    fn from(Part { volume, name, time, is_whole }: Part) -> Self {
        Self { volume_id: volume, name, time, is_whole }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) part: Part,
    /// The identity of the volume. The entry says nothing about another volume of that name.
    identity: String,
    /// An entry is written before its part, so that a crash leaves nothing unlisted.
    pub(super) is_complete: bool,
    /// The other node is known to have had this part too, so it is not the only copy.
    pub(super) is_shared: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::sync) struct Ledger {
    pub(super) entries: Vec<Entry>,
}

impl Ledger {
    /// The entries about the volumes that this node has now.
    pub(in crate::sync) async fn read(registry: &Registry, vmid: Vmid) -> Result<Self> {
        let mut ledger: Self = local::read(registry, vmid, FILE).await?.unwrap_or_default();
        let ids = ledger.entries.iter().map(|entry| entry.part.volume.clone()).collect();
        let found = local::identity(registry, &ids).await?;
        ledger.entries.retain(|entry| found.get(&entry.part.volume) == Some(&entry.identity));
        Ok(ledger)
    }

    pub(super) async fn exists(registry: &Registry, vmid: Vmid) -> Result<bool> {
        Ok(local::read::<Self>(registry, vmid, FILE).await?.is_some())
    }

    /// Whether this part is listed, even if its volume has been replaced since, as by a late mount.
    pub(super) async fn names(registry: &Registry, vmid: Vmid, part: &Part) -> Result<bool> {
        let ledger: Self = local::read(registry, vmid, FILE).await?.unwrap_or_default();
        Ok(ledger.entries.iter().any(|entry| entry.part == *part))
    }

    /// The entry in the place of this part.
    pub(super) fn find(&self, part: &Part) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.part.has_place_of(part))
    }

    /// Whether this node has something else in the place of this part, or only a piece of it.
    pub(in crate::sync) fn contradicts(&self, part: &Part) -> bool {
        self.find(part).is_some_and(|entry| entry.part != *part || !entry.is_complete)
    }

    async fn update(registry: &Registry, vmid: Vmid, change: impl FnOnce(&mut Self)) -> Result<Self> {
        let _update = UPDATE.lock().await;
        let before: Self = local::read(registry, vmid, FILE).await?.unwrap_or_default();
        let mut ledger = before.clone();
        change(&mut ledger);
        if ledger != before {
            local::write(registry, vmid, FILE, &ledger).await?;
        }
        Ok(ledger)
    }

    async fn entries_of(registry: &Registry, parts: &[Part], is_complete: bool) -> Result<Vec<Entry>> {
        let ids: BTreeSet<String> = parts.iter().map(|part| part.volume.clone()).collect();
        let found = local::identity(registry, &ids).await?;
        let entry = |part: &Part| {
            let identity = found.get(&part.volume)?.clone();
            Some(Entry { part: part.clone(), identity, is_complete, is_shared: false })
        };
        Ok(parts.iter().filter_map(entry).collect())
    }

    fn put(&mut self, entry: Entry) {
        self.entries.retain(|other| !other.part.has_place_of(&entry.part));
        self.entries.push(entry);
    }

    /// Lists these parts, in place of any others.
    pub(in crate::sync) async fn note(
        registry: &Registry,
        vmid: Vmid,
        parts: &[Part],
        is_complete: bool,
    ) -> Result<()> {
        let entries = Self::entries_of(registry, parts, is_complete).await?;
        Self::update(registry, vmid, |ledger| entries.into_iter().for_each(|entry| ledger.put(entry)))
            .await
            .map(drop)
    }

    /// Notes that the other node has these parts too.
    pub(in crate::sync) async fn share(registry: &Registry, vmid: Vmid, parts: &[Part]) -> Result<()> {
        let share = |ledger: &mut Self| {
            ledger.entries.iter_mut().for_each(|entry| entry.is_shared |= parts.contains(&entry.part));
        };
        Self::update(registry, vmid, share).await.map(drop)
    }

    /// Lists parts that the replica has completed for its primary.
    pub(super) async fn note_received(registry: &Registry, vmid: Vmid, parts: &[Part]) -> Result<()> {
        Self::note(registry, vmid, parts, true).await?;
        Self::share(registry, vmid, parts).await
    }

    /// Lists those of these existing parts whose place has no entry. Returns the parts that are not contradicted.
    pub(super) async fn adopt(registry: &Registry, vmid: Vmid, parts: &[Part]) -> Result<Vec<Part>> {
        let entries = Self::entries_of(registry, parts, true).await?;
        let adopt = |ledger: &mut Self| {
            for entry in entries {
                if ledger.find(&entry.part).is_none_or(|other| other.identity != entry.identity) {
                    ledger.put(entry);
                }
            }
        };
        let ledger = Self::update(registry, vmid, adopt).await?;
        Ok(parts.iter().filter(|part| !ledger.contradicts(part)).cloned().collect())
    }

    /// Removes the entry in the place of this part.
    pub(super) async fn forget(registry: &Registry, vmid: Vmid, part: &Part) -> Result<()> {
        Self::update(registry, vmid, |it| it.entries.retain(|entry| !entry.part.has_place_of(part)))
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use quorate_state::Format;

    use super::*;

    #[test]
    fn the_file_is_read_and_written_in_format_1_and_tells_snapshots_of_one_name_apart() {
        let text = concat!(
            r#"{"format_version":1,"entries":[{"part":{"volume":"zfs:vm-100-disk-0","name":"a","time":7,"is_whole":false},"#,
            r#""identity":"guid","is_complete":true,"is_shared":false}]}"#
        );
        let ledger: Ledger = Format::V1.parse(FILE, text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&Format::V1.marked(&ledger)).unwrap(), text);
        let part = ledger.entries[0].part.clone();
        assert!(
            !ledger.contradicts(&part) && !ledger.contradicts(&Part { name: "b".into(), ..part.clone() })
        );
        assert!(ledger.contradicts(&Part { time: 8, ..part }));
    }
}
