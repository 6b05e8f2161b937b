//! Naming, creating, renaming and deleting the image files of a directory storage.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use nix::{
    fcntl::{FcntlArg, fcntl},
    libc,
};
use quorate_formats::guest::{VolumeId, takeover, volume::Format};
use quorate_program::Program;
use quorate_types::Vmid;

use super::{
    Directory,
    confinement::{self, Fault},
};
use crate::{Error, Name, Plugin as _, write_cache};

/// The most disks of one guest on one storage.
const DISKS_MAX: u32 = 1000;
/// The byte that QEMU and its tools lock while they may write to an image. Source: QEMU, `block/file-posix.c`.
const WRITE_LOCK_BYTE: libc::off_t = 101;

impl Directory {
    /// Claims a name by creating its empty file, and has `initialize` fill it.
    pub(super) fn create(
        &self,
        name: &Name,
        initialize: impl FnOnce(&VolumeId, &Path) -> Result<(), Error>,
    ) -> Result<VolumeId, Error> {
        let volume = match name {
            Name::Exact(volume) => {
                confinement::check_name(volume).map_err(|fault| fault.about(volume))?;
                self.prepare_folder(volume.owner().ok_or_else(|| Error::failed(volume, "it has no owner"))?)?;
                self.reserve(volume)?
                    .then(|| volume.clone())
                    .ok_or_else(|| Error::Exists(volume.to_string()))?
            }
            Name::Next { format: Some(Format::Subvol), .. } => {
                return Err(Error::unusable(&self.name, "it has no subvolumes; use the format raw"));
            }
            Name::Next { vmid, format, taken } => {
                self.reserve_next(*vmid, format.unwrap_or(self.format), taken)?
            }
        };
        if let Err(error) = initialize(&volume, &self.path_of(&volume)) {
            let _ = self.remove(&volume);
            return Err(error);
        }
        Ok(volume)
    }

    /// Creates `images/VMID`, and returns the names in it.
    fn prepare_folder(&self, vmid: Vmid) -> Result<Vec<String>, Error> {
        let images = self.path.join("images");
        if !self.creates_subdirs && !images.is_dir() {
            let reason = format!("{} does not exist, and storage.cfg forbids creating it", images.display());
            return Err(Error::Unusable { storage: self.name.clone(), reason });
        }
        let folder = images.join(vmid.to_string());
        fs::create_dir_all(&folder).map_err(Error::file(&folder))?;
        confinement::check_folder(&self.path, &folder).map_err(|fault| fault.about(folder.display()))?;
        names(&folder)
    }

