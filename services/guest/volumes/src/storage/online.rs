//! Looking up a storage, and the calls that reach it.
//!
//! Every access to a storage goes through an [`OnlineStorage`], even a `stat` or the `close` of a file: on the runtime's
//! thread, it would freeze the whole daemon together with the storage.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::VolumeId,
    storage::{Storage as Entry, StorageConfig, StorageKind, restic},
};
use quorate_storage::{Error as PluginError, Host, Location, Plugin, Space};

use super::{
    gate::{DEADLINE, Gate},
    place::Place,
};
use crate::{Error, Storages};

/// How long the activation of a storage without files is reused.
const ACTIVATION_VALIDITY: Duration = Duration::from_secs(10);

/// A storage that was online when it was looked up.
#[derive(Debug, Clone)]
pub struct OnlineStorage {
    /// Its section of `storage.cfg`.
    pub entry: Entry,
    /// `image-locking`: QEMU locks the images of a running VM.
    pub locks_images: bool,
    /// `None` if it holds no files.
    directory: Option<PathBuf>,
    creates_subdirs: bool,
    plugin: Arc<dyn Plugin>,
    gate: Arc<Gate>,
}

impl OnlineStorage {
    /// Calls its plugin on one of its threads, for as long as that takes while the storage responds.
    ///
    /// The work may outlive this future. Move the guards that protect it into the closure.
    ///
    /// # Errors
    /// The plugin's, or [`Error::StorageHung`].
    pub async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Plugin) -> Result<T, PluginError> + Send + 'static,
    ) -> Result<T, Error> {
        self.call_or_undo(work, |_, _| Ok(())).await
    }

    /// Like [`Self::call`], for work that creates something. If it succeeds after its caller has gone, `undo` gets the result.
    pub async fn call_or_undo<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Plugin) -> Result<T, PluginError> + Send + 'static,
        undo: impl FnOnce(&dyn Plugin, T) -> Result<(), PluginError> + Send + 'static,
    ) -> Result<T, Error> {
        let (worker, undoer, storage) = (self.plugin.clone(), self.plugin.clone(), self.entry.name.clone());
        let undo = move |outcome: Result<T, PluginError>| {
            if let Ok(created) = outcome
                && let Err(error) = undo(&*undoer, created)
            {
                tracing::warn!(storage, error = chain(&error), "cannot undo an abandoned operation");
            }
        };
        Ok(self.gate.run(move || work(&*worker), undo).await??)
    }

    /// Like [`Self::call`], for the caller's own access to the storage's files and devices.
    pub async fn io<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.gate.run(work, drop).await?
    }

    /// Like [`Self::io`], for work with an error type of its own.
    pub async fn io_as<T: Send + 'static, E: From<Error> + Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        self.gate.run(work, drop).await?
    }

    /// Awaits something that hangs if the storage does, such as a child process, and drops it in that case.
    ///
    /// # Errors
    /// [`Error::StorageHung`].
    pub async fn watch<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.gate.watch(work).await
    }

    /// Its threads and deadline, without its plugin.
    pub fn place(&self) -> Place {
        Place(self.gate.clone())
    }

    /// Its directory, which need not exist before the first use.
    pub fn directory(&self) -> Result<&Path, Error> {
        let held = if self.entry.kind() == StorageKind::Restic { "backups" } else { "disks" };
        let reason = || format!("a storage of the type '{}' holds no files, only {held}", self.entry.kind);
        self.directory.as_deref().ok_or_else(|| unusable(&self.entry, reason()))
    }

    /// A content directory such as `dump`, which is created if the storage allows that.
    pub async fn prepare(&self, subdir: &str) -> Result<PathBuf, Error> {
        let (path, entry, creates) =
            (self.directory()?.join(subdir), self.entry.clone(), self.creates_subdirs);
        self.io(move || {
            if !creates && !path.is_dir() {
                let reason =
                    format!("{} does not exist, and storage.cfg forbids creating it", path.display());
                return Err(unusable(&entry, reason));
            }
            fs::create_dir_all(&path).map_err(Error::file(&path))?;
            Ok(path)
        })
        .await
    }

    /// Rejects a file in one of its content directories that is missing, or a symbolic link out of the storage.
    pub async fn check_file(&self, path: &Path) -> Result<(), Error> {
        let (directory, path) = (self.directory()?.to_owned(), path.to_owned());
        self.call(move |_| quorate_storage::check_file(&directory, &path)).await
    }
}

/// The error for a storage that cannot be used for this reason.
pub(super) fn unusable(entry: &Entry, reason: String) -> Error {
    Error::StorageUnusable { name: entry.name.clone(), reason }
}

