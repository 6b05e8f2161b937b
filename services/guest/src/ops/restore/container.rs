//! `pct restore`: new volumes, filled from a backup.
//!
//! A container that is replaced keeps its volumes until the whole archive has been extracted. Then only those that the archive
//! replaces are deleted; the others stay as `unusedN`.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
    sync::Arc,
};

use guest_core::container::{IdMap, copy};
use guestd_container::{
    stage::{self, Located},
    volumes,
};
use quorate_client::Priority;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        container::{Mount, Source},
        keys::KeyError,
        references,
    },
    syntax::property::Properties,
};
use quorate_proto::guest::v1::RestoreContainerRequest;
use quorate_types::{GuestKind, Vmid};

use super::vm::{archive_trust, find};
use crate::{
    checks::{access::Access, bridges},
    engine::Reservation,
    error::{Error, VolumeError},
    ops::{
        backup::{
            compression::Decompressor,
            tar::{self, Terminated},
            vma_writer::{CopyError, Throttle},
        },
        configure::container::{bytes_of, renew_mac_addresses},
        create::container::apply_container_entries,
        power::life_cycle::{self, StartOptions},
    },
    registry::Guests,
    task::Task,
};

/// How much of an archive is searched for the configuration and the firewall file, which come first.
const HEAD_BYTES: u64 = 4 << 20;
/// The storage of last resort.
const DEFAULT_STORAGE: &str = "local";

/// Restores a container.
pub(crate) async fn restore_container(
    guests: &Arc<Guests>,
    task: &Task,
    request: &RestoreContainerRequest,
    access: Access,
) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    access.check_restore(GuestKind::Container, vmid, &request.archive, &request.entries)?;
    let trust = archive_trust(guests, vmid, request.force, request.trust_archive, access).await?;
    access.check_vmid(guests, vmid).await?;
    let path = find(guests, &request.archive).await?;
    let (place, file) = (guests.storages.place_of(&path).await, path.clone());
    let head = place.io(move || Ok(read_head(File::open(&file).map_err(VolumeError::file(file))?))).await?;
    let (text, rules) =
        head.map_err(|error| Error::Archive { path: path.clone(), source: CopyError::Archive(error) })?;
    let (mut config, remarks) = copy::from_archive(&text, &trust)
        .map_err(|source| Error::ConfigSyntax { vmid: vmid.get(), source })?;
    bridges::check_archived(guests, access, &config, &request.entries).await?;
    remarks.into_iter().for_each(|remark| task.progress.log(remark));
    if request.unique {
        renew_mac_addresses(guests, vmid, &mut config).await?;
    }
    apply_container_entries(guests, &mut config, &request.entries).await?;
    if !config.flag("unprivileged") {
        task.progress.log("the container is privileged: its root user is root on the host");
    }
    let restored = async {
        let reservation =
            Reservation::new(guests, &task.operation, GuestKind::Container, request.force, &request.pool)
                .await?;
        let located = allocate_restored(guests, task, &reservation, request, &mut config).await?;
        // Now that its volumes are its own, and before anything is extracted.
        access.check_container_clone(vmid, &config)?;
        let replaced = match &reservation.old {
            Some(old) => retire_volumes(guests, task, vmid, old, &mut config).await?,
            None => Vec::new(),
        };
        place.watch(extract_backup(guests, task, vmid, &path, &config, &located)).await??;
        reservation.with_rules((!rules.is_empty()).then_some(rules)).commit(&config, &replaced).await
    };
    task.run(restored).await?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    guests.cluster_log(Priority::Info, format!("guest {vmid} was restored from {name}")).await;
    if request.start { life_cycle::start(guests, vmid, StartOptions::default()).await } else { Ok(()) }
}

/// Gives each archived line, and each requested `STORAGE:SIZE`, an empty volume. Returns them in the order of mounting.
async fn allocate_restored(
    guests: &Guests,
    task: &Task,
    reservation: &Reservation<'_>,
    request: &RestoreContainerRequest,
    config: &mut VmConfig,
) -> Result<Vec<Located>, Error> {
    let (vmid, mut located) = (reservation.vmid, Vec::new());
    let ids = IdMap::of(config).map_err(Error::setting(vmid))?;
    for (key, line) in config.entries().into_iter().filter(|(key, _)| Mount::is_key(key)) {
        let (mount, storage, bytes) = if request.entries.iter().any(|entry| entry.key == key) {
            let mount = Mount::parse(&key, &line)?;
            let Source::New { storage, size } = mount.source.clone() else { continue };
            (mount, storage, bytes_of(size))
        } else if Mount::parse(&key, &line).is_ok_and(|mount| mount.is_of_host()) {
            continue;
        } else {
            let (mount, former, bytes) = archived_mount(&key, &line).map_err(Error::setting(vmid))?;
            (mount, restore_storage(guests, &request.storage, former).await, bytes)
        };
        let new = reservation.allocate(config, &mount, &storage, bytes).await?;
        task.progress.log(format!("{key}: {bytes} bytes to {}", new.path.display()));
        volumes::format(&new, &ids).await?;
        located.push(new);
    }
    Mount::all(config).map_err(Error::setting(vmid))?;
    located.sort_by(|a, b| a.mount.target.cmp(&b.mount.target));
    Ok(located)
}

