//! The journal: one file `ID.json` per procedure, and `ID.input` for its payload while it runs. Both have mode 0600.

use std::{
    collections::VecDeque,
    fs, io,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use prost_types::{Any, Timestamp};
use quorate_daemon::{
    atomic_file::{self, AtomicWrite},
    clock,
};
use quorate_proto::cluster::v1::{self as api, procedure::State, procedure_event::Level};
use quorate_state::{Format, Newer};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::Code;

use crate::error::{Error, Result};

const FORMAT: Format = Format::V1;

/// The content of a journal file. Times are in microseconds since the Unix epoch.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) id: String,
    pub(super) kind: String,
    pub(super) description: String,
    pub(super) user: String,
    pub(super) root_only: bool,
    pub(super) locks: Vec<String>,
    pub(super) started: u64,
    /// Time of the last saved progress.
    pub(super) last_active: u64,
    /// The identity of the node's cluster at the start; `None` outside a cluster.
    pub(super) cluster: Option<String>,
    /// How often the procedure was resumed.
    pub(super) resumes: u32,
    pub(super) cancel_requested: bool,
    /// The serialized procedure; `null` once it has finished.
    pub(super) state: serde_json::Value,
    pub(super) events: VecDeque<Event>,
    pub(super) end: Option<End>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Event {
    pub(super) sequence: u64,
    pub(super) time: u64,
    /// The number of a [`Level`].
    pub(super) level: i32,
    pub(super) message: String,
    pub(super) detail: Option<Packed>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct End {
    pub(super) time: u64,
    pub(super) outcome: Outcome,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Succeeded(Packed),
    Failed(Failure),
}

/// A serializable [`Any`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Packed {
    type_url: String,
    #[serde(with = "base64_bytes")]
    value: Vec<u8>,
}

/// A serializable [`Error`], for a procedure that has to remember an error while it rolls back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    code: i32,
    message: String,
    #[serde(with = "base64_bytes")]
    details: Vec<u8>,
}

impl From<Any> for Packed {
    fn from(Any { type_url, value }: Any) -> Self {
        Self { type_url, value }
    }
}

impl From<Packed> for Any {
    fn from(Packed { type_url, value }: Packed) -> Self {
        Self { type_url, value }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let (code, message) = (error.code().into(), error.message().to_owned());
        Self { code, message, details: error.encoded_details() }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::from_encoded(Code::from(failure.code), failure.message, failure.details.into())
    }
}

impl Record {
    pub(super) fn to_api(&self) -> api::Procedure {
        let (state, result, error) = match self.end.as_ref().map(|end| end.outcome.clone()) {
            None => (State::Running, None, None),
            Some(Outcome::Succeeded(result)) => (State::Succeeded, Some(result.into()), None),
            Some(Outcome::Failed(failure)) => (State::Failed, None, Some(failure.into_api())),
        };
        api::Procedure {
            id: self.id.clone(),
            kind: self.kind.clone(),
            description: self.description.clone(),
            user: self.user.clone(),
            state: state.into(),
            start_time: Some(timestamp(self.started)),
            end_time: self.end.as_ref().map(|end| timestamp(end.time)),
            cancel_requested: self.cancel_requested,
            result,
            error,
        }
    }
}

impl Failure {
    fn into_api(self) -> api::ProcedureError {
        let reason = Error::from(self.clone()).reason_code().unwrap_or_default();
        api::ProcedureError { code: self.code, message: self.message, reason, details: self.details.into() }
    }
}

impl Event {
    pub(super) fn to_api(&self) -> api::ProcedureEvent {
        api::ProcedureEvent {
            sequence: self.sequence,
            time: Some(timestamp(self.time)),
            level: Level::try_from(self.level).unwrap_or(Level::Note).into(),
            message: self.message.clone(),
            detail: self.detail.clone().map(Any::from),
        }
    }
}

pub(super) fn now() -> u64 {
    u64::try_from(clock::since_epoch().as_micros()).unwrap_or(u64::MAX)
}

