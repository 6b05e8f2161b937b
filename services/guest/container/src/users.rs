//! What the users of an unprivileged container need of the host while LXC or tar works in its stage.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use guest_core::container::IdMap;
use nix::mount::{MsFlags, mount};

/// The permission of other users to pass through a directory.
const SEARCH: u32 = 0o001;

/// Lets the users of `ids` exist and reach the stage. The caller is in the stage's mount namespace.
pub(crate) fn admit(stage: &Path, ids: &IdMap) -> Result<(), String> {
    if ids.ranges.is_empty() {
        return Ok(());
    }
    open_path(stage)?;
    // Where newuidmap is installed, LXC maps only the IDs that these files grant, even for root. The host's stay as they are.
    for (kind, name) in [("u", "subuid"), ("g", "subgid")] {
        let (own, of_host) = (stage.join(name), Path::new("/etc").join(name));
        if of_host.exists() {
            fs::write(&own, grants(ids, kind))
                .and_then(|()| Ok(mount(Some(&own), &of_host, None::<&str>, MsFlags::MS_BIND, None::<&str>)?))
                .map_err(|error| format!("cannot provide {}: {error}", of_host.display()))?;
        }
    }
    Ok(())
}

/// Opens the node's `run`, in which the stage lies, and checks the directories above it, which belong to the admin.
fn open_path(stage: &Path) -> Result<(), String> {
    let run = stage.parent().and_then(|run| run.canonicalize().ok()).unwrap_or_default();
    for directory in run.ancestors() {
        let failed = |error| format!("cannot open {} to its users: {error}", directory.display());
        let mode = fs::metadata(directory).map_err(failed)?.permissions().mode();
        if mode & SEARCH != 0 {
            continue;
        }
        if directory != run {
            let path = directory.display();
            return Err(format!("its users cannot pass through {path}; run 'chmod o+x {path}'"));
        }
        fs::set_permissions(directory, Permissions::from_mode(mode | SEARCH)).map_err(failed)?;
    }
    Ok(())
}

/// The lines of subuid(5) that give root the host's IDs of one kind.
fn grants(ids: &IdMap, kind: &str) -> String {
    let host_ranges = ids.ranges.iter().filter(|range| range.starts_with(kind));
    host_ranges
        .filter_map(|range| range.splitn(3, ':').nth(2))
        .flat_map(|range| ["root:", range, "\n"])
        .collect()
}

#[cfg(test)]
mod tests {
    use quorate_formats::guest::VmConfig;

    use super::*;

    #[test]
    fn root_is_granted_the_ids_of_the_map() {
        let text = b"lxc.idmap: u 0 200000 1000\nlxc.idmap: g 0 300000 9\nlxc.idmap: u 1000 1005 1\n";
        let ids = IdMap::of(&VmConfig::parse(text).unwrap()).unwrap();
        assert_eq!(grants(&ids, "u"), "root:200000:1000\nroot:1005:1\n");
        assert_eq!(grants(&ids, "g"), "root:300000:9\n");
    }

    #[test]
    fn only_the_run_directory_is_opened() {
        let root = tempfile::tempdir_in("/tmp").unwrap();
        let run = root.path().join("run");
        let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        fs::create_dir(&run).unwrap();
        set_mode(&run, 0o750);
        set_mode(root.path(), 0o700);
        let why = open_path(&run.join("stage")).unwrap_err();
        assert!(why.ends_with(&format!("'chmod o+x {}'", root.path().display())), "{why}");

        set_mode(root.path(), 0o711);
        assert_eq!(open_path(&run.join("stage")), Ok(()));
        assert_eq!(fs::metadata(&run).unwrap().permissions().mode() & 0o777, 0o751);
    }
}
