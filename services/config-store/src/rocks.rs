//! The RocksDB store of a replica.
//!
//! One column family per key space of the core. A batch is one atomic write, synced before it is
//! reported; batches arrive sequentially, each holding all deliveries of one burst from the
//! ring.
//!
//! RocksDB reads its write-ahead log up to the first bad record. That is correct for a torn write after a power failure, but
//! loses acknowledged batches if the record was corrupted later; no recovery mode distinguishes the two. So after each
//! sync the file `SYNCED` records the last sequence number. It is synced in the background: it may lag, but is never
//! ahead, and a store that is behind it is damaged.

mod format;
mod marker;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use config_store_core::{
    Batch, ConflictHeader, ConflictItem, Image, KeptContent, LoadError, Loader, META_FORMAT, META_KEY, Space,
    Write, conflict_key, content_key, sha256,
};
use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBRecoveryMode, Direction, ErrorKind, IteratorMode, Options,
    ReadOptions, WriteBatch, WriteOptions,
};

use self::marker::Marker;

/// Memtable size per column family; the config store is small.
const WRITE_BUFFER_BYTES: usize = 4 << 20;
/// Total memtable size of all column families. Lease renewals fill them even on an idle node.
const WRITE_BUFFERS_BYTES: usize = 8 << 20;
/// Maximum size of the write-ahead log, which bounds the recovery time after a crash.
const WAL_BYTES_MAX: u64 = 32 << 20;
/// Upper bound of the bytes that a `WriteBatch` adds for its header, and for each key.
const RECORD_OVERHEAD: usize = 12;
/// Page size for reading a conflict copy. A page may exceed it by one file.
const CONFLICT_READ_BYTES: usize = 1 << 20;
/// Bytes that a scrub reads between two pauses.
const SCRUB_BYTES: usize = 1 << 20;
/// The number of RocksDB info logs to keep.
const LOG_FILES_KEPT: usize = 3;
/// The file with RocksDB's sequence number of the last synced write, and its complement as a check.
const SYNCED: &str = "SYNCED";

/// Why the store cannot be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// RocksDB failed to open.
    #[error("cannot open the store in {path}")]
    Open {
        /// Its directory.
        path: PathBuf,
        /// The RocksDB error.
        #[source]
        source: rocksdb::Error,
    },
    /// Reading failed.
    #[error("cannot read the store in {path}")]
    Read {
        /// Its directory.
        path: PathBuf,
        /// The RocksDB error.
        #[source]
        source: rocksdb::Error,
    },
    /// The stored data is inconsistent.
    #[error(
        "the store in {path} is corrupt; restore a backup, or move it away to resynchronize from the cluster"
    )]
    Damaged {
        /// Its directory.
        path: PathBuf,
        /// The inconsistency.
        #[source]
        source: LoadError,
    },
    /// Synced writes are missing.
    #[error(
        "the write-ahead log (*.log) of the store in {path} is corrupt: it ends at write {found} of {synced}; restore a backup, or remove the file {SYNCED} there to continue without the lost writes"
    )]
    Lost {
        /// Its directory.
        path: PathBuf,
        /// RocksDB's sequence number of the last write that is present.
        found: u64,
        /// The sequence number of the last write that is known to have been synced.
        synced: u64,
    },
    /// The sync marker, which detects lost writes, cannot be read.
    #[error(
        "cannot read the file {SYNCED} of the store in {path}; repair it, or remove it to skip the check for lost writes"
    )]
    Marker {
        /// The store's directory.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A later version of this program wrote it.
    #[error(
        "the store in {path} was written by a newer version of Quorate and was left unchanged: {what}; install that version or a later one"
    )]
    Newer {
        /// Its directory.
        path: PathBuf,
        /// The evidence of the newer format.
        what: String,
    },
    /// Its files use a compression or format that the linked RocksDB lacks.
    #[error(
        "the store in {path} uses a RocksDB feature that this build cannot read, and was left unchanged; install the build of Quorate that wrote it, or, if the other nodes are quorate, move it away to resynchronize from them"
    )]
    Unsupported {
        /// Its directory.
        path: PathBuf,
        /// RocksDB's error, which names the feature.
        #[source]
        source: rocksdb::Error,
    },
    /// Writing failed: the disk is full or faulty.
    #[error("cannot write the store in {path}")]
    Write {
        /// Its directory.
        path: PathBuf,
        /// The RocksDB error.
        #[source]
        source: rocksdb::Error,
    },
}

