//! The decisions that keep the replica's snapshots equal to those in the guest's configuration.
//!
//! A name alone proves nothing, because the guest may have deleted a snapshot and taken another of that name while a node was
//! away. Each node therefore lists its [parts](Part) in a [`Ledger`]. A call that has timed out can still arrive, so the replica
//! [checks](serve) each one against the record and the configuration.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Record, State, VolumeIdentity};

/// The data that a snapshot has in one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The ID of the volume.
    pub volume: String,
    /// The snapshot's name.
    pub name: String,
    /// The snapshot's `snaptime`.
    pub time: u64,
    /// The snapshot has the volume for itself, as for its memory. Otherwise the volume has a snapshot of this name.
    pub is_whole: bool,
}

impl Part {
    /// Whether the two cannot exist side by side.
    fn has_place_of(&self, other: &Self) -> bool {
        self.volume == other.volume && (self.is_whole || other.is_whole || self.name == other.name)
    }
}

/// What a node knows about one of its parts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The part.
    pub part: Part,
    /// The identity of the volume; empty until that is allocated. The entry says nothing about another volume of that name.
    identity: String,
    /// An entry is written before its part, so that a crash leaves nothing unlisted.
    pub is_complete: bool,
    /// The other node is known to have had this part too, so it is not the only copy.
    pub is_shared: bool,
}

/// The snapshot that each part on a node belongs to. The job deletes only parts that it lists, never a snapshot of the host's admin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// At most one for each place.
    pub entries: Vec<Entry>,
}

impl Ledger {
    /// The entries about these volumes, which the node has now.
    #[must_use]
    pub fn about(mut self, volumes: &VolumeIdentity) -> Self {
        self.entries.retain(|entry| volumes.get(&entry.part.volume) == Some(&entry.identity));
        self
    }

    /// The entry in the place of this part.
    #[must_use]
    pub fn find(&self, part: &Part) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.part.has_place_of(part))
    }

    /// Whether this part is listed as complete.
    #[must_use]
    pub fn has(&self, part: &Part) -> bool {
        self.find(part).is_some_and(|entry| entry.part == *part && entry.is_complete)
    }

    /// Whether the node has something else in the place of this part, or only a piece of it.
    #[must_use]
    pub fn contradicts(&self, part: &Part) -> bool {
        self.find(part).is_some() && !self.has(part)
    }

    /// The parts to delete. `complete` are those of the configuration's complete snapshots. The section of a snapshot that is being
    /// taken does not name all its volumes yet, so its parts are recognized by the `listing` of their name.
    #[must_use]
    pub fn obsolete(&self, complete: &[Part], listing: impl Fn(&str) -> Listing) -> Vec<Part> {
        let parts = self.entries.iter().map(|entry| &entry.part);
        let is_gone =
            |part: &&Part| !complete.contains(part) && listing(&part.name) != Listing::Taking(part.time);
        parts.filter(is_gone).cloned().collect()
    }

    /// Lists those of the parts whose volumes exist, in place of any others.
    pub fn note(&mut self, parts: &[Part], volumes: &VolumeIdentity, is_complete: bool) {
        for part in parts {
            if let Some(identity) = volumes.get(&part.volume) {
                self.put(part, identity, is_complete);
            }
        }
    }

    /// Claims the name of a volume that is about to be allocated for this part.
    pub fn reserve(&mut self, part: &Part) {
        self.put(part, "", false);
    }

    /// Lists those of the primary's existing parts whose place in their volume has no entry.
    pub fn adopt(&mut self, parts: &[Part], volumes: &VolumeIdentity) {
        for part in parts {
            if let Some(identity) = volumes.get(&part.volume)
                && !self.entries.iter().any(|it| it.part.has_place_of(part) && it.identity == *identity)
            {
                self.put(part, identity, true);
            }
        }
    }

    /// Notes that the other node has these parts too.
    pub fn share(&mut self, parts: &[Part]) {
        self.entries.iter_mut().for_each(|entry| entry.is_shared |= parts.contains(&entry.part));
    }

    /// Removes the entry in the place of this part, in the volume that the node has now.
    pub fn forget(&mut self, part: &Part, volumes: &VolumeIdentity) {
        self.remove(part, volumes.get(&part.volume).map_or("", String::as_str));
    }

    /// Keeps the snapshots of another volume of that name, because a late mount can bring it back.
    fn remove(&mut self, part: &Part, identity: &str) {
        let is_elsewhere =
            |entry: &Entry| !entry.part.is_whole && !part.is_whole && entry.identity != identity;
        self.entries.retain(|entry| !entry.part.has_place_of(part) || is_elsewhere(entry));
    }

    fn put(&mut self, part: &Part, identity: &str, is_complete: bool) {
        self.remove(part, identity);
        let (part, identity) = (part.clone(), identity.to_owned());
        self.entries.push(Entry { part, identity, is_complete, is_shared: false });
    }
}

/// The parts that a resync must send, of those that the primary has `offered` in the order of their creation. ZFS rolls back only
/// to its newest snapshot, so those after a missing one are sent again.
#[must_use]
pub fn due(offered: &[Part], held: &[Part]) -> Vec<Part> {
    let mut has_gap = BTreeSet::new();
    let is_due = |part: &&Part| {
        has_gap.extend((!held.contains(part)).then(|| part.volume.clone()));
        has_gap.contains(&part.volume)
    };
    offered.iter().filter(is_due).cloned().collect()
}

