//! The interface that every type of storage implements.

use std::{collections::BTreeSet, fmt::Debug, fs::File, ops::ControlFlow, path::PathBuf};

use quorate_formats::guest::{
    VolumeId,
    volume::{Access, Format},
};
use quorate_types::Vmid;

use crate::{Error, Source, baselines::Baselines, datasets::Datasets, qemu_img};

/// An active storage. An operation that creates a volume either succeeds or leaves none behind.
///
/// Every method fails with [`Error`]. Those that change a volume require that no guest has it open, unless they say
/// otherwise. A plugin takes the [cluster lock](crate::ClusterLock) itself where it needs it.
/// [`Storage::capabilities`](quorate_formats::storage::Storage::capabilities) says which operations a type supports.
pub trait Plugin: Debug + Send + Sync {
    /// Its capacity.
    fn status(&self) -> Result<Space, Error>;

    /// The volumes of one guest or of all, sorted by name.
    fn list(&self, vmid: Option<Vmid>) -> Result<Vec<VolumeId>, Error>;

    /// The sizes of a volume, without activating it. Succeeds for a damaged one, so that it can be listed and deleted.
    fn describe(&self, volume: &VolumeId) -> Result<Usage, Error>;

    /// [`Self::list`] with [`Self::describe`] of each volume.
    fn inventory(&self, vmid: Option<Vmid>) -> Result<Vec<(VolumeId, Usage)>, Error> {
        let described = self.list(vmid)?.into_iter().map(|volume| match self.describe(&volume) {
            // It was deleted since it was listed.
            Err(Error::Missing(_)) => None,
            usage => Some(usage.map(|usage| (volume, usage))),
        });
        described.flatten().collect()
    }

    /// Activates a volume for QEMU and its tools, after checking that it refers to nothing outside the storage. Repeatable,
    /// also while a guest uses the volume.
    fn open(&self, volume: &VolumeId) -> Result<Image, Error>;

    /// As [`Self::open`], for reading a snapshot. A guest may have the volume open.
    fn open_snapshot(&self, volume: &VolumeId, name: &str) -> Result<Image, Error>;

    /// Opens a volume or its snapshot as a file, device or directory, never as [`Access::Rbd`]: for LXC, swtpm and `mkfs`.
    fn map(&self, volume: &VolumeId, snapshot: Option<&str>) -> Result<Image, Error> {
        snapshot.map_or_else(|| self.open(volume), |name| self.open_snapshot(volume, name))
    }

    /// The file or device of a volume whose bytes are copied without being interpreted. Activates it.
    fn locate(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        Ok(self.map(volume, None)?.path)
    }

    /// Deactivates a volume or its snapshot on this node. Succeeds without effect if it is inactive, in use or missing.
    fn close(&self, _volume: &VolumeId, _snapshot: Option<&str>) -> Result<(), Error> {
        Ok(())
    }

    /// Makes the storage reject the writes of the clients that have a volume open, and returns their addresses. Only for a
    /// takeover: they cannot recover. One that may also serve other volumes is spared, with a warning.
    fn fence_writer(&self, _volume: &VolumeId) -> Result<Vec<String>, Error> {
        Ok(Vec::new())
    }

    /// Lets the storage forget an address from [`Self::fence_writer`]. Only for the host that has this address, once the guest's
    /// process is gone. Returns `false` while its kernel may still have that client.
    fn release_writer(&self, _volume: &VolumeId, _address: &str) -> Result<bool, Error> {
        Ok(true)
    }

    /// Whether [`Self::fence_writer`] on another host would stop this host's kernel from writing to a volume that it has open.
    fn can_be_fenced(&self, _volume: &VolumeId) -> Result<bool, Error> {
        Ok(false)
    }

    /// The ID of a VM's [takeover mark](quorate_formats::guest::takeover) in a volume's metadata. Only LVM and RBD have one.
    fn takeover_mark(&self, _volume: &VolumeId, _vmid: Vmid) -> Result<Option<u64>, Error> {
        Ok(None)
    }

    /// Replaces that mark. A guest may have the volume open.
    fn set_takeover_mark(&self, _volume: &VolumeId, _vmid: Vmid, _id: u64) -> Result<(), Error> {
        Ok(())
    }

    /// A value that changes when a volume is recreated, but not when it is written or resized, or the host reboots.
    /// All hosts see the same value on LVM and RBD, and a pull derives it on its source: the LV's UUID, or Ceph's fsid and the
    /// image's `block_name_prefix` with a blank between them.
    fn identity(&self, volume: &VolumeId) -> Result<String, Error> {
        Err(Error::failed(volume, "its type of storage cannot hold a synchronous replica"))
    }

    /// The volume's position relative to its snapshots, if a rollback can change its content without a write to its device.
    /// It includes recent writes only after [`Datasets::settle`].
    fn revision(&self, _volume: &VolumeId) -> Result<Option<Revision>, Error> {
        Ok(None)
    }

    /// Creates a volume of at least `bytes`, a multiple of 512. LVM, ZFS and RBD round the size up.
    fn allocate(&self, name: &Name, bytes: u64) -> Result<VolumeId, Error>;

    /// Overwrites what a newly allocated volume holds of deleted ones. A volume that a copy fills completely does not need this.
    fn erase_new(&self, _volume: &VolumeId) -> Result<(), Error> {
        Ok(())
    }

    /// Whether the unwritten parts of a new volume read as zeroes. If not, a copy must write its zeroes too.
    fn zeroes_new_volumes(&self) -> bool {
        true
    }

    /// Verifies, without changing anything, that [`Self::free`] would reach the volume.
    fn check_free(&self, volume: &VolumeId) -> Result<(), Error>;