impl StoreError {
    fn open(path: &Path, source: rocksdb::Error) -> Self {
        let path = path.to_owned();
        match format::is_unsupported(&source) {
            true => Self::Unsupported { path, source },
            false => Self::Open { path, source },
        }
    }

    /// Whether the data is damaged, as opposed to temporarily unreadable.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. } | Self::Lost { .. } => true,
            Self::Open { source, .. } | Self::Read { source, .. } | Self::Write { source, .. }
                if source.kind() == ErrorKind::Corruption =>
            {
                !is_inaccessible(source)
            }
            // Opening also writes, so the data may be intact although it fails.
            Self::Open { path, .. } => lacks_manifest(path),
            Self::Read { source, .. } => is_bad_sector(source),
            Self::Marker { source, .. } => source.raw_os_error() == Some(nix::libc::EIO),
            Self::Write { .. } | Self::Newer { .. } | Self::Unsupported { .. } => false,
        }
    }
}

/// RocksDB gives the errno as text only.
fn is_bad_sector(error: &rocksdb::Error) -> bool {
    error.as_ref().contains("Input/output error")
}

/// Whether a `Corruption` only wraps an I/O error that is unrelated to the file's content, such as a missing permission.
fn is_inaccessible(error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    text.contains("IO error") && !text.contains("No such file or directory") && !is_bad_sector(error)
}

/// Whether the manifest, which `CURRENT` names, is missing.
fn lacks_manifest(store: &Path) -> bool {
    let current = fs::read_to_string(store.join("CURRENT"));
    current.is_ok_and(|name| matches!(store.join(name.trim_end()).try_exists(), Ok(false)))
}

/// An open store.
pub struct Store {
    db: DB,
    path: PathBuf,
    /// The file [`SYNCED`], if it can be written.
    synced: Option<Marker>,
}

