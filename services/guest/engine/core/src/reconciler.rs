//! Decides how to empty the record of an operation that has succeeded, failed, been cancelled or crashed.
//!
//! The driver works in rounds. It takes the guest lock, reads the record and a [`View`], executes the [next](Reconciler::next)
//! step, and repeats that until there is none. A round tries each action once. All actions can be repeated after a crash.

use std::{
    collections::BTreeSet,
    mem::{Discriminant, discriminant},
};

use quorate_formats::guest::{VmConfig, VolumeId};

use crate::{
    PartialFile, Phase, Record, Restart, Snapshot,
    record::{is_incomplete, named_volumes},
};

/// Attempts at a start, a rollback, a conversion to base images or the deletion of a snapshot, which are then left to the operator.
const ATTEMPTS_MAX: usize = 10;

/// The attempts for one record.
#[derive(Debug, Clone, Default)]
pub struct Reconciler {
    tried: Vec<Discriminant<Action>>,
    attempts: usize,
}

/// The state of a record's guest, read with quorum.
#[derive(Debug, Clone, Default)]
pub struct View {
    /// The node that reconciles.
    pub node: String,
    /// The node that has the guest; `None` if the VMID is free.
    pub owner: Option<String>,
    /// The guest's configuration; empty if the VMID is free.
    pub config: VmConfig,
    /// This node's [receipt](Record::receipt_before_write); empty if it has none.
    pub receipt: Record,
    /// The storages that are not shared.
    pub local_storages: BTreeSet<String>,
    /// The guest's process on this node.
    pub pid: Option<u32>,
    /// The operation wants the guest to run, and neither a stop nor a boot of the node has overruled that.
    pub should_run: bool,
    /// Seconds since the epoch.
    pub now: u64,
}

/// An action, and the record to store if it succeeds: in the same transaction if the action edits the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// What to do.
    pub action: Action,
    /// The record afterwards.
    pub then: Record,
}

/// An effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Only the record changes. If that fails, the round ends.
    Save,
    /// Like [`Self::Save`], with a warning about what is left to the operator.
    GiveUp(String),
    /// Delete the file, if it exists.
    DeleteFile(PartialFile),
    /// End a mirror that still copies. A VM that is paused for the switch stays so.
    CancelMirror,
    /// End the mirror, and resume the VM on its configured disk.
    SettleMirror,
    /// Repeat the rollback to this snapshot, which writes the record itself.
    RollBack {
        /// The snapshot.
        name: String,
        /// Start the guest afterwards.
        start: bool,
    },
    /// Start the guest, or resume it if it was started paused.
    Start,
    /// Remove the config lock, after a container's temporary snapshots. Only those that fail remain in the record.
    Unlock,
    /// Delete the configuration.
    DeleteGuest,
    /// Delete the snapshot from its volumes, and then its section.
    DeleteSnapshot(Snapshot),
    /// Turn these volumes into base images, and write their new names.
    MakeBases(BTreeSet<VolumeId>),
    /// Delete those that no other guest needs. Each that fails stays in the record.
    DeleteVolumes(Vec<VolumeId>),
    /// Delete the temporary snapshots of these volumes. Each that fails stays in the record.
    DeleteTemporarySnapshots(BTreeSet<VolumeId>),
}

impl Reconciler {
    /// Allows the actions that have failed to be tried again.
    pub fn begin_round(&mut self) {
        self.tried.clear();
    }

    /// Notes that an action is being executed.
    pub fn attempt(&mut self, action: &Action) {
        if matches!(
            action,
            Action::Start | Action::RollBack { .. } | Action::DeleteSnapshot(_) | Action::MakeBases(_)
        ) {
            self.attempts += 1;
        }
        if !matches!(action, Action::Save | Action::GiveUp(_)) {
            self.tried.push(discriminant(action));
        }
        if *action == Action::Unlock {
            self.tried.push(discriminant(&Action::DeleteTemporarySnapshots(BTreeSet::new())));
        }
    }

    /// The next step of this round. There is no `view` without quorum.
    #[must_use]
    pub fn next(&self, record: &Record, view: Option<&View>) -> Option<Step> {
        self.choose(record, view).inspect(|step| assert_invariants(step, record, view))
    }

