//! Backup archives on a storage: destination, listing and pruning.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use guest_core::archive::{Name, Retention, config, name::Timestamp};
use guestd_volumes::Place;
use quorate_formats::{guest::VmConfig, syntax::property};
use quorate_proto::guest::v1 as api;
use quorate_storage::content::is_protected;
use quorate_types::{GuestKind, Vmid};

use super::vm::recorded_creation;
use crate::{
    error::Error,
    ops::restore::{container::read_head, vma_reader::VmaReader},
    registry::Guests,
};

/// Maximum size of an archive's notes, in bytes.
pub(crate) const NOTES_MAX: usize = 64 << 10;

/// The content directory of a storage that holds archives.
pub(crate) const DUMP: &str = "dump";

/// The destination of a backup.
pub(crate) struct Destination {
    /// The directory.
    pub(crate) directory: PathBuf,
    /// Every access to the directory goes through it.
    pub(crate) place: Place,
    /// The storage; `None` if the request named a directory.
    pub(crate) storage: Option<String>,
    /// The retention policy; `None` keeps all archives.
    pub(crate) keep: Option<Retention>,
}

/// Resolves the destination of a backup request.
pub(crate) async fn destination(guests: &Guests, request: &api::BackupRequest) -> Result<Destination, Error> {
    let keep = |text: &str| {
        text.parse::<Retention>()
            .map_err(|why| Error::InvalidField { field: "prune_backups", reason: why.to_string() })
    };
    let requested =
        Some(request.prune_backups.as_str()).filter(|text| !text.is_empty()).map(keep).transpose()?;
    let (directory, storage, keep) = if request.directory.is_empty() {
        let storage = Some(request.storage.as_str()).filter(|name| !name.is_empty()).unwrap_or("local");
        let online = guests.storages.backup_storage(storage).await?;
        let keep = match requested {
            None => online.entry.settings.get("prune-backups").map(|text| keep(text)).transpose()?,
            requested => requested,
        };
        (online.prepare(DUMP).await?, Some(storage.to_owned()), keep)
    } else {
        let directory = PathBuf::from(&request.directory);
        let checked = directory.clone();
        if !guests
            .storages
            .place(&directory)
            .await
            .io(move || Ok(checked.is_absolute() && checked.is_dir()))
            .await?
        {
            let reason =
                format!("'{}' is not a directory on this node; expected an absolute path", request.directory);
            return Err(Error::InvalidField { field: "directory", reason });
        }
        (directory, None, requested)
    };
    Ok(Destination { place: guests.storages.place(&directory).await, directory, storage, keep })
}

/// Opens a file of a backup. Others may write to its directory, so a symbolic link is not followed, nor a FIFO waited for.
pub(crate) fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    options.custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK).open(path)
}

/// The settings that distinguish guests with one VMID, in lower case.
#[derive(Default)]
struct Identity {
    /// A VM's SMBIOS UUID.
    uuid: Option<String>,
    mac_addresses: BTreeSet<String>,
    /// A VM's name or a container's hostname, unless it is the default.
    name: Option<String>,
}

impl Identity {
    /// Reads the configuration at the start of an archive; `None` if that fails.
    fn read(directory: &Path, name: Name) -> Option<Self> {
        let file = open(OpenOptions::new().read(true), &directory.join(name.to_string())).ok()?;
        let text = match name.kind {
            GuestKind::Vm => VmaReader::open(file).ok()?.header.file(config::FILE)?.to_vec(),
            GuestKind::Container => read_head(file).ok()?.0,
        };
        let config = VmConfig::parse(&text).ok()?;
        let is_mac = |value: &&str| value.len() == 17 && value.split(':').all(|pair| pair.len() == 2);
        let nics = config.values().filter(|(key, _)| key.starts_with("net"));
        let values = nics.flat_map(|(_, line)| property::parts(line)).map(|part| part.value);
        let mac_addresses = values.filter(is_mac).map(str::to_ascii_lowercase).collect();
        let uuid = config.get("smbios1").and_then(|line| property::find(line, "uuid"));
        let given = config.get("name").or(config.get("hostname")).map(str::to_ascii_lowercase);
        let given = given.filter(|given| *given != format!("ct{}", name.vmid));
        Some(Self { uuid: uuid.map(str::to_ascii_lowercase), mac_addresses, name: given })
    }