impl Store {
    /// Opens the store, and creates it if it is missing.
    ///
    /// # Errors
    /// [`StoreError::Open`], also when another process has it open; [`StoreError::Read`], [`StoreError::Lost`],
    /// [`StoreError::Marker`], [`StoreError::Newer`], [`StoreError::Unsupported`].
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        // A writable open flushes and removes the log, so validate first: a rejected store must stay unchanged.
        if !matches!(path.join("CURRENT").try_exists(), Ok(false)) {
            match Self::open_read_only(path).and_then(|store| store.check_readable()) {
                // A crash during the store's creation leaves column families missing, which only a writer adds.
                Err(StoreError::Open { source, .. }) if source.kind() != ErrorKind::IOError => {}
                checked => checked?,
            }
        }
        let mut options = format::options();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_max_total_wal_size(WAL_BYTES_MAX);
        options.set_keep_log_file_num(LOG_FILES_KEPT);
        options.set_db_write_buffer_size(WRITE_BUFFERS_BYTES);
        options.set_max_background_jobs(2);
        let db = DB::open_cf_descriptors(&options, path, families())
            .map_err(|source| StoreError::open(path, source))?;
        let synced = Marker::open(path);
        let synced =
            synced.inspect_err(|error| tracing::warn!(%error, "cannot open the SYNCED marker file")).ok();
        Self { db, path: path.to_owned(), synced }.checked(last_synced(path)?)
    }

    /// Opens an existing store read-only.
    ///
    /// # Errors
    /// [`StoreError::Open`], also when there is no store; the others as [`Store::open`].
    pub fn open_read_only(path: &Path) -> Result<Self, StoreError> {
        let is_known = |name: &str| name == "default" || Space::ALL.iter().any(|space| space.name() == name);
        let names = DB::list_cf(&Options::default(), path).unwrap_or_default();
        if let Some(name) = names.iter().find(|name| !is_known(name.as_str())) {
            let what = format!("it has the unknown key space '{name}'");
            return Err(StoreError::Newer { path: path.to_owned(), what });
        }
        // Read first, because the store may be written concurrently.
        let synced = last_synced(path)?;
        let open = |mode| {
            let mut options = format::options();
            options.set_wal_recovery_mode(mode);
            DB::open_cf_descriptors_read_only(&options, path, families(), false)
        };
        // Only the strict mode reports a log record of an unknown kind; the other treats it as the torn end of the log.
        let db = match open(DBRecoveryMode::AbsoluteConsistency) {
            Err(error) if !format::is_unsupported(&error) => open(DBRecoveryMode::PointInTime),
            opened => opened,
        };
        let db = db.map_err(|source| match is_bad_sector(&source) {
            true => StoreError::Read { path: path.to_owned(), source },
            false => StoreError::open(path, source),
        })?;
        Self { db, path: path.to_owned(), synced: None }.checked(synced)
    }

    /// Validates that the format is known and no synced write is missing.
    fn checked(self, synced: Option<u64>) -> Result<Self, StoreError> {
        let meta =
            self.db.get_cf(self.family(Space::Meta), META_KEY).map_err(|source| self.read_error(source))?;
        let format = meta.and_then(|meta| meta.first().copied()).unwrap_or(META_FORMAT);
        if format > META_FORMAT {
            let what = format!("it has format {format}, this release supports up to {META_FORMAT}");
            return Err(StoreError::Newer { path: self.path, what });
        }
        let found = self.db.latest_sequence_number();
        match synced {
            Some(synced) if synced > found => Err(StoreError::Lost { path: self.path, found, synced }),
            _ => Ok(self),
        }
    }

    /// Reads every block, since each has its own compression, and rejects history records of a newer format.
    fn check_readable(&self) -> Result<(), StoreError> {
        for space in Space::ALL {
            for item in self.db.iterator_cf_opt(self.family(space), uncached(), IteratorMode::Start) {
                let (_, value) = item.map_err(|source| self.read_error(source))?;
                if space == Space::History {
                    Loader::check_format(space, &value).map_err(|source| self.load_error(source))?;
                }
            }
        }
        Ok(())
    }

    /// Loads the replica's persistent state.
    ///
    /// # Errors
    /// [`StoreError::Read`], [`StoreError::Damaged`], [`StoreError::Newer`].
    pub fn load(&self) -> Result<Image, StoreError> {
        let mut loader = Loader::new();
        for space in Space::ALL.into_iter().filter(|space| *space != Space::Conflict) {
            for item in self.db.iterator_cf(self.family(space), IteratorMode::Start) {
                let (key, value) = item.map_err(|source| self.read_error(source))?;
                loader.add(space, &key, Bytes::from(value)).map_err(|source| self.load_error(source))?;
            }
        }
        loader.finish().map_err(|source| self.load_error(source))
    }

    /// The store's directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the files as the next start would, concurrently with writes, through a second, uncached instance.
    /// `should_continue` is called periodically and may block.
    pub(crate) fn scrub(&self, mut should_continue: impl FnMut() -> bool) -> Result<(), StoreError> {
        // An open instance holds descriptors of all its files.
        self.db.disable_file_deletions().map_err(|source| self.read_error(source))?;
        let second = Self::open_read_only(&self.path);
        self.db.enable_file_deletions().map_err(|source| self.read_error(source))?;
        let second = second.map_err(|error| match error {
            // This build has read or written every file, so none is from another version.
            StoreError::Unsupported { path, source } => StoreError::Read { path, source },
            error => error,
        })?;
        let mut bytes = 0;
        for space in Space::ALL {
            for item in second.db.iterator_cf_opt(second.family(space), uncached(), IteratorMode::Start) {
                let (key, value) = item.map_err(|source| self.read_error(source))?;
                bytes += key.len() + value.len();
                if bytes >= SCRUB_BYTES {
                    bytes = 0;
                    if !should_continue() {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    /// Fills a new store with `full_batch`, plus those of `contents` and of the conflict copies that are still readable.
    pub(crate) fn rewrite(
        &self,
        new: &Self,
        full_batch: Batch,
        contents: Vec<Bytes>,
    ) -> Result<(), StoreError> {
        let contents = contents.into_iter().filter_map(|key| {
            let value = self.db.get_cf(self.family(Space::Content), &key).ok()??;
            Some(Write { space: Space::Content, key, value: Some(value.into()) })
        });
        let conflicts = self.db.iterator_cf(self.family(Space::Conflict), IteratorMode::Start);
        let conflicts = conflicts.map_while(Result::ok).map(|(key, value)| Write {
            space: Space::Conflict,
            key: key.into(),
            value: Some(value.into()),
        });
        let (mut part, mut bytes) = (Batch { id: full_batch.id, writes: Vec::new() }, 0);
        for write in contents.chain(conflicts).chain(full_batch.writes) {
            bytes += write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
            part.writes.push(write);
            if bytes >= WRITE_BUFFER_BYTES {
                new.write(&part)?;
                part.writes.clear();
                bytes = 0;
            }
        }
        new.write(&part)
    }

    fn load_error(&self, source: LoadError) -> StoreError {
        let path = self.path.clone();
        match source {
            LoadError::NewerHistory { .. } => StoreError::Newer { path, what: source.to_string() },
            source => StoreError::Damaged { path, source },
        }
    }

    /// Writes a batch atomically, and syncs it.
    ///
    /// # Errors
    /// [`StoreError::Write`]; no part of the batch is stored then.
    pub fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        let mut writes =
            WriteBatch::with_capacity_bytes(batch.size() + (batch.writes.len() + 1) * RECORD_OVERHEAD);
        for write in &batch.writes {
            let family = self.family(write.space);
            match &write.value {
                Some(value) => writes.put_cf(family, &write.key, value),
                None => writes.delete_cf(family, &write.key),
            }
        }
        let mut options = WriteOptions::default();
        options.set_sync(true);
        self.db
            .write_opt(writes, &options)
            .map_err(|source| StoreError::Write { path: self.path.clone(), source })?;
        if let Some(marker) = &self.synced {
            marker.write(self.db.latest_sequence_number());
        }
        Ok(())
    }

    /// Reads a content of the file history; `None` if it is missing or corrupt.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn content(&self, inode: u64, kept: KeptContent) -> Result<Option<Bytes>, StoreError> {
        if kept.size == 0 {
            return Ok(Some(Bytes::new()));
        }
        let key = content_key(inode, kept.stored);
        let content =
            self.db.get_cf(self.family(Space::Content), key).map_err(|source| self.read_error(source))?;
        let intact = |content: &Vec<u8>| sha256(content) == kept.digest;
        Ok(content.filter(intact).map(Bytes::from))
    }

    /// The headers of all conflict copies, each with how many entries and records follow. An unreadable item counts as an
    /// entry, as in [`Store::conflict_entries`].
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn conflicts(&self) -> Result<Vec<(ConflictHeader, u64, u64)>, StoreError> {
        let mut conflicts: Vec<(ConflictHeader, u64, u64)> = Vec::new();
        for item in self.db.iterator_cf(self.family(Space::Conflict), IteratorMode::Start) {
            let (_, value) = item.map_err(|source| self.read_error(source))?;
            match (ConflictItem::decode(Bytes::from(value)), conflicts.last_mut()) {
                (Ok(ConflictItem::Header(header)), _) => conflicts.push((header, 0, 0)),
                (Ok(ConflictItem::Record(_)), Some((_, _, records))) => *records += 1,
                (Ok(ConflictItem::Harmless), _) => {}
                (_, Some((_, entries, _))) => *entries += 1,
                (_, None) => {}
            }
        }
        Ok(conflicts)
    }

    /// One page of a conflict copy's items from an index on, well below the maximum message size.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn conflict_items(&self, number: u64, from: u32) -> Result<Vec<(u32, ConflictItem)>, StoreError> {
        let (mut items, mut bytes) = (Vec::new(), 0);
        for item in self.conflict_keys(number, from) {
            let (key, value) = item?;
            bytes += value.len();
            if let Ok(item) = ConflictItem::decode(value) {
                items.push((index_of(&key), item));
            }
            if bytes >= CONFLICT_READ_BYTES {
                break;
            }
        }
        Ok(items)
    }

    /// Removes a conflict copy, and returns its number of entries if it existed.
    ///
    /// # Errors
    /// [`StoreError::Read`], [`StoreError::Write`].
    pub fn drop_conflict(&self, number: u64) -> Result<Option<u64>, StoreError> {
        let (mut writes, mut entries) = (Vec::new(), 0);
        for item in self.conflict_keys(number, 0) {
            let (key, value) = item?;
            entries += u64::from(is_entry(value));
            writes.push(Write { space: Space::Conflict, key, value: None });
        }
        if writes.is_empty() {
            return Ok(None);
        }
        self.write(&Batch { id: 0, writes })?;
        Ok(Some(entries))
    }

    fn conflict_keys(
        &self,
        number: u64,
        from: u32,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), StoreError>> + '_ {
        let start = conflict_key(number, from);
        let mode = IteratorMode::From(&start, Direction::Forward);
        let items = self.db.iterator_cf(self.family(Space::Conflict), mode);
        let items = items.map(|item| item.map_err(|source| self.read_error(source)));
        let items = items.map(|item| item.map(|(key, value)| (Bytes::from(key), Bytes::from(value))));
        items.take_while(move |item| {
            item.as_ref().map_or(true, |(key, _)| key.starts_with(&number.to_be_bytes()))
        })
    }

    fn read_error(&self, source: rocksdb::Error) -> StoreError {
        let path = self.path.clone();
        match format::is_unsupported(&source) {
            true => StoreError::Unsupported { path, source },
            false => StoreError::Read { path, source },
        }
    }

    /// The number of entries in all conflict copies; an unreadable item counts as one.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn conflict_entries(&self) -> Result<u64, StoreError> {
        let items = self.db.iterator_cf(self.family(Space::Conflict), IteratorMode::Start);
        let counts = items.map(|item| item.map(|(_, value)| u64::from(is_entry(value.into()))));
        counts.sum::<Result<_, _>>().map_err(|source| self.read_error(source))
    }

    fn family(&self, space: Space) -> &ColumnFamily {
        self.db.cf_handle(space.name()).expect("all column families are created when the store is opened")
    }
}

