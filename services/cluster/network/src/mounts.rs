//! The file systems that the host has mounted or may mount at any time, and those of containers. Sources: fstab(5), nfs(5), mount.cifs(8).
//!
//! Nothing here accesses a share, which would hang while its server is unreachable.

use std::{
    fs, io,
    path::{Component, Path, PathBuf},
};

use procfs_core::process::MountInfo;
use quorate_daemon::Root;
use quorate_formats::{
    storage::{Storage, StorageKind},
    syntax::{mounts::unescape, text},
};

use super::below;

const CIFS: [&str; 2] = ["cifs", "smb3"];
const NFS: [&str; 2] = ["nfs", "nfs4"];
/// The file systems other than NFS and CIFS in which a lookup can wait for a server.
const REMOTE: [&str; 7] = ["9p", "autofs", "ceph", "fuse", "gfs2", "ocfs2", "virtiofs"];
/// The kernel's limit of symbolic links in one path.
const LINKS_MAX: u8 = 40;

pub(super) struct Mount {
    pub(super) point: PathBuf,
    /// The file that defines the mount, if it is not mounted yet.
    pub(super) planned_in: Option<&'static str>,
    /// The lease of NFS 4 in seconds.
    pub(super) lease: Option<u64>,
    /// The device number, which all mounts of a superblock share. It is empty for a planned mount.
    device: String,
    kind: String,
    options: String,
}

impl Mount {
    pub(super) fn is_cifs(&self) -> bool {
        CIFS.contains(&self.kind.as_str())
    }

    pub(super) fn is_soft(&self) -> bool {
        let is_soft = self.last_of(&["soft", "softerr", "nohard"], &["hard", "nosoft"]);
        self.is_share() && is_soft.unwrap_or(self.is_cifs())
    }

    fn is_share(&self) -> bool {
        self.is_cifs() || NFS.contains(&self.kind.as_str())
    }

    fn is_writable_share(&self) -> bool {
        self.is_share() && self.last_of(&["ro"], &["rw"]) != Some(true)
    }

    fn server(&self) -> Option<(String, String, u16)> {
        let address = self.options.split(',').find_map(|option| option.strip_prefix("addr="))?;
        let port = if self.is_cifs() { 445 } else { 2049 };
        self.is_share().then(|| (format!("the server of {}", self.point.display()), address.to_owned(), port))
    }

    fn can_hang(&self) -> bool {
        let family = self.kind.split('.').next().unwrap_or_default();
        self.planned_in.is_none()
            && self.point.parent().is_some()
            && (self.is_share() || REMOTE.contains(&family))
    }

    /// Whether the last of these options is one of `on`.
    fn last_of(&self, on: &[&str], off: &[&str]) -> Option<bool> {
        let mut options = self.options.rsplit(',').map(str::trim);
        options.find(|it| on.contains(it) || off.contains(it)).map(|it| on.contains(&it))
    }
}

/// The planned mounts, then the present ones in the kernel's order.
pub(super) struct Mounts(Vec<Mount>);

impl Mounts {
    /// Reads the planned and the present mounts. `storages` are those that are enabled on this node.
    pub(super) fn read(root: &Root, storages: &[Storage]) -> io::Result<Self> {
        let fstab = match fs::read(below(root, "/etc/fstab")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(|error| io::Error::other(format!("cannot read /etc/fstab: {error}")))?,
        };
        Ok(Self::new(root, of_host(root)?, &String::from_utf8_lossy(&fstab), storages))
    }

    pub(super) fn new(root: &Root, present: Vec<Mount>, fstab: &str, storages: &[Storage]) -> Self {
        let mut mounts = Self(present);
        let listed = text::lines(fstab).filter_map(|line| of_fstab(root, line));
        for mut mount in listed.chain(storages.iter().map(|it| of_storage(root, it))).filter(Mount::is_share)
        {
            mount.point = mounts.resolve(&mount.point);
            if !mounts.0.iter().any(|it| it.point == mount.point && it.is_share()) {
                mounts.0.insert(0, mount);
            }
        }
        mounts
    }