/// The requested storage; else the original one, unless storage.cfg lacks it. If it is offline, the restore fails later.
async fn restore_storage(guests: &Guests, requested: &str, former: String) -> String {
    if !requested.is_empty() {
        return requested.to_owned();
    }
    match guests.storages.check_content(&former, GuestKind::Container).await {
        Err(VolumeError::StorageUnknown(_)) => DEFAULT_STORAGE.to_owned(),
        _ => former,
    }
}

/// Returns the old container's volumes that the archive replaces, and adds the others to `config` as unused.
async fn retire_volumes(
    guests: &Guests,
    task: &Task,
    vmid: Vmid,
    old: &VmConfig,
    config: &mut VmConfig,
) -> Result<Vec<VolumeId>, Error> {
    let mut replaced = Vec::new();
    for new in Mount::all(config).map_err(Error::setting(vmid))?.iter().filter(|new| new.is_backed_up) {
        let former = old.get(&new.key).and_then(|line| Mount::parse(&new.key, line).ok());
        let former = former.filter(|former| former.is_backed_up && former.target == new.target);
        if let Some(volume) = former.as_ref().and_then(Mount::volume).filter(|one| one.owner() == Some(vmid))
            // The loss of a storage is a reason to restore, and must not prevent it.
            && guests.storages.storage(volume.storage()).await.is_ok()
        {
            replaced.push(volume.clone());
        }
    }
    guests.volumes.check_removable(vmid, &replaced).await?;
    let mut others = references::all(old);
    others.retain(|one| one.volume().is_none_or(|volume| !replaced.contains(volume)));
    for (key, volume) in references::keep_as_unused(config, &others) {
        task.progress.log(format!("{volume} is not replaced and is kept as {key}"));
    }
    Ok(replaced)
}

async fn extract_backup(
    guests: &Guests,
    task: &Task,
    vmid: Vmid,
    path: &Path,
    config: &VmConfig,
    located: &[Located],
) -> Result<(), Error> {
    let ids = IdMap::of(config).map_err(Error::setting(vmid))?;
    let path = path.to_owned();
    let mut throttle = Throttle::new(task.cancelled.clone(), task.counters.clone(), 0);
    let extract = move |stage: &stage::Stage| {
        let file = File::open(&path).map_err(Error::file(&path))?;
        let extracted = Decompressor::new(file).map_err(CopyError::Archive).and_then(|mut archive| {
            let mut members = Terminated::new(&mut archive);
            tar::extract(stage, &mut members, None, &mut throttle)?;
            // The decompressor verifies its checksum at the end.
            io::copy(&mut members, &mut io::sink()).map_err(CopyError::Archive)?;
            archive.finish().map_err(CopyError::Archive)
        });
        extracted.map_err(|source| match source {
            CopyError::Cancelled => Error::Cancelled(vmid.get()),
            source => Error::Archive { path, source },
        })
    };
    stage::with_mounted(&guests.storages, vmid, located, ids, extract).await
}

/// An archived line, whose volume may be of any storage type, with that volume's storage and size.
fn archived_mount(key: &str, line: &str) -> Result<(Mount, String, u64), KeyError> {
    let mut options = Properties::parse(line, Some("volume")).map_err(|why| KeyError::new(key, why))?;
    let volume = options.take("volume").unwrap_or_default();
    // It described the old volume.
    options.take("shared");
    let mount = Mount::parse(key, &options.print_after(format_args!("{DEFAULT_STORAGE}:1")))?;
    let bytes =
        mount.size().filter(|bytes| *bytes > 0).and_then(|bytes| bytes.checked_next_multiple_of(1 << 20));
    let bytes = bytes.ok_or_else(|| {
        KeyError::new(key, format!("the archive has no size for it; pass --{key} STORAGE:GIB"))
    })?;
    Ok((mount, volume.split(':').next().unwrap_or_default().to_owned(), bytes))
}

/// The configuration and the firewall file of an archive.
fn read_head(file: File) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let mut archive = ::tar::Archive::new(Decompressor::new(file)?.take(HEAD_BYTES));
    let (mut config, mut rules) = (None, Vec::new());
    for mut entry in archive.entries()?.take(2).map_while(Result::ok) {
        let (name, mut content) = (entry.path()?.into_owned(), Vec::new());
        entry.read_to_end(&mut content)?;
        if name == Path::new(copy::CONFIG) {
            config = Some(content);
        } else if name == Path::new(copy::FIREWALL) {
            rules = content;
        }
    }
    let missing = || {
        io::Error::other(format!("it is no backup of a container: it does not start with {}", copy::CONFIG))
    };
    Ok((config.ok_or_else(missing)?, rules))
}