    /// Deactivates and deletes a volume with its snapshots; `false` if there was none. With `saferemove`, it takes as long
    /// as overwriting the volume.
    fn free(&self, volume: &VolumeId) -> Result<bool, Error>;

    /// Grows a volume to at least `bytes`; the new part reads as zeroes. A guest may have an [`Access::Device`] or [`Access::Directory`] open.
    fn resize(&self, volume: &VolumeId, bytes: u64) -> Result<(), Error>;

    /// Creates, applies or deletes a snapshot of a volume. A guest may have the volume open while a
    /// [native](quorate_formats::storage::Snapshots::Native) snapshot is created or deleted.
    fn snapshot(&self, volume: &VolumeId, action: SnapshotAction, name: &str) -> Result<(), Error>;

    /// Verifies, without changing anything, that the storage allows a rollback to this snapshot. A guest may have the
    /// volume open.
    fn check_rollback(&self, _volume: &VolumeId, _name: &str) -> Result<(), Error> {
        Ok(())
    }

    /// The names of a volume's snapshots. A guest may have it open.
    fn snapshots(&self, volume: &VolumeId) -> Result<Vec<String>, Error>;

    /// Its interface for sending and receiving snapshots, if it has one.
    fn datasets(&self) -> Option<&dyn Datasets> {
        None
    }

    /// Its interface for tracking the writes to a volume, if it has one.
    fn baselines(&self) -> Option<&dyn Baselines> {
        None
    }

    /// Turns a volume into a read-only base image, and returns its new ID. Repeating an interrupted call completes it.
    fn make_base(&self, volume: &VolumeId) -> Result<VolumeId, Error>;

    /// Creates a linked clone of a base image. It gets the guest's next name, as in [`Name::Next`].
    fn link(&self, base: &VolumeId, vmid: Vmid, taken: &BTreeSet<String>) -> Result<VolumeId, Error>;

    /// One of these volumes that another volume needs as its base, and that other volume.
    fn find_linked_clone(&self, bases: &BTreeSet<VolumeId>) -> Result<Option<(VolumeId, VolumeId)>, Error>;

    /// Fills a newly allocated disk image durably, keeping it thin. After an error, the volume must be freed.
    fn import(&self, source: &Source, volume: &VolumeId, transfer: Transfer<'_>) -> Result<(), Error> {
        qemu_img::convert(source, volume, &self.open(volume)?, self.zeroes_new_volumes(), transfer)
    }

    /// Opens a disk image's bytes in its own format. With `standalone`, a linked clone is merged with its base, without its
    /// snapshots. The metadata of a device has no length: seek to its end.
    fn export(&self, volume: &VolumeId, _standalone: bool) -> Result<File, Error> {
        if volume.format() == Format::Subvol {
            return Err(Error::failed(volume, "it is a file system, not a disk image"));
        }
        let path = self.locate(volume)?;
        File::open(&path).map_err(Error::file(path))
    }
}

/// The position of a volume relative to its snapshots. See [`Plugin::revision`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Revision {
    /// A number of its newest snapshot, which is greater for each later one; 0 without a snapshot.
    pub snapshot: u64,
    /// The space that it does not share with that snapshot.
    pub written_bytes: u64,
}

impl Revision {
    /// Whether the volume must have been rolled back since it was at `earlier`. Only a rollback or a new snapshot can bring
    /// the written bytes back to zero.
    #[must_use]
    pub const fn is_rollback_of(self, earlier: Self) -> bool {
        self.written_bytes == 0 && earlier.written_bytes > 0 && self.snapshot <= earlier.snapshot
    }
}

/// The capacity of a storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Its size.
    pub total_bytes: u64,
    /// The space available for new data.
    pub free_bytes: u64,
    /// The used part of a thin pool's metadata, rounded down; 0 for other storages.
    pub metadata_percent: u8,
}

impl Space {
    /// The capacity of a storage without separate space for metadata.
    #[must_use]
    pub const fn new(total_bytes: u64, free_bytes: u64) -> Self {
        Self { total_bytes, free_bytes, metadata_percent: 0 }
    }
}

/// The place and sizes of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Usage {
    /// As [`Image::path`]. It need not exist while the volume is inactive.
    pub path: PathBuf,
    /// Size of the disk that a guest sees; 0 if the image is damaged.
    pub virtual_bytes: u64,
    /// Size of the file or device.
    pub file_bytes: u64,
    /// Space that it occupies.
    pub allocated_bytes: u64,
}

/// A volume that refers to no file outside its storage, and so may be given to QEMU, its tools or LXC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// Its file, device or directory. For [`Access::Rbd`], the `rbd:` file name that QEMU's tools accept.
    pub path: PathBuf,
    /// What the path is.
    pub access: Access,
    /// Its format.
    pub format: Format,
    /// Size of the disk as QEMU presents it: whole sectors.
    pub virtual_bytes: u64,
    /// The file alone is not the whole disk.
    pub has_backing_file: bool,
    /// The snapshot inside a qcow2 image that is to be read in place of its current content.
    pub internal_snapshot: Option<String>,
}

impl Image {
    /// A volume or snapshot that the storage presents whole.
    pub(crate) fn plain(path: PathBuf, access: Access, virtual_bytes: u64) -> Self {
        let format = if access == Access::Directory { Format::Subvol } else { Format::Raw };
        Self { path, access, format, virtual_bytes, has_backing_file: false, internal_snapshot: None }
    }
}

/// The name of a new volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Name {
    /// This one; [`Error::Exists`] if it is in use.
    Exact(VolumeId),
    /// `vm-VMID-disk-N` or `subvol-VMID-disk-N`, with the lowest free number.
    Next {
        /// The owner.
        vmid: Vmid,
        /// The format; `None` for the storage's default for a VM.
        format: Option<Format>,
        /// [File names](VolumeId::file_name) that count as used although no such volume may exist.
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
