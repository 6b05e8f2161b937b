//! The requests of the backup worker (`services/backup`), and the client that runs it.
//!
//! Each request gets a process, so neither disk data nor a repository's untrusted content passes through a daemon.
//! The worker reads one [`Request`] as a line of JSON from its standard input, and writes one [`Message`] per line to its
//! standard output. More input, or its end, cancels the request.

mod client;
mod error;
pub mod operation;
mod target;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use crate::{
    client::{PROGRAM, Running, Worker},
    error::{Error, ErrorKind},
    operation::{AnyOperation, Operation},
    target::{Place, Secret, Target, is_valid_name},
};

/// The input of the worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Request {
    /// The storage.
    pub target: Target,
    /// The work to do there.
    pub operation: AnyOperation,
}

/// A line of the worker's output.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Message {
    /// The request is still running.
    Event(Event),
    /// The last line, with the [`Operation::Output`].
    Done(Result<serde_json::Value, Error>),
}

/// A report from a running request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// A line for the task's log.
    Log(String),
    /// A fault that does not fail the request.
    Warning(String),
    /// The bytes of all disks that are finished, including those that needed no transfer. Sent at most once a second.
    Progress {
        /// The finished bytes.
        done: u64,
        /// The size of all disks.
        total: u64,
    },
    /// The named disk has been read or written completely, and its export is disconnected.
    DiskDone(String),
    /// The socket of [`operation::Serve`] accepts connections.
    Ready,
}

/// Identifies a backup within a storage.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupRef {
    /// The name of the guest's repository; see [`is_valid_name`].
    pub repository: String,
    /// Sixteen hex digits, which stay the same after a change of labels and in a copy.
    pub id: String,
}

/// A backup in a listing. The repository supplies all of it, so the caller must validate what it uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Its address.
    pub reference: BackupRef,
    /// The ID under which stock restic shows it.
    pub snapshot: String,
    /// Seconds since the Unix epoch.
    pub time: i64,
    /// The caller's metadata, such as notes and protection.
    pub labels: BTreeMap<String, String>,
    /// The disk images.
    pub disks: Vec<Disk>,
    /// The size of the disks or of the directory tree.
    pub bytes: u64,
}

/// A disk image in a backup. Stock restic finds it at `/NAME/disk.raw`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Its name in the backup, such as `scsi0`.
    pub name: String,
    /// The volume from which it was read.
    pub volume: String,
    /// Its size.
    pub bytes: u64,
    /// The size of its chunks.
    pub chunk_bytes: u32,
    /// The token of the bitmap that records the writes since this backup.
    pub token: Option<String>,
}

/// The smallest chunk. A bitmap of any granularity works, and one that is not coarser than the chunks reads nothing in vain.
pub const CHUNK_MIN: u32 = 512 << 10;
/// The largest chunk.
pub const CHUNK_MAX: u32 = 4 << 20;

/// The chunk size for the first backup of a disk, which is also a good granularity for its bitmap.
#[must_use]
pub fn chunk_bytes(disk_bytes: u64) -> u32 {
    // The list of 2^19 chunks takes 34 MiB.
    disk_bytes.div_ceil(1 << 19).clamp(CHUNK_MIN.into(), CHUNK_MAX.into()).next_power_of_two() as u32
}
