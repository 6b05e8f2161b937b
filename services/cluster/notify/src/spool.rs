//! The queue's directory of versioned JSON files. A disk error is recorded for a finding, and delivery continues from memory.

use std::{collections::BTreeMap, fs, io, path::PathBuf};

use quorate_daemon::atomic_file::{self, AtomicWrite};
use quorate_state::{Error, FileError, Format};
use serde::{Serialize, de::DeserializeOwned};

#[derive(Default)]
pub(crate) struct Spool {
    directory: PathBuf,
    /// Files that could not be read, with the cause.
    unreadable: BTreeMap<PathBuf, String>,
    /// Why the directory could not be listed.
    list_error: Option<String>,
    /// The last failed write since [`Self::take_write_error`].
    write_error: Option<String>,
}

impl Spool {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory, ..Self::default() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.json"))
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    /// The names that are numbers; `None` if the directory cannot be listed.
    pub(crate) fn numbers(&mut self) -> Option<Vec<u64>> {
        let files: Vec<_> = match fs::read_dir(&self.directory).and_then(Iterator::collect) {
            Ok(files) => files,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Vec::new()
            }
            Err(error) => {
                self.list_error = Some(format!("cannot list {}: {error}", self.directory.display()));
                return None;
            }
        };
        let number = |file: &fs::DirEntry| file.file_name().to_str()?.strip_suffix(".json")?.parse().ok();
        Some(files.iter().filter_map(number).collect())
    }

    pub(crate) fn read<T: DeserializeOwned>(&mut self, name: &str) -> Option<T> {
        let path = self.path(name);
        let cause = match fs::read(&path).map(|content| Format::V1.parse(path.display(), &content)) {
            Ok(Ok(value)) => return Some(value),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => format!("cannot read {}: {error}", path.display()),
            Ok(Err(Error::Newer(newer))) => newer.to_string(),
            // The parser's message may quote a secret.
            Ok(Err(Error::Invalid(_))) => format!("{} is damaged", path.display()),
        };
        self.unreadable.insert(path, cause);
        None
    }

    /// Leaves a file unchanged that is, or may be, of a newer release.
    pub(crate) fn write(&mut self, name: &str, value: &impl Serialize) {
        let path = self.path(name);
        let checked = Format::V1.check_file(&path);
        if let Err(FileError::Unreadable { cause, .. }) = &checked {
            self.write_error = Some(format!("cannot write {}, which is unreadable: {cause}", path.display()));
        }
        if checked.is_ok() {
            let content = serde_json::to_vec(&Format::V1.marked(value)).expect("all keys are strings");
            let written = AtomicWrite::new().mode(0o600).create_parents().write(&path, content);
            if let Err(error) = written {
                self.write_error = Some(format!("cannot write {}: {error}", path.display()));
            }
            self.unreadable.remove(&path);
        }
    }

    pub(crate) fn remove(&mut self, name: &str) {
        let path = self.path(name);
        if let Err(error) = atomic_file::remove(&path) {
            self.write_error = Some(format!("cannot delete {}: {error}", path.display()));
        }
    }

    pub(crate) fn take_write_error(&mut self) -> Option<String> {
        self.write_error.take()
    }

    /// The cause and the remedy of a current fault.
    pub(crate) fn fault(&mut self) -> Option<(&String, &'static str)> {
        self.unreadable.retain(|path, _| path.exists());
        let of_write =
            self.write_error.as_ref().map(|cause| (cause, "free space on that file system, or repair it"));
        of_write
            .or_else(|| Some((self.list_error.as_ref()?, "repair that directory, then restart clusterd")))
            .or_else(|| Some((self.unreadable.values().next()?, "delete the file to discard its content")))
    }
}
