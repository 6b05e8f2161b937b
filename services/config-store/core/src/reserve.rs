//! Writes that a full config store still accepts: leases, locks, and the state of HA, migrations and logins.
//!
//! The sender decides, and marks the envelope. Replicas apply only the mark, so releases may differ in this policy without
//! diverging. The growth is bounded because these files exist once per cluster, node or guest, or only root can create them.

use quorate_formats::{guest::config::without_lock, paths};

use crate::{
    guest::GuestConfig,
    operation::{Envelope, Operation},
    path::ConfigPath,
    tree::{COROSYNC_CONF, Quota, Tree},
};

/// The envelope extension that exempts an operation from `limits.cfg`. Its value is empty.
const EXEMPT_TAG: u16 = 16;
/// Bytes that a lock, a start or a migration may add to a guest's config.
const GUEST_GROWTH_MAX: usize = 1024;

/// The quota that applies to a delivered operation.
pub(crate) fn quota(envelope: &Envelope) -> Quota {
    if envelope.extensions.get(EXEMPT_TAG).is_some() { Quota::Exempt } else { Quota::Enforced }
}

/// Exempts the operation if everything that it adds to `tree` is essential.
pub(crate) fn mark(envelope: &mut Envelope, tree: &Tree) {
    if is_essential(&envelope.operation, tree) {
        // Without room for the mark, the limits apply.
        let _ = envelope.extensions.push(EXEMPT_TAG, &[]);
    }
}

fn is_essential(operation: &Operation, tree: &Tree) -> bool {
    let all = operation.each();
    let starts_or_moves = all.iter().any(|one| {
        let is_in = |directory| one.path().is_child_of(directory);
        matches!(one, Operation::Put { .. }) && (is_in(paths::LEASES) || is_in(paths::MIGRATIONS))
    });
    let mut has_essential = false;
    for one in all {
        match one {
            Operation::Mkdir { path } if is_essential_directory(path) => has_essential = true,
            Operation::Put { path, .. } if is_essential_file(path) => has_essential = true,
            Operation::Put { path, content, .. } => {
                // A guest is looked up by VMID, because the transaction may move its config first.
                let guest =
                    GuestConfig::of(path).and_then(|guest| tree.entry(*tree.guests().get(&guest.vmid)?));
                let Some(old) = guest.or_else(|| tree.get(path)) else { return false };
                let is_moved_here =
                    |one: &Operation| matches!(one, Operation::Rename { to, .. } if to == path);
                let is_moved_away =
                    |one: &Operation| matches!(one, Operation::Rename { from, .. } if from == path);
                let mut before = all.iter().take_while(|other| !std::ptr::eq(*other, one));
                if before.any(is_moved_away) || (guest.is_none() && all.iter().any(is_moved_here)) {
                    return false;
                }
                if content.len() <= old.content().len() {
                    continue;
                }
                let unlocked = || without_lock(&String::from_utf8_lossy(content)).len();
                let is_lock =
                    || unlocked() <= old.content().len() && content.len() <= unlocked() + GUEST_GROWTH_MAX;
                let is_start = starts_or_moves && content.len() <= old.content().len() + GUEST_GROWTH_MAX;
                if guest.is_none() || !(is_start || is_lock()) {
                    return false;
                }
                has_essential = true;
            }
            Operation::Rename { .. }
            | Operation::Delete { .. }
            | Operation::SetMtime { .. }
            | Operation::Check { .. } => {}
            _ => return false,
        }
    }
    has_essential
}

fn is_essential_file(path: &ConfigPath) -> bool {
    let names: Vec<&str> = path.names().collect();
    matches!(
        names[..],
        [COROSYNC_CONF]
            | ["priv", "lease", _]
            | ["priv", "quorate" | "removed", _, ..]
            | ["priv", "corosync.key"]
            | ["ha", "manager_status" | "crm_commands" | "maintenance.json" | "resources.cfg" | "disarm"]
            | ["nodes", _, "lrm_status"]
            | ["migrations", _]
    )
}

fn is_essential_directory(path: &ConfigPath) -> bool {
    let names: Vec<&str> = path.names().collect();
    matches!(
        names[..],
        ["priv" | "ha" | "migrations"]
            | ["priv", "lease" | "lock"]
            | ["priv", "lock", _]
            | ["priv", "quorate" | "removed", ..]
            | ["nodes", _, "qemu-server" | "lxc"]
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Expect, Transaction};

    const GUEST: &str = "nodes/a/lxc/100.conf";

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

    #[test]
    fn a_full_store_accepts_only_essential_growth() {
        let mut tree = Tree::new();
        let directories = ["priv", "priv/lock", "priv/lease", "nodes", "nodes/a", "nodes/a/lxc"].map(mkdir);
        let files = [
            put(GUEST, "cores: 1\n"),
            put("notes", "12"),
            put("limits.cfg", "file: 1\ntotal: 1\nentries: 1"),
        ];
        for operation in directories.iter().chain(&files) {
            tree.apply(1, 1, operation).unwrap();
        }
        let lease = || put("priv/lease/100", "node: a");
        for (operations, is_accepted) in [
            (vec![mkdir("priv/lock/x")], true),
            (vec![mkdir("ha"), put("ha/manager_status", "{}"), put("notes", "1")], true),
            (vec![put(GUEST, "cores: 1\nlock: destroyed\n")], true),
            (vec![put(GUEST, "cores: 12\n"), lease()], true),
            (vec![put(GUEST, "cores: 12\n")], false),
            (vec![put(GUEST, &"#".repeat(2000)), lease()], false),
            (vec![put(GUEST, &"lock: a\n".repeat(200))], false),
            (vec![put("notes", "123"), lease()], false),
            (vec![put("new", ""), lease()], false),
            (vec![put("priv/lock/file", "x")], false),
        ] {
            let operation = Operation::Transaction(Transaction::new(operations).unwrap());
            assert_eq!(is_essential(&operation, &tree), is_accepted, "{operation:?}");
            assert!(tree.clone().transact(1, 1, &operation).is_err());
            tree.clone().transact_with(Quota::Exempt, 1, 1, &operation).unwrap();
        }
    }
}
