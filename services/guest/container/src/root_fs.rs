//! Access to the files of a container that never leaves its root directory.
//!
//! The kernel resolves each path as if the directory were `/` (`RESOLVE_IN_ROOT` of openat2(2)). The last component of a path
//! that is written is never followed: the file is replaced by a rename. Only regular files are opened.

use std::{
    fs::{File, Permissions},
    io::{self, Read as _, Write as _},
    os::{
        fd::OwnedFd,
        unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    },
    path::Path,
};

use guest_core::container::{IdMap, setup::RootFs};
use nix::{
    errno::Errno,
    fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2, readlinkat, renameat},
    sys::stat::{Mode, fstat, mkdirat},
    unistd::{Gid, Uid, UnlinkatFlags, fchownat, symlinkat, unlinkat},
};

use crate::stage::descriptor_path;

/// The largest file that is read. Block lists make /etc/hosts large.
const FILE_MAX: u64 = 16 << 20;
/// The name under which a file is prepared.
const TEMPORARY: &str = ".quorate-new";
/// The kernel rejects a lookup through `..` while anything on the host is renamed or mounted.
const LOOKUP_ATTEMPTS: usize = 100;
/// The first of the private-use characters that stand for bytes which are not UTF-8.
const ESCAPES: u32 = 0x10_FF00;

/// The root directory of a container.
pub struct Directory {
    root: OwnedFd,
    uid: u32,
    gid: u32,
}

impl Directory {
    /// New files will belong to the root user of `ids`.
    pub(crate) fn open(path: &Path, ids: &IdMap) -> Result<Self, String> {
        let root = File::open(path).map_err(|error| format!("cannot open {}: {error}", path.display()))?;
        Ok(Self { root: root.into(), uid: ids.root_uid, gid: ids.root_gid })
    }

    /// Opens the directory for a mount, creating it if needed. No component may be a link.
    ///
    /// A new directory gets the owner of its parent. The parent may be a directory of the host, in which the container must not
    /// gain a place that it can write to.
    pub(crate) fn mount_point(&self, target: &str) -> Result<OwnedFd, String> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let step = |parent: OwnedFd, name: &str| match openat(&parent, name, flags, Mode::empty()) {
            Err(Errno::ENOENT) => {
                let owner = fstat(&parent)?;
                mkdir(&parent, name, 0o755, (owner.st_uid, owner.st_gid))?;
                openat(&parent, name, flags, Mode::empty())
            }
            opened => opened,
        };
        let names = target.split('/').filter(|name| !name.is_empty());
        self.lookup("/", OFlag::O_DIRECTORY).and_then(|root| { names }.try_fold(root, step)).map_err(|errno| {
            match errno {
                Errno::ENOTDIR | Errno::ELOOP => {
                    format!("/{target} leads through a symbolic link or a file in the container; choose a directory")
                }
                _ => format!("cannot create /{target} in the container: {}", errno.desc()),
            }
        })
    }

    fn lookup(&self, path: &str, flags: OFlag) -> nix::Result<OwnedFd> {
        let resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS;
        let how = OpenHow::new().flags(flags | OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(resolve);
        let mut attempts = (0..LOOKUP_ATTEMPTS).map(|_| openat2(&self.root, path, how));
        attempts.find(|opened| !matches!(opened, Err(Errno::EAGAIN))).unwrap_or(Err(Errno::EAGAIN))
    }

    /// Opens a directory, creating it and its parents if needed.
    fn directory(&self, path: &str, mode: u32) -> nix::Result<OwnedFd> {
        match self.lookup(path, OFlag::O_DIRECTORY) {
            Err(Errno::ENOENT) if path != "/" => {
                let (parent, name) = split(path);
                mkdir(&self.directory(parent, 0o755)?, name, mode, (self.uid, self.gid))?;
                self.lookup(path, OFlag::O_DIRECTORY)
            }
            opened => opened,
        }
    }

    /// Has `prepare` create [`TEMPORARY`] in the directory of `path`, and renames that.
    fn replace(&self, path: &str, prepare: impl FnOnce(&OwnedFd) -> io::Result<()>) -> Result<(), String> {
        let (parent, name) = split(path);
        let replaced = self.directory(parent, 0o755).map_err(io::Error::from).and_then(|parent| {
            let clear = || unlinkat(&parent, TEMPORARY, UnlinkatFlags::NoRemoveDir).ok();
            clear();
            let renamed = prepare(&parent).and_then(|()| Ok(renameat(&parent, TEMPORARY, &parent, name)?));
            clear();
            renamed
        });
        replaced.map_err(|error| format!("cannot write {path}: {error}"))
    }

    fn read_bytes(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        let found = match self.lookup(path, OFlag::empty()) {
            Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(None),
            found => File::from(found?),
        };
        let metadata = found.metadata()?;
        if !metadata.is_file() || metadata.len() > FILE_MAX {
            return Err(io::Error::other(format!(
                "expected a regular file of at most {} MiB",
                FILE_MAX >> 20
            )));
        }
        let mut bytes = Vec::new();
        File::open(descriptor_path(&found))?.take(FILE_MAX).read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }
}

impl RootFs for Directory {
    fn exists(&self, path: &str) -> bool {
        self.lookup(path, OFlag::empty()).is_ok()
    }

    fn read(&self, path: &str) -> Result<Option<String>, String> {
        let bytes = self.read_bytes(path).map_err(|error| format!("cannot read {path}: {error}"))?;
        Ok(bytes.as_deref().map(decode))
    }

