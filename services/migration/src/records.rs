//! The records of migrations in the cluster's tree.

use migration_core::{Record, State};
use quorate_daemon::client::deadline;
use quorate_proto::config::v1::{
    DeleteRequest, GetRequest, ListRequest, MkdirRequest, PutRequest, TransactOperation, TransactRequest,
    transact_operation::{Operation, Rename},
};
use tonic::{Code, Status};

use crate::{
    error::reason,
    local::{Local, READ, WRITE},
};

/// Directory of all records.
const DIRECTORY: &str = "migrations";
/// Directory of records whose guest has left for good while its source was away: that has yet to delete its disks.
const SET_ASIDE: &str = "migrations/left";

/// A record, and which version of its file is known to be this migration's: a write that comes late, after the end of the
/// migration, must not bring the record back, nor take away that of the next one.
#[derive(Debug, Clone)]
pub(crate) struct Kept {
    pub(crate) record: Record,
    version: Option<u64>,
}

impl Kept {
    /// One that was found in the tree.
    pub(crate) fn found(record: Record) -> Self {
        Self { record, version: None }
    }

    /// Writes the first one of a migration: only if there is none for this guest.
    pub(crate) async fn create(local: &Local, record: Record) -> Result<Self, Status> {
        let version = put(local, &record, 0).await?;
        Ok(Self { record, version: Some(version) })
    }

    /// Writes it as it is now.
    pub(crate) async fn write(&mut self, local: &Local) -> Result<(), Status> {
        if let Some(version) = self.version.take() {
            match put(local, &self.record, version).await {
                Ok(version) => {
                    self.version = Some(version);
                    return Ok(());
                }
                // An earlier write whose answer was missed.
                Err(status) if reason(&status) == "VERSION_MISMATCH" => {}
                Err(status) => return Err(status),
            }
        }
        let Some(version) = self.newest(local).await? else {
            return Err(Status::aborted("the record of this migration is gone"));
        };
        self.version = Some(put(local, &self.record, version).await?);
        Ok(())
    }

    /// Removes it; it is no error if it is gone.
    pub(crate) async fn forget(&mut self, local: &Local) -> Result<(), Status> {
        let Some(version) = self.newest(local).await? else {
            return forget_aside(local, &self.record.id).await.map(drop);
        };
        let path = Record::path(self.record.vmid);
        let delete = DeleteRequest { path, expected_version: Some(version), ..DeleteRequest::default() };
        match local.config().delete(deadline(delete, WRITE)).await {
            Err(status) if status.code() != Code::NotFound => Err(status),
            _ => Ok(()),
        }
    }

    /// Takes it out of the way of the guest's next migration: its source finds there, when it is back, which disks to delete.
    pub(crate) async fn set_aside(&self, local: &Local) -> Result<(), Status> {
        let Some(version) = self.newest(local).await? else { return Ok(()) };
        let directory = MkdirRequest { path: SET_ASIDE.to_owned(), parents: true, ..MkdirRequest::default() };
        local.config().mkdir(deadline(directory, WRITE)).await?;
        let rename = Rename {
            from: Record::path(self.record.vmid),
            to: aside(&self.record.id),
            expected_version: Some(version),
            ..Rename::default()
        };
        let operations = vec![TransactOperation { operation: Some(Operation::Rename(rename)) }];
        let transact = TransactRequest { operations, ..TransactRequest::default() };
        local.config().transact(deadline(transact, WRITE)).await.map(drop)
    }

    /// The version of the file as the cluster has it, if it is of this migration.
    async fn newest(&self, local: &Local) -> Result<Option<u64>, Status> {
        let get = GetRequest { path: Record::path(self.record.vmid), linearizable: true };
        let file = match local.config().get(deadline(get, WRITE)).await {
            Ok(answer) => answer.into_inner(),
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            Err(status) => return Err(status),
        };
        let is_ours =
            parse(self.record.vmid, &file.content)?.is_some_and(|record| record.id == self.record.id);
        Ok(file.entry.filter(|_| is_ours).map(|entry| entry.version))
    }
}