    /// Creates a volume's empty file; `false` if it exists.
    fn reserve(&self, volume: &VolumeId) -> Result<bool, Error> {
        let path = self.path_of(volume);
        match File::create_new(&path) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(source) => Err(Error::File { path, source }),
        }
    }

    /// Creates an empty file with the lowest disk number that no file and no name in `taken` has, in any format.
    fn reserve_next(&self, vmid: Vmid, format: Format, taken: &BTreeSet<String>) -> Result<VolumeId, Error> {
        let present = self.prepare_folder(vmid)?;
        let stems: BTreeSet<&str> =
            taken.iter().chain(&present).filter_map(|name| name.split('.').next()).collect();
        for number in 0..DISKS_MAX {
            let is_taken = |prefix| stems.contains(format!("{prefix}-{vmid}-disk-{number}").as_str());
            let volume = VolumeId::disk(&self.name, vmid, number, format);
            if !is_taken("vm") && !is_taken("base") && self.reserve(&volume)? {
                return Ok(volume);
            }
        }
        let reason = format!("guest {vmid} has reached the limit of {DISKS_MAX} disks on it");
        Err(Error::Unusable { storage: self.name.clone(), reason })
    }

    /// Renames a volume durably and removes its write permissions. Succeeds if it has the new name already.
    pub(super) fn rename_read_only(&self, from: &VolumeId, to: &VolumeId) -> Result<(), Error> {
        let path = self.path_of(to);
        match self.open(from) {
            Ok(_) if from == to => {}
            Ok(_) if fs::symlink_metadata(&path).is_ok() => return Err(Error::Exists(to.to_string())),
            Ok(image) => fs::rename(&image.path, &path).map_err(Error::file(image.path))?,
            Err(Error::Missing(_)) if self.open(to).is_ok() => {}
            Err(error) => return Err(error),
        }
        // Some shares have no permissions. They only guard against other programs: guestd goes by the name.
        let _ = fs::set_permissions(&path, fs::Permissions::from_mode(0o440));
        let folder = path.parent().unwrap_or(&self.path);
        File::open(folder).and_then(|folder| folder.sync_all()).map_err(Error::file(folder))
    }

    /// Whether the directory of a volume exists. One that links out of the storage is an error.
    pub(super) fn has_folder(&self, volume: &VolumeId) -> Result<bool, Error> {
        confinement::check_name(volume).map_err(|fault| fault.about(volume))?;
        match confinement::check_folder(&self.path, self.path_of(volume).parent().unwrap_or(&self.path)) {
            Ok(()) => Ok(true),
            Err(Fault::Missing) => Ok(false),
            Err(fault) => Err(fault.about(volume)),
        }
    }

    /// Deletes a volume's file, and its directory with the last one.
    pub(super) fn remove(&self, volume: &VolumeId) -> Result<bool, Error> {
        if !self.has_folder(volume)? {
            return Ok(false);
        }
        let path = self.path_of(volume);
        let mut removed = fs::remove_file(&path);
        let is_denied = removed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
        if is_denied && volume.is_base() {
            // Proxmox VE makes base images immutable. If this fails, the second attempt reports the denial.
            let _ = Program::new("chattr", "e2fsprogs").arg("-i").arg(&path).run_blocking();
            removed = fs::remove_file(&path);
        }
        match removed {
            Ok(()) => {
                remove_unused_folder(path.parent().unwrap_or(&self.path));
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(Error::File { path, source }),
        }
    }
}

/// Deletes a guest's directory, unless it holds anything but takeover marks.
fn remove_unused_folder(folder: &Path) {
    let left = names(folder).unwrap_or_default();
    if left.iter().all(|name| name.starts_with(takeover::PREFIX)) {
        for mark in left {
            let _ = fs::remove_file(folder.join(mark));
        }
        let _ = fs::remove_dir(folder);
    }
}

/// Sizes a raw image. A sparse file needs no `qemu-img`, which a node that only runs containers may lack.
pub(super) fn set_length(path: &Path, bytes: u64) -> Result<(), Error> {
    match File::options().write(true).open(path).and_then(|file| file.set_len(bytes)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::FileTooLarge | io::ErrorKind::InvalidInput) => {
            Err(Error::failed(path.display(), format!("its file system cannot hold a file of {bytes} bytes")))
        }
        sized => sized.map_err(Error::file(path)),
    }
}

/// A read-only descriptor of a new file without a name, on the file system of `image`. It vanishes with its last descriptor.
pub(super) fn unnamed_beside(image: &Path) -> Result<File, Error> {
    // Not a valid volume name, so it is never listed.
    let path = image.with_file_name(format!(".{}", image.file_name().unwrap_or_default().display()));
    let _ = fs::remove_file(&path);
    let file =
        File::create_new(&path).and_then(|file| write_cache::read_only(&file)).map_err(Error::file(&path))?;
    fs::remove_file(&path).map_err(Error::file(path))?;
    Ok(file)
}

/// The names in a directory; none if it does not exist.
pub(super) fn names(directory: &Path) -> Result<Vec<String>, Error> {
    let entries = match fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        entries => {
            entries.and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(Error::file(directory))?
        }
    };
    Ok(entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// Whether QEMU or one of its tools has an image open for writing; `false` on a file system without locks.
pub(super) fn has_writer(image: &File) -> bool {
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: WRITE_LOCK_BYTE,
        l_len: 1,
        l_pid: 0,
    };
    fcntl(image, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && libc::c_int::from(lock.l_type) != libc::F_UNLCK
}