    /// Whether the two are evidently different guests. The UUID decides first, as a replacement often takes over a MAC address.
    ///
    /// A guest keeps its name when it gets a new NIC or is restored with `--unique`. With `is_dated`, both archives are known
    /// to be from after its creation.
    fn contradicts(&self, other: &Self, is_dated: bool) -> bool {
        if is_dated && self.name == other.name {
            return false;
        }
        if let (Some(own), Some(others)) = (&self.uuid, &other.uuid) {
            return own != others;
        }
        if self.name.is_some() && self.name == other.name {
            return false;
        }
        let (own, others) = (&self.mac_addresses, &other.mac_addresses);
        !own.is_empty() && !others.is_empty() && own.is_disjoint(others)
    }
}

/// Deletes the archives of `new`'s guest that the retention policy does not keep, and returns their names.
///
/// Archives with a later time than `new`, from a wrong clock or another time zone, are neither counted nor deleted: they
/// would displace every new backup. Nor are those from before the guest was `created`, those that are
/// [marked](mark_inherited), or those with another [`Identity`]: they are of an earlier guest.
pub(crate) fn prune(
    directory: &Path,
    new: Name,
    created: Option<Timestamp>,
    keep: &Retention,
) -> Result<Vec<String>, Error> {
    // A creation after the backup comes from a wrong clock, and would end all pruning.
    let created = created.filter(|created| *created <= new.begun);
    let mut names = names(directory)?;
    let identity = Identity::read(directory, new).unwrap_or_default();
    names.retain(|name| {
        (name.kind, name.vmid) == (new.kind, new.vmid)
            && name.begun <= new.begun
            && created.is_none_or(|created| created <= name.begun)
            && !is_protected(&directory.join(name.to_string()))
            && is_unmarked(directory, *name)
            && Identity::read(directory, *name)
                .is_none_or(|found| !found.contradicts(&identity, created.is_some()))
    });
    // Of several archives from the same second, the first counts as the newest.
    names.sort_by_key(|name| *name != new);
    let moments: Vec<Timestamp> = names.iter().map(|name| name.begun).collect();
    let mut removed = Vec::new();
    for index in keep.superfluous(&moments) {
        let name = names[index];
        let path = directory.join(name.to_string());
        fs::remove_file(&path).map_err(Error::file(path))?;
        for beside in [format!("{name}.notes"), format!("{}.log", name.stem())] {
            let _ = fs::remove_file(directory.join(beside));
        }
        removed.push(name.to_string());
    }
    Ok(removed)
}

/// Keeps the backups of a new guest from pruning an archive that an earlier guest with its VMID has left.
pub(crate) fn mark_inherited(directory: &Path, name: Name) -> io::Result<()> {
    open(OpenOptions::new().append(true).create(true), &inherited_marker(directory, name)).map(drop)
}

/// Whether a guest that is restored from this archive owns the other archives of its VMID: a storage lists the archive under
/// that VMID, it is not [marked](mark_inherited), and no new guest has had the VMID since. Any other may be of another guest or
/// cluster, whatever its name.
pub(crate) async fn is_own(guests: &Guests, archive: &Path, kind: GuestKind, vmid: Vmid) -> bool {
    let name = archive.file_name().and_then(|name| name.to_str()?.parse::<Name>().ok());
    let Some(name) = name.filter(|name| (name.kind, name.vmid) == (kind, vmid)) else { return false };
    let Ok(created) = recorded_creation(guests, vmid).await else { return false };
    if created.is_some_and(|created| name.begun < created) {
        return false;
    }
    let Some(entry) = guests.storages.storage_holding(archive).await else { return false };
    let Ok(storage) = guests.storages.backup_storage(&entry.name).await else { return false };
    let Ok(directory) = storage.directory().map(|directory| directory.join(DUMP)) else { return false };
    if archive.parent() != Some(directory.as_path()) {
        return false;
    }
    storage.io(move || Ok(is_unmarked(&directory, name))).await.unwrap_or(false)
}

