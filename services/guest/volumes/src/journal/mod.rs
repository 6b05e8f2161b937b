//! Where the [records](Record) of operations are kept. guestd's engine decides what they mean.
//!
//! | place | holds |
//! |---|---|
//! | `priv/quorate/operations/ID.json` in the config store | the operations on guests |
//! | `guestd/receipts/ID.json` | their [receipts](Record::receipt_before_write) |
//! | `guestd/operations/ID.json` | the operations that need no quorum, and those of earlier releases |

mod folder;
pub(crate) mod operation;

use std::{collections::BTreeSet, path::Path, sync::Arc};

use engine_core::{PartialFile, Phase, Record};
use parking_lot::Mutex;
use quorate_client::Transaction;
use quorate_daemon::status::reason_of;
use quorate_formats::{
    guest::VolumeId,
    paths::{DELETIONS, OPERATIONS},
};
use quorate_types::{Reason, Vmid};
use tokio::sync::Notify;

use self::{folder::Folder, operation::Operation};
use crate::{Error, Node};

/// The records that this node can see.
pub struct Journal {
    /// Notified when an [`Operation`] is dropped with work left.
    pub abandoned: Notify,
    node: Node,
    local: Folder,
    receipts: Folder,
    /// The IDs that have an [`Operation`].
    active: Mutex<BTreeSet<String>>,
}

/// A record as it was read.
pub struct Entry {
    /// The ID of its operation.
    pub id: String,
    /// Its content.
    pub record: Record,
    /// Its version in the config store; `None` if it is on this node's disk.
    pub version: Option<u64>,
}

impl Journal {
    /// Reads the records in the daemon's state directory.
    pub(crate) fn new(node: Node, state: &Path) -> Arc<Self> {
        Arc::new(Self {
            abandoned: Notify::new(),
            local: Folder::read(state.join("operations")).with_legacy(&node.name),
            receipts: Folder::read(state.join("receipts")),
            active: Mutex::default(),
            node,
        })
    }

    /// Begins an operation on a guest. Nothing is written until it owns something.
    pub fn begin(self: &Arc<Self>, vmid: Vmid) -> Operation {
        Operation::begin(self, Some(vmid))
    }

    /// Begins an operation that is about to create a temporary file.
    pub(crate) async fn begin_file(self: &Arc<Self>, storage: &str, path: &Path) -> Result<Operation, Error> {
        let operation = Operation::begin(self, None);
        operation.keep_local();
        let file = Some(PartialFile { storage: storage.to_owned(), path: path.to_owned() });
        operation.save(Record { file, ..operation.record() }).await?;
        Ok(operation)
    }

    /// Reserves an existing volume that the caller is about to delete, and changes the [version](Self::deletions) that every
    /// attach requires. The caller then looks for references, and saves an empty record when it is done.
    ///
    /// `None` if the volume has no owner, or the config store accepts no writes: freeing space must remain possible.
    pub async fn begin_deletion(self: &Arc<Self>, volume: &VolumeId) -> Result<Option<Operation>, Error> {
        let Some(vmid) = volume.owner() else { return Ok(None) };
        let operation = self.begin(vmid);
        match operation.announce_deletion(volume).await {
            Err(Error::ConfigStore(status))
                if matches!(
                    reason_of(&status),
                    Some(
                        Reason::NotQuorate | Reason::StoreFailed | Reason::TreeFull | Reason::TooManyEntries
                    )
                ) =>
            {
                Ok(None)
            }
            announced => announced.map(|()| Some(operation)),
        }
    }

    /// The version of [`DELETIONS`] in this node's replica; 0 if it does not exist.
    pub async fn deletions(&self) -> Result<u64, Error> {
        Ok(self.node.store.get(DELETIONS).await?.map_or(0, |file| file.version))
    }

    /// The records of one guest or of all, from this node's replica and disk.
    pub async fn entries(&self, vmid: Option<Vmid>) -> Result<Vec<Entry>, Error> {
        let prefix = vmid.map(|vmid| format!("{vmid}-")).unwrap_or_default();
        let mut entries = self.stored(|id| id.starts_with(&prefix)).await?;
        let local =
            self.local.all().into_iter().filter(|(_, record)| vmid.is_none() || record.guest() == vmid);
        entries.extend(local.map(|(id, record)| Entry { id, record, version: None }));
        Ok(entries)
    }

    /// The volumes that this node has yet to delete, with their guests.
    pub async fn pending_deletions(&self) -> Result<Vec<(u32, VolumeId)>, Error> {
        let records = self.entries(None).await?.into_iter().map(|entry| entry.record);
        let ended = records.filter(|record| record.node == self.node.name && record.phase != Phase::Running);
        Ok(ended
            .flat_map(|Record { vmid, volumes, .. }| volumes.into_iter().map(move |one| (vmid, one)))
            .collect())
    }

    /// The records in the config store that have no [`Operation`] here.
    pub async fn inactive(&self) -> Result<Vec<Entry>, Error> {
        self.stored(|id| !self.active.lock().contains(id)).await
    }

    /// Takes over one of the [inactive](Self::inactive) records.
    pub fn adopt(self: &Arc<Self>, entry: Entry) -> Option<Operation> {
        Operation::adopt(self, entry.id, entry.record, false)
    }

    /// Takes over the records and receipts on this node's disk that have no [`Operation`].
    pub fn adopt_local(self: &Arc<Self>) -> Vec<Operation> {
        let records = self.local.all().into_iter().map(|(id, record)| (id, record, true));
        let receipts = self.receipts.all().into_iter().map(|(id, receipt)| (id, receipt.remnant(), false));
        records
            .chain(receipts)
            .filter_map(|(id, record, is_local)| Operation::adopt(self, id, record, is_local))
            .collect()
    }

    async fn stored(&self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        for name in self.node.store.names(OPERATIONS).await? {
            let Some(id) = name.strip_suffix(".json").filter(|id| is_wanted(id)) else { continue };
            let Some(file) = self.node.store.get(&path(id)).await? else { continue };
            match Record::parse(path(id), &file.content) {
                Ok(record) => entries.push(Entry { id: id.to_owned(), record, version: Some(file.version) }),
                Err(error) => tracing::warn!(path = path(id), %error, "skipping the record of an operation"),
            }
        }
        Ok(entries)
    }
}

impl Entry {
    /// Adds the write that replaces this record, if it is in the config store and `next` differs.
    pub fn replace(&self, next: &Record, transaction: &mut Transaction) -> Result<(), Error> {
        let version = self.version.filter(|_| *next != self.record);
        version.map_or(Ok(()), |version| put(transaction, &self.id, next, version))
    }
}

fn path(id: &str) -> String {
    format!("{OPERATIONS}/{id}.json")
}

/// Writes a record, or deletes an empty one. `version` is 0 if there is none yet.
fn put(transaction: &mut Transaction, id: &str, record: &Record, version: u64) -> Result<(), Error> {
    if !record.is_empty() {
        let content = record.print().map_err(|error| Error::file(path(id))(error.into()))?;
        transaction.put(path(id), content, Some(version));
    } else if version != 0 {
        transaction.delete(path(id), Some(version));
    }
    Ok(())
}
