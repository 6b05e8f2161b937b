//! The file systems that the host has mounted or may mount at any time. Sources: fstab(5), nfs(5), mount.cifs(8).
//!
//! Nothing here accesses a share, which would hang while its server is unreachable.

use std::{
    fs, io,
    path::{Component, Path, PathBuf},
};

use procfs_core::process::MountInfo;
use quorate_daemon::Root;
use quorate_formats::{storage::Storage, syntax::text};

use super::below;

const CIFS: [&str; 2] = ["cifs", "smb3"];
const NFS: [&str; 2] = ["nfs", "nfs4"];
/// The other types in which a lookup can wait for a server.
const REMOTE: [&str; 7] = ["9p", "autofs", "ceph", "fuse", "gfs2", "ocfs2", "virtiofs"];
/// The kernel's limit of symbolic links in one path.
const LINKS_MAX: u8 = 40;

pub(super) struct Mount {
    pub(super) point: PathBuf,
    /// The file that defines it, if it is not mounted yet.
    pub(super) planned_in: Option<&'static str>,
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
    /// `storages` are those that are enabled on this node.
    pub(super) fn read(root: &Root, storages: &[Storage]) -> io::Result<Self> {
        let fstab = fs::read(below(root, "/etc/fstab")).unwrap_or_default();
        Self::new(root, &mountinfo(root)?, &String::from_utf8_lossy(&fstab), storages)
    }

    fn new(root: &Root, mountinfo: &str, fstab: &str, storages: &[Storage]) -> io::Result<Self> {
        let mut mounts = Self(mountinfo.lines().map(of_mountinfo).collect::<io::Result<_>>()?);
        let listed = text::lines(fstab).filter_map(|line| of_fstab(root, line));
        for mut mount in listed.chain(storages.iter().map(|it| of_storage(root, it))).filter(Mount::is_share)
        {
            mount.point = mounts.resolve(&mount.point);
            if !mounts.0.iter().any(|it| it.point == mount.point && it.is_share()) {
                mounts.0.insert(0, mount);
            }
        }
        Ok(mounts)
    }

    /// The writable shares that hold `path` or are mounted below it. Files stay open under a second mount on the same point.
    pub(super) fn shares_at(&self, path: &Path) -> Vec<&Mount> {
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
        found.retain(|mount| mount.is_share() && mount.last_of(&["ro"], &["rw"]) != Some(true));
        found
    }

    /// Follows the symbolic links that are on local file systems.
    fn resolve(&self, path: &Path) -> PathBuf {
        let mut resolved = PathBuf::new();
        self.walk(&mut resolved, &std::path::absolute(path).unwrap_or_else(|_| path.to_owned()), &mut 0);
        resolved
    }

    fn walk(&self, resolved: &mut PathBuf, path: &Path, links: &mut u8) {
        for component in path.components() {
            if component == Component::ParentDir {
                resolved.pop();
                continue;
            }
            resolved.push(component);
            if *links < LINKS_MAX
                && !self.0.iter().any(|mount| mount.can_hang() && resolved.starts_with(&mount.point))
                && let Ok(target) = resolved.read_link()
            {
                *links += 1;
                resolved.pop();
                self.walk(resolved, &target, links);
            }
        }
    }
}

fn mountinfo(root: &Root) -> io::Result<String> {
    // The sandbox of clusterd hides some mounts, such as those in /home.
    let process = if root.as_path() == Path::new("/") { "1" } else { "self" };
    let table =
        fs::read(format!("/proc/{process}/mountinfo")).or_else(|_| fs::read("/proc/self/mountinfo"))?;
    Ok(String::from_utf8_lossy(&table).into_owned())
}

/// The servers of the mounted shares, each with a name and its usual port.
pub(super) fn servers(root: &Root) -> io::Result<Vec<(String, String, u16)>> {
    let mounts: Vec<Mount> = mountinfo(root)?.lines().map(of_mountinfo).collect::<io::Result<_>>()?;
    Ok(mounts
        .iter()
        .filter(|mount| mount.point.starts_with(root.as_path()))
        .filter_map(Mount::server)
        .collect())
}

/// The directory of a storage with files.
pub(super) fn directory(root: &Root, storage: &Storage) -> PathBuf {
    storage.path().map_or_else(|| below(root, "/mnt/pve").join(&storage.name), |path| below(root, path))
}

pub(super) fn is_for_disks(storage: &Storage) -> bool {
    storage.content().iter().any(|content| matches!(*content, "images" | "rootdir"))
}

/// A field of `mountinfo` or fstab.
pub(super) fn unescape(field: &str) -> String {
    field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

fn of_mountinfo(line: &str) -> io::Result<Mount> {
    let info = MountInfo::from_line(line).map_err(|error| io::Error::other(error.to_string()))?;
    // Those of the superblock, which no sandbox makes read-only. `MountInfo` ends them at a space in a CIFS user name.
    let options = line.split_once(" - ").and_then(|(_, rest)| rest.splitn(3, ' ').nth(2));
    Ok(Mount {
        point: unescape(&info.mount_point.to_string_lossy()).into(),
        planned_in: None,
        kind: info.fs_type,
        options: options.unwrap_or_default().to_owned(),
    })
}

fn of_fstab(root: &Root, line: &str) -> Option<Mount> {
    let mut fields = line.split_ascii_whitespace().take_while(|field| !field.starts_with('#'));
    Some(Mount {
        point: below(root, &unescape(fields.nth(1)?)),
        planned_in: Some("/etc/fstab"),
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
        let mounts = Mounts::new(&root, &table, fstab, storages.all()).unwrap();
        mounts.shares_at(&below(&root, path)).into_iter().any(Mount::is_soft)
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
