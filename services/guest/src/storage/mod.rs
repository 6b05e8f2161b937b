//! Directory storages and their volumes.
//!
//! | file | holds |
//! |---|---|
//! | `mod.rs` | the storages of `storage.cfg`, and whether each is online |
//! | `volumes.rs` | allocating, listing and opening volumes |
//! | `confinement.rs` | the check that an image refers to no file outside its storage |
//! | `locks.rs` | images that another process or host holds |
//! | `removal.rs` | the only code that deletes volumes, and the search for guests and images that need them |
//! | `templates.rs` | what keeps templates and their base images unchanged |

mod confinement;
mod locks;
mod removal;
mod resize;
mod templates;
#[cfg(test)]
mod tests;
pub(crate) mod transfer;
mod volumes;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use guest_core::{
    container::Template,
    location::{Location, Mount},
};
use nix::sys::statvfs::statvfs;
use quorate_formats::{
    guest::{
        VmConfig,
        references::{self, Disk, Reference, Target},
    },
    paths,
    storage::{Storage as Entry, StorageConfig},
};
use quorate_proto::guest::v1::Storage;

pub(crate) use self::{
    locks::{Probes, lock_conflict},
    templates::check_not_template,
    volumes::run_qemu_img,
};
use crate::{error::Error, guests::Guests};

/// The mounts that this process sees.
const MOUNT_TABLE: &str = "/proc/self/mounts";

/// A storage that was online when it was looked up.
#[derive(Debug, Clone)]
pub(crate) struct OnlineStorage {
    /// Its section of `storage.cfg`.
    pub(crate) entry: Entry,
    /// Its directory, which need not exist before the first use.
    pub(crate) directory: PathBuf,
    creates_subdirs: bool,
    locks_images: bool,
}

impl OnlineStorage {
    /// A content directory such as `images`, which is created if the storage allows that.
    pub(crate) fn prepare(&self, subdir: &str) -> Result<PathBuf, Error> {
        let path = self.directory.join(subdir);
        if !self.creates_subdirs && !path.is_dir() {
            let reason = format!("{} does not exist, and storage.cfg forbids creating it", path.display());
            return Err(unusable(&self.entry, reason));
        }
        fs::create_dir_all(&path).map_err(Error::file(&path))?;
        Ok(path)
    }

    /// Rejects a file in one of its content directories that is a symbolic link out of the storage.
    pub(crate) fn check_file(&self, path: &Path) -> Result<(), Error> {
        confinement::check_file(&self.directory, path).map_err(|fault| fault.about(path.display()))
    }
}

fn unusable(entry: &Entry, reason: String) -> Error {
    Error::StorageUnusable { name: entry.name.clone(), reason }
}

/// Whether all nodes see a referenced volume, according to its line or to `storage.cfg`.
pub(crate) fn is_shared(storages: &StorageConfig, reference: &Reference) -> bool {
    reference.is_shared
        || reference.storage().and_then(|name| storages.get(name)).is_some_and(Entry::is_shared)
}

/// Runs file system calls off the runtime's thread: a share may take long to respond.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down and drops this task.
        Err(_) => std::future::pending().await,
    }
}

impl Guests {
    pub(crate) async fn storage_config(&self) -> Result<StorageConfig, Error> {
        match self.store.get(paths::STORAGE_CFG).await? {
            Some(file) => Ok(StorageConfig::parse(&file.content)?),
            None => Ok(StorageConfig::default()),
        }
    }

    /// Looks up a storage and verifies that it is online. Every access to a storage's files starts here.
    pub(crate) async fn storage(&self, name: &str) -> Result<OnlineStorage, Error> {
        let config = self.storage_config().await?;
        let entry = config.get(name).ok_or_else(|| Error::StorageUnknown(name.to_owned()))?;
        self.activate(entry).await.map_err(|reason| unusable(entry, reason))
    }

    /// The storage's location, if this node is meant to use it.
    fn location(&self, entry: &Entry) -> Result<Location, String> {
        let location = Location::of(entry)?;
        if !entry.is_for(&self.node) {
            return Err("storage.cfg disables it, or does not name this node".to_owned());
        }
        Ok(location)
    }

    async fn activate(&self, entry: &Entry) -> Result<OnlineStorage, String> {
        let location = self.location(entry)?;
        // Nodes that share a machine have the paths of storage.cfg below their roots.
        let root = self.root.as_path().to_owned();
        let Location { creates_subdirs, locks_images, .. } = location;
        let directory = root.join(&location.path);
        blocking(move || check_online(&root, &location)).await?;
        Ok(OnlineStorage { entry: entry.clone(), directory, creates_subdirs, locks_images })
    }

    /// Whether this node is configured to keep VM disks on a storage, be it online or not.
    pub(crate) async fn takes_images(&self, name: &str) -> Result<bool, Error> {
        let config = self.storage_config().await?;
        let fits = |entry: &Entry| self.location(entry).is_ok() && entry.content().contains(&"images");
        Ok(config.get(name).is_some_and(fits))
    }

    /// The attached disks of a VM that `wanted` selects; an unsupported one is an error that ends with `remedy`.
    pub(crate) async fn disks(
        &self,
        config: &VmConfig,
        wanted: fn(&Reference) -> bool,
        remedy: &str,
    ) -> Result<Vec<Disk>, Error> {
        match references::disks(config, wanted) {
            Ok(disks) => Ok(disks),
            Err(reference) => Err(self.unsupported(&reference, remedy).await),
        }
    }

