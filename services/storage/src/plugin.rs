//! The interface that every type of storage implements.

use std::{collections::BTreeSet, fmt::Debug, fs::File, ops::ControlFlow, path::PathBuf};

use quorate_formats::guest::{VolumeId, volume::Format};
use quorate_types::Vmid;

use crate::{Error, Source};

/// An active storage. An operation that creates a volume either succeeds or leaves none behind.
///
/// Every method fails with [`Error`]. Those that change a volume require that no guest has it open.
pub trait Plugin: Debug + Send + Sync {
    /// Its capacity.
    fn status(&self) -> Result<Space, Error>;

    /// The volumes of one guest or of all, sorted by name.
    fn list(&self, vmid: Option<Vmid>) -> Result<Vec<VolumeId>, Error>;

    /// The sizes of a volume. Succeeds for a damaged one, so that it can be listed and deleted.
    fn describe(&self, volume: &VolumeId) -> Result<Usage, Error>;

    /// The file or device of a volume whose bytes are copied without being interpreted.
    fn locate(&self, volume: &VolumeId) -> Result<PathBuf, Error>;

    /// Makes a volume available to QEMU, its tools or LXC, after checking that it refers to nothing outside the storage.
    fn open(&self, volume: &VolumeId) -> Result<Image, Error>;

    /// Creates a volume that reads as zeroes. `bytes` is a multiple of 512.
    fn allocate(&self, name: &Name, bytes: u64) -> Result<VolumeId, Error>;

    /// Verifies, without changing anything, that [`Self::free`] would reach the volume.
    fn check_free(&self, volume: &VolumeId) -> Result<(), Error>;

    /// Deletes a volume with its snapshots; `false` if there was none.
    fn free(&self, volume: &VolumeId) -> Result<bool, Error>;

    /// Grows a volume.
    fn resize(&self, volume: &VolumeId, bytes: u64) -> Result<(), Error>;

    /// Creates, applies or deletes a snapshot of a volume.
    fn snapshot(&self, volume: &VolumeId, action: SnapshotAction, name: &str) -> Result<(), Error>;

    /// The names of a volume's snapshots. A guest may have it open.
    fn snapshots(&self, volume: &VolumeId) -> Result<Vec<String>, Error>;

    /// Turns a volume into a read-only base image, and returns its new ID. Repeating an interrupted call completes it.
    fn make_base(&self, volume: &VolumeId) -> Result<VolumeId, Error>;

    /// Creates a linked clone of a base image. It gets the guest's next name, as in [`Name::Next`].
    fn link(&self, base: &VolumeId, vmid: Vmid, taken: &BTreeSet<String>) -> Result<VolumeId, Error>;

    /// One of these volumes that another volume needs as its base, and that other volume.
    fn find_linked_clone(&self, bases: &BTreeSet<VolumeId>) -> Result<Option<(VolumeId, VolumeId)>, Error>;

    /// Fills a newly allocated volume, durably and without writing zeroes. After an error, the volume must be freed.
    fn import(&self, source: &Source, volume: &VolumeId, transfer: Transfer<'_>) -> Result<(), Error>;

    /// Opens a volume's bytes in its own format. With `standalone`, a linked clone is merged with its base, without its
    /// snapshots.
    fn export(&self, volume: &VolumeId, standalone: bool) -> Result<File, Error>;
}

/// The capacity of a storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Its size.
    pub total_bytes: u64,
    /// The space available for new data.
    pub free_bytes: u64,
}

/// The place and sizes of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Usage {
    /// Its file or device.
    pub path: PathBuf,
    /// Size of the disk that a guest sees; 0 if the image is damaged.
    pub virtual_bytes: u64,
    /// Size of the file.
    pub file_bytes: u64,
    /// Space that it occupies.
    pub allocated_bytes: u64,
}

/// A volume that refers to no file outside its storage, and so may be given to QEMU, its tools or LXC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// Its file or device.
    pub path: PathBuf,
    /// Its format.
    pub format: Format,
    /// Size of the disk as QEMU presents it: whole sectors.
    pub virtual_bytes: u64,
    /// The file alone is not the whole disk.
    pub has_backing_file: bool,
}

/// The name of a new volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Name {
    /// This one; [`Error::Exists`] if it is in use.
    Exact(VolumeId),
    /// `vm-VMID-disk-N`, with the lowest free number.
    Next {
        /// The owner.
        vmid: Vmid,
        /// The format; `None` for the storage's default.
        format: Option<Format>,
        /// File names that count as used although no such volume may exist.
        taken: BTreeSet<String>,
    },
}

/// An operation on a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotAction {
    /// Takes it.
    Create,
    /// Reverts the volume to it.
    RollBack,
    /// Deletes it.
    Delete,
}

/// Receives the completed fraction of an operation, from 0 to 1, at least ten times a second. `Break` cancels it.
pub type Observer<'a> = &'a mut dyn FnMut(f64) -> ControlFlow<()>;

/// The controls of a running copy.
pub struct Transfer<'a> {
    /// The bandwidth limit; 0 is unlimited.
    pub bytes_per_second: u64,
    /// Follows the copy.
    pub observe: Observer<'a>,
}