    /// The writable shares that a container has mounted itself. Its init is a child of `monitor`, a directory in `/proc`.
    pub(super) fn of_container(&self, monitor: &Path) -> io::Result<Vec<Mount>> {
        let pid = monitor.file_name().unwrap_or_default().to_string_lossy();
        let children = unless_exited(monitor, read(monitor, &format!("task/{pid}/children")))?;
        let mut found = Vec::new();
        for init in children.split_whitespace().map(|pid| monitor.with_file_name(pid)) {
            let mountinfo = unless_exited(&init, read(&init, "mountinfo"))?;
            // Only the owner of a process can read its NFS leases, so they are read only if it has an NFS mount. An unprivileged
            // container cannot have one.
            let has_nfs = self.foreign(of_tables(&mountinfo, "")?).iter().any(|mount| !mount.is_cifs());
            let mountstats =
                if has_nfs { unless_exited(&init, read(&init, "mountstats"))? } else { String::new() };
            found.extend(self.foreign(of_tables(&mountinfo, &mountstats)?));
        }
        Ok(found)
    }

    /// The servers of the mounted shares, each with a name and its usual port.
    pub(super) fn servers(&self, root: &Root) -> Vec<(String, String, u16)> {
        self.0
            .iter()
            .filter(|mount| mount.point.starts_with(root.as_path()))
            .filter_map(Mount::server)
            .collect()
    }

    fn foreign(&self, mut mounts: Vec<Mount>) -> Vec<Mount> {
        mounts.retain(|mount| mount.is_writable_share() && self.0.iter().all(|it| it.device != mount.device));
        mounts
    }

    /// The writable shares that hold `path` or are mounted below it. Files stay open under a second mount on the same point.
    pub(super) fn shares_at(&self, path: &Path) -> Vec<&Mount> {
        self.at(path).filter(|mount| mount.is_writable_share()).collect()
    }

    /// Like [`Self::shares_at`], for the other file systems that can depend on the network. Their servers and timeouts are
    /// unknown.
    pub(super) fn other_remote_at(&self, path: &Path) -> Vec<&Mount> {
        self.at(path).filter(|mount| mount.can_hang() && !mount.is_share()).collect()
    }

    fn at(&self, path: &Path) -> impl Iterator<Item = &Mount> + use<'_> {
        let path = self.resolve(path);
        let (mut found, mut deepest) = (Vec::new(), 0);
        for mount in self.0.iter().rev() {
            let depth = mount.point.components().count();
            if path.starts_with(&mount.point) && depth >= deepest {
                deepest = depth;
                found.push(mount);
            } else if mount.point.starts_with(&path) {
                found.push(mount);
            }
        }
        found.into_iter()
    }

    /// Whether a link in `path` may be hidden from clusterd, as below `/home` or in another user's private directory.
    pub(super) fn is_opaque(&self, path: &Path) -> bool {
        self.walk(&mut PathBuf::new(), path, &mut 0)
    }

    /// Follows the symbolic links that are on local file systems.
    fn resolve(&self, path: &Path) -> PathBuf {
        let mut resolved = PathBuf::new();
        self.walk(&mut resolved, &std::path::absolute(path).unwrap_or_else(|_| path.to_owned()), &mut 0);
        resolved
    }

    /// Appends `path` to `resolved` and follows its links. Returns whether a component could not be examined.
    fn walk(&self, resolved: &mut PathBuf, path: &Path, links: &mut u8) -> bool {
        use io::ErrorKind::{InvalidInput, NotADirectory, NotFound};
        let mut is_opaque = false;
        for component in path.components() {
            if component == Component::ParentDir {
                resolved.pop();
                continue;
            }
            resolved.push(component);
            if *links == LINKS_MAX
                || self.0.iter().any(|mount| mount.can_hang() && resolved.starts_with(&mount.point))
            {
                continue;
            }
            match resolved.read_link() {
                Ok(target) => {
                    *links += 1;
                    resolved.pop();
                    is_opaque |= self.walk(resolved, &target, links);
                }
                Err(error) => is_opaque |= !matches!(error.kind(), InvalidInput | NotADirectory | NotFound),
            }
        }
        is_opaque
    }
}