/// The directory of a storage that holds files and has valid settings.
pub(super) fn location(entry: &Entry) -> Option<Location> {
    entry.capabilities().has_files.then(|| Location::of(entry).ok()).flatten()
}

/// The share within which a `dir` or `restic` storage has its directory, unless the storage names a mount itself. A node that
/// has never seen the share mounted would write below its mount point.
pub(super) fn enclosing_share<'a>(config: &'a StorageConfig, entry: &Entry, node: &str) -> Option<&'a Entry> {
    if entry.settings.contains_key("is_mountpoint") {
        return None;
    }
    let directory = if entry.kind() == StorageKind::Restic {
        let Ok(restic::Place::Directory(directory)) = entry.place() else { return None };
        PathBuf::from(directory)
    } else {
        Path::new("/").join(location(entry).filter(|own| own.file_systems.is_empty())?.path)
    };
    let holds_it = |share: Location| {
        !share.file_systems.is_empty() && directory.starts_with(Path::new("/").join(share.path))
    };
    config.all().iter().filter(|other| location(other).is_some_and(holds_it)).max_by_key(|it| it.is_for(node))
}

/// Why a storage is offline whose [`enclosing_share`] has this problem.
pub(super) fn share_problem(share: &Entry, problem: &str) -> String {
    format!(
        "its directory is within the storage '{}' ({problem}); bring that online, or name another mount with is_mountpoint",
        share.name
    )
}

/// All that a plugin is activated from.
#[derive(Debug, Clone)]
struct Definition {
    entry: Entry,
    host: Host,
}

impl Definition {
    fn activate(&self) -> Result<Arc<dyn Plugin>, PluginError> {
        quorate_storage::activate(&self.entry, &self.host)
    }

    fn equals(&self, other: &Self) -> bool {
        self.entry == other.entry && self.host.secrets == other.host.secrets
    }
}

/// The gate of each storage, and of each other directory that is being accessed.
#[derive(Debug, Default)]
pub(super) struct Gates {
    storages: Mutex<BTreeMap<String, (Definition, Arc<Gate>)>>,
    directories: Mutex<BTreeMap<PathBuf, Weak<Gate>>>,
    activations: Mutex<BTreeMap<String, Activation>>,
}

/// The latest activation of a storage without files.
#[derive(Debug)]
struct Activation {
    definition: Definition,
    time: Instant,
    plugin: Arc<dyn Plugin>,
}

impl Gates {
    /// A directory is checked at each use, as a write would otherwise land below a vanished mount. The tools of other storages
    /// fail by themselves, so the steps of one operation share an activation, which costs a command.
    async fn activate(&self, gate: &Arc<Gate>, definition: Definition) -> Result<Arc<dyn Plugin>, Error> {
        let activations = || self.activations.lock();
        let name = definition.entry.name.clone();
        activations().retain(|_, known| known.time.elapsed() < ACTIVATION_VALIDITY);
        if let Some(known) = activations().get(&name).filter(|known| known.definition.equals(&definition)) {
            return Ok(known.plugin.clone());
        }
        let activated = definition.clone();
        let plugin = gate.run(move || activated.activate(), drop).await??;
        if !definition.entry.capabilities().has_files && definition.entry.kind() != StorageKind::Restic {
            activations()
                .insert(name, Activation { definition, time: Instant::now(), plugin: plugin.clone() });
        }
        Ok(plugin)
    }

    /// A changed definition gets a new gate: it may name another server.
    fn of(&self, definition: &Definition) -> Arc<Gate> {
        let (name, mut gates) = (&definition.entry.name, self.storages.lock());
        if let Some((_, gate)) = gates.get(name).filter(|(known, _)| known.equals(definition)) {
            return gate.clone();
        }
        let probed = definition.clone();
        let gate = Gate::new(name, DEADLINE, move || {
            probed.activate().and_then(|plugin| plugin.status()).map_err(|error| match error {
                PluginError::Unusable { reason, .. } => reason,
                error => chain(&error),
            })
        });
        gates.insert(name.clone(), (definition.clone(), gate.clone()));
        gate
    }

    /// The gate of a directory outside all storages. It lasts while a caller or a blocked thread has it.
    pub(super) fn of_directory(&self, directory: &Path) -> Arc<Gate> {
        let mut gates = self.directories.lock();
        gates.retain(|_, gate| gate.strong_count() > 0);
        if let Some(gate) = gates.get(directory).and_then(Weak::upgrade) {
            return gate;
        }
        let probed = directory.to_owned();
        let gate = Gate::new(&directory.to_string_lossy(), DEADLINE, move || {
            // Any response will do. Its errors are for the work to report.
            let _ = statvfs(&probed);
            Ok(Space::new(0, 0))
        });
        gates.insert(directory.to_owned(), Arc::downgrade(&gate));
        gate
    }

