//! `copy-to`: copies a guest's new backup to a second `restic` storage, and applies that storage's retention.

use guest_core::archive::Name;
use guestd_backup::checks;
use guestd_registry::task::ProgressSink;
use guestd_volumes::Vault;
use quorate_backup::{Backup, ErrorKind, operation::CopyTo};
use quorate_daemon::telemetry::chain;
use quorate_formats::{jobs::COPY_TO, storage::StorageKind};

use super::{archives::parse_retention, retention};
use crate::{error::Error, guests::Guests};

/// Fails unless both storages of a backup that is to be copied have the type `restic`.
pub(crate) async fn check_storages(guests: &Guests, names: [&str; 2]) -> Result<(), Error> {
    for name in names {
        if guests.storages.storage_entry(name).await?.kind() != StorageKind::Restic {
            let reason = format!("both storages must have the type restic, which '{name}' does not");
            return Err(Error::invalid(COPY_TO, reason));
        }
    }
    Ok(())
}

/// Copies a backup, and the earlier ones that the second storage has missed. A failure is a warning and a finding, because the
/// backup itself is complete. Returns the second storage after a success.
pub(super) async fn run(
    guests: &Guests,
    progress: &ProgressSink,
    (first, second): (&Vault, &str),
    (backup, name): (&Backup, Name),
) -> Option<Vault> {
    let copied = copy(guests, progress, (first, second), (backup, name)).await;
    let fault = copied.as_ref().err().map(|error| chain(error));
    if let Some(fault) = &fault {
        progress
            .warn(&format!("the backup is stored, but its copy to storage '{second}' has failed: {fault}"));
    }
    checks::note_copy(guests, second, name.vmid, fault.as_deref()).await;
    copied.ok()
}

async fn copy(
    guests: &Guests,
    progress: &ProgressSink,
    (first, second): (&Vault, &str),
    (backup, name): (&Backup, Name),
) -> Result<Vault, Error> {
    let (second, repository) = (checks::vault(guests, second).await?, &backup.reference.repository);
    let keep =
        second.storage.entry.settings.get("prune-backups").map(|text| parse_retention(text)).transpose()?;
    second.connect().await?;
    // An older backup may have been pruned there, and must not come back.
    let present = second.survey_repositories(repository.clone()).await?.0;
    let newest = present.iter().map(|one| one.backup.time).filter(|time| *time < backup.time).max();
    let mut missed = first.survey_repositories(repository.clone()).await?.0;
    missed
        .retain(|one| one.backup.time < backup.time && newest.is_none_or(|newest| newest < one.backup.time));
    let missed = Vec::from_iter(missed.into_iter().map(|one| one.backup.reference.id));
    let mut damage = None;
    for (ids, is_new) in [(missed, false), (vec![backup.reference.id.clone()], true)] {
        if ids.is_empty() {
            continue;
        }
        let request =
            CopyTo { repository: repository.clone(), ids: Some(ids), destination: second.target.clone() };
        match second.storage.watch(Box::pin(first.request(request))).await?? {
            // A damaged old backup must not keep every later one from being copied.
            Err(error) if !is_new && matches!(error.kind, ErrorKind::Damaged | ErrorKind::Host) => {
                damage = Some(error)
            }
            copied => copied.map_err(|error| second.failed(error))?,
        }
    }
    progress.log(format!("the backup is copied to '{}'", second.volume_id(name)));
    retention::repository::apply(&second, progress, (repository, name), (keep, false)).await?;
    match damage {
        Some(error) => Err(second.failed(error).into()),
        None => Ok(second),
    }
}