fn of_host(root: &Root) -> io::Result<Vec<Mount>> {
    // The sandbox of clusterd hides some mounts, such as those in /home.
    let process = Path::new(if root.as_path() == Path::new("/") { "/proc/1" } else { "/proc/self" });
    let mountinfo = read(process, "mountinfo")?;
    let mountstats = if mountinfo.contains(" - nfs") { read(process, "mountstats")? } else { String::new() };
    of_tables(&mountinfo, &mountstats)
}

fn read(process: &Path, name: &str) -> io::Result<String> {
    let path = process.join(name);
    let failed =
        |error: io::Error| io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()));
    Ok(String::from_utf8_lossy(&fs::read(&path).map_err(failed)?).into_owned())
}

/// Returns the empty text if a read has failed because its process is gone or, with `EINVAL`, has left its mount namespace.
fn unless_exited(process: &Path, text: io::Result<String>) -> io::Result<String> {
    match text {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput || !process.try_exists()? => {
            Ok(String::new())
        }
        text => text,
    }
}

/// Parses the kernel's mount tables. Several mounts on one point all get the shortest of their leases. A client without a lease
/// reports 0.
pub(super) fn of_tables(mountinfo: &str, mountstats: &str) -> io::Result<Vec<Mount>> {
    let mut mounts: Vec<Mount> = mountinfo.lines().map(of_mountinfo).collect::<io::Result<_>>()?;
    let mut point = PathBuf::new();
    for line in mountstats.lines() {
        if let Some((_, rest)) = line.split_once(" mounted on ") {
            point = unescape(rest.split(' ').next().unwrap_or_default()).into();
        } else if let Some(fields) = line.trim_start().strip_prefix("nfsv4:") {
            let lease = fields.split(',').find_map(|it| it.strip_prefix("lease_time=")?.parse().ok());
            for mount in mounts.iter_mut().filter(|mount| mount.point == point) {
                mount.lease = mount.lease.into_iter().chain(lease.filter(|seconds| *seconds > 0)).min();
            }
        }
    }
    Ok(mounts)
}

/// The hosts in a storage's definition, each with its port.
pub(super) fn hosts(storage: &Storage) -> Vec<(String, u16)> {
    let (key, port) = match storage.kind() {
        StorageKind::Nfs => ("server", 2049),
        StorageKind::Cifs => ("server", 445),
        StorageKind::Rbd | StorageKind::CephFs => ("monhost", 3300),
        // Other programs may use a backup server or an iSCSI portal, although guestd supports neither type.
        StorageKind::Unknown if storage.kind == "pbs" => ("server", 8007),
        _ => ("portal", 3260),
    };
    let split = |host: &str| {
        let with_port = host.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
        let (host, port) =
            with_port.and_then(|(host, port)| Some((host, port.parse().ok()?))).unwrap_or((host, port));
        (host.trim_matches(['[', ']']).to_owned(), port)
    };
    let list = storage.settings.get(key).map_or("", String::as_str);
    list.split([' ', ',', ';']).filter(|host| !host.is_empty()).map(split).collect()
}

/// The directory of a storage with files.
pub(super) fn directory(root: &Root, storage: &Storage) -> PathBuf {
    storage.path().map_or_else(|| below(root, "/mnt/pve").join(&storage.name), |path| below(root, path))
}

pub(super) fn is_for_disks(storage: &Storage) -> bool {
    storage.content().iter().any(|content| matches!(*content, "images" | "rootdir"))
}

fn of_mountinfo(line: &str) -> io::Result<Mount> {
    let info = MountInfo::from_line(line).map_err(|error| io::Error::other(error.to_string()))?;
    // These are the superblock's options, which no sandbox makes read-only. They are taken from the line, because `MountInfo`
    // cuts them off at a space in a CIFS user name.
    let options = line.split_once(" - ").and_then(|(_, rest)| rest.splitn(3, ' ').nth(2));
    Ok(Mount {
        point: unescape(&info.mount_point.to_string_lossy()).into(),
        planned_in: None,
        lease: None,
        device: info.majmin,
        kind: info.fs_type,
        options: options.unwrap_or_default().to_owned(),
    })
}