    /// Forgets the storages that `keep` rejects.
    pub(super) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.storages.lock().retain(|name, _| keep(name));
    }
}

impl Storages {
    /// Looks up a storage and activates it. Every access to a storage starts here.
    pub async fn storage(&self, name: &str) -> Result<OnlineStorage, Error> {
        let config = self.storage_config().await?;
        let entry = config.get(name).ok_or_else(|| Error::StorageUnknown(name.to_owned()))?;
        if let Some(share) = enclosing_share(&config, entry, &self.node.name) {
            let offline = |error| unusable(entry, share_problem(share, &chain(&error)));
            self.activate(share.clone()).await.map_err(offline)?;
        }
        self.activate(entry.clone()).await
    }

    async fn activate(&self, entry: Entry) -> Result<OnlineStorage, Error> {
        let definition = self.definition(&entry).await?;
        let gate = self.gates.of(&definition);
        let plugin = self.gates.activate(&gate, definition).await?;
        let location = location(&entry);
        Ok(OnlineStorage {
            locks_images: location.as_ref().is_none_or(|location| location.locks_images),
            creates_subdirs: location.as_ref().is_some_and(|location| location.creates_subdirs),
            directory: location.map(|location| self.node.root.as_path().join(location.path)),
            entry,
            plugin,
            gate,
        })
    }

    /// Calls the plugin of a volume's storage. The caller has checked that no guest needs what the call changes.
    pub async fn with_plugin<T: Send + 'static>(
        &self,
        volume: &VolumeId,
        work: impl FnOnce(&dyn Plugin, &VolumeId) -> Result<T, PluginError> + Send + 'static,
    ) -> Result<T, Error> {
        let (storage, volume) = (self.storage(volume.storage()).await?, volume.clone());
        storage.call(move |plugin| work(plugin, &volume)).await
    }

    /// A storage's section of `storage.cfg`, without touching the storage.
    pub async fn storage_entry(&self, name: &str) -> Result<Entry, Error> {
        let config = self.storage_config().await?;
        config.get(name).cloned().ok_or_else(|| Error::StorageUnknown(name.to_owned()))
    }

    /// The gate of a storage that this node is meant to use.
    pub(super) async fn gate(&self, entry: &Entry) -> Result<Arc<Gate>, Error> {
        Ok(self.gates.of(&self.definition(entry).await?))
    }

    async fn definition(&self, entry: &Entry) -> Result<Definition, Error> {
        if !entry.is_for(&self.node.name) {
            return Err(unusable(entry, "storage.cfg disables it, or does not name this node".to_owned()));
        }
        let mut secrets = BTreeMap::new();
        for path in quorate_storage::secret_paths(entry) {
            if let Some(file) = self.node.store.get(&path).await? {
                secrets.insert(path, file.content.to_vec());
            }
        }
        // Nodes that share a machine have the paths of storage.cfg below their roots.
        let host =
            Host { root: self.node.root.as_path().to_owned(), secrets, cluster_lock: self.locks.clone() };
        Ok(Definition { entry: entry.clone(), host })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_depends_only_on_the_share_that_holds_it() {
        let nas = "nfs: nas\n\tserver a";
        let two = "nfs: nas\n\tpath /srv\n\tnodes hp1\n\nnfs: other\n\tpath /srv\n\tnodes hp2";
        for (inner, others, expected) in [
            ("restic: inner\n\trepository /mnt/pve/nas/restic", nas, Some("nas")),
            ("restic: inner\n\trepository /srv", "cifs: nas\n\tpath /srv", Some("nas")),
            ("restic: inner\n\trepository /mnt/pve/nas2", nas, None),
            ("restic: inner\n\trepository /srv/restic", "dir: nas\n\tpath /srv", None),
            ("restic: inner\n\trepository rest:https://a/mnt/pve/nas", nas, None),
            ("dir: inner\n\tpath /mnt/pve/nas/images", nas, Some("nas")),
            ("dir: inner\n\tpath /mnt/pve/nas/images", "nfs: nas\n\tdisable 1", Some("nas")),
            ("dir: inner\n\tpath /mnt/pve/nas/images\n\tis_mountpoint 1", nas, None),
            ("dir: inner\n\tpath /mnt/pve", nas, None),
            ("dir: inner\n\tpath /srv/images", two, Some("nas")),
            ("nfs: inner\n\tpath /mnt/pve/nas", nas, None),
        ] {
            let text = format!("{inner}\n\n{others}\n");
            let config = StorageConfig::parse(text.as_bytes()).unwrap();
            let share = enclosing_share(&config, config.get("inner").unwrap(), "hp1");
            assert_eq!(share.map(|share| share.name.as_str()), expected, "{text}");
        }
    }
}
