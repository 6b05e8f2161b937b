//! The parameters of one migration.

use std::{str::FromStr, time::Duration};

use quorate_types::NodeName;

use crate::state_machine::{held_node, job_id};

/// Longest id of a migration.
const ID_MAX: usize = 64;

/// The unique ID of a migration; never reused.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub struct MigrationId(String);

/// A malformed migration ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid migration ID: expected 1 to {ID_MAX} characters of a-z, 0-9 and '-'")]
pub struct MigrationIdError;

impl MigrationId {
    /// The id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for MigrationId {
    type Err = MigrationIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        let good = (1..=ID_MAX).contains(&text.len()) && text.bytes().all(allowed);
        good.then(|| Self(text.to_owned())).ok_or(MigrationIdError)
    }
}

/// A local disk, which must be copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The configuration's key, such as `virtio0`.
    pub key: String,
    /// Name of the disk in the block graph of the source's QEMU. Known once the guest is locked.
    pub source_node: String,
    /// The same on the target. Known once the target is prepared.
    pub target_node: String,
    /// Storage of the target that takes it; empty if that is not known any more.
    pub storage: String,
    /// It is sent as ZFS snapshots, so a live migration mirrors only the writes that follow them.
    pub is_sent: bool,
}

/// The parameters of one migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The migration ID.
    pub id: MigrationId,
    /// The guest.
    pub vmid: u32,
    /// The source node.
    pub source: NodeName,
    /// The target node.
    pub target: NodeName,
    /// Live migration.
    pub online: bool,
    /// The guest was paused before the migration and stays paused.
    pub paused: bool,
    /// Disks that are copied: while the guest runs if it is online, else as files.
    pub disks: Vec<Disk>,
    /// The running guest has volumes that QEMU has not opened. They are copied as files first.
    pub has_detached_volumes: bool,
    /// Some volumes are sent as ZFS snapshots, before the target is prepared.
    pub sends_snapshots: bool,
    /// Bandwidth limit in bytes per second, for memory and disks together; enforced by the driver.
    pub speed: Option<u64>,
    /// The configured downtime limit. Raised up to `downtime_max` if precopy does not converge.
    pub downtime: Duration,
    /// The highest acceptable downtime. A migration that needs more is aborted.
    pub downtime_max: Duration,
}

impl Plan {
    /// For each disk whose writes are recorded during [`Output::Send`](crate::Output::Send): its block node, the ID of its
    /// paused mirror job, and the name of that job's placeholder target.
    pub fn trackers(&self) -> impl Iterator<Item = (String, String, String)> {
        let sent = self.disks.iter().enumerate().filter(|(_, disk)| self.online && disk.is_sent);
        sent.map(|(index, disk)| (disk.source_node.clone(), job_id(index), held_node(index)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_short_and_plain() {
        assert!("m-0a1".parse::<MigrationId>().is_ok());
        for bad in ["", "A", "a/b", "a b", &"a".repeat(65)] {
            assert_eq!(bad.parse::<MigrationId>(), Err(MigrationIdError), "{bad}");
        }
    }
}
