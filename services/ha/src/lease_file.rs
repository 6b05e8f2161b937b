//! The lease file, from which the guards read when the node's lease expires.

use std::{fs, io, path::PathBuf};

use ha_core::LocalLease;
use quorate_daemon::{Root, atomic_file::AtomicWrite};

/// This node's lease file.
#[derive(Debug, Clone)]
pub(crate) struct LeaseFile(PathBuf);

impl LeaseFile {
    pub(crate) fn new(root: &Root) -> Self {
        Self(root.run_dir().join(LocalLease::FILE))
    }

    /// The lease that a previous daemon left; expired if there is none.
    pub(crate) fn read(&self) -> LocalLease {
        LocalLease::parse(&fs::read_to_string(&self.0).unwrap_or_default())
    }

    /// Replaces the file atomically. On an error, the guards keep the previous lease.
    pub(crate) fn write(&self, lease: &LocalLease) -> io::Result<()> {
        // No fsync: it would delay renewals, and a lease does not outlive a reboot.
        AtomicWrite::new().no_sync().write(&self.0, lease.print())
    }
}
