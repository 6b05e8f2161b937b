//! The calls for a single job, which run on the guest's node and depend on the job's mode.

use guestd_registry::{Registry, task::ProgressSink};
use quorate_formats::replication::{Job, JobId, Mode};
use quorate_types::Reason;
use tonic::Code;

use super::{find, invalid, job_error, unknown};
use crate::{
    Replication, Result, scheduled,
    store::{self, Read},
    sync,
};

/// A valid job of a guest of this node.
async fn local_job(registry: &Registry, id: JobId, how: Read) -> Result<Job> {
    let definition = find(&store::jobs(registry, how).await?.value, id).ok_or_else(|| unknown(id))?;
    let job =
        definition.job.map_err(|cause| invalid(id, format!("{cause}; correct it with 'pvesr update'")))?;
    registry.load_config(id.vmid).await?;
    Ok(job)
}

async fn active_job(registry: &Registry, id: JobId) -> Result<Job> {
    let job = local_job(registry, id, Read::Latest).await?;
    let cause = match (job.removal, job.is_disabled) {
        (Some(_), _) => "it is being deleted".to_owned(),
        (None, true) => format!("it is disabled; run 'pvesr enable {id}'"),
        (None, false) => return Ok(job),
    };
    Err(job_error(id, Code::FailedPrecondition, Reason::ReplicationJobInvalid, cause))
}

/// Starts a run, or retries a resync.
pub(super) async fn run_now(replication: &Replication, id: JobId, wait: bool) -> Result<()> {
    match active_job(&replication.registry, id).await?.mode {
        Mode::Sync => sync::status::run_now(replication, id, wait).await,
        Mode::Scheduled => scheduled::control::run_now(replication, id, wait).await,
    }
}

/// The job's log. This needs no quorum.
pub(super) async fn log(replication: &Replication, id: JobId) -> Result<Vec<String>> {
    match local_job(&replication.registry, id, Read::Local).await?.mode {
        Mode::Sync => Ok(sync::status::log(replication, id)),
        Mode::Scheduled => scheduled::control::log(replication, id).await,
    }
}

/// Compares the replica with the guest's volumes, and returns the compared bytes.
pub(super) async fn verify(replication: &Replication, id: JobId, progress: ProgressSink) -> Result<u64> {
    match active_job(&replication.registry, id).await?.mode {
        Mode::Sync => sync::ops::verify::verify(replication, id, &progress).await,
        Mode::Scheduled => scheduled::control::verify(replication, id, &progress).await,
    }
}
