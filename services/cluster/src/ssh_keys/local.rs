//! This node's SSH files: the keys of root and of the host, and the optional symlinks to the shared files. Blocking I/O.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use quorate_daemon::atomic_file;
use quorate_formats::ssh_keys::missing;
use quorate_program::Program;
use quorate_types::Reason;

/// Why the node's SSH files were not changed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot read {}; nothing was changed", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot change {}", path.display())]
    Change { path: PathBuf, source: io::Error },
    #[error("{} has keys that are missing from {}; nothing was changed", from.display(), to.display())]
    KeysNotShared { from: PathBuf, to: PathBuf, missing: Vec<String> },
}

impl From<Error> for crate::error::Error {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        let (reason, lines, next) = match error {
            Error::Read { source, .. } => (Reason::ReadInput, vec![format!("cause: {source}")], None),
            Error::Change { source, .. } => (Reason::ChangeFile, vec![format!("cause: {source}")], None),
            Error::KeysNotShared { missing, .. } => {
                (Reason::KeysNotShared, missing, Some("add them to the shared file, then retry"))
            }
        };
        Self::precondition(reason, message).with_lines(lines).with_remedy(next)
    }
}

/// Whether the node has an SSH configuration or a home directory for root.
pub(super) fn has_ssh(root: &Path) -> bool {
    root.join("root").is_dir() || root.join("etc/ssh").is_dir()
}

/// The public keys of root. Generates a key if there is none, unless root has no home directory (as on playground nodes) or
/// `ssh-keygen` is not installed. Adds a failure of `ssh-keygen` to `notes`.
pub(super) fn user_keys(root: &Path, node: &str, notes: &mut Vec<String>) -> Vec<String> {
    let directory = root.join("root/.ssh");
    let found = keys(&directory, "id_");
    if !found.is_empty() || !root.join("root").is_dir() {
        return found;
    }
    if let Err(error) = fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory) {
        notes.push(format!("cannot generate an SSH key in {}: {error}", directory.display()));
        return found;
    }
    // Ed25519 is generated instantly; Proxmox VE's 4096-bit RSA would delay a join.
    let keygen = Program::new("ssh-keygen", "openssh-client").args(["-q", "-t", "ed25519", "-N", "", "-C"]);
    match keygen.arg(format!("root@{node}")).arg("-f").arg(directory.join("id_ed25519")).run_blocking() {
        Ok(_) | Err(quorate_program::Error::Missing(..)) => {}
        Err(error) => notes.push(format!("ssh-keygen: {error}")),
    }
    keys(&directory, "id_")
}

/// The keys that may log in as root on this node.
pub(super) fn authorized_keys(root: &Path) -> Result<String, Error> {
    read(&root.join("root/.ssh/authorized_keys"))
}

/// A file of keys, whose comments may have any encoding. A missing file is empty.
fn read(path: &Path) -> Result<String, Error> {
    let content = quorate_daemon::if_found(fs::read(path))
        .map_err(|source| Error::Read { path: path.to_owned(), source })?;
    Ok(String::from_utf8_lossy(&content.unwrap_or_default()).into_owned())
}

/// The public keys of this host's SSH server.
pub(super) fn host_keys(root: &Path) -> Vec<String> {
    keys(&root.join("etc/ssh"), "ssh_host_")
}

fn keys(directory: &Path, prefix: &str) -> Vec<String> {
    let names = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_key = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.starts_with(prefix) && name.ends_with(".pub")
    };
    let mut paths: Vec<PathBuf> = names.filter(is_key).collect();
    paths.sort();
    paths.iter().filter_map(|path| fs::read_to_string(path).ok()).collect()
}

/// Replaces the local files with symlinks to the shared ones, as Proxmox VE does, and keeps the originals as `*.org`. Both
/// files are validated before either is changed.
pub(super) fn link(root: &Path) -> Result<(), Error> {
    let pairs = [
        ("root/.ssh/authorized_keys", "etc/pve/priv/authorized_keys"),
        ("etc/ssh/ssh_known_hosts", "etc/pve/priv/known_hosts"),
    ];
    let pairs = pairs.map(|(from, to)| (root.join(from), root.join(to)));
    let is_link = |(from, to): &&(PathBuf, PathBuf)| fs::read_link(from).is_ok_and(|present| present == *to);
    let wanted: Vec<_> = pairs.iter().filter(|pair| !is_link(pair)).collect();
    for (from, to) in &wanted {
        // Every key that works today must be in the shared file, or its owner would be locked out.
        let shared = fs::read_to_string(to).map_err(|source| Error::Read { path: to.clone(), source })?;
        let own = read(from)?;
        let missing = missing(&own, &shared);
        if !missing.is_empty() {
            let missing = missing.iter().map(ToString::to_string).collect();
            return Err(Error::KeysNotShared { from: from.clone(), to: to.clone(), missing });
        }
    }
    for (from, to) in wanted {
        replace_by_link(from, to).map_err(|source| Error::Change { path: from.clone(), source })?;
    }
    Ok(())
}

