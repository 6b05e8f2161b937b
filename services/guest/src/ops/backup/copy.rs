//! `copy-to`: copies a guest's new backup to a second `restic` storage, and applies that storage's retention.

use guest_core::archive::Name;
use guestd_backup::checks;
use guestd_registry::task::ProgressSink;
use guestd_volumes::Vault;
use quorate_backup::{Backup, ErrorKind, operation::CopyTo};
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    jobs::COPY_TO,
    settings::excerpt,
    storage::{StorageConfig, StorageKind},
};

use super::{archives::parse_retention, retention};
use crate::{error::Error, guests::Guests};

/// Fails unless a backup can be copied between these two storages.
pub(crate) fn check_storages(storages: &StorageConfig, names: [&str; 2]) -> Result<(), Error> {
    let place = |name: &str| {
        let entry = storages.get(name).filter(|entry| entry.kind() == StorageKind::Restic);
        let reason = || format!("expected two storages of the type restic, but '{}' is none", excerpt(name));
        let entry = entry.ok_or_else(|| Error::invalid(COPY_TO, reason()))?;
        Ok::<_, Error>(entry.settings.get("repository").map(|place| place.trim_end_matches('/').to_owned()))
    };
    // The second storage's retention would prune the only backups.
    if place(names[0])? == place(names[1])? {
        return Err(Error::invalid(COPY_TO, "both storages have the same repository; choose another one"));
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
    check_storages(&guests.storages.storage_config().await?, [first.name(), second])?;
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
    let mut ids = Vec::from_iter(missed.into_iter().map(|one| one.backup.reference.id));
    ids.push(backup.reference.id.clone());
    let mut damage = None;
    for id in ids {
        let is_new = id == backup.reference.id;
        let request = CopyTo {
            repository: repository.clone(),
            ids: Some(vec![id]),
            destination: second.target.clone(),
        };
        match second.storage.watch(Box::pin(first.request(request))).await?? {
            // An old backup that is damaged or has just been deleted must not keep the later ones from being copied.
            Err(error) if !is_new && error.kind == ErrorKind::NotFound => {}
            Err(error) if !is_new && error.kind == ErrorKind::Damaged => damage = Some(error),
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