/// The sequence number in [`SYNCED`]; `None` if the file is missing or torn.
fn last_synced(store: &Path) -> Result<Option<u64>, StoreError> {
    let bytes = match fs::read(store.join(SYNCED)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        read => read.map_err(|source| StoreError::Marker { path: store.to_owned(), source })?,
    };
    let (Some(number), Some(check)) = (bytes.first_chunk(), bytes.last_chunk()) else { return Ok(None) };
    let number = u64::from_le_bytes(*number);
    Ok((number == !u64::from_le_bytes(*check)).then_some(number))
}

/// Whether an item of a conflict copy counts as an entry. An unreadable one does, because it may have been one.
fn is_entry(value: Bytes) -> bool {
    matches!(ConflictItem::decode(value), Ok(ConflictItem::Entry { .. }) | Err(_))
}

/// The index in the key of an item of a conflict copy.
fn index_of(key: &[u8]) -> u32 {
    key.last_chunk().map_or(u32::MAX, |index| u32::from_be_bytes(*index))
}

fn uncached() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options
}

fn families() -> impl Iterator<Item = ColumnFamilyDescriptor> {
    Space::ALL.into_iter().map(|space| family(space.name())).chain([family("default")])
}

fn family(name: &str) -> ColumnFamilyDescriptor {
    let mut options = format::options();
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    ColumnFamilyDescriptor::new(name, options)
}

