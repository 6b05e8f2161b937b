//! Distinguishes users' changes from the writes that the daemons make on their own.
//!
//! The distinction only ranks two histories after a fork (`fork.rs`). Anything unknown counts as a user's change.

use quorate_formats::{
    migration,
    paths::{CERTIFICATE_RENEWAL, HA_MANAGER_STATUS, LEASES, MIGRATIONS, REPLICATION_CFG, is_below},
    state_files::{self, Author},
};

use crate::{
    entry::Kind,
    guest::GuestConfig,
    log::{Change, ChangeKind},
    tree::Step,
};

/// Whether a path holds only state that the daemons write on their own, such as leases and HA status.
pub(crate) fn is_automatic(path: &str) -> bool {
    state_files::find(path).is_some_and(|file| file.author == Author::Daemon)
}

/// Whether a transaction contains a user's change. `steps` has the contents, one step per change; it is empty for a
/// transaction that is known only from the log.
pub(crate) fn is_user_change(changes: &[&Change], steps: &[Step]) -> bool {
    let writes =
        |base| changes.iter().any(|it| it.kind != ChangeKind::Deleted && is_below(it.path.as_str(), base));
    // A restore may write the marker too, so it covers only the files of a renewal.
    let is_renewed = |path: &str| {
        let is_custom = [".pem", ".key"]
            .iter()
            .filter_map(|ending| path.strip_suffix(ending))
            .any(|stem| stem.ends_with("-ssl"));
        is_custom && writes(CERTIFICATE_RENEWAL)
    };
    changes.iter().enumerate().any(|(index, change)| {
        if change.from.iter().chain([&change.path]).all(|path| is_automatic(path.as_str())) {
            return false;
        }
        let step = steps.get(index);
        let is_guest = || GuestConfig::of(&change.path).is_some();
        match change.kind {
            ChangeKind::Touched | ChangeKind::Created(Kind::Directory) => false,
            // The HA manager moves a config together with its status.
            ChangeKind::Renamed if is_guest() => {
                !(writes(HA_MANAGER_STATUS) || migrates_without_volumes(changes, steps))
            }
            // A start applies pending changes together with the lease, and a scheduled backup sets a lock.
            ChangeKind::Written if is_guest() => {
                !(writes(HA_MANAGER_STATUS) || writes(LEASES) || step.is_some_and(changes_only_the_lock))
            }
            // The nodes of a replication job follow its guest.
            ChangeKind::Written if change.path.as_str() == REPLICATION_CFG => {
                !step.is_some_and(|step| changes_only(step, ["\tsource ", "\ttarget "]))
            }
            _ => !is_renewed(change.path.as_str()),
        }
    })
}

/// Whether a transaction commits a migration that changes only where the guest runs, as HA and maintenance do unattended.
fn migrates_without_volumes(changes: &[&Change], steps: &[Step]) -> bool {
    changes
        .iter()
        .zip(steps)
        .filter(|(change, _)| is_below(change.path.as_str(), MIGRATIONS))
        .filter_map(|(_, step)| migration::Record::parse(step.after.as_ref()?.content()).ok())
        .any(|record| record.volumes.is_empty() && record.free_volumes.is_empty())
}

fn changes_only_the_lock(step: &Step) -> bool {
    changes_only(step, ["lock:", "migrationid:"])
}