    fn choose(&self, record: &Record, view: Option<&View>) -> Option<Step> {
        let same = || record.clone();
        if let Some(file) = record.file.clone()
            && let Some(step) = self.step(Action::DeleteFile(file), Record { file: None, ..same() })
        {
            return Some(step);
        }
        let Some(view) = view.filter(|_| !record.is_empty()) else {
            return self.step(Action::CancelMirror, same()).filter(|_| record.mirror);
        };
        if record.phase == Phase::Running {
            // A commit that has timed out may still arrive. It fails once the record has changed.
            self.step(Action::Save, Record { phase: Phase::Closed, ..same() })
        } else if record.mirror {
            let action = if record.node == view.node { Action::SettleMirror } else { Action::Save };
            self.step(action, Record { mirror: false, ..same() })
        } else if record.lock.is_some() {
            self.release_guest(record, view)
        } else if let Some(restart) = record.restart {
            // Without a lock of its own, any other use of the guest overrules it.
            let is_due = view.should_run
                && view.is_here()
                && view.config.lock().is_none()
                && view.pid.is_none_or(|pid| pid == restart.pid);
            let step = match is_due {
                true => self.restart(record, restart, view),
                false => self.step(Action::Save, Record { restart: None, ..same() }),
            };
            step.or_else(|| self.delete_volumes(record, view))
        } else if let Some(snapshot) = &record.snapshot {
            self.delete_snapshot(record, snapshot, view)
        } else if !record.bases.is_empty() {
            self.make_bases(record, view)
        } else {
            self.delete_volumes(record, view).or_else(|| self.delete_temporary_snapshots(record, view))
        }
    }

    fn step(&self, action: Action, then: Record) -> Option<Step> {
        (!self.tried.contains(&discriminant(&action))).then_some(Step { action, then })
    }

    fn release_guest(&self, record: &Record, view: &View) -> Option<Step> {
        let unlocked = record.clone().without_lock();
        if view.config.lock() != record.lock.as_deref() {
            return self.step(Action::Save, unlocked);
        }
        if let Some(name) = record.rollback.clone() {
            if !view.is_here() || view.receipt.rollback != record.rollback || self.attempts >= ATTEMPTS_MAX {
                let warning =
                    format!("it stays locked, as its rollback to '{name}' is incomplete; repeat that");
                return self.step(Action::GiveUp(warning), unlocked);
            }
            // First the copies of the last attempt, as the next needs their space.
            let action = Action::RollBack { name, start: view.should_run };
            return self.delete_volumes(record, view).or_else(|| self.step(action, record.clone()));
        }
        if !view.is_here() {
            // A node of an earlier release sets locks without taking them from their records.
            let warning =
                "it has moved with the lock of an interrupted task; unlock it unless a task is running";
            return self.step(Action::GiveUp(warning.to_owned()), unlocked);
        }
        if let Some(restart) = record.restart.filter(|_| view.should_run) {
            return self.restart(record, restart, view);
        }
        let is_placeholder = record.is_new && named_volumes(&view.config).is_empty();
        self.step(if is_placeholder { Action::DeleteGuest } else { Action::Unlock }, unlocked)
    }

    fn restart(&self, record: &Record, restart: Restart, view: &View) -> Option<Step> {
        let action = match view.pid == Some(restart.pid) {
            true if view.now <= restart.deadline => return None,
            true => Action::Save,
            false if self.attempts < ATTEMPTS_MAX => Action::Start,
            false => Action::GiveUp("it was not restarted after its interrupted task; start it".to_owned()),
        };
        self.step(action, Record { restart: None, ..record.clone() })
    }

    fn delete_snapshot(&self, record: &Record, snapshot: &Snapshot, view: &View) -> Option<Step> {
        let action = if !is_incomplete(&view.config, &snapshot.name) {
            Action::Save
        } else if !view.is_here() || view.receipt.snapshot != record.snapshot || self.attempts >= ATTEMPTS_MAX
        {
            Action::GiveUp(format!("snapshot '{}' is incomplete; delete it", snapshot.name))
        } else if view.config.lock().is_some() {
            return None;
        } else {
            Action::DeleteSnapshot(snapshot.clone())
        };
        self.step(action, Record { snapshot: None, ..record.clone() })
    }

    fn make_bases(&self, record: &Record, view: &View) -> Option<Step> {
        let pending = &record.bases & &named_volumes(&view.config);
        let is_template = view.config.flag("template") && view.config.snapshots().next().is_none();
        let action = if pending.is_empty() {
            Action::Save
        } else if !view.is_here()
            || !is_template
            || !pending.is_subset(&view.receipt.bases)
            || self.attempts >= ATTEMPTS_MAX
        {
            Action::GiveUp(
                "its conversion to base images is incomplete; create a linked clone to repeat it".to_owned(),
            )
        } else if view.config.lock().is_some() {
            return None;
        } else {
            Action::MakeBases(pending)
        };
        self.step(action, Record { bases: BTreeSet::new(), ..record.clone() })
    }