fn is_unmarked(directory: &Path, name: Name) -> bool {
    fs::symlink_metadata(inherited_marker(directory, name))
        .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

fn inherited_marker(directory: &Path, name: Name) -> PathBuf {
    directory.join(format!("{name}.inherited"))
}

/// The archives in a directory.
pub(crate) fn names(directory: &Path) -> Result<Vec<Name>, Error> {
    let entries = match fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(Error::file(directory))?,
    };
    Ok(entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

/// The archives on a storage, of one guest or of all, by name.
pub(crate) async fn list(
    guests: &Guests,
    storage: &str,
    only: Option<Vmid>,
) -> Result<Vec<api::Archive>, Error> {
    let online = guests.storages.backup_storage(storage).await?;
    let directory = online.directory()?.join(DUMP);
    let read = move || {
        let examine = |name: Name| {
            let path = directory.join(name.to_string());
            // Skip an archive that was deleted concurrently.
            let bytes = fs::metadata(&path).ok()?.len();
            let notes = read_notes(&directory.join(format!("{name}.notes"))).unwrap_or_default();
            Some((is_protected(&path), path, name, bytes, notes))
        };
        let wanted = names(&directory)?.into_iter().filter(|name| only.is_none_or(|vmid| vmid == name.vmid));
        Ok::<_, Error>(wanted.filter_map(examine).collect::<Vec<_>>())
    };
    let mut found = Vec::new();
    for (protected, path, name, bytes, notes) in online.io_as(read).await? {
        found.push(api::Archive { protected, ..describe(guests, Some(storage), &path, name, bytes, notes) });
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

fn read_notes(path: &Path) -> io::Result<String> {
    let mut notes = Vec::new();
    open(OpenOptions::new().read(true), path)?.take(NOTES_MAX as u64).read_to_end(&mut notes)?;
    Ok(String::from_utf8_lossy(&notes).into_owned())
}

/// The API representation of an unprotected archive.
pub(crate) fn describe(
    guests: &Guests,
    storage: Option<&str>,
    path: &Path,
    name: Name,
    bytes: u64,
    notes: String,
) -> api::Archive {
    api::Archive {
        path: path.display().to_string(),
        volume_id: storage.map(|storage| format!("{storage}:backup/{name}")).unwrap_or_default(),
        vmid: name.vmid.get(),
        file_bytes: bytes,
        node: guests.node.clone(),
        notes,
        protected: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn only_an_unmarked_archive_that_a_storage_lists_under_its_vmid_is_a_guests_own() {
        let configd = FakeStore::default();
        let (root, guests) = guests("hp1", &configd);
        let directory = guests.storages.backup_storage("local").await.unwrap().prepare(DUMP).await.unwrap();
        let (text, vmid) = ("vzdump-lxc-100-2026_12_10-18_00_00.tar", Vmid::try_from(100).unwrap());
        let (listed, kind) = (directory.join(text), GuestKind::Container);
        assert!(is_own(&guests, &listed, kind, vmid).await);
        assert!(!is_own(&guests, &listed, kind, Vmid::try_from(101).unwrap()).await);
        assert!(!is_own(&guests, &listed, GuestKind::Vm, vmid).await);
        for unlisted in [root.path().join(text), directory.join("old").join(text)] {
            assert!(!is_own(&guests, &unlisted, kind, vmid).await, "{unlisted:?}");
        }
        mark_inherited(&directory, text.parse().unwrap()).unwrap();
        assert!(!is_own(&guests, &listed, kind, vmid).await);
    }

    #[test]
    fn pruning_deletes_notes_and_logs_and_keeps_protected_and_later_archives() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let name = |vmid: u32, day: u32| format!("vzdump-qemu-{vmid}-2026_12_{day}-18_00_00");
        for (vmid, day) in [(100, 10), (100, 11), (100, 12), (100, 31), (101, 10)] {
            fs::write(file(&format!("{}.vma.zst", name(vmid, day))), "").unwrap();
            fs::write(file(&format!("{}.vma.zst.notes", name(vmid, day))), "").unwrap();
            fs::write(file(&format!("{}.log", name(vmid, day))), "").unwrap();
        }
        fs::write(file(&format!("{}.vma.zst.protected", name(100, 10))), "").unwrap();
        let new: Name = format!("{}.vma.zst", name(100, 12)).parse().unwrap();
        let keep: Retention = "keep-last=1".parse().unwrap();
        let removed = prune(dir.path(), new, None, &keep).unwrap();
        assert_eq!(removed, [format!("{}.vma.zst", name(100, 11))]);
        let mut left: Vec<String> = names(dir.path()).unwrap().iter().map(Name::stem).collect();
        left.sort();
        assert_eq!(left, [name(100, 10), name(100, 12), name(100, 31), name(101, 10)]);
        assert!(!file(&format!("{}.log", name(100, 11))).exists());
        assert!(prune(&file(&new.to_string()), new, None, &keep).is_err(), "a directory that cannot be read");
    }

    #[test]
    fn pruning_keeps_the_archives_from_before_the_guests_creation() {
        let dir = tempfile::tempdir().unwrap();
        let text = |day: u32| format!("vzdump-qemu-100-2026_12_{day}-18_00_00.vma");
        let name = |day| text(day).parse::<Name>().unwrap();
        for day in [10, 11, 12] {
            fs::write(dir.path().join(text(day)), "").unwrap();
        }
        let keep: Retention = "keep-last=1".parse().unwrap();
        let pruned = |created| prune(dir.path(), name(12), Some(name(created).begun), &keep).unwrap();
        assert_eq!(pruned(11), [text(11)]);
        assert_eq!(pruned(13), [text(10)], "a creation in the future is ignored");
    }

    /// Stores archives of these configurations, oldest first. Returns the indexes of those that `keep-last=1` prunes.
    fn pruned_among(kind: GuestKind, is_dated: bool, configs: &[&str]) -> Vec<usize> {
        let (dir, mut stored) = (tempfile::tempdir().unwrap(), Vec::new());
        for (index, text) in configs.iter().enumerate() {
            let (name, bytes) = if kind == GuestKind::Vm {
                let files = vec![(config::FILE.to_owned(), text.as_bytes().to_vec())];
                let header = guest_core::archive::Header { files, ..Default::default() };
                (format!("vzdump-qemu-100-2026_12_1{index}-18_00_00.vma"), header.print().unwrap())
            } else {
                let (mut header, path) = (::tar::Header::new_gnu(), guest_core::container::copy::CONFIG);
                // `set_path` would drop the leading `./`.
                header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
                header.set_size(text.len() as u64);
                header.set_cksum();
                let mut archive = ::tar::Builder::new(Vec::new());
                archive.append(&header, text.as_bytes()).unwrap();
                (format!("vzdump-lxc-100-2026_12_1{index}-18_00_00.tar"), archive.into_inner().unwrap())
            };
            fs::write(dir.path().join(&name), bytes).unwrap();
            stored.push(name);
        }
        let new: Name = stored.last().unwrap().parse().unwrap();
        let created = is_dated.then_some(Timestamp { day: 1, ..new.begun });
        let removed = prune(dir.path(), new, created, &"keep-last=1".parse().unwrap()).unwrap();
        (0..stored.len()).filter(|index| removed.contains(&stored[*index])).collect()
    }

    #[test]
    fn pruning_keeps_the_archives_with_another_uuid_or_other_mac_addresses() {
        let vms = [
            "net0: virtio=BC:24:11:00:00:01\nsmbios1: uuid=00000000-0000-4000-8000-00000000000b\n",
            "net0: virtio=BC:24:11:00:00:02\nsmbios1: uuid=00000000-0000-4000-8000-00000000000A\n",
            "net0: virtio=BC:24:11:00:00:02\n",
            "memory: 16\n",
            "net0: virtio=BC:24:11:00:00:01\nsmbios1: uuid=00000000-0000-4000-8000-00000000000a\n",
        ];
        assert_eq!(pruned_among(GuestKind::Vm, false, &vms), [1, 3]);
        let containers = [
            "net0: name=eth0,hwaddr=BC:24:11:00:00:03\n",
            "net0: name=eth0,hwaddr=bc:24:11:00:00:01\n",
            "memory: 16\n",
            "net0: name=eth0,hwaddr=BC:24:11:00:00:02\nnet1: name=eth1,hwaddr=BC:24:11:00:00:01\n",
        ];
        assert_eq!(pruned_among(GuestKind::Container, false, &containers), [1, 2]);
    }

    #[test]
    fn a_guest_prunes_its_archives_from_before_a_new_nic_or_a_unique_restore() {
        let pruned = |kind, is_dated, configs: &[String]| {
            pruned_among(kind, is_dated, &configs.iter().map(String::as_str).collect::<Vec<_>>())
        };
        let container =
            |name: &str, mac: u8| format!("hostname: {name}\nnet0: hwaddr=BC:24:11:00:00:0{mac}\n");
        let named = [container("db", 1), container("web", 2), container("web", 3)];
        let unnamed = [container("db", 1), container("CT100", 2), container("CT100", 3)];
        let vm = |name: &str, id: u8| {
            format!("name: {name}\nsmbios1: uuid=00000000-0000-4000-8000-00000000000{id}\n")
        };
        let vms = [vm("db", 1), vm("web", 2), vm("old", 3), vm("web", 3)];

        assert_eq!(pruned(GuestKind::Container, false, &named), [1]);
        assert!(pruned(GuestKind::Container, false, &unnamed).is_empty());
        assert_eq!(pruned(GuestKind::Container, true, &unnamed), [1]);
        assert_eq!(pruned(GuestKind::Vm, false, &vms), [2]);
        assert_eq!(pruned(GuestKind::Vm, true, &vms), [1, 2]);
    }

    #[test]
    fn a_symbolic_link_beside_an_archive_is_neither_read_nor_written() {
        let dir = tempfile::tempdir().unwrap();
        let (other, link) = (dir.path().join("other"), dir.path().join("a.notes"));
        fs::write(&other, "text").unwrap();
        std::os::unix::fs::symlink(&other, &link).unwrap();
        assert!(read_notes(&link).is_err());
        assert!(open(OpenOptions::new().write(true).create(true).truncate(true), &link).is_err());
        assert_eq!(read_notes(&other).unwrap(), "text");
    }
}