fn of_fstab(root: &Root, line: &str) -> Option<Mount> {
    let mut fields = line.split_ascii_whitespace().take_while(|field| !field.starts_with('#'));
    Some(Mount {
        point: below(root, &unescape(fields.nth(1)?)),
        planned_in: Some("/etc/fstab"),
        lease: None,
        device: String::new(),
        kind: fields.next()?.to_owned(),
        options: fields.next().unwrap_or_default().to_owned(),
    })
}

/// The mount that guestd makes (`dir/share.rs` of `quorate-storage`).
fn of_storage(root: &Root, storage: &Storage) -> Mount {
    let default = if is_for_disks(storage) { "hard" } else { "" };
    Mount {
        point: directory(root, storage),
        planned_in: Some("storage.cfg"),
        lease: None,
        device: String::new(),
        kind: storage.kind.clone(),
        options: format!("{default},{}", storage.settings.get("options").map_or("", String::as_str)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use quorate_formats::storage::StorageConfig;

    use super::*;

    /// Each of `mounted` is `POINT TYPE OPTIONS`. All look read-only, as in the sandbox.
    fn is_soft(mounted: &[&str], fstab: &str, storages: &str, path: &str) -> bool {
        let temporary = tempfile::tempdir().unwrap();
        let base = temporary.path().canonicalize().unwrap();
        fs::create_dir(base.join("a")).unwrap();
        for (link, target) in [("link", "b/../a"), ("loop", "loop"), ("a/out", "/")] {
            symlink(target, base.join(link)).unwrap();
        }
        let line = |mount: &&str| {
            let fields: Vec<&str> = mount.splitn(3, ' ').collect();
            format!("2 1 0:9 / {}{} ro master:1 - {} nas {}", base.display(), fields[0], fields[1], fields[2])
        };
        let table = mounted.iter().map(line).collect::<Vec<_>>().join("\n");
        let (root, storages) =
            (Root::new(base.as_path()), StorageConfig::parse(storages.as_bytes()).unwrap());
        let mounts = Mounts::new(&root, of_tables(&table, "").unwrap(), fstab, storages.all());
        mounts.shares_at(&below(&root, path)).into_iter().any(Mount::is_soft)
    }

    #[test]
    fn a_container_owns_the_writable_shares_that_the_host_lacks() {
        let host = Mounts(of_tables("2 1 0:9 / /nas rw - nfs4 nas:/a rw,soft", "").unwrap());
        let table = "3 1 0:9 /b /bound rw - nfs4 nas:/a rw,soft\n4 1 0:10 / /own rw - cifs //nas/a rw\n\
                     5 1 0:11 / /iso ro - cifs //nas/b ro\n6 1 7:0 / / rw - ext4 /dev/loop0 rw";
        let own = host.foreign(of_tables(table, "").unwrap());
        assert_eq!(Vec::from_iter(own.iter().map(|it| it.point.as_path())), [Path::new("/own")]);
    }

    #[test]
    fn only_a_container_that_has_exited_has_no_mount_table() {
        let proc = tempfile::tempdir().unwrap();
        let host = Mounts(of_tables("2 1 0:9 / /nas rw - nfs4 nas:/a rw", "").unwrap());
        let own =
            || host.of_container(&proc.path().join("7")).map(|it| it.len()).map_err(|it| it.to_string());
        let write = |path: &str, text: &str| {
            clusterd_base::files::replace(
                &proc.path().join(path),
                text.as_bytes(),
                clusterd_base::files::PUBLIC,
            )
            .unwrap();
        };
        assert_eq!(own(), Ok(0));
        write("7/status", "");
        assert!(own().is_err_and(|cause| cause.contains("7/task/7/children")));
        write("7/task/7/children", "8 ");
        assert_eq!(own(), Ok(0));
        write("8/status", "");
        assert!(own().is_err_and(|cause| cause.contains("8/mountinfo")));
        // A bind mount of the host's NFS share needs no lease.
        write("8/mountinfo", "3 1 0:9 / /bound rw - nfs4 nas:/a rw\n4 1 0:10 / /own rw - cifs //nas/a rw");
        assert_eq!(own(), Ok(1));
        write("8/mountinfo", "4 1 0:10 / /own rw - nfs4 nas:/b rw");
        assert!(own().is_err_and(|cause| cause.contains("8/mountstats")));
    }

    #[test]
    fn only_a_missing_fstab_counts_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        assert!(Mounts::read(&root, &[]).is_ok());
        fs::create_dir_all(below(&root, "/etc/fstab")).unwrap();
        assert!(Mounts::read(&root, &[]).is_err_and(|error| error.to_string().contains("/etc/fstab")));
    }

    #[test]
    fn a_mounted_share_names_its_server() {
        let server = |rest| of_mountinfo(&format!("2 1 0:9 / /a rw - {rest}")).unwrap().server();
        let at = |address: &str, port| Some(("the server of /a".to_owned(), address.to_owned(), port));
        assert_eq!(server("nfs4 nas:/a rw,clientaddr=10.0.0.1,addr=10.0.0.9"), at("10.0.0.9", 2049));
        assert_eq!(server("cifs //nas/a rw,addr=fd00::9,hard"), at("fd00::9", 445));
        assert_eq!(server("ext4 /dev/sda rw"), None);
    }

    #[test]
    fn the_options_of_the_superblock_decide() {
        for (mount, expected) in [
            ("/a cifs rw,soft", true),
            ("/a smb3 rw,username=a b,soft", true),
            ("/a cifs rw,username=a b,hard", false),
            ("/a cifs ro,soft", false),
            ("/a nfs rw,soft", true),
            ("/a nfs4 rw,softerr", true),
            ("/a nfs4 rw,hard,softreval", false),
            ("/a ext4 rw,soft", false),
        ] {
            assert_eq!(is_soft(&[mount], "", "", "/a/b"), expected, "{mount}");
        }
    }

    #[test]
    fn a_path_leads_through_local_links_to_the_mounts_at_and_below_it() {
        let soft = "/a nfs rw,soft";
        for (path, expected) in
            [("/", true), ("/link/b", true), ("/a/out/b", true), ("/ab", false), ("/loop", false)]
        {
            assert_eq!(is_soft(&[soft], "", "", path), expected, "{path}");
        }
        assert!(is_soft(&["/my\\040nas nfs rw,soft"], "", "", "/my nas/b"));
        assert!(is_soft(&[soft, "/a nfs rw,hard"], "", "", "/a/b"));
        assert!(is_soft(&["/a/b ext4 rw", soft], "", "", "/a/b"));
        assert!(!is_soft(&[soft, "/a/b ext4 rw"], "", "", "/a/b"));
    }

    #[test]
    fn a_definition_counts_until_its_share_is_mounted() {
        for (fstab, storages, expected) in [
            ("", "nfs: s\n", false),
            ("", "nfs: s\n\toptions vers=3,softerr\n", true),
            ("", "nfs: s\n\toptions soft,hard\n", false),
            ("", "cifs: s\n", false),
            ("", "cifs: s\n\toptions soft\n", true),
            ("", "cifs: s\n\tcontent backup\n", true),
            ("\u{feff}//nas/s\t/mnt/pve/s/  cifs noauto\r\n", "cifs: s\n", true),
            ("//nas/s /mnt/pve/s cifs hard\r\n", "", false),
            (" #nas:/s /mnt/pve/s nfs soft\n\nnas:/s\n", "", false),
        ] {
            let with = |mount: &str| is_soft(&[mount], fstab, storages, "/mnt/pve/s/images");
            assert_eq!(with("/mnt/pve/s autofs rw"), expected, "{fstab}{storages}");
            assert!(with("/mnt cifs rw,soft") && !with("/mnt/pve/s cifs rw,hard"), "{fstab}{storages}");
        }
    }
}