#[cfg(test)]
mod tests {
    use config_store_core::{
        ConfigPath, Expect, Extensions, Input, Operation, OperationRequest, Output, Replica, RequestId,
        Settings,
    };
    use quorate_types::NodeId;
    use std::{
        fs::File,
        os::unix::fs::FileExt as _,
        time::{Duration, Instant},
    };

    use super::*;

    fn settings() -> Settings {
        Settings::new(NodeId::new(1).expect("not 0"), 7)
    }

    /// Writes every batch to the store and feeds its completion back.
    fn drain(replica: &mut Replica, store: &Store) -> Vec<Output> {
        let mut seen = Vec::new();
        while let Some(output) = replica.poll_output() {
            if let Output::Store(batch) = &output {
                store.write(batch).expect("the disk has room");
                replica.handle_input(Instant::now(), Input::Stored { batch: batch.id });
            }
            seen.push(output);
        }
        seen
    }

    fn put(replica: &mut Replica, path: &str, content: &'static str) {
        let operation = Operation::Put {
            path: path.parse::<ConfigPath>().expect("a path"),
            expect: Expect::Any,
            content: Bytes::from_static(content.as_bytes()),
        };
        let request = OperationRequest {
            sync_deadline: None,
            id: RequestId(rand::random()),
            mtime: 5,
            trace: None,
            extensions: Extensions::default(),
            operation,
        };
        let deadline = Instant::now() + Duration::from_secs(5);
        replica.handle_input(Instant::now(), Input::Request { handle: 1, request, deadline });
    }

