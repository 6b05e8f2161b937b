//! The guests of a lost cluster, each with its newest backup and its state in this cluster. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use quorate_backup::{Backup, operation::Listing};
use quorate_config_backup::{Snapshot, saved};
use quorate_formats::{
    guest::creation::{self, Creation},
    paths::GuestPath,
    storage::restic::repository_name,
};
use quorate_proto::cluster::v1::{RecoveredGuest, RecoveryOutcome as Outcome};
use quorate_types::{GuestKind, Vmid};

use super::super::content;

/// The label with the name of a guest's backup.
const NAME: &str = "name";

/// A guest in a saved config store.
#[derive(Debug, Clone)]
pub(super) struct Lost {
    pub(super) vmid: Vmid,
    pub(super) kind: GuestKind,
    /// The node that had it.
    pub(super) home: String,
    /// The record with its identity.
    pub(super) record: Option<Creation>,
    pub(super) backup: Option<Backup>,
    pub(super) report: RecoveredGuest,
}

/// What has a lost guest's VMID in this cluster. A variant has the name of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Occupant {
    Nothing,
    /// A guest that is being created or restored.
    Unfinished(String),
    /// The guest itself.
    Same(String),
    /// Another guest.
    Other(String),
}

/// Until a new guest is committed, its configuration has only this lock, and the record of its VMID is that of its predecessor.
fn is_unfinished(config: &[u8]) -> bool {
    config.trim_ascii() == b"lock: create"
}

/// The guests' configurations in a snapshot, by VMID.
fn configs(snapshot: &Snapshot) -> BTreeMap<Vmid, (GuestPath<'_>, &[u8])> {
    let guests = snapshot.keys().filter_map(|path| Some((GuestPath::parse(path)?, content(snapshot, path)?)));
    guests.map(|(guest, config)| (guest.vmid, (guest, config))).collect()
}

impl Lost {
    /// Whether a record has this guest's identity.
    pub(super) fn is_in(&self, record: Option<&[u8]>) -> bool {
        let found = record.and_then(|record| Creation::parse(self.vmid, record).ok()?.identity());
        found.is_some() && found == self.record.as_ref().and_then(Creation::identity)
    }

    /// Classifies the node and the configuration that have the VMID, given its present record.
    pub(super) fn occupant(&self, config: Option<(&str, &[u8])>, record: Option<&[u8]>) -> Occupant {
        match config {
            None => Occupant::Nothing,
            Some((node, config)) if is_unfinished(config) => Occupant::Unfinished(node.to_owned()),
            Some((node, _)) if self.is_in(record) => Occupant::Same(node.to_owned()),
            Some((node, _)) => Occupant::Other(node.to_owned()),
        }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.report.outcome() == Outcome::Pending
    }

    /// Records that the guest is on a node.
    pub(super) fn arrive(&mut self, outcome: Outcome, node: String) {
        self.report.set_outcome(outcome);
        self.report.node = node;
    }

    pub(super) fn fail(&mut self, cause: String) {
        self.report.set_outcome(Outcome::Failed);
        self.report.detail = cause;
    }
}

/// Why a guest is not restored over another one.
pub(super) fn in_use(node: &str) -> String {
    format!("another guest on node '{node}' has its VMID; restore its backup under a free one")
}

/// The guests of a saved config store, by VMID, and the VMIDs among them that other guests have in `current`.
pub(super) fn guests(
    saved: &Snapshot,
    current: &Snapshot,
    listing: &Listing,
    storage: &str,
) -> (Vec<Lost>, Vec<Vmid>) {
    // The listing is sorted by time, so the newest backup of each repository stays.
    let named = listing.backups.iter().filter(|backup| backup.labels.contains_key(NAME));
    let newest: BTreeMap<&str, &Backup> =
        named.map(|backup| (&*backup.reference.repository, backup)).collect();
    let (present, mut guests, mut taken) = (configs(current), Vec::new(), Vec::new());
    for (vmid, (path, _)) in configs(saved).into_iter().filter(|(_, (_, config))| !is_unfinished(config)) {
        let record = content(saved, &creation::path(vmid)).and_then(|text| Creation::parse(vmid, text).ok());
        let identity = record.as_ref().and_then(Creation::identity);
        let repository = identity.map(|identity| repository_name(path.kind, vmid, identity));
        let backup = repository.as_deref().and_then(|name| newest.get(name).copied()).cloned();
        let mut report = RecoveredGuest { vmid: vmid.get(), ..RecoveredGuest::default() };
        report.set_outcome(if backup.is_some() { Outcome::Pending } else { Outcome::NoBackup });
        if let Some(backup) = &backup {
            report.backup = format!("{storage}:backup/{}", backup.labels[NAME]);
        }
        let mut guest = Lost { vmid, kind: path.kind, home: path.node.to_owned(), record, backup, report };
        let config = present.get(&vmid).map(|(path, config)| (path.node, *config));
        let fault =
            repository.and_then(|name| listing.faults.iter().find(|fault| fault.message.contains(&name)));
        match (guest.occupant(config, content(current, &creation::path(vmid))), fault) {
            (Occupant::Same(node), _) => guest.arrive(Outcome::Present, node),
            (Occupant::Other(node), _) => {
                taken.push(vmid);
                if guest.is_pending() {
                    guest.fail(in_use(&node));
                }
            }
            (_, Some(fault)) if guest.backup.is_none() => guest.fail(fault.message.clone()),
            _ => {}
        }
        guests.push(guest);
    }
    (guests, taken)
}

