//! Validation and classification of the paths in a snapshot.

pub use quorate_formats::paths::is_below;
use quorate_formats::{
    paths::{LEASES, LOCKS},
    state_files::{self, OnRestore},
};

/// Files that the mount generates.
pub const GENERATED: [&str; 6] = [".version", ".members", ".vmlist", ".clusterlog", ".rrd", ".debug"];
/// The original values of the settings that an import has held.
pub const IMPORT_HOLD: &str = "import-hold.json";
/// Symbolic links of the mount. configd rejects paths that they or the generated files would shadow.
const SYMLINKS: [&str; 4] = ["local", "qemu-server", "lxc", "openvz"];

/// Whether a path holds runtime state, which is neither restored nor exported.
#[must_use]
pub fn is_runtime_state(path: &str) -> bool {
    let is_skipped = state_files::find(path).is_some_and(|file| file.on_restore == OnRestore::Skipped);
    // The empty directories are kept, because programs create their locks and leases in them.
    (is_skipped && ![LOCKS, LEASES].contains(&path))
        || SYMLINKS.iter().chain(&GENERATED).any(|name| is_below(path, name))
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
