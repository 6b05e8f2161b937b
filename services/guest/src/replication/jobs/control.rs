//! The calls for one job that its mode carries out, on the guest's node.

use std::sync::Arc;

use quorate_formats::replication::{Job, JobId, Mode};
use quorate_proto::guest::v1::{TaskEvent, task_event::Event};
use quorate_types::Reason;
use tokio::sync::mpsc;
use tonic::Code;

use super::{find, invalid, job_error, unknown};
use crate::{
    error::Error,
    registry::Guests,
    replication::{
        scheduled,
        store::{self, Read},
        sync,
    },
    task::ProgressSink,
};

/// Events of a verification that may wait to be passed on.
const EVENTS_MAX: usize = 16;

/// A valid job of a guest of this node.
async fn local_job(guests: &Guests, id: JobId, how: Read) -> Result<Job, Error> {
    let definition = find(&store::jobs(guests, how).await?.value, id).ok_or_else(|| unknown(id))?;
    let job =
        definition.job.map_err(|cause| invalid(id, format!("{cause}; correct it with 'pvesr update'")))?;
    guests.load_config(id.vmid).await?;
    Ok(job)
}

async fn active_job(guests: &Guests, id: JobId) -> Result<Job, Error> {
    let job = local_job(guests, id, Read::Latest).await?;
    let cause = match (job.removal, job.is_disabled) {
        (Some(_), _) => "it is being deleted".to_owned(),
        (None, true) => format!("it is disabled; run 'pvesr enable {id}'"),
        (None, false) => return Ok(job),
    };
    Err(job_error(id, Code::FailedPrecondition, Reason::ReplicationJobInvalid, cause))
}

/// Starts a run, or retries a resync.
pub(crate) async fn run_now(guests: &Arc<Guests>, id: JobId, wait: bool) -> Result<(), Error> {
    match active_job(guests, id).await?.mode {
        Mode::Sync => sync::run_now(guests, id, wait).await,
        Mode::Scheduled => scheduled::run_now(guests, id, wait).await,
    }
}

/// The job's log. This needs no quorum.
pub(crate) async fn log(guests: &Arc<Guests>, id: JobId) -> Result<Vec<String>, Error> {
    match local_job(guests, id, Read::Local).await?.mode {
        Mode::Sync => sync::log(guests, id).await,
        Mode::Scheduled => scheduled::log(guests, id).await,
    }
}

/// Compares the replica with the guest's volumes, and returns the compared bytes.
pub(crate) async fn verify(guests: &Arc<Guests>, id: JobId, progress: ProgressSink) -> Result<u64, Error> {
    let mode = active_job(guests, id).await?.mode;
    let (sender, mut events) = mpsc::channel::<TaskEvent>(EVENTS_MAX);
    let comparison = async move {
        match mode {
            Mode::Sync => sync::verify(guests, id, &sender).await,
            Mode::Scheduled => scheduled::verify(guests, id, &sender).await,
        }
    };
    let relay = async {
        while let Some(event) = events.recv().await {
            match event.event {
                Some(Event::Message(message)) => progress.log(message),
                event => progress.send(TaskEvent { event }),
            }
        }
    };
    tokio::join!(comparison, relay).0
}
