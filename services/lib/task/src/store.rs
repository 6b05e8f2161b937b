//! The directory `var/lib/quorate/tasks`. All methods block.
//!
//! | file | contents |
//! |---|---|
//! | `active/NAME.json` | the [`Record`] of a running task; renamed to `finished/NAME.json` when it ends |
//! | `logs/NAME.log` | its log, one line per line |
//! | `logs/NAME.cancel` | an empty file that requests cancellation |
//!
//! Files are replaced atomically but not synced: a task survives a crash of its daemon, and does not wait for the disk.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use quorate_daemon::{AtomicWrite, Root, if_found};
use quorate_state::Format;

use crate::{Record, Upid};

const FORMAT: Format = Format::V1;
const ACTIVE: &str = "active";
const FINISHED: &str = "finished";
const LOGS: &str = "logs";

/// How many finished tasks a node keeps. The oldest are deleted first.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Time since the task ended.
    pub age: Duration,
    /// Number of tasks.
    pub count: usize,
    /// Total size of their records and logs.
    pub bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { age: Duration::from_secs(30 * 24 * 3600), count: 5000, bytes: 64 << 20 }
    }
}

/// The tasks of one node.
#[derive(Debug, Clone)]
pub struct Store(PathBuf);

impl Store {
    /// The store below a node's root. Directories are created by the first write.
    #[must_use]
    pub fn new(root: &Root) -> Self {
        Self(root.state_dir("tasks"))
    }

    fn path(&self, directory: &str, name: &str, extension: &str) -> PathBuf {
        self.0.join(format!("{directory}/{name}.{extension}"))
    }

    fn files(&self, directory: &str) -> io::Result<Vec<String>> {
        let entries = if_found(fs::read_dir(self.0.join(directory)))?.into_iter().flatten();
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn names_in(&self, directory: &str) -> io::Result<BTreeSet<String>> {
        let files = self.files(directory)?;
        Ok(files.iter().filter_map(|file| file.strip_suffix(".json")).map(str::to_owned).collect())
    }

    /// The [names](Upid::name) of all tasks, oldest first.
    ///
    /// # Errors
    /// The I/O error.
    pub fn names(&self) -> io::Result<BTreeSet<String>> {
        // In this order, so that a task that ends meanwhile is not missed.
        let mut names = self.names_in(ACTIVE)?;
        names.append(&mut self.names_in(FINISHED)?);
        Ok(names)
    }

    /// When a task last ended or was pruned; `None` if none has yet.
    #[must_use]
    pub fn finished_modified(&self) -> Option<SystemTime> {
        fs::metadata(self.0.join(FINISHED)).and_then(|metadata| metadata.modified()).ok()
    }

    /// The readable records in `active/`, oldest first.
    #[must_use]
    pub fn active(&self) -> Vec<Record> {
        let names = self.names_in(ACTIVE).unwrap_or_default();
        names.iter().filter_map(|name| self.read(name).ok()?).collect()
    }

    /// The record of this name; `None` if there is none.
    ///
    /// # Errors
    /// The I/O error; also if the file is damaged or has a newer format.
    pub fn read(&self, name: &str) -> io::Result<Option<Record>> {
        for directory in [ACTIVE, FINISHED] {
            let path = self.path(directory, name, "json");
            if let Some(content) = if_found(fs::read(&path))? {
                let mut record: Record = FORMAT.parse(path.display(), &content).map_err(io::Error::other)?;
                record.cancel_requested |= record.end_time.is_none() && self.is_cancelled(name);
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// The log of a task. If the record has ended, it is complete.
    ///
    /// # Errors
    /// The I/O error.
    pub fn log(&self, record: &Record) -> io::Result<Vec<String>> {
        let content = if_found(fs::read(self.path(LOGS, &record.upid.name(), "log")))?.unwrap_or_default();
        let text = String::from_utf8_lossy(&content);
        // A line without its newline is still being written.
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        Ok(lines.map(str::to_owned).chain(record.last_line()).collect())
    }

    /// Size of a task's log file.
    #[must_use]
    pub fn log_bytes(&self, name: &str) -> u64 {
        fs::metadata(self.path(LOGS, name, "log")).map_or(0, |metadata| metadata.len())
    }

    /// Requests cancellation. The task's daemon polls for it, also after a restart.
    ///
    /// # Errors
    /// The I/O error.
    pub fn cancel(&self, upid: &Upid) -> io::Result<()> {
        self.append(&upid.name(), "cancel", "")
    }

    pub(crate) fn is_cancelled(&self, name: &str) -> bool {
        self.path(LOGS, name, "cancel").exists()
    }

    fn append(&self, name: &str, extension: &str, text: &str) -> io::Result<()> {
        fs::create_dir_all(self.0.join(LOGS))?;
        let path = self.path(LOGS, name, extension);
        OpenOptions::new().create(true).append(true).mode(0o600).open(path)?.write_all(text.as_bytes())
    }

    pub(crate) fn append_log(&self, name: &str, lines: &str) -> io::Result<()> {
        self.append(name, "log", lines)
    }

    pub(crate) fn write(&self, record: &Record) -> io::Result<()> {
        let name = record.upid.name();
        let path = self.path(ACTIVE, &name, "json");
        let content = serde_json::to_vec(&FORMAT.marked(record))?;
        AtomicWrite::new().create_parents().no_sync().mode(0o600).write(&path, content)?;
        if record.end_time.is_some() {
            fs::create_dir_all(self.0.join(FINISHED))?;
            fs::rename(path, self.path(FINISHED, &name, "json"))?;
        }
        Ok(())
    }

    /// Deletes the record of a call that was rejected.
    pub(crate) fn discard(&self, name: &str) -> io::Result<()> {
        if_found(fs::remove_file(self.path(ACTIVE, name, "json"))).map(drop)
    }

    /// Deletes the finished tasks beyond the limits, and what a power failure left damaged. Running tasks are kept.
    ///
    /// # Errors
    /// The I/O error.
    pub fn prune(&self, limits: Limits, now: SystemTime) -> io::Result<()> {
        let age = |metadata: &fs::Metadata| {
            metadata.modified().ok().and_then(|time| now.duration_since(time).ok()).unwrap_or_default()
        };
        let mut finished = Vec::new();
        for name in self.names_in(FINISHED)? {
            let metadata = fs::metadata(self.path(FINISHED, &name, "json"))?;
            finished.push((age(&metadata), metadata.len() + self.log_bytes(&name), name));
        }
        finished.sort_by(|a, b| a.0.cmp(&b.0).then_with(|| b.2.cmp(&a.2)));
        let mut total = 0;
        for (index, (age, bytes, name)) in finished.into_iter().enumerate() {
            total += bytes;
            if index >= limits.count || total > limits.bytes || age > limits.age {
                fs::remove_file(self.path(FINISHED, &name, "json"))?;
            }
        }
        for file in self.files(ACTIVE)? {
            let path = self.0.join(ACTIVE).join(file);
            if fs::metadata(&path).is_ok_and(|metadata| metadata.len() == 0 && age(&metadata) > limits.age) {
                fs::remove_file(path)?;
            }
        }
        // A record is written before its log, so the logs are listed first.
        let (logs, names) = (self.files(LOGS)?, self.names()?);
        for file in logs.iter().filter(|file| !names.contains(file.split('.').next().unwrap_or_default())) {
            fs::remove_file(self.0.join(LOGS).join(file))?;
        }
        Ok(())
    }
}
