//! One attempt of a scheduled backup: the same task as that of `vzdump`.

use std::sync::Arc;

use guest_core::schedule::Ending;
use quorate_daemon::telemetry::chain;
use quorate_formats::jobs::BackupOptions;
use quorate_proto::guest::v1::{BackupMode, BackupRequest, Compression};
use quorate_task::{ROOT, Spec};
use quorate_types::Vmid;
use tracing::Instrument as _;

use crate::{
    error::Error,
    ops::backup,
    registry::Guests,
    task::{ProgressSink, Task},
};

/// The most characters of an error that are stored.
const DETAIL_MAX: usize = 500;

/// The request for one guest of a job.
pub(super) fn request(vmid: Vmid, options: &BackupOptions) -> BackupRequest {
    let mode = match options.mode.as_str() {
        "stop" => BackupMode::Stop,
        "suspend" => BackupMode::Suspend,
        _ => BackupMode::Snapshot,
    };
    let compression = match options.compress.as_str() {
        "gzip" => Compression::Gzip,
        "zstd" => Compression::Zstd,
        "lzo" | "1" => Compression::Lzo,
        _ => Compression::Unspecified,
    };
    BackupRequest {
        vmid: vmid.get(),
        mode: mode.into(),
        storage: options.storage.clone(),
        directory: options.directory.clone(),
        compression: compression.into(),
        bytes_per_second: u64::from(options.kib_per_second) << 10,
        prune_backups: options.prune_backups.clone(),
        notes: options.notes.clone(),
        stop_timeout_ms: u64::from(options.stop_wait_minutes) * 60_000,
        protected: options.is_protected,
        // A scheduled run is reported from its job's record.
        notification: Vec::new(),
    }
}

/// Backs up the guest.
pub(super) async fn run(guests: Arc<Guests>, request: BackupRequest) -> Ending {
    let backup = async {
        let mut task = Task::begin(&guests, Vmid::try_from(request.vmid)?, ProgressSink::new(|_| ()))?;
        backup::run::backup(&guests, &mut task, &request).await
    };
    let detail = |error: &Error| chain(error).chars().take(DETAIL_MAX).collect();
    let span = tracing::info_span!("backup.scheduled", vmid = request.vmid);
    let recorded = guests.recorder.begin(Spec::new("vzdump", request.vmid), ROOT).await;
    let result = recorded.scope(backup).instrument(span).await;
    let ending = match &result {
        Ok(archive) if archive.volume_id.is_empty() => Ending::Succeeded(archive.path.clone()),
        Ok(archive) => Ending::Succeeded(archive.volume_id.clone()),
        // These come before the guest is locked or touched.
        Err(
            error @ (Error::Locked { .. }
            | Error::TaskRunning(_)
            | Error::OnOtherNode { .. }
            | Error::GuestUnknown(_)),
        ) => Ending::Blocked(detail(error)),
        Err(error) => Ending::Failed(detail(error)),
    };
    match result {
        Ok(_) => recorded.finish(Ok(())).await,
        Err(error) => drop(recorded.fail(error.into()).await),
    }
    ending
}