    fn write(&mut self, path: &str, text: &str, mode: u32) -> Result<(), String> {
        let old = self.lookup(path, OFlag::O_NOFOLLOW).ok().and_then(|old| File::from(old).metadata().ok());
        let (uid, gid, mode) = match old.filter(|old| old.is_file()) {
            Some(old) => (old.uid(), old.gid(), old.mode() & 0o777),
            None => (self.uid, self.gid, mode),
        };
        self.replace(path, |parent| {
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
            let mut file = File::from(openat(parent, TEMPORARY, flags, Mode::S_IRUSR)?);
            file.write_all(&encode(text))?;
            fchown(&file, Some(uid), Some(gid))?;
            file.set_permissions(Permissions::from_mode(mode))
        })
    }

    fn symlink(&mut self, path: &str, target: &str) -> Result<(), String> {
        let old = self.lookup(path, OFlag::O_NOFOLLOW).and_then(|old| readlinkat(&old, ""));
        // A read-only root volume may have the link already.
        if old.is_ok_and(|old| old == target) {
            return Ok(());
        }
        self.replace(path, |parent| {
            symlinkat(target, parent, TEMPORARY)?;
            Ok(chown(parent, TEMPORARY, (self.uid, self.gid))?)
        })
    }

    fn create_dir(&mut self, path: &str, mode: u32) -> Result<(), String> {
        self.directory(path, mode)
            .map(drop)
            .map_err(|errno| format!("cannot create {path}: {}", errno.desc()))
    }

    fn remove(&mut self, path: &str) -> Result<(), String> {
        let (parent, name) = split(path);
        let parent = self.lookup(parent, OFlag::O_DIRECTORY);
        match parent.and_then(|parent| unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir)) {
            Ok(()) | Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(()),
            Err(errno) => Err(format!("cannot remove {path}: {}", errno.desc())),
        }
    }
}

fn mkdir(parent: &OwnedFd, name: &str, mode: u32, owner: (u32, u32)) -> nix::Result<()> {
    mkdirat(parent, name, Mode::from_bits_truncate(mode))?;
    chown(parent, name, owner)
}

fn chown(parent: &OwnedFd, name: &str, (uid, gid): (u32, u32)) -> nix::Result<()> {
    fchownat(parent, name, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)), AtFlags::AT_SYMLINK_NOFOLLOW)
}

/// The parent and the name of an absolute path.
fn split(path: &str) -> (&str, &str) {
    match path.rsplit_once('/') {
        Some(("", name)) => ("/", name),
        Some(parts) => parts,
        None => ("/", path),
    }
}

/// The text of a file in any encoding, from which [`encode`] restores the same bytes.
fn decode(bytes: &[u8]) -> String {
    let escape = |byte: &u8| char::from_u32(ESCAPES + u32::from(*byte));
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match u32::from(letter) {
                ESCAPES.. => {
                    text.extend(letter.encode_utf8(&mut [0; 4]).as_bytes().iter().filter_map(escape))
                }
                _ => text.push(letter),
            }
        }
        text.extend(chunk.invalid().iter().filter_map(escape));
    }
    text
}

fn encode(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for letter in text.chars() {
        // An ASCII byte is never escaped, so user text cannot produce a line break this way.
        match u32::from(letter).checked_sub(ESCAPES).and_then(|byte| u8::try_from(byte).ok()) {
            Some(byte @ 0x80..) => bytes.push(byte),
            _ => bytes.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn no_link_leads_out_of_the_container() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
        for directory in [root.join("etc"), root.join("outside"), outside.clone()] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(outside.join("file"), "host").unwrap();
        symlink(outside.join("file"), root.join("etc/hosts")).unwrap();
        symlink(outside.join("file"), root.join("etc").join(TEMPORARY)).unwrap();
        symlink("../../outside", root.join("etc/network")).unwrap();
        symlink(&outside, root.join("etc/ssh")).unwrap();
        nix::unistd::mkfifo(&root.join("etc/fifo"), Mode::S_IRWXU).unwrap();
        let own = fs::metadata(&root).unwrap();
        let ids = IdMap { root_uid: own.uid(), root_gid: own.gid(), ..IdMap::default() };
        let mut files = Directory::open(&root, &ids).unwrap();

        assert_eq!(files.read("/etc/hosts"), Ok(None));
        assert_eq!(files.read("/etc/network/file"), Ok(None));
        assert!(files.read("/etc/fifo").unwrap_err().contains("regular file"));
        files.write("/etc/hosts", "a", 0o644).unwrap();
        files.write("/etc/network/file", "b", 0o644).unwrap();
        assert!(files.write("/etc/ssh/file", "c", 0o644).is_err());
        files.remove("/etc/ssh/file").unwrap();
        assert!(files.mount_point("etc/network/new").unwrap_err().contains("symbolic link"));
        files.mount_point("srv/new").unwrap();

        let read = |path: std::path::PathBuf| fs::read_to_string(path).unwrap();
        assert_eq!([read(root.join("etc/hosts")), read(root.join("outside/file"))], ["a", "b"]);
        assert!(root.join("srv/new").is_dir());
        assert_eq!(
            (read(outside.join("file")).as_str(), fs::read_dir(&outside).unwrap().count()),
            ("host", 1)
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(25), ..ProptestConfig::default() })]

        #[test]
        fn any_bytes_survive_a_rewrite(bytes in prop::collection::vec(any::<u8>(), 0..20), text in "[a\u{10FF00}-\u{10FFFF}]{0,3}") {
            let bytes = [&bytes[..], text.as_bytes()].concat();
            prop_assert_eq!(encode(&decode(&bytes)), bytes);
        }
    }
}
