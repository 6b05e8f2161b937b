//! The jobs in `replication.cfg`: creating, changing and deleting them together with their records, and their status.
//!
//! | file | holds |
//! |---|---|
//! | `edit.rs`, `delete.rs` | changes of a job; each is one transaction with its record |
//! | `status.rs` | a job's status as the config store records it |
//! | `list.rs` | the jobs of this node or of the cluster, with what only their guests' nodes know |
//! | `control.rs` | calls that the job's mode carries out |
//! | `promote.rs` | `pvesr promote`, which moves a guest to a replica of either mode |
//! | `service.rs` | `ReplicationJobService` |
//! | `findings.rs`, `metrics.rs` | unprotected guests and failing jobs |

mod control;
pub(crate) mod delete;
mod edit;
pub(crate) mod findings;
pub(crate) mod list;
pub(crate) mod metrics;
mod promote;
mod service;
mod status;
#[cfg(test)]
mod tests;

use std::fmt::Display;

use guestd_registry::Registry;
use quorate_client::{Contention, Transaction};
use quorate_formats::{
    paths::REPLICATION_CFG,
    replication::{Config, Definition, JobId, Mode},
};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::{Error, Result, store};

/// The ID in a request.
fn job_id(vmid: u32, number: u32) -> Result<JobId> {
    let text = format!("{}-{number}", Vmid::try_from(vmid)?);
    text.parse::<JobId>()
        .map_err(|error| Error::new(Code::InvalidArgument, Reason::ReplicationJobInvalid, error))
}

pub(crate) fn job_error(id: JobId, code: Code, reason: Reason, cause: impl Display) -> Error {
    Error::new(code, reason, format!("replication job {id}: {cause}"))
}

fn invalid(id: JobId, cause: impl Display) -> Error {
    job_error(id, Code::InvalidArgument, Reason::ReplicationJobInvalid, cause)
}

fn unknown(id: JobId) -> Error {
    let cause = "there is no such job; 'pvesr list' shows the jobs";
    job_error(id, Code::NotFound, Reason::ReplicationJobUnknown, cause)
}

fn changed() -> Error {
    let message = format!("{REPLICATION_CFG} was changed by another request; read it again, and retry");
    Error::new(Code::Aborted, Reason::DigestMismatch, message)
}

fn find(config: &Config, id: JobId) -> Option<Definition> {
    config.definitions().into_iter().find(|definition| definition.id == Some(id))
}

/// The value of a key, even in an invalid job.
fn setting<'a>(definition: &'a Definition, key: &str) -> Option<&'a str> {
    definition.settings.iter().find(|(found, _)| found == key).map(|(_, value)| value.as_str())
}

/// The mode that a section asks for, even an invalid one.
fn mode_of(definition: &Definition) -> Mode {
    if setting(definition, "mode") == Some(Mode::Sync.as_str()) { Mode::Sync } else { Mode::Scheduled }
}

/// Commits the transaction that `plan` builds from fresh reads, and plans again after a conflict. An empty one is not sent.
async fn commit<T, F>(registry: &Registry, plan: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<(Transaction, T)>>,
{
    let mut contention = Contention::default();
    loop {
        let (transaction, result) = plan().await?;
        if transaction.is_empty() || store::try_commit(registry, transaction).await? {
            return Ok(result);
        }
        if !contention.retry().await {
            return Err(changed());
        }
    }
}
