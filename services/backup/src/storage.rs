//! A storage: it opens and creates its repositories, and lists their backups.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use backup_format::{
    Fault, Id, config,
    crypto::{Key, random},
    key_file::{self, Kdf, KeyFile},
    snapshot::{self, Snapshot},
};
use parking_lot::Mutex;
use quorate_backup::{
    Backup, BackupRef, Error, ErrorKind, Target, is_valid_name,
    operation::{CATALOG, Listing, Space},
};

use crate::{
    Job, Result,
    backend::{self, Backend, File, Kind, Span},
    cache::{Cache, Snapshots},
    job::now,
    lock::{Lock, Mode},
    packer::Packer,
    parallel::{self, REQUESTS},
    repository::{Repository, is_loss},
};

/// The label with a repository's name. The catalog has one empty snapshot for each, because a REST server cannot list them.
const NAME_LABEL: &str = "repository";
/// The most key files that are tried, as in restic.
const KEYS_MAX: usize = 20;
/// The time in which another node that creates the storage has stored its key.
const CREATION_WINDOW: Duration = Duration::from_millis(500);

pub(crate) struct Storage<'a> {
    keys: Keys<'a>,
    catalog: Opened,
}

/// A snapshot with the name of its file.
#[derive(Debug, Clone)]
pub(crate) struct Stored {
    pub(crate) id: Id,
    pub(crate) snapshot: Snapshot,
}

impl Stored {
    pub(crate) fn into_backup(self, repository: &str) -> Backup {
        let reference = BackupRef { repository: repository.to_owned(), id: self.snapshot.backup_id() };
        let Snapshot { time, bytes, labels, disks, .. } = self.snapshot;
        Backup { reference, snapshot: self.id.to_string(), time, labels, disks, bytes }
    }
}

/// The snapshots of a repository.
#[derive(Default)]
pub(crate) struct History {
    /// All revisions of all backups.
    pub(crate) snapshots: Vec<Stored>,
    /// The snapshots that cannot be read.
    pub(crate) faults: Vec<Error>,
}

impl History {
    /// The last revision of each backup, oldest first.
    pub(crate) fn current(mut self) -> Vec<Stored> {
        let backup = |stored: &Stored| (stored.snapshot.time, stored.snapshot.tree);
        self.snapshots.sort_by_key(|stored| (backup(stored), u32::MAX - stored.snapshot.revision, stored.id));
        self.snapshots.dedup_by_key(|stored| backup(stored));
        self.snapshots
    }
}

impl<'a> Storage<'a> {
    pub(crate) fn open(target: &'a Target, job: &'a Job, create: bool) -> Result<Self> {
        if target.password.0.is_empty() {
            return Err(ErrorKind::Invalid.error(format!("the password for {} is empty", target.place)));
        }
        let backend = backend::connect(target, job)?;
        let keys = Keys { target, job, backend, cache: Cache::new(target), deriving: Mutex::new(()) };
        let catalog = match keys.open(CATALOG)? {
            Some(catalog) => catalog,
            None if create => keys.create_catalog()?,
            None => {
                let message =
                    format!("{} holds no backups of Quorate; check the address and the mount", target.place);
                return Err(ErrorKind::NotFound.error(message));
            }
        };
        Ok(Self { keys, catalog })
    }