/// `from` exists at every moment, so a crash cannot lock root out.
fn replace_by_link(from: &Path, to: &Path) -> io::Result<()> {
    let (original, new) = (from.with_added_extension("org"), from.with_added_extension("new"));
    if from.symlink_metadata().is_ok() {
        atomic_file::remove(&original)?;
        fs::hard_link(from, original)?;
    }
    atomic_file::remove(&new)?;
    symlink(to, &new)?;
    fs::rename(new, from)?;
    atomic_file::sync_parent(from)
}

/// Replaces the symlink to the shared known hosts with a copy. Returns whether it was a symlink.
pub(super) fn unmerge_known_hosts(root: &Path) -> Result<bool, Error> {
    let path = root.join("etc/ssh/ssh_known_hosts");
    if fs::read_link(&path).is_err() {
        return Ok(false);
    }
    let content = read(&path)?;
    // Every user's ssh reads this file, whatever the daemon's umask is.
    let written = atomic_file::write(&path, content)
        .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o644)));
    written.map(|()| true).map_err(|source| Error::Change { path, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &Path, path: &str, content: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    #[test]
    fn a_root_without_home_gets_no_key_and_public_keys_are_found() {
        let dir = tempfile::tempdir().unwrap();
        assert!(
            user_keys(dir.path(), "hp1", &mut Vec::new()).is_empty() && !dir.path().join("root").exists()
        );
        write(dir.path(), "root/.ssh/id_rsa.pub", "ssh-rsa AAAA1 root@hp1\n");
        write(dir.path(), "root/.ssh/id_rsa", "secret");
        assert_eq!(user_keys(dir.path(), "hp1", &mut Vec::new()), ["ssh-rsa AAAA1 root@hp1\n"]);
    }

    #[test]
    fn links_are_made_only_when_nobody_is_locked_out_and_can_be_undone() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        write(root, "root/.ssh/authorized_keys", "ssh-rsa AAAA7 admin\n");
        write(root, "etc/ssh/moduli", "");
        assert!(link(root).is_err(), "nothing is shared yet");
        write(root, "etc/pve/priv/authorized_keys", "ssh-rsa AAAA1 root@hp1\n");
        let Err(Error::KeysNotShared { missing, .. }) = link(root) else { panic!("the key is not reported") };
        assert_eq!(missing, ["ssh-rsa AAAA7 admin"]);
        write(root, "etc/pve/priv/authorized_keys", "ssh-rsa AAAA1 root@hp1\nssh-rsa AAAA7 admin\n");
        assert!(link(root).is_err(), "no hosts are shared yet");
        assert!(fs::read_link(root.join("root/.ssh/authorized_keys")).is_err(), "nothing was changed");
        write(root, "etc/pve/priv/known_hosts", "hp1 ssh-rsa AAAA2\n");

        link(root).unwrap();
        link(root).unwrap();

        let read = |path: &str| fs::read_to_string(root.join(path)).unwrap();
        assert!(read("root/.ssh/authorized_keys").contains("AAAA1"));
        assert_eq!(read("root/.ssh/authorized_keys.org"), "ssh-rsa AAAA7 admin\n");
        assert!(unmerge_known_hosts(root).unwrap() && !unmerge_known_hosts(root).unwrap());
        assert_eq!(read("etc/ssh/ssh_known_hosts"), "hp1 ssh-rsa AAAA2\n");
    }

    #[test]
    fn keys_that_cannot_be_read_as_text_are_not_taken_for_none() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        for path in
            ["root/.ssh/config", "etc/ssh/moduli", "etc/pve/priv/authorized_keys", "etc/pve/priv/known_hosts"]
        {
            write(root, path, "");
        }
        fs::write(root.join("root/.ssh/authorized_keys"), b"ssh-rsa AAAA7 caf\xe9\n").unwrap();
        assert!(matches!(link(root), Err(Error::KeysNotShared { .. })));
        assert!(authorized_keys(root).unwrap().contains("AAAA7"));

        symlink(root, root.join("etc/ssh/ssh_known_hosts")).unwrap();
        assert!(matches!(unmerge_known_hosts(root), Err(Error::Read { .. })));
    }
}
