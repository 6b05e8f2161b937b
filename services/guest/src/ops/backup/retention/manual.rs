//! `pvesm prune-backups`: applies a policy to the archives on a storage, without a new backup.

use std::path::Path;

use guest_core::archive::{Name, Retention, name::Timestamp};
use guestd_volumes::{Vault, content::vault::Stored};
use jiff::{civil::DateTime, tz::TimeZone};
use quorate_proto::guest::v1::{GuestType, MarkedArchive, PruneMark, PruneOptions};
use quorate_storage::content::is_protected;
use quorate_types::Vmid;

use super::{
    Identity, Since, delete, is_unmarked, own_archives, recorded_creation, repository, superfluous,
    wall_clock,
};
use crate::{
    checks::{access::Access, earlier_guests::administers},
    error::Error,
    guests::Guests,
    ops::{
        backup::{
            archives::{DUMP, names, parse_retention},
            earlier_guests,
        },
        kind_of,
    },
};

/// Marks the selected archives and, unless this is a dry run, deletes those that are marked for it.
pub(crate) async fn prune(
    guests: &Guests,
    options: PruneOptions,
    access: Access,
    is_dry_run: bool,
) -> Result<Vec<MarkedArchive>, Error> {
    let storage = guests.storages.backup_storage(&options.storage).await?;
    let requested = Some(&options.prune_backups).filter(|policy| !policy.is_empty());
    let keep =
        parse_retention(requested.or(storage.entry.settings.get("prune-backups")).ok_or_else(|| {
            let reason = format!(
                "storage '{}' has no retention policy; give one, such as keep-last=3",
                options.storage
            );
            Error::invalid("prune_backups", reason)
        })?)?;
    let is_selected = |name: &Name| {
        [0, name.vmid.get()].contains(&options.vmid)
            && (options.r#type == 0
                || options.r#type() != GuestType::Unspecified && kind_of(options.r#type()) == name.kind)
    };
    if let Some(vault) = guests.storages.vault(&options.storage).await? {
        let only = Vmid::try_from(options.vmid).ok();
        let mut backups = earlier_guests::list_stored(guests, access, &vault, only).await?;
        backups.retain(|(stored, _)| is_selected(&stored.name));
        let backups = Vec::from_iter(backups.into_iter().map(|(stored, _)| stored));
        return prune_repositories(&vault, &backups, &keep, is_dry_run).await;
    }
    let directory = storage.directory()?.join(DUMP);
    let listed = directory.clone();
    let mut selected = storage.io_as(move || names(&listed)).await?;
    selected.retain(is_selected);
    if !administers(guests, access, &options.storage).await? {
        let id = |name: &Name| format!("{}:backup/{name}", options.storage);
        let earlier =
            earlier_guests::archives(guests, &options.storage, selected.iter().map(id).collect()).await?;
        selected.retain(|name| !earlier.contains(&id(name)));
    }
    selected.sort_by_key(|name| (name.vmid, name.kind, name.begun, name.compression.ending()));
    let groups = selected.chunk_by(|a, b| (a.vmid, a.kind) == (b.vmid, b.kind)).map(<[Name]>::to_vec);
    let groups: Vec<Vec<Name>> = groups.collect();
    let mut marked = Vec::new();
    for group in groups {
        let created = recorded_creation(guests, group[0].vmid).await?;
        let (read, keep) = (directory.clone(), keep.clone());
        for (name, mark) in storage.io(move || Ok(mark(&read, group, created, &keep))).await? {
            if quorate_task::cancellation().is_cancelled() {
                return Err(quorate_task::cancelled().into());
            }
            if mark == PruneMark::Remove && !is_dry_run {
                let directory = directory.clone();
                storage.io_as(move || delete(&directory, name)).await?;
                quorate_task::log(format!("pruned old archive '{name}'"));
            }
            marked.push(describe(&options.storage, name, mark));
        }
    }
    Ok(marked)
}

/// The same for backups that are sorted by repository and time. The policy applies to each repository.
async fn prune_repositories(
    vault: &Vault,
    backups: &[Stored],
    keep: &Retention,
    is_dry_run: bool,
) -> Result<Vec<MarkedArchive>, Error> {
    let (mut marked, now) = (Vec::new(), quorate_daemon::clock::now().cast_signed());
    let groups: Vec<&[Stored]> = backups.chunk_by(|a, b| a.repository() == b.repository()).collect();
    for group in groups {
        if quorate_task::cancellation().is_cancelled() {
            return Err(quorate_task::cancelled().into());
        }
        let marks = repository::mark(group, group.iter().rfind(|one| one.backup.time <= now), keep);
        let mut removed = Vec::new();
        for (one, mark) in group.iter().zip(marks) {
            removed.extend((mark == PruneMark::Remove && !is_dry_run).then_some(one));
            marked.push(describe(vault.name(), one.name, mark));
        }
        vault.delete(&removed).await?;
        removed.iter().for_each(|one| quorate_task::log(format!("pruned old backup '{}'", one.name)));
    }
    Ok(marked)
}

/// Decides on the archives of one VMID, sorted by time. The newest readable one identifies the guest.
fn mark(
    directory: &Path,
    names: Vec<Name>,
    created: Option<Timestamp>,
    keep: &Retention,
) -> Vec<(Name, PruneMark)> {
    let now = wall_clock(&jiff::ZonedDateTime::now());
    let newest = names.iter().copied().rfind(|name| {
        name.begun <= now && is_unmarked(directory, *name) && Identity::read(directory, *name).is_some()
    });
    // Without a creation time, an older archive must evidently be of the same guest.
    let since = |newest: Name| created.map_or(Since::FirstBackup(newest.begun), Since::Creation);
    let own = newest
        .map(|newest| own_archives(directory, names.clone(), newest, since(newest)).0)
        .unwrap_or_default();
    let removed = superfluous(&own, keep);
    let mark = |name: Name| match name {
        _ if is_protected(&directory.join(name.to_string())) => PruneMark::Protected,
        _ if removed.contains(&name) => PruneMark::Remove,
        _ if own.contains(&name) => PruneMark::Keep,
        _ => PruneMark::Skipped,
    };
    names.into_iter().map(|name| (name, mark(name))).collect()
}

fn describe(storage: &str, name: Name, mark: PruneMark) -> MarkedArchive {
    let Timestamp { year, month, day, hour, minute, second } = name.begun;
    let [month, day, hour, minute, second] = [month, day, hour, minute, second].map(u8::cast_signed);
    let begun = DateTime::new(year.cast_signed(), month, day, hour, minute, second, 0);
    let begun = begun.and_then(|time| TimeZone::system().to_timestamp(time));
    MarkedArchive {
        volume_id: format!("{storage}:backup/{name}"),
        vmid: name.vmid.get(),
        r#type: guestd_registry::rpc::guest_type(name.kind).into(),
        start_seconds: begun.map_or(0, |time| time.as_second()),
        mark: mark.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{super::tests::write_archive, *};
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_user_does_not_prune_the_archives_of_a_destroyed_guest() {
        let configd = FakeStore::default();
        configd.put("user.cfg", "user:al@pve:1:0::::::\nacl:1:/:al@pve:PVEDatastoreUser:\n");
        let (_root, guests) = guests("hp1", &configd);
        let dump = guests.storages.backup_storage("local").await.unwrap().prepare(DUMP).await.unwrap();
        write_archive(&dump.join("vzdump-qemu-100-2001_01_01-00_00_00.vma"), "memory: 16\n");
        for (access, expected) in [(Access::Session, 0), (Access::Full, 1)] {
            let (storage, prune_backups) = ("local".to_owned(), "keep-last=1".to_owned());
            let options = PruneOptions { storage, prune_backups, ..PruneOptions::default() };
            let marked = quorate_task::as_user("al@pve".to_owned(), prune(&guests, options, access, true));
            assert_eq!(marked.await.unwrap().len(), expected);
        }
    }

    #[test]
    fn without_a_creation_time_a_namesake_with_another_mac_address_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let names = [1, 2].map(|number| {
            let name = format!("vzdump-qemu-100-200{number}_01_01-00_00_00.vma");
            write_archive(
                &dir.path().join(&name),
                &format!("name: web\nnet0: virtio=BC:24:11:00:00:0{number}\n"),
            );
            name.parse::<Name>().unwrap()
        });
        let marked = mark(dir.path(), names.to_vec(), None, &"keep-last=1".parse().unwrap());
        assert_eq!(marked, [(names[0], PruneMark::Skipped), (names[1], PruneMark::Keep)]);
    }

    #[test]
    fn an_archive_that_is_damaged_foreign_or_from_the_future_displaces_none() {
        use PruneMark::{Keep, Protected, Remove, Skipped};
        let dir = tempfile::tempdir().unwrap();
        let text = |year: u16| format!("vzdump-qemu-100-{year}_01_01-00_00_00.vma");
        let names = [2001, 2002, 2003, 2004, 2005, 9000].map(|year| {
            write_archive(&dir.path().join(text(year)), &format!("smbios1: uuid={}\n", year.min(2002)));
            text(year).parse::<Name>().unwrap()
        });
        fs::write(dir.path().join(text(2002) + ".protected"), "").unwrap();
        fs::write(dir.path().join(text(2005)), "").unwrap();
        let marked = mark(dir.path(), names.to_vec(), None, &"keep-last=1".parse().unwrap());
        let marks = Vec::from_iter(marked.into_iter().map(|(_, mark)| mark));
        assert_eq!(marks, [Skipped, Protected, Remove, Keep, Skipped, Skipped]);
    }
}