    pub(crate) fn job(&self) -> &'a Job {
        self.keys.job
    }

    pub(crate) fn space(&self) -> Result<Space> {
        self.keys.backend.space()
    }

    pub(crate) fn repository(&self, name: &str) -> Result<Repository> {
        if let Some(opened) = self.keys.open(name)? {
            return Ok(opened.repository);
        }
        self.keys.require_config(name)?;
        Err(ErrorKind::NotFound.error(format!("{} has no repository {name}", self.keys.target.place)))
    }

    /// Opens a repository for a new backup, after creating it and entering it in the catalog as needed.
    pub(crate) fn repository_to_write(&self, name: &str) -> Result<Repository> {
        if name == CATALOG {
            return Err(ErrorKind::Invalid.error(format!("the repository name '{CATALOG}' is reserved")));
        }
        let Opened { repository: catalog, kdf, user } = &self.catalog;
        let repository = match self.keys.open(name)? {
            Some(opened) => opened.repository,
            None => {
                // With the catalog's salt, one run of scrypt opens all repositories. With a derived master key,
                // concurrent and repeated creations agree.
                self.keys.begin(name)?;
                let repository = self.keys.repository(name, catalog.key.derive(name));
                repository.save(Kind::Key, KeyFile::encode(kdf, user, &repository.key, now()).into())?;
                self.keys.complete(&repository)?.repository
            }
        };
        if !self.names()?.0.contains(name) {
            let lock = Lock::acquire(catalog, Mode::Shared)?;
            let index = catalog.index_to_write()?.0;
            let packer = Packer::new(catalog, &index);
            let labels = [(NAME_LABEL.to_owned(), name.to_owned())].into();
            let snapshot =
                Snapshot { time: now(), tree: packer.add_tree(Vec::new())?, labels, ..Snapshot::default() };
            packer.finish()?;
            catalog.commit(&lock, snapshot)?;
        }
        repository.backend.tidy(name)?;
        Ok(repository)
    }

    fn names(&self) -> Result<(BTreeSet<String>, Vec<Error>)> {
        let History { snapshots, faults } = self.history(&self.catalog.repository)?;
        let names = snapshots.into_iter().filter_map(|mut stored| stored.snapshot.labels.remove(NAME_LABEL));
        Ok((names.filter(|name| is_valid_name(name)).collect(), faults))
    }

    pub(crate) fn list(&self, prefix: &str) -> Result<Listing> {
        let (names, mut faults) = self.names()?;
        let repositories: Vec<String> = names.into_iter().filter(|name| name.starts_with(prefix)).collect();
        let histories = Mutex::new(BTreeMap::new());
        parallel::for_each(
            REQUESTS,
            repositories.iter(),
            || (),
            |(), name| {
                let history = match self.load_history(name, || self.repository(name)) {
                    Err(error) if matches!(error.kind, ErrorKind::Unreachable | ErrorKind::Cancelled) => {
                        return Err(error);
                    }
                    result => {
                        result.unwrap_or_else(|fault| History { faults: vec![fault], ..History::default() })
                    }
                };
                histories.lock().insert(name, history);
                Ok(())
            },
        )?;
        let mut backups = Vec::new();
        for (name, mut history) in histories.into_inner() {
            faults.append(&mut history.faults);
            backups.extend(history.current().into_iter().map(|stored| stored.into_backup(name)));
        }
        Ok(Listing { repositories, backups, faults })
    }

    pub(crate) fn history(&self, repository: &Repository) -> Result<History> {
        self.load_history(&repository.name, || Ok(repository.clone()))
    }

    /// Takes one request if the cache knows all snapshots.
    fn load_history(&self, name: &str, open: impl FnOnce() -> Result<Repository>) -> Result<History> {
        let mut cached = self.keys.cache.snapshots(name);
        let (mut known, mut new) = (Snapshots::new(), Vec::new());
        for (id, _) in self.keys.backend.list(name, Kind::Snapshot)? {
            match cached.remove(&id) {
                Some(snapshot) => drop(known.insert(id, snapshot)),
                None => new.push(id),
            }
        }
        let found = Mutex::new((known, Vec::new()));
        if !new.is_empty() {
            let repository = open()?;
            parallel::for_each(
                4,
                new.iter(),
                || (),
                |(), id| {
                    match repository.document(Kind::Snapshot, *id, snapshot::BYTES_MAX, Snapshot::parse) {
                        Ok(snapshot) => drop(found.lock().0.insert(*id, snapshot)),
                        // It has just been forgotten.
                        Err(error) if error.kind == ErrorKind::NotFound => {}
                        Err(error) if is_loss(&error) => found.lock().1.push(error),
                        Err(error) => return Err(error),
                    }
                    Ok(())
                },
            )?;
        }
        let (known, faults) = found.into_inner();
        if !new.is_empty() || !cached.is_empty() {
            self.keys.cache.set_snapshots(name, &known);
        }
        let snapshots =
            known.into_iter().filter_map(|(id, snapshot)| Some(Stored { id, snapshot: snapshot? }));
        Ok(History { snapshots: snapshots.collect(), faults })
    }

    /// The last revision of a backup.
    pub(crate) fn find(&self, repository: &Repository, id: &str) -> Result<Stored> {
        let found =
            self.history(repository)?.current().into_iter().find(|stored| stored.snapshot.backup_id() == id);
        found.ok_or_else(|| repository.no_backup(id))
    }
}

/// A repository, and the key of the password that has opened it.
struct Opened {
    repository: Repository,
    kdf: Kdf,
    user: Key,
}

/// Turns the password into the master keys of repositories.
struct Keys<'a> {
    target: &'a Target,
    job: &'a Job,
    backend: Arc<dyn Backend>,
    cache: Cache,
    /// Lets one thread run scrypt, whose result the others then find in the cache.
    deriving: Mutex<()>,
}

