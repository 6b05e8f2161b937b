//! `pct restore`: new volumes, filled from a backup.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use guest_core::{
    archive::Trust,
    container::{
        IdMap,
        copy::{self, has_files},
        setup,
    },
};
use guestd_backup::{
    Throttle,
    archive::{
        compression::Decompressor,
        tar::{self, Terminated},
    },
};
use guestd_container::{
    stage::{self, Located},
    volumes,
};
use guestd_volumes::Held;
use quorate_formats::{
    guest::{
        VmConfig,
        container::{Mount, ROOTFS, Source},
        keys::KeyError,
        references,
    },
    syntax::property::{self, Properties},
};
use quorate_types::GuestKind;

use super::{DEFAULT_STORAGE, Input, Opened, Restorer, Unpacked, identity, replaced_volumes};
use crate::{
    admit::Reservation,
    checks::{bridges, privileges},
    error::{CopyError, Error, RegistryError, VolumeError},
    guests::Guests,
    ops::{
        backup::retention,
        configure::container::{bytes_of, renew_mac_addresses},
        create::container::{apply_container_entries, host_key},
    },
};

/// How much of an archive is searched for the configuration and the firewall file, which come first.
const HEAD_BYTES: u64 = 4 << 20;

/// An archive whose first members have been read.
pub(super) struct Archive {
    /// The configuration in it.
    archived: VmConfig,
    /// The same with the settings of the request.
    config: VmConfig,
    /// The lines of the unused volumes whose files it has.
    unused: Vec<(String, String)>,
    rules: Vec<u8>,
    content: Content,
    /// The container gets an identity of its own, as a clone does.
    is_copy: bool,
}

/// The source of the container's files.
enum Content {
    /// The whole archive: the part that has been read, and the rest.
    Archive(Held<io::Chain<io::Cursor<Vec<u8>>, Decompressor>>),
    Repository(Box<Opened>),
}

/// Fills the mounted volumes.
type Extractor = Box<dyn FnOnce(&stage::Stage) -> Result<(), CopyError> + Send>;

/// Reads the configuration in the archive, and applies the request to it.
pub(super) async fn open(restorer: &Restorer<'_>, input: Input, trust: &Trust) -> Result<Archive, Error> {
    let Restorer { guests, task, request, access, vmid, path, place, .. } = *restorer;
    let ((text, rules), content) = match input {
        Input::Archive(input) => {
            let read = move || {
                let (mut rest, mut head) = (input.into_inner(), Vec::new());
                rest.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
                let texts = parse_head(&head[..])?;
                io::Result::Ok((texts, Content::Archive(Held::new(io::Cursor::new(head).chain(rest)))))
            };
            let head = place.io(move || Ok(read())).await?;
            head.map_err(|error| Error::Archive { path: path.to_owned(), source: CopyError::Archive(error) })?
        }
        Input::Repository(opened) => {
            ((opened.config.clone(), opened.rules.clone().unwrap_or_default()), Content::Repository(opened))
        }
    };
    let (archived, remarks) = copy::from_archive(&text, trust).map_err(Error::syntax(vmid))?;
    bridges::check_archived(guests, access, &archived, &request.entries).await?;
    remarks.into_iter().for_each(|remark| task.progress.log(remark));
    let mut config = archived.clone();
    let is_copy = identity::must_be_new(restorer, &config).await?;
    if is_copy {
        renew_mac_addresses(guests, vmid, &mut config).await?;
    }
    apply_container_entries(guests, &mut config, &request.entries).await?;
    if !config.flag("unprivileged") {
        task.progress.log("the container is privileged: its root user is root on the host");
    }
    Ok(Archive { archived, config, unused: copy::archived_unused(&text), rules, content, is_copy })
}

/// Extracts the files into new volumes.
pub(super) async fn unpack(
    restorer: &Restorer<'_>,
    reservation: &Reservation<'_>,
    archive: Archive,
) -> Result<Unpacked, Error> {
    let Restorer { guests, access, vmid, place, .. } = *restorer;
    let Archive { archived, mut config, mut unused, rules, content, is_copy } = archive;
    let mut with_unused = archived.clone();
    unused.iter().for_each(|(key, line)| with_unused.set(key, line));
    let present = restorer.still_unused(reservation.old.as_ref(), &with_unused).await;
    unused.retain(|(key, _)| !present.contains(key));
    let located = allocate_restored(restorer, reservation, &mut config, unused).await?;
    // Now that its volumes are its own, and before anything is extracted.
    access.check_clone(GuestKind::Container, vmid, &config)?;
    let (old, mounts) = (reservation.old.as_ref(), Mount::all(&config).map_err(Error::setting(vmid))?);
    let keys = old.map(|old| replaced_keys(&archived, old, &mounts)).unwrap_or_default();
    let replaced = replaced_volumes(guests, vmid, old, &keys).await?;
    place.watch(extract_backup(restorer, content, &config, &located, is_copy)).await??;
    let is_same_guest = retention::is_same_guest(vmid, old, &archived);
    Ok(Unpacked { config, replaced, rules: (!rules.is_empty()).then_some(rules), is_same_guest })
}