    fn delete_temporary_snapshots(&self, record: &Record, view: &View) -> Option<Step> {
        if record.temporary_snapshots.is_empty() {
            return None;
        }
        let pending = &record.temporary_snapshots & &named_volumes(&view.config);
        let action = if pending.is_empty() {
            Action::Save
        } else if !view.is_here() {
            let warning = "it has moved before a temporary snapshot was deleted; its next backup does that";
            Action::GiveUp(warning.to_owned())
        } else if view.config.lock().is_some() {
            // A backup or a clone may be reading a new snapshot of the same name.
            return None;
        } else {
            Action::DeleteTemporarySnapshots(pending)
        };
        self.step(action, Record { temporary_snapshots: BTreeSet::new(), ..record.clone() })
    }

    fn delete_volumes(&self, record: &Record, view: &View) -> Option<Step> {
        let leaving = |volumes| Record { volumes, ..record.clone() };
        let unused = &record.volumes - &named_volumes(&view.config);
        if unused != record.volumes {
            return self.step(Action::Save, leaving(unused));
        }
        // Migrations and nodes of earlier releases do not know which names are reserved, and may be filling a namesake.
        let is_exclusive = |volume: &VolumeId| {
            let is_idle = record.phase == Phase::Closed && view.config.lock().is_none();
            view.owner.is_none()
                || view.is_here()
                || is_idle && view.local_storages.contains(volume.storage())
        };
        if let Some(kept) =
            unused.iter().find(|one| !view.receipt.volumes.contains(one) || !is_exclusive(one))
        {
            let warning = format!(
                "{kept} of an interrupted task is kept; if it is unused, delete it with 'pvesm free'"
            );
            return self.step(Action::GiveUp(warning), leaving(&unused - &[kept.clone()].into()));
        }
        self.step(Action::DeleteVolumes(unused.into_iter().collect()), leaving(BTreeSet::new()))
            .filter(|_| !record.volumes.is_empty())
    }
}

/// These hold for every record and view, even corrupt ones: only a bug in the choice of the step can violate them.
fn assert_invariants(Step { action, then }: &Step, record: &Record, view: Option<&View>) {
    let is_committed = |record: &Record| record.phase == Phase::Committed;
    assert_eq!(
        is_committed(then),
        is_committed(record),
        "the reconciler neither commits nor undoes a commit"
    );
    // Nothing is destroyed without quorum, or while a commit can still arrive.
    let holds = |rule: &dyn Fn(&View) -> bool| record.phase != Phase::Running && view.is_some_and(rule);
    let owns_lock = |view: &View| view.is_here() && view.config.lock() == record.lock.as_deref();
    let is_allowed = match action {
        Action::DeleteVolumes(volumes) => holds(&|view: &View| {
            let owned = &(&record.volumes & &view.receipt.volumes) - &named_volumes(&view.config);
            volumes.iter().all(|volume| owned.contains(volume))
        }),
        Action::DeleteGuest => {
            holds(&|view: &View| owns_lock(view) && record.is_new && named_volumes(&view.config).is_empty())
        }
        Action::DeleteSnapshot(snapshot) => holds(&|view: &View| {
            view.receipt.snapshot.as_ref() == Some(snapshot) && is_incomplete(&view.config, &snapshot.name)
        }),
        Action::RollBack { name, .. } => {
            holds(&|view: &View| owns_lock(view) && view.receipt.rollback.as_ref() == Some(name))
        }
        Action::MakeBases(volumes) => holds(&|view: &View| volumes.is_subset(&view.receipt.bases)),
        Action::DeleteTemporarySnapshots(_) => {
            holds(&|view: &View| view.is_here() && view.config.lock().is_none())
        }
        Action::Unlock => holds(&owns_lock),
        _ => true,
    };
    assert!(
        is_allowed,
        "an operation destroys only what it owns and has not committed: {action:?} for {record:?}"
    );
}

impl View {
    fn is_here(&self) -> bool {
        self.owner.as_ref() == Some(&self.node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_snapshot_is_deleted_only_while_its_guest_is_here_and_unlocked() {
        const DISK: &str = "rootfs: thin:vm-100-disk-0\n";
        let volumes: BTreeSet<VolumeId> = ["thin:vm-100-disk-0".parse().unwrap()].into();
        let record =
            Record { phase: Phase::Closed, temporary_snapshots: volumes.clone(), ..Record::default() };
        let next = |owner: &str, text: &str| {
            let (node, owner) = ("hp1".to_owned(), Some(owner.to_owned()));
            let config = VmConfig::parse(text.as_bytes()).unwrap();
            let view = View { node, owner, config, ..View::default() };
            Reconciler::default().next(&record, Some(&view)).map(|step| step.action)
        };
        assert_eq!(next("hp1", DISK), Some(Action::DeleteTemporarySnapshots(volumes)));
        assert_eq!(next("hp1", &format!("lock: backup\n{DISK}")), None);
        assert_eq!(next("hp1", "memory: 16\n"), Some(Action::Save));
        assert!(matches!(next("hp2", DISK), Some(Action::GiveUp(_))));
    }
}
