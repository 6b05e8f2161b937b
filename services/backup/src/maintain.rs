//! The upkeep of a repository by stock restic: forget, prune, check, copy, and the repair of its index.

use backup_format::index::Index;
use quorate_backup::{
    ErrorKind,
    operation::{Check, CopyTo, Forget, PROTECTED},
};

use crate::{
    Result, audit,
    gateway::{Access, Gateway, View},
    lock::{Lock, Mode},
    repository::{PACK_REMEDY, Repository},
    restic::{Restic, cause},
    storage::{History, Storage, Stored},
};

/// Takes a shared lock, and then loads the blobs that may be reused.
///
/// If the index lists lost packs, it is rebuilt: restic would trust it, and could prefer a lost copy to the new one.
pub(crate) fn lock_to_write(repository: &Repository) -> Result<(Lock, Index)> {
    let lock = Lock::acquire(repository, Mode::Shared)?;
    let (index, faults) = repository.index_to_write()?;
    let Some(first) = faults.first() else { return Ok((lock, index)) };
    repository
        .job
        .warn_of_damage(first, &format!(" ({} such files); their data is backed up again", faults.len()));
    drop((lock, index));
    if let Err(error) =
        Lock::acquire(repository, Mode::Exclusive).and_then(|lock| rebuild_index(repository, &lock))
    {
        repository.job.check()?;
        repository.job.warn(format!("{error}; run 'restic repair index' where the repository is stored"));
    }
    let lock = Lock::acquire(repository, Mode::Shared)?;
    Ok((lock, repository.index_to_write()?.0))
}

/// Fails if restic would refer to lost data, as it does unless the index could be rebuilt.
pub(crate) fn require_sound_index(repository: &Repository) -> Result<()> {
    match repository.index_to_write()?.1.first() {
        None => Ok(()),
        Some(fault) => Err(ErrorKind::Damaged
            .error(format!("{fault}; run 'restic repair index' where the repository is stored"))),
    }
}

fn rebuild_index(repository: &Repository, lock: &Lock) -> Result<()> {
    let gateway = Gateway::start(repository, Access::Remove(lock), View::Real)?;
    let (job, purpose) = (&repository.job, format!("rebuild the index of {repository}"));
    // restic 0.16 has renamed the command.
    let has_repair = Restic::new(&gateway, &[], &["repair", "index", "--help"]).output(job)?.status.success();
    Restic::new(&gateway, &[], if has_repair { &["repair", "index"] } else { &["rebuild-index"] })
        .run(job, &purpose)
        .map(drop)
}

pub(crate) fn forget(storage: &Storage, forget: &Forget) -> Result<()> {
    let repository = &storage.repository(&forget.repository)?;
    let lock = Lock::acquire(repository, Mode::Exclusive)?;
    let History { snapshots, faults } = storage.history(repository)?;
    // The unreadable snapshot may be the revision that protects a backup.
    if let Some(fault) = faults.first() {
        return Err(ErrorKind::Damaged.error(format!("{fault}; no backup is removed while that file exists")));
    }
    let snapshots = select(repository, snapshots, &forget.ids)?;
    // The caller's listing is older than the lock, and a backup may have been protected since.
    let current = History { snapshots: snapshots.clone(), faults: Vec::new() }.current();
    let is_protected =
        |stored: &&Stored| stored.snapshot.labels.get(PROTECTED).is_some_and(|value| !value.is_empty());
    if let Some(stored) = current.iter().find(is_protected) {
        let message =
            format!("snapshot {} of {repository} is protected, so no backup was removed", stored.id);
        return Err(ErrorKind::Denied.error(message));
    }
    let gateway = Gateway::start(repository, Access::Remove(&lock), View::Real)?;
    if !snapshots.is_empty() {
        let restic = Restic::new(&gateway, &[], &["forget", "--quiet"])
            .args(snapshots.iter().map(|it| it.id.to_string()));
        restic.run(storage.job(), &format!("remove backups from {repository}"))?;
        // restic only warns about a snapshot that it cannot read.
        if let Some(left) = storage
            .history(repository)?
            .snapshots
            .iter()
            .find(|it| snapshots.iter().any(|gone| gone.id == it.id))
        {
            let message =
                format!("restic has not removed {}/snapshots/{}; remove that file", repository.name, left.id);
            return Err(ErrorKind::Damaged.error(message));
        }
    }
    if forget.prune {
        match prune(repository, &gateway) {
            // The backups are gone, and a later prune frees their space.
            Err(error) if error.kind == ErrorKind::Damaged => storage.job().warn(format!(
                "{error}; no space is freed until the damaged packs, and the backups that need them, are removed"
            )),
            result => result?,
        }
    }
    Ok(())
}