/// Whether a snapshot that is being taken or deleted suspends the replica. A current one takes part. Any other must wait, because
/// its resync would miss the new snapshot, or read the tables that a deletion frees.
#[must_use]
pub fn suspends(record: &Record) -> bool {
    record.state != State::Current
}

/// What the guest's configuration says about the name of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listing {
    /// There is none, or it is being deleted.
    Gone,
    /// One with this `snaptime` is being taken.
    Taking(u64),
    /// It is complete.
    Complete,
}

/// A call from the primary about the snapshot of one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Take the snapshot with this `snaptime` while the VM is paused. Release 0.2.1 sends none.
    Create(Option<u64>),
    /// Delete it.
    Delete,
    /// Make the volume ready for its content.
    Prepare,
}

/// The handling of a [`Request`]. Each begins by deleting any snapshot of that name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plan {
    /// Take the snapshot.
    Create,
    /// Do nothing more.
    Delete,
    /// Before that, end the export and remove the stamp. No bitmap lists the blocks that a replay overwrites, and a resync that is
    /// under way must not end without the snapshot.
    Reset,
}

/// Why the replica rejects a [`Request`]. The caller prefixes the message with the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The primary has not waited for the call.
    #[error("the replica became stale during the snapshot")]
    NotCurrent,
    /// The same, for longer.
    #[error("the snapshot is no longer being taken")]
    NotBeingTaken,
    /// Only a replica that cannot be promoted may lose a snapshot of the guest, or take its content.
    #[error("its replica is not being rebuilt")]
    NotPartial,
}

/// Plans a request, by the record and the configuration after a linearizable read.
///
/// # Errors
/// If the request is outdated.
pub fn serve(record: &Record, listing: Listing, request: Request) -> Result<Plan, Refusal> {
    match (request, listing) {
        (Request::Create(_), _) if record.state != State::Current => Err(Refusal::NotCurrent),
        (Request::Create(time), Listing::Taking(listed)) if time.is_none_or(|time| time == listed) => {
            Ok(Plan::Create)
        }
        (Request::Create(_), _) => Err(Refusal::NotBeingTaken),
        (Request::Delete, Listing::Gone) => Ok(Plan::Delete),
        _ if record.is_partial && record.state != State::Current => Ok(Plan::Reset),
        _ => Err(Refusal::NotPartial),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(volume: &str, name: &str, time: u64) -> Part {
        Part { volume: volume.to_owned(), name: name.to_owned(), time, is_whole: false }
    }

    #[test]
    fn an_earlier_snapshot_of_the_same_name_is_replaced_with_all_later_ones_of_its_volume() {
        let offered = [part("x", "a", 1), part("x", "b", 2), part("x", "c", 3), part("y", "c", 3)];
        let mut held = offered.to_vec();
        assert_eq!(due(&offered, &held), []);
        held[1].time = 1;
        assert_eq!(due(&offered, &held), offered[1..3]);
    }

    #[test]
    fn a_snapshot_that_is_deleted_while_its_volume_is_hidden_is_obsolete_when_that_returns() {
        let [hidden, interim]: [VolumeIdentity; 2] =
            ["1", "2"].map(|inode| [("x".into(), inode.into())].into());
        let (parts, mut ledger) = ([part("x", "a", 1)], Ledger::default());
        ledger.note(&parts, &hidden, true);
        ledger.note(&parts, &interim, true);
        ledger.forget(&parts[0], &interim);
        assert_eq!(ledger.clone().about(&interim), Ledger::default());
        assert_eq!(ledger.about(&hidden).obsolete(&[], |_| Listing::Gone), parts);
    }

    #[test]
    fn a_reserved_name_is_listed_but_describes_no_volume() {
        let (memory, mut ledger) = (Part { is_whole: true, ..part("m", "a", 1) }, Ledger::default());
        ledger.reserve(&memory);
        assert_eq!(ledger.find(&memory).map(|entry| &entry.part), Some(&memory));
        assert_eq!(ledger.about(&[("m".to_owned(), "inode".to_owned())].into()), Ledger::default());
    }

    #[test]
    fn a_late_request_changes_no_snapshot_of_a_current_replica() {
        let syncing = Record::new("hp1", "hp2", 0, 0).syncing();
        let current = syncing.current();
        for listing in [Listing::Gone, Listing::Taking(2), Listing::Complete] {
            assert_eq!(serve(&current, listing, Request::Create(Some(1))), Err(Refusal::NotBeingTaken));
        }
        for listing in [Listing::Taking(2), Listing::Complete] {
            assert_eq!(serve(&current, listing, Request::Delete), Err(Refusal::NotPartial));
        }
        assert_eq!(serve(&syncing, Listing::Complete, Request::Delete), Ok(Plan::Reset));
    }

    #[test]
    fn the_requests_of_release_0_2_1_are_served() {
        let current = Record::new("hp1", "hp2", 0, 0).syncing().current();
        assert_eq!(serve(&current, Listing::Taking(2), Request::Create(None)), Ok(Plan::Create));
        assert_eq!(serve(&current, Listing::Gone, Request::Delete), Ok(Plan::Delete));
    }
}
