//! A one-time job: the backups of several guests as one task.

use std::{collections::BTreeSet, sync::Arc};

use quorate_daemon::telemetry::chain;
use quorate_formats::{
    jobs::NOTIFICATION_KEYS,
    settings::{JOBS, Support, excerpt},
};
use quorate_proto::guest::v1::{Archive, BackupRequest, ConfigEntry, RunBackupJobRequest};
use quorate_types::Vmid;

use super::view::pool_members;
use crate::{
    error::Error,
    ops::backup,
    registry::Guests,
    task::{ProgressSink, Task},
};

/// Backs up the selected guests of this node.
pub(crate) async fn run(
    guests: &Arc<Guests>,
    request: RunBackupJobRequest,
    progress: ProgressSink,
) -> Result<Vec<Archive>, Error> {
    let remarks = request.hints.iter().map(check_hint).collect::<Result<Vec<_>, _>>()?;
    let (local, skipped) = select(guests, &request).await?;
    let options = request.options.unwrap_or_default();
    check_notification(&options.notification)?;
    if options.vmid != 0 {
        return Err(Error::InvalidField {
            field: "options.vmid",
            reason: "expected 0; use vmids".to_owned(),
        });
    }
    progress.log(format!("starting a backup job for {} guest(s) on node {}", local.len(), guests.node));
    if skipped > 0 {
        progress.log(format!("skipping {skipped} guest(s) of other nodes"));
    }
    remarks.into_iter().flatten().for_each(|remark| progress.log(remark));
    let (mut archives, mut has_failed) = (Vec::new(), false);
    let cancellation = quorate_task::cancellation();
    for vmid in local {
        if cancellation.is_cancelled() {
            return Err(Error::Cancelled(vmid.get()));
        }
        let request = BackupRequest { vmid: vmid.get(), ..options.clone() };
        let backup = async {
            let mut task = Task::begin(guests, vmid, progress.clone())?;
            backup::run::backup(guests, &mut task, &request).await
        };
        match backup.await {
            Ok(archive) => archives.push(archive),
            Err(error) if cancellation.is_cancelled() => return Err(error),
            Err(error) => {
                has_failed = true;
                progress.log(format!("ERROR: the backup of guest {vmid} failed: {}", chain(&error)));
            }
        }
    }
    if has_failed { Err(Error::JobErrors) } else { Ok(archives) }
}

/// The selected guests that no other node owns, and the number of those that one does.
async fn select(guests: &Guests, request: &RunBackupJobRequest) -> Result<(BTreeSet<Vmid>, usize), Error> {
    let parse =
        |numbers: &[u32]| numbers.iter().copied().map(Vmid::try_from).collect::<Result<BTreeSet<_>, _>>();
    let placements = guests.placements().await?;
    let existing = placements.iter().map(|(vmid, _)| *vmid);
    let mut selected = match (&request.vmids[..], request.pool.as_str(), request.all, &request.exclude[..]) {
        ([_, ..], "", false, []) => parse(&request.vmids)?,
        ([], "", true, excluded) => {
            let excluded = parse(excluded)?;
            existing.filter(|vmid| !excluded.contains(vmid)).collect()
        }
        ([], pool, false, []) if !pool.is_empty() => {
            let members = pool_members(guests, pool).await?;
            existing.filter(|vmid| members.contains(vmid)).collect()
        }
        _ => {
            let reason =
                "expected exactly one of a list of VMIDs, 'pool' and 'all' (with an optional 'exclude')";
            return Err(Error::InvalidField { field: "vmids", reason: reason.to_owned() });
        }
    };
    let remote = placements.iter().filter(|(_, placement)| placement.node != guests.node);
    let skipped = remote.filter(|(vmid, _)| selected.remove(vmid)).count();
    Ok((selected, skipped))
}

/// Validates the notification settings of a request.
pub(crate) fn check_notification(settings: &[ConfigEntry]) -> Result<(), Error> {
    let is_valid = |ConfigEntry { key, value }: &ConfigEntry| {
        NOTIFICATION_KEYS.contains(&key.as_str())
            && JOBS.keys.row(key, value).is_some_and(|row| row.support != Support::Ignored)
    };
    let Some(ConfigEntry { key, value }) = settings.iter().find(|entry| !is_valid(entry)) else {
        return Ok(());
    };
    let reason = format!(
        "'{}={}': expected mailto, mailnotification or notification-mode with a value as in 'vzdump --help'",
        excerpt(key),
        excerpt(value)
    );
    Err(Error::InvalidField { field: "notification", reason })
}

/// The log line for a setting that has no effect; `None` if it asks for what happens anyway.
fn check_hint(ConfigEntry { key, value }: &ConfigEntry) -> Result<Option<String>, Error> {
    let is_hint = NOTIFICATION_KEYS.contains(&key.as_str())
        || JOBS.keys.rows.iter().any(|row| row.support == Support::Ignored && row.has_name(key));
    let Some(row) = JOBS.keys.row(key, value).filter(|_| is_hint) else {
        let reason = format!("'{}' is not supported in a one-time job", excerpt(key));
        return Err(Error::InvalidField { field: "hints", reason });
    };
    Ok((row.support == Support::Ignored).then(|| format!("'{key}' is ignored: {}", row.note)))
}
