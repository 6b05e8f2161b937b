//! What a pull needs from the host that has the guest.

use std::{collections::BTreeMap, path::Path};

use guestd_registry::Registry;
use quorate_formats::guest::{VmConfig, volume::Format};
use quorate_types::{GuestKind, Vmid};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::{Result, sink::Sink};

/// A kind of host. Every method may be interrupted at any point, and is then repeated.
#[tonic::async_trait]
pub trait Source: Send + Sync {
    /// Describes a guest as it would be here, without a change. Its obstacles are an [`Error::blocked`](crate::Error::blocked).
    async fn describe(&self, registry: &Registry, name: &str, options: &Options) -> Result<Guest>;

    /// Whether the disks of a running guest can be read. Otherwise the only copy follows the shutdown.
    fn can_copy_running(&self) -> bool;

    /// Shuts the guest down, and makes sure that the source cannot start it. Returns warnings.
    async fn retire(&self, ticket: &Ticket) -> Result<Vec<String>>;

    /// Fails unless the guest is stopped, and still as [`Self::retire`] has left it.
    async fn check_retired(&self, ticket: &Ticket) -> Result<()>;

    /// Fails unless this node sees the retired guest's own volumes wherever they stay in place.
    async fn check_shared(&self, _: &Registry, _: &Ticket) -> Result<()> {
        Ok(())
    }

    /// Reverts as much of [`Self::retire`] as has happened, which may be nothing, and starts the guest if it ran before.
    async fn give_back(&self, ticket: &Ticket) -> Result<()>;

    /// Makes the content of `sink` equal to the disk. Blocking.
    fn read(&self, disk: &Disk, sink: &mut Sink) -> Result<()>;

    /// The same for a disk in [`Format::Subvol`], which is a directory. Blocking.
    fn read_files(&self, disk: &Disk, _: &Files) -> Result<()> {
        Err(crate::Error::blocked(format!("{}: this source has no directories as disks", disk.key)))
    }
}

/// The mounted volume that receives a directory.
pub struct Files<'a> {
    /// Its root.
    pub directory: &'a Path,
    /// The runtime of the daemon, which this thread is not part of.
    pub runtime: &'a Handle,
    /// Ends the copy.
    pub stop: &'a CancellationToken,
    /// The bandwidth limit in bytes; 0 is unlimited.
    pub per_second: u64,
    /// The guest is stopped, so the copy has to be exact.
    pub is_final: bool,
}

/// Where the disks and NICs go; see `PullOptions`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// The storage of the copies.
    pub storage: Option<String>,
    /// The bridge here for each bridge or network of the source.
    pub bridges: BTreeMap<String, String>,
    /// Settings may give access to this host.
    pub trust: bool,
    /// The VMID here, if the request names one.
    pub vmid: Option<u32>,
}

/// A guest of the source, as it would be here.
#[derive(Debug, Clone)]
pub struct Guest {
    /// Its VMID on the source, if it has one.
    pub vmid: Option<Vmid>,
    /// VM or container.
    pub kind: GuestKind,
    /// Its configuration here. The line of each of the `disks` has the options, and any volume in place of the copy. Any other
    /// line of a VM may ask for a new volume, as in `qm create`: `STORAGE:GIB`, `STORAGE:cloudinit`.
    pub config: VmConfig,
    /// The disks to copy.
    pub disks: Vec<Disk>,
    /// What differs here or stays behind, for the task's log.
    pub notes: Vec<String>,
    /// Its present state.
    pub origin: Origin,
}

/// A disk that is copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The key of its line, such as `scsi0`.
    pub key: String,
    /// Identifies its data for [`Source::read`]. A pull fails if this or the size changes.
    pub location: String,
    /// Its size as the guest sees it.
    pub bytes: u64,
    /// The format that its copy gets, if the storage has it.
    pub format: Format,
    /// The storage of its copy.
    pub storage: String,
}

/// The state of a guest before its shutdown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// It runs, so it is started here, or there after an undo.
    pub is_running: bool,
    /// All else that the source needs to retire it and to give it back.
    pub state: serde_json::Value,
}

/// How a running guest is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shutdown {
    /// The time that it gets.
    pub timeout_seconds: u32,
    /// It is powered off after that time.
    pub force_stop: bool,
}

/// One attempt to take a guest from the source. It is stored before anything changes there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// Hexadecimal digits that no other attempt has.
    pub token: String,
    /// The guest before the attempt.
    pub origin: Origin,
    /// How it is stopped.
    pub shutdown: Shutdown,
}