/// Whether a file differs only in lines that have one of these prefixes.
fn changes_only(step: &Step, prefixes: [&str; 2]) -> bool {
    let (Some(before), Some(after)) = (&step.before, &step.after) else { return false };
    let counts =
        |line: &&[u8]| !line.is_empty() && !prefixes.iter().any(|it| line.starts_with(it.as_bytes()));
    let is_end = |byte: &u8| *byte == b'\n';
    before.content().split(is_end).filter(counts).eq(after.content().split(is_end).filter(counts))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Envelope, Epoch, Expect, Operation, Record, RequestId, Transaction, Tree};

    const VM: &str = "nodes/a/qemu-server/100.conf";
    const JOBS: &str = "replication.cfg";
    const JOB: &str = "local: 100-0\n\ttarget b\n";

    fn put(path: &str, content: &str) -> Operation {
        Operation::Put {
            path: path.parse().unwrap(),
            expect: Expect::Any,
            content: content.to_owned().into(),
        }
    }

    fn mkdir(path: &str) -> Operation {
        Operation::Mkdir { path: path.parse().unwrap() }
    }

    fn rename(from: &str, to: &str) -> Operation {
        let (from, to) = (from.parse().unwrap(), to.parse().unwrap());
        Operation::Rename { from, to, expect: Expect::Any, no_replace: false }
    }

    fn is_by_user(operations: Vec<Operation>) -> bool {
        let mut tree = Tree::new();
        let directories = "ha priv priv/lease nodes nodes/a nodes/b nodes/a/qemu-server nodes/b/qemu-server";
        for operation in directories.split(' ').map(mkdir).chain([put(VM, "memory: 16\n"), put(JOBS, JOB)]) {
            tree.transact(1, 1, &operation).unwrap();
        }
        let operation = Operation::Transaction(Transaction::new(operations).unwrap());
        let steps = tree.transact(1, 1, &operation).unwrap();
        let (request, extensions) = (RequestId([1; 16]), Default::default());
        let envelope = Envelope { request, origin: 1, mtime: 1, trace: None, extensions, operation };
        let records = Record::of(Epoch::LOCAL, &[0; 32], &envelope, &[], &steps);
        is_user_change(&Vec::from_iter(records.iter().map(|record| &record.change)), &steps)
    }

    #[test]
    fn leases_recoveries_starts_and_backup_locks_are_automatic_and_all_else_is_by_users() {
        let moved = || rename(VM, "nodes/b/qemu-server/100.conf");
        for (operations, expected) in [
            (vec![put("nodes/a/lrm_status", "x")], false),
            (vec![mkdir("migrations")], false),
            (vec![put(VM, "memory: 16\n"), moved(), put(HA_MANAGER_STATUS, "x")], false),
            (vec![put(VM, "memory: 32\n"), put("priv/lease/100", "x")], false),
            (vec![put(VM, "lock: backup\nmemory: 16\n")], false),
            (vec![put(VM, "lock: backup\nmemory: 32\n")], true),
            (vec![moved()], true),
            (vec![moved(), put("priv/lease/100", "x")], true),
            (vec![Operation::Delete { path: VM.parse().unwrap(), expect: Expect::Any }], true),
            (vec![put("ha/resources.cfg", "x"), put(HA_MANAGER_STATUS, "x")], true),
            (vec![put("nodes/a/pveproxy-ssl.pem", "x")], true),
            (
                vec![
                    mkdir("priv/quorate"),
                    put("nodes/a/pveproxy-ssl.pem", "x"),
                    put(CERTIFICATE_RENEWAL, "x"),
                ],
                false,
            ),
            (vec![mkdir("priv/quorate"), put("nodes/a/config", "x"), put(CERTIFICATE_RENEWAL, "x")], true),
            (vec![put(JOBS, "local: 100-0\n\ttarget a\n\tsource b\n")], false),
            (vec![put(JOBS, "local: 100-0\n\ttarget b\n\tdisable 1\n")], true),
            (vec![put("priv/leases", "x")], true),
            (vec![put("nodes/a/config", "x")], true),
        ] {
            assert_eq!(is_by_user(operations.clone()), expected, "{operations:?}");
        }
    }

    #[test]
    fn a_migration_is_a_users_change_only_if_it_may_have_moved_volumes() {
        let locked = || put(VM, "lock: migrate\nmemory: 16\nmigrationid: m\n");
        assert!(!is_by_user(vec![locked()]));
        for (freed, expected) in [("[]", false), (r#"["local:a"]"#, true), ("damaged", true)] {
            let record = format!(
                r#"{{"id":"m","vmid":100,"source":"a","target":"b","state":"committed","online":true,"started":1,
                "free_volumes":{freed}}}"#
            );
            let (moved, record) =
                (rename(VM, "nodes/b/qemu-server/100.conf"), put("migrations/100.json", &record));
            assert_eq!(is_by_user(vec![mkdir("migrations"), locked(), moved, record]), expected, "{freed}");
        }
    }
}