    /// The error for a reference that a command cannot handle; `remedy` completes the message.
    pub(crate) async fn unsupported(&self, reference: &Reference, remedy: &str) -> Error {
        let storage = match reference.storage() {
            Some(name) => self.storage(name).await.err(),
            None => None,
        };
        let cause = match (storage, &reference.target) {
            (Some(error), _) => error.to_string(),
            (None, Target::HostPath) => "devices and directories of the host are not supported".to_owned(),
            (None, Target::Volume(_)) => "its key or its line is invalid".to_owned(),
            (None, _) => "only raw and qcow2 images are supported".to_owned(),
        };
        let (key, volume) = (reference.label(), reference.text.clone());
        Error::VolumeUnsupported { key, volume, reason: format!("{cause}; {remedy}") }
    }

    /// Path of a container template on this node.
    pub(crate) async fn template_path(&self, template: &Template) -> Result<PathBuf, Error> {
        let storage = self.storage(&template.storage).await?;
        let path = storage.directory.join(template.relative_path());
        storage.check_file(&path)?;
        Ok(path)
    }

    /// A storage that is online and takes backups.
    pub(crate) async fn backup_storage(&self, name: &str) -> Result<OnlineStorage, Error> {
        let storage = self.storage(name).await?;
        if !storage.entry.content().contains(&"backup") {
            return Err(unusable(
                &storage.entry,
                "its content in storage.cfg does not include 'backup'".to_owned(),
            ));
        }
        Ok(storage)
    }

    /// The storages of `storage.cfg` as this node sees them, by name.
    pub(crate) async fn storages(&self) -> Result<Vec<Storage>, Error> {
        let mut storages = Vec::new();
        for entry in self.storage_config().await?.all() {
            storages.push(self.describe(entry).await);
        }
        storages.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(storages)
    }

    async fn describe(&self, entry: &Entry) -> Storage {
        let path = self.location(entry).map(|location| self.root.as_path().join(location.path));
        let mut storage = Storage {
            name: entry.name.clone(),
            r#type: entry.kind.clone(),
            path: path.map(|path| path.display().to_string()).unwrap_or_default(),
            content: entry.content().into_iter().map(str::to_owned).collect(),
            shared: entry.is_shared(),
            bwlimit: entry.settings.get("bwlimit").cloned().unwrap_or_default(),
            ..Storage::default()
        };
        let space = match self.activate(entry).await {
            Ok(online) => blocking(move || space(&online.directory)).await.map_err(|error| error.to_string()),
            Err(reason) => Err(reason),
        };
        match space {
            Ok((total_bytes, free_bytes)) => {
                storage.active = true;
                storage.total_bytes = total_bytes;
                storage.free_bytes = free_bytes;
            }
            Err(reason) => storage.problem = reason,
        }
        storage
    }
}

/// Verifies that a storage's files are really there, and not the empty directory on which they would be mounted.
fn check_online(root: &Path, location: &Location) -> Result<(), String> {
    let directory = root.join(&location.path);
    if let Some(point) = &location.mount_point {
        let point = root.join(point);
        let is_mounted = mount_of(&point)?
            .is_some_and(|(canonical, mount)| mount.point == canonical && mount.file_system != "autofs");
        if !is_mounted {
            return Err(format!(
                "it is offline: {} is not mounted (is_mountpoint); mount it",
                point.display()
            ));
        }
    }
    if let Some(kind) = location.file_systems.first() {
        let is_mounted = mount_of(&directory)?
            .is_some_and(|(_, mount)| location.file_systems.contains(&mount.file_system.as_str()));
        if !is_mounted {
            return Err(format!(
                "it is offline: its {kind} share is not mounted at {}; mount it there, for example in /etc/fstab",
                directory.display()
            ));
        }
    }
    // A dangling symbolic link points at something that is not mounted.
    let can_be_created = location.creates_path && fs::symlink_metadata(&directory).is_err();
    if directory.is_dir() || can_be_created {
        return Ok(());
    }
    Err(format!("it is offline: the directory {} does not exist; mount or create it", directory.display()))
}

/// A directory's canonical path and the mount that holds it; `None` if the directory does not exist.
fn mount_of(directory: &Path) -> Result<Option<(PathBuf, Mount)>, String> {
    // Looking inside the directory triggers an automount.
    let canonical = match fs::metadata(directory.join(".")).and_then(|_| directory.canonicalize()) {
        Ok(canonical) => canonical,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("it is offline: {}: {error}", directory.display())),
    };
    let table = fs::read(MOUNT_TABLE).map_err(|error| format!("cannot read {MOUNT_TABLE}: {error}"))?;
    Ok(Mount::containing(&String::from_utf8_lossy(&table), &canonical).map(|mount| (canonical, mount)))
}

/// Total and free bytes of the file system on which a directory is, or will be created.
fn space(directory: &Path) -> io::Result<(u64, u64)> {
    let existing = directory.ancestors().find(|path| path.is_dir()).ok_or(io::ErrorKind::NotFound)?;
    let space = statvfs(existing)?;
    Ok((space.blocks() * space.fragment_size(), space.blocks_available() * space.fragment_size()))
}

/// The names in a directory; none if it does not exist.
fn names(directory: &Path) -> Result<Vec<String>, Error> {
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
