//! The tasks of a scheduled job: one for each attempt on a guest, and one for the last phase of its hook script.

use std::{collections::BTreeMap, sync::Arc};

use guest_core::schedule::{Ending, RunId};
use guestd_registry::task::ProgressSink;
use parking_lot::Mutex;
use quorate_daemon::telemetry::chain;
use quorate_formats::jobs::NOTIFICATION_KEYS;
use quorate_task::{ROOT, Spec};
use tracing::Instrument as _;

use crate::{
    checks::access::Access,
    error::Error,
    guests::Guests,
    ops::backup::{
        job::{Job, is_blocked},
        plan::Plan,
    },
};

/// The most characters of an error that are stored.
const DETAIL_MAX: usize = 500;

/// The jobs whose hook script has seen their start but not their end, by ID and scheduled time.
pub(super) type OpenJobs = Arc<Mutex<BTreeMap<(String, i64), Plan>>>;

/// The ending of an attempt that has failed.
pub(super) fn ending(error: &Error) -> Ending {
    let detail = chain(error).chars().take(DETAIL_MAX).collect();
    if is_blocked(error) { Ending::Blocked(detail) } else { Ending::Failed(detail) }
}

/// Backs up the guest with the settings of its job.
pub(super) async fn run(
    guests: Arc<Guests>,
    id: RunId,
    settings: Vec<(String, String)>,
    open: OpenJobs,
) -> Ending {
    let (vmid, key) = (id.vmid, (id.job, id.event));
    let backup = async {
        let plan = Plan::new(&guests, settings, Access::Full).await?;
        let mut job = Job::new(&guests, plan.clone(), vec![vmid], ProgressSink::new(|_| ()));
        if plan.script().is_some() && !open.lock().contains_key(&key) {
            job.start().await?;
            open.lock().insert(key, plan);
        }
        let result = job.backup(vmid).await;
        if let Some(error) = result.as_ref().err().filter(|error| !is_blocked(error)) {
            job.announce();
            job.log_failure(vmid, error);
        }
        job.conclude(result, Ok(()))
    };
    let span = tracing::info_span!("backup.scheduled", vmid = vmid.get());
    // A scheduled run is reported from its job's record.
    let recorded = guests.recorder.begin(Spec::new("vzdump", vmid), ROOT).await;
    let result = recorded.scope(backup).instrument(span).await;
    let ending = match &result {
        Ok(archive) if archive.volume_id.is_empty() => Ending::Succeeded(archive.path.clone()),
        Ok(archive) => Ending::Succeeded(archive.volume_id.clone()),
        Err(error) => ending(error),
    };
    match result {
        Ok(_) => recorded.finish(Ok(())).await,
        Err(error) => drop(recorded.fail(error.into()).await),
    }
    ending
}

/// Runs the hook phase `job-end`.
pub(super) async fn close(guests: Arc<Guests>, id: String, plan: Plan) {
    let notify =
        NOTIFICATION_KEYS.into_iter().filter_map(|key| Some((key.to_owned(), plan.get(key)?.to_owned())));
    // The backups have been reported already.
    let notify = Some(notify.chain([("only-failure".to_owned(), "1".to_owned())]).collect());
    let summary = format!("INFO: ending backup job '{id}'");
    let recorded = guests.recorder.begin(Spec { summary, notify, ..Spec::new("vzdump", "") }, ROOT).await;
    let end = async { Job::new(&guests, plan, Vec::new(), ProgressSink::new(|_| ())).end().await };
    match recorded.scope(end).await {
        Ok(()) => recorded.finish(Ok(())).await,
        Err(error) => drop(recorded.fail(error.into()).await),
    }
}