fn prune(repository: &Repository, gateway: &Gateway) -> Result<()> {
    // restic keeps any one copy of a blob without reading it, and could delete the only intact one.
    let overlapping = repository.index_to_write()?.0.overlapping_packs();
    if !audit::damaged_packs(repository, overlapping, None)?.is_empty() {
        return Err(ErrorKind::Damaged.error(format!("cannot prune {repository}: it has a damaged pack")));
    }
    Restic::new(gateway, &[], &["prune", "--quiet"])
        .run(&repository.job, &format!("prune {repository}"))
        .map(drop)
}

pub(crate) fn check(storage: &Storage, check: &Check) -> Result<()> {
    let repository = &storage.repository(&check.repository)?;
    // restic's own exclusive lock would keep backups and restores waiting for hours.
    let _lock = Lock::acquire_to_read(repository)?;
    let gateway = Gateway::start(repository, Access::Read, View::Real)?;
    let restic = Restic::new(&gateway, &[], &["check", "--quiet"])
        .args(check.read_data.then(|| "--read-data".to_owned()));
    let output = restic.output(storage.job())?;
    match output.status.code() {
        Some(0) => Ok(()),
        Some(1) => {
            Err(ErrorKind::Damaged
                .error(format!("{repository} is damaged ({}); {PACK_REMEDY}", cause(&output))))
        }
        _ => Err(ErrorKind::Host.error(format!("cannot check {repository}: {}", cause(&output)))),
    }
}

pub(crate) fn copy(storage: &Storage, copy: &CopyTo) -> Result<()> {
    let source = &storage.repository(&copy.repository)?;
    let other = Storage::open(&copy.destination, storage.job(), false)?;
    let destination = &other.repository_to_write(&copy.repository)?;
    let (lock, _) = lock_to_write(destination)?;
    let _source_lock = Lock::acquire_to_read(source)?;
    let all = storage.history(source)?.current();
    let wanted = match &copy.ids {
        Some(ids) => select(source, all, ids)?,
        None => all,
    };
    let missing = || -> Result<Vec<String>> {
        let present = other.history(destination)?.current();
        let is_present = |Stored { snapshot, .. }: &&Stored| {
            let mut present = present.iter().map(|stored| &stored.snapshot);
            present.any(|it| {
                (it.time, it.tree) == (snapshot.time, snapshot.tree) && it.revision >= snapshot.revision
            })
        };
        Ok(wanted.iter().filter(|stored| !is_present(stored)).map(|stored| stored.id.to_string()).collect())
    };
    let (ids, purpose) = (missing()?, format!("copy {source} to {}", destination.place));
    if ids.is_empty() {
        return Ok(());
    }
    require_sound_index(destination)?;
    let from = Gateway::start(source, Access::Read, View::Real)?;
    let to = Gateway::start(destination, Access::Append(&lock), View::Real)?;
    Restic::new(&to, &[], &["copy", "--quiet"]).source(&from).args(ids).run(storage.job(), &purpose)?;
    // restic only warns about a snapshot that it cannot read.
    match missing()?.first() {
        None => Ok(()),
        Some(id) => {
            Err(ErrorKind::Damaged
                .error(format!("cannot {purpose}: restic has skipped the snapshot {id:.8}")))
        }
    }
}

/// The snapshots of these backups, each of which must exist.
fn select(repository: &Repository, mut snapshots: Vec<Stored>, ids: &[String]) -> Result<Vec<Stored>> {
    snapshots.retain(|stored| ids.contains(&stored.snapshot.backup_id()));
    let found: Vec<String> = snapshots.iter().map(|stored| stored.snapshot.backup_id()).collect();
    ids.iter().find(|id| !found.contains(id)).map_or(Ok(snapshots), |id| Err(repository.no_backup(id)))
}
