//! Validation and classification of the paths in a snapshot.

/// Files that the mount generates.
pub const GENERATED: [&str; 6] = [".version", ".members", ".vmlist", ".clusterlog", ".rrd", ".debug"];
/// The original values of the settings that an import has held.
pub const IMPORT_HOLD: &str = "import-hold.json";
/// Symbolic links of the mount. configd rejects paths that they or the generated files would shadow.
const SYMLINKS: [&str; 4] = ["local", "qemu-server", "lxc", "openvz"];
/// Locks and leases belong to their current holders.
const LOCK_DIRECTORIES: [&str; 2] = ["priv/lock/", "priv/lease/"];
/// The state of the backup jobs. An old one would repeat runs, or report them as missed.
const JOB_STATE: &str = "priv/quorate/jobs";
/// The records of guest operations. An old one would remove locks and reserve names.
const OPERATIONS: &str = "priv/quorate/operations";
/// The records of replication jobs. An old one would let HA start a guest on an outdated replica.
const REPLICATION: &str = "priv/quorate/replication";
/// The state of the rolling update. An old one would update and reboot nodes.
const UPDATE_STATE: &str = "priv/quorate/update.json";
/// The HA manager's state and command queue.
const HA_STATE: [&str; 4] = ["ha/manager_status", "ha/disarm", "ha/crm_commands", "ha/maintenance.json"];

/// Whether a path holds runtime state, which is neither restored nor exported.
#[must_use]
pub fn is_runtime_state(path: &str) -> bool {
    let in_node = path.strip_prefix("nodes/").and_then(|rest| rest.split_once('/'));
    LOCK_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
        || is_below(path, JOB_STATE)
        || is_below(path, OPERATIONS)
        || is_below(path, REPLICATION)
        || path == UPDATE_STATE
        || HA_STATE.contains(&path)
        || SYMLINKS.iter().chain(&GENERATED).any(|name| is_below(path, name))
        || matches!(in_node, Some((_, "lrm_status" | "joining")))
}

/// The VMID of a guest's configuration: `nodes/NODE/{qemu-server,lxc,openvz}/VMID.conf`.
#[must_use]
pub fn vmid(path: &str) -> Option<u32> {
    let names: Vec<&str> = path.split('/').collect();
    let ["nodes", _, "qemu-server" | "lxc" | "openvz", file] = names[..] else { return None };
    let digits = file.strip_suffix(".conf")?;
    let plain = digits.bytes().all(|byte| byte.is_ascii_digit()) && !digits.starts_with('0');
    if plain { digits.parse().ok() } else { None }
}

/// Whether a path is `prefix` or below it.
#[must_use]
pub fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The reason why a path is invalid in the config store, if it is.
#[must_use]
pub fn path_problem(path: &str) -> Option<&'static str> {
    let bad = |name: &str| name.is_empty() || name == "." || name == ".." || name.contains('\0');
    if path.len() > 4095 || path.split('/').any(|name| name.len() > 255) {
        return Some("the path or one of its components is too long");
    }
    path.split('/').any(bad).then_some("a path component is empty, '.' or '..', or contains a NUL")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_guest_configurations_have_a_vmid() {
        assert_eq!(vmid("nodes/hp1/qemu-server/100.conf"), Some(100));
        assert_eq!(vmid("nodes/hp1/lxc/101.conf"), Some(101));
        for other in
            ["nodes/hp1/qemu-server/0100.conf", "nodes/hp1/qemu-server/100.conf.tmp", "nodes/hp1/100.conf"]
        {
            assert_eq!(vmid(other), None, "{other}");
        }
    }

    #[test]
    fn replication_jobs_are_restored_but_their_records_are_not() {
        assert!(is_runtime_state("priv/quorate/replication/sync/100.json"));
        assert!(!is_runtime_state("replication.cfg"));
    }

    #[test]
    fn a_path_cannot_escape_the_store() {
        for bad in ["", "/a", "a/", "a//b", "../a", "a/./b", "a\0"] {
            assert!(path_problem(bad).is_some(), "{bad:?}");
        }
        assert_eq!(path_problem("nodes/hp1/config"), None);
    }
}
