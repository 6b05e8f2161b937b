//! The procedure that commits a plan, one transaction at a time.
//!
//! The journal holds the plan's operations, encoded as a `TransactRequest`, and the number of those that are applied. Every
//! operation has a precondition that it invalidates itself, so a transaction cannot commit twice. If one whose outcome is
//! unknown is rejected on retry, the store's content shows whether the earlier attempt committed.

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use prost_types::Any;
use quorate_client::{ConfigStore, ErrorKind};
use quorate_config_backup::Snapshot;
use quorate_formats::{limits::Limits, paths::LIMITS_CFG};
use quorate_proto::{
    cluster::v1::{RestoreChangeKind as ChangeKind, RestoreResult},
    config::v1::{
        TransactOperation, TransactRequest,
        get_status_response::State,
        transact_operation::{Delete, Mkdir, Operation, Put},
    },
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::{
    capacity,
    plan::{Change, Plan},
};
use crate::{
    corosync::COROSYNC_CONF,
    error::{Error, Result},
    procedure::{self, CONF_LOCK, Context, Procedure, Store},
};

/// The lock that allows one restore at a time.
pub(super) const LOCK: &str = "restore";
/// Operations and content bytes per transaction: within configd's limits, with room for the paths.
const BATCH_OPERATIONS: usize = 200;
const BATCH_BYTES: usize = 2 << 20;
/// How long a transaction is retried after transient errors, such as a loss of quorum.
const RETRY_PERIOD: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The journaled state of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Restore {
    /// Number of operations.
    total: usize,
    /// Number of operations known to be committed.
    applied: usize,
    /// Store version after the last of them.
    version: u64,
    writes_corosync_conf: bool,
    /// Whether the plan was made for a standalone or local-mode store. It is never applied in the other mode.
    standalone: bool,
    /// Set if the first operation raises `limits.cfg` and the last one replaces it again.
    interim_limits: Option<InterimLimits>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct InterimLimits {
    /// Content of `limits.cfg` before the restore, if it existed.
    previous: Option<String>,
    /// Version of the raised file, once it is written.
    version: Option<u64>,
}

impl Restore {
    /// The procedure for a plan that was made against `current`, and its input.
    pub(super) fn of(plan: &Plan, current: &Snapshot, standalone: bool) -> (Self, Bytes) {
        let previous =
            super::content(current, LIMITS_CFG).map(|text| String::from_utf8_lossy(text).into_owned());
        let raises_limits = plan.changes.first().is_some_and(|change| change.kind == ChangeKind::Interim);
        let restore = Self {
            total: plan.changes.len(),
            applied: 0,
            version: 0,
            writes_corosync_conf: plan.changes.iter().any(|change| change.path == COROSYNC_CONF),
            standalone,
            interim_limits: raises_limits.then_some(InterimLimits { previous, version: None }),
        };
        let operations = plan.changes.iter().map(operation).collect();
        (restore, TransactRequest { operations, ..TransactRequest::default() }.encode_to_vec().into())
    }

    /// The next transaction; empty when all operations are applied.
    fn next_batch(&self, operations: &[Operation]) -> Vec<Operation> {
        let interim_version = self.interim_limits.as_ref().map(|limits| limits.version);
        // The interim limits are committed alone, so that their version is that of their transaction.
        let count = if interim_version == Some(None) { 1 } else { BATCH_OPERATIONS };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for mut operation in operations.iter().skip(self.applied).take(count).cloned() {
            if let Operation::Put(put) = &mut operation {
                bytes += put.content.len();
                if put.path == LIMITS_CFG {
                    put.expected_version = interim_version.flatten().or(put.expected_version);
                }
            }
            if bytes > BATCH_BYTES && !batch.is_empty() {
                break;
            }
            batch.push(operation);
        }
        batch
    }

    fn advance(&mut self, operations: usize, version: u64) {
        self.applied += operations;
        self.version = version;
        if let Some(limits) = &mut self.interim_limits {
            limits.version.get_or_insert(version);
        }
    }

    async fn apply(&mut self, writer: &Writer, context: &Context) -> Result<()> {
        let operations = decode(context.input().await?, self.total)?;
        let mut in_doubt = context.is_resumed();
        if in_doubt {
            tokio::select! {
                () = writer.store.wait_ready() => {}
                () = context.cancelled() => {}
                _ = context.expired() => {}
            }
            context.check_resumable()?;
            if context.is_cancelled() {
                // Nothing more is written, but the transaction that was in flight counts if it committed.
                let batch = self.next_batch(&operations);
                if let Ok(Some(version)) = writer.committed_version(&batch).await {
                    self.advance(batch.len(), version);
                }
                return if self.applied == self.total { Ok(()) } else { Err(Error::cancelled()) };
            }
        }
        while self.applied < self.total {
            let batch = self.next_batch(&operations);
            let version = writer.commit(&batch, in_doubt, self.applied > 0, context).await?;
            in_doubt = false;
            self.advance(batch.len(), version);
            context.step(format!("applied {} of {} changes", self.applied, self.total));
            if self.applied < self.total {
                context.save(self).await?;
                context.check_not_cancelled()?;
            }
        }
        Ok(())
    }

    /// Puts the previous `limits.cfg` back after a failure; the restored files stay. The error explains why it is still raised.
    async fn roll_back_limits(&self, writer: &Writer, context: &Context) -> Result<(), String> {
        let Some(InterimLimits { previous, version: Some(version) }) = self.interim_limits.clone() else {
            return Ok(());
        };
        if context.check_resumable().is_err() {
            return Err("an expired restore changes nothing".to_owned());
        }
        let has_restored_files = self.applied > 1;
        if has_restored_files {
            let status = writer.client.status().await.map_err(|error| error.to_string())?;
            let limits =
                Limits::parse(previous.as_deref().unwrap_or_default().as_bytes()).unwrap_or_default();
            if !capacity::has_headroom(limits, status.content_bytes, status.entries) {
                return Err("the previous limits would leave the config store full".to_owned());
            }
        }
        let (path, expected_version) = (LIMITS_CFG.to_owned(), Some(version));
        let operation = match previous {
            Some(content) => Operation::Put(Put { path, content: content.into(), expected_version }),
            None => Operation::Delete(Delete { path, expected_version }),
        };
        match writer.transact(vec![operation]).await {
            // If the file was replaced or deleted since, the interim limits are gone already.
            Err(error) if !error.is_conflict() => Err(error.to_string()),
            _ => Ok(()),
        }
    }
}

impl Procedure for Restore {
    const KIND: &'static str = "restore";
    type Env = ConfigStore;

    fn description(&self) -> String {
        format!("restore {} entries of the config store", self.total)
    }

    fn locks(&self) -> Vec<String> {
        let conf = self.writes_corosync_conf.then_some(CONF_LOCK);
        [LOCK].into_iter().chain(conf).map(str::to_owned).collect()
    }

    async fn run(mut self, client: ConfigStore, context: Context) -> Result<Any> {
        let store = Store::from(client.clone()).as_user(context.user());
        let writer = Writer { store, client, standalone: self.standalone };
        let Err(error) = self.apply(&writer, &context).await else {
            let result = RestoreResult { applied: self.applied as u64, version: self.version };
            return Ok(procedure::pack("RestoreResult", &result));
        };
        if let Err(cause) = self.roll_back_limits(&writer, &context).await {
            context.warn(format!("{LIMITS_CFG} is still raised: {cause}"));
        }
        if self.applied > 0 {
            let (applied, total) = (self.applied, self.total);
            context.note(format!(
                "at least {applied} of {total} changes were applied; repeat the restore for the rest"
            ));
        }
        Err(error)
    }
}

struct Writer {
    /// Writes in the caller's name.
    store: Store,
    client: ConfigStore,
    /// See [`Restore::standalone`].
    standalone: bool,
}

impl Writer {
    /// One attempt at a transaction, provided that the store is still in the mode that the plan was made for.
    async fn transact(&self, operations: Vec<Operation>) -> Result<u64> {
        if (self.client.status().await?.state() == State::Standalone) != self.standalone {
            let message =
                "the config store has switched between cluster and local mode since the restore was planned";
            return Err(Error::new(Code::Aborted, Reason::ProcedureCancelled, message));
        }
        Ok(self.store.transact(operations).await?.version)
    }

    /// Commits a transaction exactly once and returns the store version after it. `in_doubt` means that an earlier attempt may
    /// have committed. A restore that has not started fails at once without quorum; any other waits for it.
    async fn commit(
        &self,
        batch: &[Operation],
        mut in_doubt: bool,
        has_started: bool,
        context: &Context,
    ) -> Result<u64> {
        let mut first_failure = None;
        loop {
            let mut error = match self.transact(batch.to_vec()).await {
                Ok(version) => return Ok(version),
                Err(error) => error,
            };
            if error.is_transient() {
                in_doubt |= !error.is(Reason::NotQuorate);
                if !in_doubt && !has_started {
                    return Err(error);
                }
            } else if in_doubt {
                match self.committed_version(batch).await {
                    Ok(Some(version)) => return Ok(version),
                    Err(unknown) if unknown.is_transient() => error = unknown,
                    Ok(None) | Err(_) => return Err(error),
                }
            } else {
                return Err(error);
            }
            let since = *first_failure.get_or_insert_with(|| {
                context.note(format!("retrying for up to {} s: {}", RETRY_PERIOD.as_secs(), error.message()));
                Instant::now()
            });
            if since.elapsed() > RETRY_PERIOD || context.is_cancelled() {
                return Err(error);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// The version after a transaction, if the store shows the effect of all its operations.
    async fn committed_version(&self, batch: &[Operation]) -> Result<Option<u64>> {
        let mut version = None;
        for operation in batch {
            version = match operation {
                Operation::Put(put) => match self.client.get_linearizable(&put.path).await? {
                    Some(file) if file.content == put.content => Some(file.version),
                    _ => return Ok(None),
                },
                Operation::Mkdir(mkdir) => match self.client.get_linearizable(&mkdir.path).await {
                    Err(error) if error.kind() == ErrorKind::IsADirectory => None,
                    other => return other.map(|_| None).map_err(Error::from),
                },
                _ => return Ok(None),
            };
        }
        match version {
            Some(version) => Ok(Some(version)),
            None => Ok(Some(self.client.status().await?.version)),
        }
    }
}

fn operation(change: &Change) -> TransactOperation {
    let path = change.path.clone();
    let operation = if change.kind == ChangeKind::Directory {
        Operation::Mkdir(Mkdir { path })
    } else {
        Operation::Put(Put { path, content: change.content.clone(), expected_version: Some(change.replaces) })
    };
    TransactOperation { operation: Some(operation) }
}

fn decode(input: Bytes, total: usize) -> Result<Vec<Operation>> {
    let decoded = TransactRequest::decode(input).unwrap_or_default().operations;
    let operations: Vec<Operation> = decoded.into_iter().filter_map(|decoded| decoded.operation).collect();
    if operations.len() == total {
        return Ok(operations);
    }
    Err(Error::new(Code::Internal, Reason::JournalFailed, "the journaled restore plan is corrupt"))
}