/// Gives each archived line, and each requested `STORAGE:SIZE`, an empty volume. Returns them in the order of mounting.
async fn allocate_restored(
    restorer: &Restorer<'_>,
    reservation: &Reservation<'_>,
    config: &mut VmConfig,
    unused: Vec<(String, String)>,
) -> Result<Vec<Located>, Error> {
    let Restorer { guests, task, request, vmid, .. } = *restorer;
    let mut located = Vec::new();
    let ids = IdMap::of(config).map_err(Error::setting(vmid))?;
    let mut detached = VmConfig::default();
    for (key, line) in config.entries().into_iter().filter(|(key, _)| Mount::is_key(key)).chain(unused) {
        let is_requested = Mount::is_key(&key) && request.entries.iter().any(|entry| entry.key == key);
        let (mount, storage, bytes) = if is_requested {
            let mount = Mount::parse(&key, &line)?;
            let Source::New { storage, size } = mount.source.clone() else { continue };
            (mount, storage, bytes_of(size))
        } else if Mount::parse(&key, &line).is_ok_and(|mount| mount.is_of_host()) {
            continue;
        } else {
            let (mount, former, bytes) = archived_mount(&key, &line).map_err(Error::setting(vmid))?;
            if key != ROOTFS && !has_files(&line) {
                task.progress.log(format!(
                    "{key} (/{}) is not in the archive, so its new volume is empty",
                    mount.target
                ));
            }
            let storage = restore_storage(guests, &request.storage, former).await;
            if request.storage.is_empty() {
                privileges::check_space(guests, &storage).await?;
            }
            (mount, storage, bytes)
        };
        let lines = if mount.is_unused() { &mut detached } else { &mut *config };
        let new = reservation.allocate(lines, &mount, &storage, bytes).await?;
        task.progress.log(format!("{key}: {bytes} bytes to {}", new.path.display()));
        volumes::format(&guests.storages, &new, &ids).await?;
        located.push(new);
    }
    references::keep_as_unused(config, &references::active(&detached));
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

/// The keys whose mount point is backed up, at the same path, in the archive, in the old container and in the new one.
fn replaced_keys(archived: &VmConfig, old: &VmConfig, mounts: &[Mount]) -> BTreeSet<String> {
    let is_replaced = |new: &Mount| {
        let Some(line) = old.get(&new.key) else { return false };
        // An archived line may name a volume that `Mount` rejects.
        let is_archived = archived.get(&new.key).is_some_and(|saved| {
            has_files(saved) && property::find(saved, "mp") == property::find(line, "mp")
        });
        // Proxmox VE and release 0.2.0 omit the files in these directories.
        let is_temporary =
            tar::TEMPORARY.iter().any(|directory| Path::new(&new.target).starts_with(directory));
        (is_archived && !is_temporary || new.key == ROOTFS)
            && Mount::parse(&new.key, line)
                .is_ok_and(|former| former.is_backed_up && former.target == new.target)
    };
    mounts.iter().filter(|new| new.is_backed_up && is_replaced(new)).map(|new| new.key.clone()).collect()
}

async fn extract_backup(
    restorer: &Restorer<'_>,
    content: Content,
    config: &VmConfig,
    located: &[Located],
    is_copy: bool,
) -> Result<(), Error> {
    let Restorer { guests, task, vmid, path, .. } = *restorer;
    let ids = IdMap::of(config).map_err(Error::setting(vmid))?;
    let (path, config) = (path.to_owned(), config.clone());
    let mut throttle = Throttle::new(task.cancelled.clone(), task.counters.clone(), 0);
    let (fill, _transfer) = match content {
        Content::Archive(content) => {
            let fill = move |stage: &stage::Stage| {
                let mut content = Terminated::new(content.into_inner());
                tar::extract(stage, &mut content, None, &mut throttle)?;
                tar::check_complete(stage).map_err(CopyError::Archive)?;
                // The decompressor verifies its checksum at the end.
                io::copy(&mut content, &mut io::sink()).map_err(CopyError::Archive)?;
                content.into_inner().into_inner().1.finish().map_err(CopyError::Archive)
            };
            (Box::new(fill) as Extractor, None)
        }
        Content::Repository(opened) => {
            let (link, backup, guard) = opened.link(task);
            let fill = move |stage: &stage::Stage| link.restore_files(backup, stage, &throttle);
            (Box::new(fill) as Extractor, Some(guard))
        }
    };
    let extract = move |stage: &stage::Stage| {
        fill(stage).map_err(|source| match source {
            CopyError::Cancelled => RegistryError::Cancelled(vmid.get()).into(),
            source => Error::Archive { path, source },
        })?;
        if is_copy {
            setup::renew_identity(&mut stage.files()?, &config, |kind| host_key(stage, &config, kind))
                .map_err(Error::container(vmid, ROOTFS))?;
        }
        Ok(stage.sync()?)
    };
    stage::fill(&guests.storages, vmid, located, ids, extract).await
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
pub(crate) fn read_head(file: File) -> io::Result<(Vec<u8>, Vec<u8>)> {
    parse_head(Decompressor::new(file)?.take(HEAD_BYTES))
}

fn parse_head(head: impl io::Read) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let mut archive = ::tar::Archive::new(head);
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

#[cfg(test)]
mod tests {
    use guestd_registry::task::ProgressSink;
    use quorate_proto::guest::v1::RestoreRequest;
    use quorate_types::Vmid;

    use super::*;
    use crate::{
        checks::access::Access,
        guests::Task,
        testing::{FakeStore, guests},
    };

    #[test]
    fn a_requested_mount_point_replaces_only_a_volume_whose_files_the_archive_has() {
        let parse = |text: &str| VmConfig::parse(text.as_bytes()).unwrap();
        let line = |number: u32, options: &str| {
            format!("mp{number}: local:100/vm-100-disk-{number}.raw,{options}\n")
        };
        let root = "rootfs: local:100/vm-100-disk-9.raw\n";
        let all: String = (0..4).map(|number| line(number, &format!("mp=/m{number},backup=1"))).collect();
        let old = parse(&format!("{root}{all}"));
        let saved = [line(0, "mp=/m0,backup=1"), line(1, "mp=/m1"), line(2, "mp=/other,backup=1")].concat();
        let keys = replaced_keys(&parse(&format!("{root}{saved}")), &old, &Mount::all(&old).unwrap());
        assert_eq!(Vec::from_iter(keys), ["mp0", "rootfs"]);

        let paths = (0..).zip(["/tmp", "/var/tmp/data", "/tmp2", "/var"]);
        let all: String = paths.map(|(number, path)| line(number, &format!("mp={path},backup=1"))).collect();
        let old = parse(&format!("{root}{all}"));
        assert_eq!(
            Vec::from_iter(replaced_keys(&old, &old, &Mount::all(&old).unwrap())),
            ["mp2", "mp3", "rootfs"]
        );
    }

    #[tokio::test]
    async fn only_a_container_beside_its_original_is_a_copy() {
        let (configd, text) =
            (FakeStore::default(), "net0: name=eth0,bridge=vmbr0,hwaddr=BC:24:11:00:00:0A\n");
        configd.put("nodes/hp1/lxc/100.conf", text);
        let (root, guests) = guests("hp1", &configd);
        let path = &root.path().join("copy.tar");
        retention::tests::write_archive(path, text);
        let place = &guests.storages.place_of(path).await;
        for (number, keep_identity, expected) in [(100, false, false), (101, false, true), (102, true, false)]
        {
            let vmid = Vmid::try_from(number).unwrap();
            let task = &Task::begin(&guests, vmid, ProgressSink::new(|_| ())).unwrap();
            let request = &RestoreRequest { vmid: number, keep_identity, ..Default::default() };
            let restorer = Restorer {
                guests: &guests,
                task,
                request,
                access: Access::Full,
                vmid,
                path,
                place,
                is_own_archive: false,
            };
            let input = Input::Archive(Held::new(Decompressor::new(File::open(path).unwrap()).unwrap()));
            let archive = open(&restorer, input, &Trust::Nothing).await.unwrap();
            assert_eq!(archive.is_copy, expected, "{number}");
            assert_eq!(archive.config.get("net0") != archive.archived.get("net0"), expected, "{number}");
        }
    }
}