impl Keys<'_> {
    fn repository(&self, name: &str, key: Key) -> Repository {
        let (backend, job, place) = (self.backend.clone(), self.job.clone(), self.target.place.to_string());
        Repository { backend, name: name.to_owned(), place, key, job }
    }

    /// Returns `None` if the repository has not been created.
    fn open(&self, name: &str) -> Result<Option<Opened>> {
        if !is_valid_name(name) {
            return Err(
                ErrorKind::Invalid.error(format!("invalid repository name '{}'", name.escape_debug()))
            );
        }
        // A listing comes first, because rclone explains only its failure.
        let keys = self.backend.list(name, Kind::Key)?;
        let file = File { repository: name, kind: Kind::Config, id: Id::default() };
        let config = match self.backend.load(file, Span::Whole { limit: config::BYTES_MAX }) {
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(None),
            result => result?,
        };
        let keys = if keys.is_empty() { self.backend.list(name, Kind::Key)? } else { keys };
        let place = &self.target.place;
        let mut error = match keys.is_empty() {
            true => ErrorKind::Damaged.error(format!("{name} in {place} is damaged: it has no key file")),
            false => ErrorKind::WrongPassword.error(format!(
                "wrong password for {name} in {place}; use the one with which it was created"
            )),
        };
        for (id, _) in keys.into_iter().take(KEYS_MAX) {
            match self.unlock(name, id) {
                Ok(None) => {}
                Ok(Some(opened)) => match config::verify(&opened.repository.key, &config) {
                    Ok(()) => return Ok(Some(opened)),
                    Err(fault) => error = opened.repository.damaged(Kind::Config, id, &fault),
                },
                Err(fault) if is_loss(&fault) => error = fault,
                Err(fault) => return Err(fault),
            }
        }
        Err(error)
    }

    /// Returns `None` if the key file belongs to another password.
    fn unlock(&self, name: &str, id: Id) -> Result<Option<Opened>> {
        let locked = self.repository(name, Key([0; 64]));
        let damaged = |fault| locked.damaged(Kind::Key, id, &fault);
        let file = KeyFile::parse(&locked.load(Kind::Key, id, key_file::BYTES_MAX)?).map_err(damaged)?;
        let _deriving = self.deriving.lock();
        let cached = self.cache.key(&file.kdf).filter(|user| file.master(user).is_ok());
        let is_cached = cached.is_some();
        let user = cached.map_or_else(|| file.kdf.derive(&self.target.password.0), Ok).map_err(damaged)?;
        let key = match file.master(&user) {
            Err(Fault::Mac) => return Ok(None),
            result => result.map_err(damaged)?,
        };
        if !is_cached {
            self.cache.set_key(&file.kdf, &user);
        }
        Ok(Some(Opened { repository: Repository { key, ..locked }, kdf: file.kdf, user }))
    }

    /// Prepares a repository that has no `config`. A new key must never hide existing backups.
    fn begin(&self, name: &str) -> Result<()> {
        self.require_config(name)?;
        self.backend.create(name)
    }

    /// Fails if a repository has snapshots but has lost its `config`.
    fn require_config(&self, name: &str) -> Result<()> {
        if !self.backend.list(name, Kind::Snapshot)?.is_empty() && self.open(name)?.is_none() {
            let place = &self.target.place;
            return Err(ErrorKind::Damaged.error(format!(
                "{name} in {place} has snapshots, but no file config; restore that file, or move the repository away"
            )));
        }
        Ok(())
    }

    /// Stores `config`, which completes a repository.
    fn complete(&self, repository: &Repository) -> Result<Opened> {
        let file = repository.file(Kind::Config, Id::default());
        self.backend.save(file, config::encode(&repository.key).into())?;
        self.open(&repository.name)?
            .ok_or_else(|| repository.damaged(Kind::Config, file.id, &"it has vanished"))
    }

    /// Creates the catalog. Of several nodes that do so at once, or after an interruption, all adopt the same key.
    fn create_catalog(&self) -> Result<Opened> {
        let kdf = Kdf::for_password();
        let user = kdf.derive(&self.target.password.0).expect("our own parameters are valid");
        self.begin(CATALOG)?;
        let mut own = None;
        if self.backend.list(CATALOG, Kind::Key)?.is_empty() {
            let catalog = self.repository(CATALOG, Key(random()));
            own = Some(catalog.save(Kind::Key, KeyFile::encode(&kdf, &user, &catalog.key, now()).into())?);
            self.cache.set_key(&kdf, &user);
        }
        self.job.pause(CREATION_WINDOW)?;
        let catalog = match self.open(CATALOG)? {
            Some(catalog) => catalog,
            None => {
                let first = self.backend.list(CATALOG, Kind::Key)?.into_iter().min().unwrap_or_default().0;
                let opened = self.unlock(CATALOG, first)?.ok_or_else(|| {
                    ErrorKind::WrongPassword.error(format!(
                        "the creation of {} was begun with another password; use that, or remove '{CATALOG}' there",
                        self.target.place
                    ))
                })?;
                self.complete(&opened.repository)?
            }
        };
        // Stock restic fails on a key file with the right password and another master key.
        if let Some(id) = own.filter(|_| catalog.kdf != kdf)
            && let Err(error) = self.backend.remove(catalog.repository.file(Kind::Key, id))
        {
            self.job.warn(error);
        }
        Ok(catalog)
    }
}
