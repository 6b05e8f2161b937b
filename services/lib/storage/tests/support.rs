//! A node for plugins, and disk I/O through QEMU.

use std::{collections::BTreeSet, fmt::Debug, process::Command, sync::Arc};

use quorate_formats::{guest::volume::Format, storage::StorageConfig};
use quorate_storage::{ClusterLock, Error, Host, Image, Name, Plugin};
use tempfile::TempDir;

pub(crate) const MIB: u64 = 1 << 20;

/// Directories, shares and Ceph arbitrate names themselves.
#[derive(Debug)]
struct NeverLocked;

impl ClusterLock for NeverLocked {
    fn acquire(&self, storage: &str) -> Result<Box<dyn Send>, Error> {
        panic!("'{storage}' needs no cluster lock")
    }
}

/// A node's root directory.
pub(crate) struct Node(pub(crate) TempDir);

impl Node {
    pub(crate) fn new() -> Self {
        // Separators in QEMU's file names for RBD.
        Self(tempfile::Builder::new().prefix("a:b@").tempdir().expect("TMPDIR is writable"))
    }

    /// Activates the storage `s` of this `storage.cfg`, with files of the config store.
    pub(crate) fn activate(&self, text: &str, files: &[(&str, &str)]) -> Result<Arc<dyn Plugin>, Error> {
        let config = StorageConfig::parse(text.as_bytes()).expect("the file is valid");
        let entry = config.get("s").expect("it defines the storage");
        let wanted = quorate_storage::secret_paths(entry);
        let files = files.iter().map(|(path, content)| ((*path).to_owned(), Vec::from(*content)));
        let secrets = files.filter(|(path, _)| wanted.contains(path)).collect();
        let host = Host { root: self.0.path().to_owned(), secrets, cluster_lock: Arc::new(NeverLocked) };
        quorate_storage::activate(entry, &host)
    }
}

/// The next disk of a guest.
pub(crate) fn next(vmid: u32, format: Option<Format>) -> Name {
    Name::Next { vmid: vmid.try_into().expect("a VMID"), format, taken: BTreeSet::new() }
}

/// Runs a command of `qemu-io`, such as `read -P 7 0 4k`, which fails unless it finds that pattern.
#[track_caller]
pub(crate) fn qemu_io(image: &Image, line: &str) {
    let mut command = Command::new("qemu-io");
    command.args(line.starts_with("read").then_some("-r")).args(["-f", image.format.name(), "-c", line]);
    let output = command.arg(&image.path).output().expect("qemu-io is installed");
    assert!(output.status.success(), "{line} on {}: {output:?}", image.path.display());
}

#[track_caller]
pub(crate) fn assert_fails<T: Debug>(result: Result<T, Error>, message: &str) {
    let error = result.expect_err(message).to_string();
    assert!(error.contains(message), "'{message}' is not in: {error}");
}
