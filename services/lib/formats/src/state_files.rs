//! The files in `/etc/pve` that hold the daemons' own state.
//!
//! Each is declared once, in [`ALL`]. The config store, config backups and `docs/reference/settings.md` derive from that table.
//! Put a new state file below `priv/quorate`: a full config store still accepts writes there, and a style test rejects a name
//! there that has no row.

use self::{
    Author::{Daemon, User},
    OnRestore::{Restored, Skipped},
};
use crate::{ha::maintenance, jobs, paths};

/// Whose change a write of a state file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    /// The daemons write it on their own. When two histories of the config store meet, such writes give neither a claim to win.
    Daemon,
    /// It records a user's command, so losing a write would undo that command.
    User,
}

/// What an export or a restore of the config store does with a state file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnRestore {
    /// It is treated like configuration, unless it belongs to the cluster's identity.
    Restored,
    /// It is left out, because an old copy would do harm.
    Skipped,
}

/// A state file, or a directory of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateFile {
    /// Its path. One that begins with `nodes/NODE/` stands for a file of each node.
    pub path: &'static str,
    /// Whose change a write is.
    pub author: Author,
    /// What a restore does with it.
    pub on_restore: OnRestore,
    /// Its content, for the manual.
    pub note: &'static str,
}

const fn file(path: &'static str, author: Author, on_restore: OnRestore, note: &'static str) -> StateFile {
    StateFile { path, author, on_restore, note }
}

/// All state files. No path lies below another.
pub static ALL: &[StateFile] = &[
    // Locks and leases belong to their current holders.
    file(paths::LOCKS, Daemon, Skipped, "locks"),
    file(paths::LEASES, Daemon, Skipped, "guest leases"),
    file(paths::MIGRATIONS, Daemon, Restored, "migration records, and their archive `migrations/left`"),
    // An old record would remove locks and reserve names.
    file(paths::OPERATIONS, Daemon, Skipped, "unfinished guest operations"),
    // An old record would shut a guest down on another host, or start it there.
    file("priv/quorate/pulls", User, Skipped, "pulls of guests from other hosts"),
    // An old record would let HA start a guest on an outdated replica.
    file(paths::REPLICATION, Daemon, Skipped, "state of the replication jobs"),
    // An old record would repeat runs, or report them as missed.
    file(
        jobs::record::DIRECTORY,
        Daemon,
        Skipped,
        "state of the backup jobs and checks; in `priv/quorate/jobs/created`, when each VMID was last given to a new guest",
    ),
    // An old record would update and reboot nodes.
    file("priv/quorate/update.json", Daemon, Skipped, "state of the rolling update"),
    // With the ID of a lost cluster, its successor would prune the saved config stores of that cluster.
    file(paths::BACKUP_ID, Daemon, Skipped, "the ID under which backups save this config store"),
    // An old record would make a recovery skip the configuration.
    file(paths::RECOVERY, User, Skipped, "the lost cluster whose configuration `pvecm recover` has restored"),
    file(paths::HA_MANAGER_STATUS, Daemon, Skipped, "state of the HA manager"),
    file("ha/crm_commands", Daemon, Skipped, "queued commands for the HA manager"),
    file("ha/disarm", User, Skipped, "the request to disarm HA"),
    file(maintenance::PATH, Daemon, Skipped, "state of maintenance and rebalancing"),
    file("nodes/NODE/lrm_status", Daemon, Skipped, "a node's HA state and lease"),
    file("nodes/NODE/gateway", Daemon, Restored, "a node's published address"),
    file("nodes/NODE/pve-ssl.pem", Daemon, Restored, "a node's certificate"),
    file("nodes/NODE/joining", User, Skipped, "an unfinished join"),
    file("nodes/NODE/renaming", User, Restored, "an unfinished rename"),
    file("priv/removed", User, Restored, "removed nodes"),
    file("nodes/NODE/acme-order.json", Daemon, Restored, "state of a node's certificate renewal"),
    file("floating-acme-order.json", Daemon, Restored, "state of the floating address's certificate renewal"),
    file(paths::CERTIFICATE_RENEWAL, Daemon, Restored, "the mark of an unattended certificate renewal"),
    file("priv/quorate/sessions", Daemon, Restored, "logins"),
    file("priv/quorate/tokens", User, Restored, "join tokens"),
    file("priv/quorate/overrides.log", Daemon, Restored, "vote overrides"),
    file(paths::RESOLVED_CONFLICTS, Daemon, Restored, "which conflict copies were restored or dismissed"),
    file("mutes.json", User, Restored, "muted findings"),
];

/// The row for a path, or for a directory above it; `None` if the path holds no daemon's state.
#[must_use]
pub fn find(path: &str) -> Option<&'static StateFile> {
    match path.strip_prefix("nodes/").and_then(|rest| rest.split_once('/')) {
        Some((_, name)) => ALL.iter().find(|file| file.path.strip_prefix("nodes/NODE/") == Some(name)),
        None => ALL.iter().find(|file| paths::is_below(path, file.path)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_has_one_row() {
        for file in ALL {
            assert_eq!(find(&file.path.replace("NODE", "hp1")), Some(file));
            assert_eq!(ALL.iter().filter(|other| paths::is_below(file.path, other.path)).count(), 1);
        }
    }

    #[test]
    fn a_directory_covers_its_files_but_no_similar_name() {
        assert_eq!(find("priv/quorate/jobs/created/100.json").unwrap().path, "priv/quorate/jobs");
        for other in
            ["priv/leases", "priv", "nodes/hp1", "nodes/hp1/config", "lrm_status", "ha/resources.cfg"]
        {
            assert_eq!(find(other), None, "{other}");
        }
    }
}