async fn put(local: &Local, record: &Record, version: u64) -> Result<u64, Status> {
    let put = PutRequest {
        path: Record::path(record.vmid),
        content: record.encode().into(),
        expected_version: Some(version),
        request_id: Vec::new().into(),
        make_parents: true,
    };
    let answer = local.config().put(deadline(put, WRITE)).await?.into_inner();
    Ok(answer.entry.map_or(0, |entry| entry.version))
}

/// The record of a guest's migration, as this node's replica has it; `None` if there is none that can be read.
pub(crate) async fn of(local: &Local, vmid: u32) -> Result<Option<Record>, Status> {
    read(local, vmid, false).await
}

/// The same as the cluster has it: needs quorum.
pub(crate) async fn newest(local: &Local, vmid: u32) -> Result<Option<Record>, Status> {
    read(local, vmid, true).await
}

async fn read(local: &Local, vmid: u32, linearizable: bool) -> Result<Option<Record>, Status> {
    let get = GetRequest { path: Record::path(vmid), linearizable };
    let limit = if linearizable { WRITE } else { READ };
    match local.config().get(deadline(get, limit)).await {
        Ok(answer) => parse(vmid, &answer.into_inner().content),
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(status) => Err(status),
    }
}

/// `None` if the record is damaged; FAILED_PRECONDITION if it is from a newer release.
fn parse(vmid: u32, content: &[u8]) -> Result<Option<Record>, Status> {
    Record::of_guest(vmid, content).map_err(|error| {
        let (message, path) = (error.to_string(), [("path", error.file)]);
        quorate_daemon::status::error(Code::FailedPrecondition, quorate_state::REASON_NEWER, message, path)
    })
}

fn aside(id: &str) -> String {
    format!("{SET_ASIDE}/{id}.json")
}

/// Whether a migration's commit took place, as the cluster knows it now.
pub(crate) async fn is_committed(local: &Local, vmid: u32, id: &str) -> Result<bool, Status> {
    if let Some(record) = newest(local, vmid).await?.filter(|record| record.id == id) {
        return Ok(record.state == State::Committed);
    }
    let get = GetRequest { path: aside(id), linearizable: true };
    match local.config().get(deadline(get, WRITE)).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::NotFound => Ok(false),
        Err(status) => Err(status),
    }
}

/// Removes a record that was set aside; says whether there was one.
pub(crate) async fn forget_aside(local: &Local, id: &str) -> Result<bool, Status> {
    let delete = DeleteRequest { path: aside(id), ..DeleteRequest::default() };
    match local.config().delete(deadline(delete, WRITE)).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::NotFound => Ok(false),
        Err(status) => Err(status),
    }
}

/// All records, as this node's replica has them.
pub(crate) async fn all(local: &Local) -> Result<Vec<Record>, Status> {
    all_in(local, DIRECTORY).await
}

/// Those that were set aside.
pub(crate) async fn all_aside(local: &Local) -> Result<Vec<Record>, Status> {
    all_in(local, SET_ASIDE).await
}

async fn all_in(local: &Local, directory: &str) -> Result<Vec<Record>, Status> {
    let list = ListRequest { path: directory.to_owned(), page_size: 10_000, ..ListRequest::default() };
    let entries = match local.config().list(deadline(list, READ)).await {
        Ok(answer) => answer.into_inner().entries,
        Err(status) if status.code() == Code::NotFound => return Ok(Vec::new()),
        Err(status) => return Err(status),
    };
    let mut records = Vec::new();
    for entry in entries {
        let get = GetRequest { path: entry.path.clone(), linearizable: false };
        // It may have been removed since, or be a directory.
        let Ok(answer) = local.config().get(deadline(get, READ)).await else { continue };
        match Record::parse(&answer.into_inner().content) {
            Ok(record) => records.push(record),
            Err(error) => tracing::warn!(path = entry.path, %error, "is no record of a migration"),
        }
    }
    Ok(records)
}