    #[test]
    fn replica_state_persists_across_reopening() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let before = {
            let store = Store::open(dir.path()).expect("a new store");
            let mut replica = Replica::load(settings(), store.load().expect("empty"));
            replica.handle_input(Instant::now(), Input::LocalMode(true));
            put(&mut replica, "datacenter.cfg", "migration: secure\n");
            let outputs = drain(&mut replica, &store);
            assert!(outputs.iter().any(|output| matches!(output, Output::Reply { reply: Ok(_), .. })));
            (replica.tree().version(), replica.tree().checksum())
        };

        let store = Store::open(dir.path()).expect("the store is there");
        let replica = Replica::load(settings(), store.load().expect("undamaged"));

        assert_eq!((replica.tree().version(), replica.tree().checksum()), before);
    }

    #[test]
    fn opening_a_store_twice_fails() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let _open = Store::open(dir.path()).expect("a new store");
        assert!(matches!(Store::open(dir.path()), Err(StoreError::Open { .. })));
    }

    #[test]
    fn a_damaged_value_is_reported_with_a_remedy() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = Store::open(dir.path()).expect("a new store");
        store.db.put_cf(store.family(Space::Entry), b"short", b"x").expect("written");
        let error = store.load().expect_err("damaged").to_string();
        assert!(error.contains("restore a backup"), "{error}");
    }

    #[test]
    fn the_conflict_entry_count_excludes_headers() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = Store::open(dir.path()).expect("a new store");
        let header = Bytes::from([&[1][..], &[0; 64][..]].concat());
        assert!(matches!(ConflictItem::decode(header.clone()), Ok(ConflictItem::Header(_))));
        let family = store.family(Space::Conflict);
        store.db.put_cf(family, config_store_core::conflict_key(0, 0), header).expect("written");
        assert_eq!(store.conflict_entries().expect("readable"), 0);

        store.db.put_cf(family, config_store_core::conflict_key(0, 1), b"cannot be read").expect("written");

        assert_eq!(store.conflict_entries().expect("readable"), 1);
    }

    #[test]
    fn conflict_copies_are_listed_read_in_parts_and_removed_one_by_one() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = Store::open(dir.path()).expect("a new store");
        let header = |number: u8| Bytes::from([&[1, number][..], &[0; 63][..]].concat());
        let family = store.family(Space::Conflict);
        for (number, index) in [(0, 0), (1, 0), (1, 1), (1, 2)] {
            let value = if index == 0 { header(number as u8) } else { Bytes::from(vec![0; 700_000]) };
            store.db.put_cf(family, conflict_key(number, index), value).expect("written");
        }
        let listed = store.conflicts().expect("readable");
        assert_eq!(
            listed.iter().map(|(header, entries, _)| (header.number, *entries)).collect::<Vec<_>>(),
            [(0, 0), (1, 2)]
        );
        assert_eq!(store.conflict_items(1, 0).expect("readable").len(), 1, "unreadable items are skipped");

        assert_eq!(store.drop_conflict(1).expect("there"), Some(2));

        assert_eq!(store.drop_conflict(1).expect("readable"), None);
        assert_eq!(store.conflicts().expect("readable").len(), 1);
    }

    #[test]
    fn an_old_content_is_read_back_unless_it_is_damaged() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = Store::open(dir.path()).expect("a new store");
        let mut replica = Replica::load(settings(), store.load().expect("empty"));
        replica.handle_input(Instant::now(), Input::LocalMode(true));
        put(&mut replica, "storage.cfg", "old");
        drain(&mut replica, &store);
        let path: ConfigPath = "storage.cfg".parse().expect("a path");
        let found = replica.file_history().versions(&path, u64::MAX).next().expect("listed").clone();
        let kept = found.content.expect("kept");

        assert_eq!(store.content(found.inode, kept).expect("readable"), Some(Bytes::from_static(b"old")));

        let key = content_key(found.inode, kept.stored);
        store.db.put_cf(store.family(Space::Content), key, b"odd").expect("written");
        assert_eq!(store.content(found.inode, kept).expect("readable"), None);
    }

    fn content(version: u64, value: Option<Bytes>) -> Write {
        Write { space: Space::Content, key: content_key(2, version), value }
    }

    fn files(store: &Path) -> Vec<PathBuf> {
        fs::read_dir(store).expect("a directory").map(|entry| entry.expect("an entry").path()).collect()
    }

    /// A store whose power failed while the last of three batches was synced, with `corrupt` applied to its log.
    fn after_power_failure(corrupt: impl FnOnce(&mut Vec<u8>)) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = Store::open(dir.path()).expect("a new store");
        for id in 1..=2 {
            let writes = vec![content(id, Some(Bytes::from(vec![7; 1000])))];
            store.write(&Batch { id, writes }).expect("written");
        }
        store.db.put_cf(store.family(Space::Content), content_key(2, 3), [7_u8; 1000]).expect("written");
        drop(store);
        let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
        let log = files(dir.path()).into_iter().filter(is_log).max().expect("a log");
        let mut bytes = fs::read(&log).expect("readable");
        corrupt(&mut bytes);
        fs::write(&log, bytes).expect("writable");
        dir
    }

    #[test]
    fn a_bad_record_among_those_that_were_synced_is_damage() {
        let dir = after_power_failure(|log| log[1500] ^= 1);
        for _ in 0..2 {
            let error = Store::open(dir.path()).map(drop).expect_err("damaged, however often it is tried");
            assert!(matches!(error, StoreError::Lost { .. }) && error.is_damage(), "{error}");
        }
        fs::remove_file(dir.path().join(SYNCED)).expect("it is there");
        Store::open(dir.path()).expect("it opens without the marker");
    }

    #[test]
    fn an_unreadable_marker_does_not_hide_lost_writes() {
        let dir = after_power_failure(|log| log[1500] ^= 1);
        let marker = dir.path().join(SYNCED);
        let content = fs::read(&marker).expect("readable");
        fs::remove_file(&marker).expect("it is there");
        fs::create_dir(&marker).expect("writable");
        let error = Store::open(dir.path()).map(drop).expect_err("it cannot be checked");
        assert!(matches!(error, StoreError::Marker { .. }) && !error.is_damage(), "{error}");

        fs::remove_dir(&marker).expect("it is there");
        fs::write(&marker, content).expect("writable");
        assert!(matches!(Store::open(dir.path()), Err(StoreError::Lost { .. })));
    }

    #[test]
    fn a_torn_last_batch_is_not_damage() {
        for dir in [
            after_power_failure(|log| log.truncate(2500)),
            after_power_failure(|log| log[2500] ^= 1),
            after_power_failure(|log| log[2500..].fill(0)),
        ] {
            for _ in 0..2 {
                let store = Store::open(dir.path()).expect("it opens");
                assert_eq!(
                    store.db.iterator_cf(store.family(Space::Content), IteratorMode::Start).count(),
                    2
                );
            }
        }
    }

    #[test]
    fn an_unknown_key_space_indicates_a_newer_version() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut store = Store::open(dir.path()).expect("a new store");
        store.db.create_cf("later", &Options::default()).expect("created");
        drop(store);
        assert!(matches!(Store::open(dir.path()), Err(StoreError::Newer { .. })));
    }

    #[test]
    fn the_space_of_deleted_data_is_reclaimed_automatically() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = Store::open(dir.path()).expect("a new store");
        let noise: Bytes = std::iter::repeat_with(rand::random::<u8>).take(512 << 10).collect();
        // 64 MiB, of which the last four are kept, as in the file history.
        for id in 9..137 {
            let writes = vec![content(id, Some(noise.clone())), content(id - 8, None)];
            store.write(&Batch { id, writes }).expect("written");
        }
        store.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).expect("compaction finishes");
        drop(store);
        let bytes: u64 = files(dir.path()).iter().map(|path| path.metadata().expect("there").len()).sum();
        assert!(bytes < 40 << 20, "{bytes}");
    }

    /// Corrupts a byte of the newest file with this extension, and returns its name.
    fn corrupt(store: &Path, extension: &str) -> String {
        let has_extension = |path: &PathBuf| path.extension().is_some_and(|own| own == extension);
        let path = files(store).into_iter().filter(has_extension).max().expect("such a file");
        let byte = fs::read(&path).expect("readable")[10];
        File::options()
            .write(true)
            .open(&path)
            .expect("writable")
            .write_all_at(&[!byte], 10)
            .expect("written");
        path.file_name().expect("a name").to_string_lossy().into_owned()
    }

    #[test]
    fn a_scrub_names_a_damaged_table_that_the_cache_hides() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = Store::open(dir.path()).expect("a new store");
        store
            .write(&Batch { id: 1, writes: vec![content(1, Some(Bytes::from(vec![7; 1000])))] })
            .expect("written");
        store.db.flush_cf(store.family(Space::Content)).expect("a table");
        let read = || store.db.get_cf(store.family(Space::Content), content_key(2, 1));
        read().expect("undamaged");
        store.scrub(|| true).expect("undamaged");

        let name = corrupt(dir.path(), "sst");

        read().expect("cached");
        let error = store.scrub(|| true).expect_err("damaged");
        assert!(error.is_damage() && format!("{error:?}").contains(&name), "{error:?}");
    }

    #[test]
    fn a_scrub_concurrent_with_writes_and_compactions_finds_nothing() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = Store::open(dir.path()).expect("a new store");
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for id in 1..200 {
                    let writes = vec![content(id % 8, Some(Bytes::from(vec![7; 200_000])))];
                    store.write(&Batch { id, writes }).expect("written");
                }
            });
            while !writer.is_finished() {
                store.scrub(|| true).expect("undamaged");
            }
        });
    }

    #[test]
    fn a_store_with_a_damaged_log_is_rewritten_with_its_history_and_accepts_the_next_batch() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let [old, new] = ["old", "new"].map(|name| Store::open(&dir.path().join(name)).expect("a new store"));
        let mut replica = Replica::load(settings(), old.load().expect("empty"));
        replica.handle_input(Instant::now(), Input::LocalMode(true));
        for (path, content) in [("a", "past"), ("a", "present"), ("b", "untouched")] {
            put(&mut replica, path, content);
        }
        drain(&mut replica, &old);
        old.db.put_cf(old.family(Space::Conflict), conflict_key(0, 1), b"an entry").expect("written");
        corrupt(old.path(), "log");
        assert!(old.scrub(|| true).expect_err("damaged").is_damage());

        old.rewrite(&new, replica.full_batch(), replica.file_history().past_contents()).expect("written");
        put(&mut replica, "a", "next");
        drain(&mut replica, &new);

        let loaded = Replica::load(settings(), new.load().expect("undamaged"));
        assert_eq!(loaded.tree().checksum(), replica.tree().checksum());
        assert_eq!(loaded.file_history(), replica.file_history());
        assert!(loaded.log().after(0).eq(replica.log().after(0)));
        assert_eq!(new.conflict_entries().expect("readable"), 1);
    }
}