/// The repositories of guests that the saved config store lacks, although they were backed up after `time`.
pub(super) fn unknown_repositories<'a>(
    guests: &[Lost],
    listing: &'a Listing,
    time: i64,
) -> BTreeSet<&'a str> {
    let known: BTreeSet<&str> =
        guests.iter().filter_map(|guest| Some(&*guest.backup.as_ref()?.reference.repository)).collect();
    let later = listing.backups.iter().filter(|backup| backup.time > time);
    let names = later.map(|backup| &*backup.reference.repository);
    names.filter(|name| !name.starts_with(saved::PREFIX) && !known.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use quorate_backup::BackupRef;

    use super::{super::files::put, *};

    /// Guests with their VMID, configuration and time of creation.
    fn store(guests: &[(u32, &str, u64)]) -> Snapshot {
        let mut store = Snapshot::new();
        for (vmid, config, time) in guests {
            put(&mut store, &format!("nodes/a/qemu-server/{vmid}.conf"), (*config).to_owned());
            put(&mut store, &format!("{}/{vmid}.json", creation::DIRECTORY), format!(r#"{{"time":{time}}}"#));
        }
        store
    }

    fn listing(backups: &[(&str, i64)]) -> Listing {
        let backup = |&(repository, time): &(&str, i64)| Backup {
            reference: BackupRef { repository: repository.to_owned(), id: String::new() },
            snapshot: String::new(),
            time,
            labels: [(NAME.to_owned(), format!("at-{time}"))].into(),
            disks: Vec::new(),
            bytes: 0,
        };
        Listing { backups: backups.iter().map(backup).collect(), ..Listing::default() }
    }

    #[test]
    fn a_guest_gets_the_newest_of_its_own_backups_and_none_of_a_predecessor() {
        let saved = store(&[(100, "", 2), (101, "", 2), (102, "lock: create\n", 1)]);
        let listing = listing(&[
            ("qemu-100-2000", 5),
            ("qemu-100-2000", 6),
            ("qemu-100-3000", 9),
            ("qemu-101-1000", 5),
            ("qemu-102-1000", 5),
        ]);
        let (guests, _) = guests(&saved, &Snapshot::new(), &listing, "vault");
        let found =
            Vec::from_iter(guests.iter().map(|guest| (guest.report.outcome(), &*guest.report.backup)));
        assert_eq!(found, [(Outcome::Pending, "vault:backup/at-6"), (Outcome::NoBackup, "")]);
        assert_eq!(unknown_repositories(&guests, &listing, 7), BTreeSet::from(["qemu-100-3000"]));
    }

    #[test]
    fn neither_a_restored_guest_nor_another_one_with_its_vmid_is_restored_over() {
        let saved = store(&[(100, "", 1), (101, "", 1), (102, "", 1)]);
        let current = store(&[(100, "name: a\n", 1), (101, "name: a\n", 7), (102, "lock: create\n", 1)]);
        let listing = listing(&[("qemu-100-1000", 5), ("qemu-101-1000", 5), ("qemu-102-1000", 5)]);
        let (guests, taken) = guests(&saved, &current, &listing, "vault");
        let outcomes = Vec::from_iter(guests.iter().map(|guest| guest.report.outcome()));
        assert_eq!(outcomes, [Outcome::Present, Outcome::Failed, Outcome::Pending]);
        assert_eq!(taken, [guests[1].vmid]);
    }
}
