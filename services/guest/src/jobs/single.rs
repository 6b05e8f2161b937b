//! The requested backup of one guest: as a job of its own, or as a part of the job that `vzdump` drives.

use std::sync::Arc;

use guestd_registry::task::ProgressSink;
use quorate_proto::guest::v1::{Archive, BackupRequest, DumpGuestRequest, DumpGuestResponse};
use quorate_types::{Reason, Vmid};

use super::findings::note_manual_backup;
use crate::{
    checks::access::Access,
    error::{Error, RegistryError},
    guests::Guests,
    ops::backup::{
        job::{Job, is_blocked},
        plan::Plan,
        stream::Outlet,
    },
};

/// Runs a whole job.
pub(crate) async fn run(
    guests: &Arc<Guests>,
    request: &BackupRequest,
    access: Access,
    progress: ProgressSink,
) -> Result<Archive, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    // This request cannot leave it open.
    let explicit = [("protected".to_owned(), "0".to_owned())];
    let plan = Plan::of_request(guests, request, explicit.into(), access).await?;
    let mut job = Job::new(guests, plan, vec![vmid], progress);
    job.start().await?;
    let result = manual_backup(&mut job, vmid).await.inspect_err(|error| drop(job.log_failure(vmid, error)));
    job.conclude(result, job.end().await)
}

/// Runs a part of a job, which is aborted by a cancellation, or if the caller has gone before its last part.
pub(crate) async fn run_part(
    guests: &Arc<Guests>,
    plan: Plan,
    request: &DumpGuestRequest,
    caller: Outlet,
    progress: ProgressSink,
) -> Result<Archive, Error> {
    let (vmid, responses) = (Vmid::try_from(request.vmid)?, caller.responses.clone());
    let has_script = plan.script().is_some();
    let mut job = Job::new(guests, plan, vec![vmid], progress);
    job.outlet = request.streamed.then_some(caller);
    // A VMID that no node has belongs to no node's job.
    if matches!(guests.load_config(vmid).await, Err(RegistryError::GuestUnknown(_))) {
        return Err(RegistryError::GuestUnknown(vmid.get()).into());
    }
    if !request.continues_job {
        job.start().await?;
        let started = DumpGuestResponse { job_started: true, ..DumpGuestResponse::default() };
        // During the hook, there was no backup that Ctrl-C could cancel.
        if responses.send(Ok(started)).await.is_err() && has_script {
            job.abort().await;
            return Err(RegistryError::Cancelled(vmid.get()).into());
        }
    }
    let result = manual_backup(&mut job, vmid).await;
    if let Err(error) = &result {
        if !is_blocked(error) && !matches!(error.reason(), Reason::FieldInvalid | Reason::StorageUnknown) {
            job.announce();
        }
        job.log_failure(vmid, error);
    }
    let is_cancelled = matches!(result, Err(Error::Registry(RegistryError::Cancelled(_))));
    if is_cancelled || request.keeps_job_open && responses.is_closed() {
        job.abort().await;
        return job.conclude(result, Ok(()));
    }
    let ended = if request.keeps_job_open { Ok(()) } else { job.end().await };
    job.conclude(result, ended)
}

/// Backs up one guest of a job outside a schedule. A stored archive then makes up for a failed scheduled run.
pub(super) async fn manual_backup(job: &mut Job, vmid: Vmid) -> Result<Archive, Error> {
    let archive = job.backup(vmid).await?;
    if job.outlet.is_none() {
        let request = BackupRequest { vmid: vmid.get(), ..job.plan.request.clone() };
        note_manual_backup(&job.guests, &request).await;
    }
    Ok(archive)
}
