//! A directory of records on this node's disk.

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs, io,
    path::{Path, PathBuf},
};

use engine_core::{Record, legacy};
use parking_lot::Mutex;
use quorate_daemon::atomic_file::{self, AtomicWrite};

use crate::Error;

/// The files `ID.json`, and their copy in memory.
pub(super) struct Folder {
    directory: PathBuf,
    records: Mutex<BTreeMap<String, Record>>,
}

impl Folder {
    pub(super) fn read(directory: PathBuf) -> Self {
        Self { records: Mutex::new(read(&directory, |id, content| Record::parse(id, content))), directory }
    }

    /// Adds the records that earlier releases have left beside this directory, as `DIRECTORY-STEM`.
    pub(super) fn with_legacy(mut self, node: &str) -> Self {
        for name in legacy::DIRECTORIES {
            let parse = |stem: &str, content: &[u8]| legacy::parse(node, name, stem, content);
            for (stem, record) in read(&self.directory.with_file_name(name), parse) {
                self.records.get_mut().entry(format!("{name}-{stem}")).or_insert(record);
            }
        }
        self
    }

    pub(super) fn all(&self) -> BTreeMap<String, Record> {
        self.records.lock().clone()
    }

    /// Empty if there is none.
    pub(super) fn get(&self, id: &str) -> Record {
        self.records.lock().get(id).cloned().unwrap_or_default()
    }

    /// Writes a record durably, or deletes an empty one. After an error, it is only in memory: an outdated file could delete
    /// a volume that is in use.
    pub(super) fn set(&self, id: &str, record: Record) -> Result<(), Error> {
        let new = Some(record).filter(|record| !record.is_empty());
        let old = match new.clone() {
            Some(record) => self.records.lock().insert(id.to_owned(), record),
            None => self.records.lock().remove(id),
        };
        if old == new {
            return Ok(());
        }
        let path = self.directory.join(format!("{id}.json"));
        let written = match new {
            Some(record) => (record.print().map_err(io::Error::from))
                .and_then(|content| AtomicWrite::new().create_parents().write(&path, content))
                .inspect_err(|_| drop(atomic_file::remove(&path))),
            None => atomic_file::remove(&path),
        };
        if let Some((name, stem)) = id.split_once('-').filter(|(name, _)| legacy::DIRECTORIES.contains(name))
        {
            let former = self.directory.with_file_name(name).join(format!("{stem}.json"));
            atomic_file::remove(&former).map_err(Error::file(former))?;
        }
        written.map_err(Error::file(path))
    }
}

fn read<E: Display>(
    directory: &Path,
    parse: impl Fn(&str, &[u8]) -> Result<Record, E>,
) -> BTreeMap<String, Record> {
    let read = |path: PathBuf| {
        let stem = path.file_name()?.to_str()?.strip_suffix(".json")?;
        let record = parse(stem, &fs::read(&path).unwrap_or_default()).inspect_err(|error| {
            tracing::error!(path = %path.display(), %error, "cannot read the record: its operation is not cleaned up");
        });
        Some((stem.to_owned(), record.ok()?))
    };
    let entries = crate::directory::entries(directory, "interrupted operations are not cleaned up");
    entries.iter().filter_map(|entry| read(entry.path())).collect()
}
