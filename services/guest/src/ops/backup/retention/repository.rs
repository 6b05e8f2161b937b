//! Applies a retention policy to the backups on a `restic` storage. The policy is that of archives, and restic only deletes.

use guest_core::archive::{Name, Retention};
use guestd_registry::task::ProgressSink;
use guestd_volumes::{Vault, content::vault::Stored};
use quorate_backup::ErrorKind;
use quorate_formats::guest::VmConfig;
use quorate_proto::guest::v1::PruneMark;

use super::Identity;
use crate::{
    error::Error,
    ops::backup::repository::{BY_DEFAULTS, GUEST},
};

fn identity(stored: &Stored) -> Identity {
    let text = stored.backup.labels.get(GUEST).map_or("", String::as_str);
    Identity::of(&VmConfig::parse(text.as_bytes()).unwrap_or_default(), stored.name.vmid)
}

/// Decides on the backups of one repository. Those that are later than `newest`, which a wrong clock causes, or that are evidently
/// of another guest, are neither counted nor removed.
pub(super) fn mark(backups: &[Stored], newest: Option<&Stored>, keep: &Retention) -> Vec<PruneMark> {
    let is_own = |one: &Stored| {
        newest.is_some_and(|newest| {
            one.backup.time <= newest.backup.time && !identity(one).contradicts(&identity(newest), true)
        })
    };
    let mut marks = Vec::from_iter(backups.iter().map(|one| match one.is_protected() {
        true => PruneMark::Protected,
        false if is_own(one) => PruneMark::Keep,
        false => PruneMark::Skipped,
    }));
    // A name has the local time of its node, which can repeat. No backup may count as later than the newest.
    let begun = |index: &usize| newest.map(|newest| backups[*index].name.begun.min(newest.name.begun));
    let counted = Vec::from_iter((0..backups.len()).rev().filter(|index| marks[*index] == PruneMark::Keep));
    for position in keep.superfluous(&Vec::from_iter(counted.iter().filter_map(begun))) {
        marks[counted[position]] = PruneMark::Remove;
    }
    marks
}

/// Applies the policy after the backup `new` in `repository`.
pub(crate) async fn apply(
    vault: &Vault,
    progress: &ProgressSink,
    (repository, new): (&str, Name),
    (keep, is_from_defaults): (Option<Retention>, bool),
) -> Result<(), Error> {
    let Some(keep) = keep else { return Ok(()) };
    let (mut backups, faults) = vault.survey_repositories(repository.to_owned()).await?;
    // An unreadable snapshot may be the one that protects a backup.
    if let Some(fault) = faults.first() {
        progress.warn(&format!("no backup is pruned until this is corrected: {fault}"));
        return Ok(());
    }
    backups.retain(|one| one.repository() == repository);
    let marks = mark(&backups, backups.iter().find(|one| one.name == new), &keep);
    let marked =
        backups.iter().zip(&marks).filter(|(one, mark)| **mark == PruneMark::Remove && one.name != new);
    let (removed, exempt): (Vec<&Stored>, Vec<&Stored>) = marked
        .map(|(one, _)| one)
        .partition(|one| !is_from_defaults || one.backup.labels.contains_key(BY_DEFAULTS));
    let skipped = marks.iter().filter(|mark| **mark == PruneMark::Skipped).count();
    for (count, which) in [
        (exempt.len(), "were made without /etc/vzdump.conf"),
        (skipped, "have a later time or may be of another guest"),
    ] {
        if count > 0 {
            progress.log(format!(
                "backups that {which} are not pruned: {count}; delete them if you do not need them"
            ));
        }
    }
    match vault.try_delete(&removed).await? {
        // A long restore holds the lock, and the next backup prunes these too.
        Err(error) if error.kind == ErrorKind::Locked => {
            progress.warn(&format!("no backup is pruned this time: {error}"));
            return Ok(());
        }
        deleted => deleted.map_err(|error| vault.failed(error))?,
    }
    removed.iter().for_each(|one| progress.log(format!("pruned old backup '{}'", one.name)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use guestd_volumes::content::vault::PROTECTED;
    use quorate_backup::{Backup, BackupRef};

    use super::*;

    fn stored(time: i64, hour: u8, labels: &[(&str, &str)]) -> Stored {
        let backup = Backup {
            reference: BackupRef { repository: "qemu-100-1".to_owned(), id: String::new() },
            snapshot: String::new(),
            time,
            labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            disks: Vec::new(),
            bytes: 0,
        };
        Stored { name: format!("vzdump-qemu-100-2027_01_01-{hour:02}_00_00.vma").parse().unwrap(), backup }
    }

    #[test]
    fn a_backup_that_is_protected_foreign_or_from_the_future_displaces_none() {
        use PruneMark::{Keep, Protected, Remove, Skipped};
        let own = (GUEST, "name: web\nsmbios1: uuid=1\n");
        let backups = [
            stored(1, 1, &[(GUEST, "name: db\nsmbios1: uuid=2\n")]),
            stored(2, 2, &[own]),
            stored(3, 3, &[own, (PROTECTED, "1")]),
            // The clock of its node was in another time zone.
            stored(4, 9, &[own]),
            stored(5, 5, &[own]),
            stored(6, 6, &[own]),
        ];
        let marks = mark(&backups, Some(&backups[4]), &"keep-last=1".parse().unwrap());
        assert_eq!(marks, [Skipped, Remove, Protected, Remove, Keep, Skipped]);
    }
}
