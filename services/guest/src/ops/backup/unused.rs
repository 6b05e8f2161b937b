//! The detached volumes that an archive holds.
//!
//! An `unusedN` line may name a volume that is gone or unreadable. That causes a warning, because a failure would also leave the
//! guest's other volumes without a backup.

use guestd_registry::task::ProgressSink;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    VmConfig,
    references::{self, Disk, Reference, Section},
};
use quorate_types::Vmid;

use crate::{error::Error, guests::Guests};

/// The guest's own unused volumes that `backup=0` does not exclude, and that no other line or guest has attached.
pub(super) async fn find(
    guests: &Guests,
    progress: &ProgressSink,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<Vec<Disk>, Error> {
    let mut config = config.clone();
    references::drop_stale_unused(&mut config);
    let mut unused = references::active(&config);
    unused.retain(|one| one.section == Section::Current && references::is_unused_key(&one.key));
    if unused.is_empty() {
        return Ok(Vec::new());
    }
    let (users, mut disks) = (guests.volumes.volume_users().await?, Vec::new());
    for one in &unused {
        let Reference { key, is_backed_up, .. } = one;
        let Some(volume) = one.volume().filter(|volume| *is_backed_up && volume.owner() == Some(vmid)) else {
            progress.log(format!("{one} is not included in the archive"));
            continue;
        };
        let disk = Disk { key: key.clone(), volume: volume.clone(), is_backed_up: true };
        match users.check(volume, Some(vmid)) {
            Ok(()) => disks.push(disk),
            Err(error) => warn_omitted(progress, &disk, &error.into()),
        }
    }
    Ok(disks)
}

/// Reports an unused volume that should be in the archive and cannot be read.
pub(super) fn warn_omitted(progress: &ProgressSink, Disk { key, volume, .. }: &Disk, error: &Error) {
    progress.warn(&format!(
        "{key} ({volume}) is not included in the archive: {}; correct that, or exclude it by setting {key} to \
         {volume},backup=0",
        chain(error)
    ));
}
