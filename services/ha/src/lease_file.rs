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

    /// The lease that a previous daemon left; expired if there is none. A failed read is an error, because an agent that
    /// forgot the epoch would revoke all guests.
    pub(crate) fn read(&self) -> io::Result<LocalLease> {
        match fs::read(&self.0) {
            Ok(content) => Ok(LocalLease::parse(&String::from_utf8_lossy(&content))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(LocalLease::default()),
            Err(error) => Err(io::Error::other(format!("cannot read {}: {error}", self.0.display()))),
        }
    }

    /// Replaces the file atomically. On an error, the guards keep the previous lease.
    pub(crate) fn write(&self, lease: &LocalLease) -> io::Result<()> {
        // No fsync: it would delay renewals, and a lease does not outlive a reboot.
        AtomicWrite::new().no_sync().write(&self.0, lease.print())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_file_reads_as_no_lease() {
        let directory = std::env::temp_dir();
        assert_eq!(LeaseFile(directory.join("missing/ha-lease")).read().unwrap(), LocalLease::default());
        assert!(LeaseFile(directory).read().is_err());
    }
}