fn timestamp(micros: u64) -> Timestamp {
    (UNIX_EPOCH + std::time::Duration::from_micros(micros)).into()
}

/// The journal directory.
#[derive(Debug, Clone)]
pub(super) struct Journal {
    directory: PathBuf,
}

/// The journal as found at startup.
#[derive(Debug, Default)]
pub(super) struct Loaded {
    /// Oldest first.
    pub(super) records: Vec<Record>,
    /// A file from a newer release, which is left untouched.
    pub(super) newer: Option<Newer>,
}

impl Journal {
    pub(super) const fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Reads all records. A damaged file is renamed to `ID.damaged`, and payloads without a running procedure are deleted.
    pub(super) fn load(&self) -> io::Result<Loaded> {
        let entries = quorate_daemon::if_found(fs::read_dir(&self.directory))?.into_iter().flatten();
        let paths: Vec<PathBuf> = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
        let with_extension = |extension: &'static str| {
            paths.iter().filter(move |path| path.extension().is_some_and(|found| found == extension))
        };
        let mut loaded = Loaded::default();
        for path in with_extension("json") {
            match FORMAT.parse(path.display(), &fs::read(path)?) {
                Ok(record) => loaded.records.push(record),
                Err(quorate_state::Error::Newer(newer)) => {
                    tracing::error!(error = %newer, "no procedure can start on this node");
                    loaded.newer = Some(newer);
                }
                Err(error) => {
                    let path_damaged = path.with_extension("damaged");
                    tracing::error!(%error, path = %path_damaged.display(), "quarantined a damaged journal file");
                    fs::rename(path, path_damaged)?;
                }
            }
        }
        loaded.records.sort_by_key(|record| record.started);
        if loaded.newer.is_none() {
            let running = || loaded.records.iter().filter(|record| record.end.is_none());
            let is_orphan = |path: &&PathBuf| !running().any(|record| self.input_path(&record.id) == **path);
            with_extension("input")
                .filter(is_orphan)
                .chain(with_extension("new"))
                .try_for_each(fs::remove_file)?;
        }
        Ok(loaded)
    }

    pub(super) async fn write(&self, record: &Record) -> Result<()> {
        let path = self.record_path(&record.id);
        let content = serde_json::to_vec(&FORMAT.marked(record));
        blocking("write", path, move |path| write_private(path, &content?)).await
    }

    pub(super) async fn write_input(&self, id: &str, input: bytes::Bytes) -> Result<()> {
        blocking("write", self.input_path(id), move |path| write_private(path, &input)).await
    }

    pub(super) async fn read_input(&self, id: &str) -> Result<bytes::Bytes> {
        blocking("read", self.input_path(id), |path| fs::read(path).map(Into::into)).await
    }

    pub(super) async fn remove_input(&self, id: &str) -> Result<()> {
        blocking("delete", self.input_path(id), |path| atomic_file::remove(path)).await
    }

    pub(super) async fn remove(&self, id: &str) -> Result<()> {
        blocking("delete", self.record_path(id), |path| atomic_file::remove(path)).await
    }

    fn record_path(&self, id: &str) -> PathBuf {
        self.directory.join(format!("{id}.json"))
    }

    fn input_path(&self, id: &str) -> PathBuf {
        self.directory.join(format!("{id}.input"))
    }
}

fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    AtomicWrite::new().mode(0o600).create_parents().write(path, content)
}

async fn blocking<T: Send + 'static>(
    verb: &str,
    path: PathBuf,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let shown = path.display().to_string();
    let result = tokio::task::spawn_blocking(move || operation(&path)).await;
    let result = result.unwrap_or_else(|error| Err(io::Error::other(error)));
    result.map_err(|error| failed(format!("cannot {verb} the journal file {shown}: {error}")))
}

pub(super) fn failed(message: String) -> Error {
    Error::new(Code::Internal, Reason::JournalFailed, message)
}

mod base64_bytes {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}
