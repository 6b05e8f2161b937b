//! Flushes disks with `cache=unsafe` on both sides of a live migration, so that it never commits after a failed write.

use std::{
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
};

use guestd_qemu::{
    vm::Vm,
    write_back::{self, unflushed_disks},
};
use quorate_formats::guest::{
    VmConfig,
    references::{Reference, Target},
};
use quorate_proto::guest::v1::GuestVolume;
use quorate_types::Vmid;

use crate::{
    error::{Error, VmError, VolumeError},
    guests::Guests,
};

/// [`write_back::sync`] while the guest may write, and [`write_back::verify`] in the switchover.
type Flush = fn(&Vm, &Path) -> Result<(), VmError>;

/// An obstacle for each disk with `cache=unsafe` on a shared block storage. [`shared_disks`] handles the others.
pub(super) fn block_volume_obstacles(
    config: &VmConfig,
    volumes: &[GuestVolume],
) -> Result<Vec<String>, Error> {
    let mut disks = unflushed_disks(config)?;
    disks.retain(|one| {
        one.volume().is_some_and(|volume| !volume.is_file())
            && (one.is_shared || volumes.iter().any(|volume| volume.key == one.key && volume.shared))
    });
    let describe = |Reference { key, .. }| {
        format!(
            "disk {key} is shared and has cache=unsafe, so the target could read outdated blocks; \
             choose another cache mode and restart the VM, or migrate it offline"
        )
    };
    Ok(disks.into_iter().map(describe).collect())
}

/// An obstacle for each shared file whose flush has failed since the VM started.
pub(super) async fn lost_write_obstacles(
    guests: &Guests,
    vm: &Vm,
    config: &VmConfig,
) -> Result<Vec<String>, Error> {
    if vm.run_state().lost_writes.is_empty() {
        return Ok(Vec::new());
    }
    let files = shared_files(guests, config).await?;
    Ok(files.iter().filter_map(|path| Some(write_back::check(vm, path).err()?.to_string())).collect())
}

/// The unflushed files that the target will read.
async fn shared_files(guests: &Guests, config: &VmConfig) -> Result<Vec<PathBuf>, Error> {
    let mut files = Vec::new();
    for disk in unflushed_disks(config)? {
        match disk.volume() {
            Some(volume) => {
                let entry = guests.storages.storage_entry(volume.storage()).await?;
                if volume.is_file() && (disk.is_shared || entry.is_shared()) {
                    files.push(guests.volumes.volume_path(volume).await?);
                }
            }
            None if disk.target == Target::HostPath => files.push(PathBuf::from(&disk.text)),
            None => {}
        }
    }
    Ok(files)
}

/// Flushes the source's shared disks, before the commit lets the target read them.
pub(super) async fn shared_disks(guests: &Guests, vm: &Arc<Vm>, flush: Flush) -> Result<(), Error> {
    let config = guests.load_config(vm.vmid).await?.config;
    flush_all(guests, vm, shared_files(guests, &config).await?, flush).await
}

/// Like [`shared_disks`], if the source's QEMU has died in the switchover. The target still resumes the guest on those writes.
pub(super) async fn after_exit(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let config = guests.load_config(vmid).await?.config;
    for path in shared_files(guests, &config).await? {
        let place = guests.storages.place_of(&path).await;
        let failed = move |error: std::io::Error, path: &Path| VolumeError::VolumeFailed {
            volume: path.display().to_string(),
            reason: format!("cannot flush it: {error}; repair the storage, and check the VM's file systems"),
        };
        place
            .io_as(move || {
                File::open(&path).and_then(|file| file.sync_data()).map_err(|error| failed(error, &path))
            })
            .await?;
    }
    Ok(())
}

/// Flushes the target's mirrored disks if the source's next QMP `command` ends a phase of their copy: the bulk while the guest
/// still runs, and the rest before the commit. A mirror job flushes a disk of another cache mode at the same points.
pub(crate) async fn before_command(guests: &Guests, vm: &Arc<Vm>, command: &str) -> Result<(), Error> {
    let flush = match command {
        "migrate-incoming" => write_back::sync,
        "nbd-server-stop" => write_back::verify,
        _ => return Ok(()),
    };
    if vm.run_state().incoming.is_none() {
        return Ok(());
    }
    flush_all(guests, vm, write_back::unflushed_exports(vm).await?, flush).await
}

/// Watches the target's mirrored disks for write errors, from the QMP `command` that exports them.
pub(crate) async fn after_command(guests: &Guests, vm: &Arc<Vm>, command: &str) -> Result<(), Error> {
    if command != "block-export-add" || vm.run_state().incoming.is_none() {
        return Ok(());
    }
    flush_all(guests, vm, write_back::unflushed_exports(vm).await?, write_back::watch).await
}

async fn flush_all(guests: &Guests, vm: &Arc<Vm>, files: Vec<PathBuf>, flush: Flush) -> Result<(), Error> {
    for path in files {
        let (place, vm) = (guests.storages.place_of(&path).await, vm.clone());
        place.io_as(move || flush(&vm, &path)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_formats::migration::{Record, State};
    use quorate_proto::guest::v1::CommitRequest;

    use super::*;
    use crate::{
        ops::migrate::source::commit,
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn only_shared_disks_with_an_unsafe_cache_are_flushed() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        // The lookup of a missing volume fails.
        for (line, expected) in [
            ("local:100/vm-100-disk-0.raw,cache=unsafe", Some(vec![])),
            ("local:100/vm-100-disk-0.raw,cache=writeback,shared=1", Some(vec![])),
            ("local:100/vm-100-disk-0.raw,cache=unsafe,shared=1", None),
            ("/srv/disk.raw,cache=unsafe,shared=1", Some(vec![PathBuf::from("/srv/disk.raw")])),
        ] {
            let config = VmConfig::parse(format!("scsi0: {line}\n").as_bytes()).unwrap();
            assert_eq!(shared_files(&guests, &config).await.ok(), expected, "{line}");
        }
    }

    #[tokio::test]
    async fn a_live_migration_whose_source_has_died_commits_only_after_a_flush() {
        const ID: &str = "0123456789abcdef0123456789abcdef";
        let file = tempfile::NamedTempFile::new().unwrap();
        // A sync of /dev/null fails.
        for (disk, online, commits) in [
            (Path::new("/dev/null"), true, false),
            (Path::new("/dev/null"), false, true),
            (file.path(), true, true),
        ] {
            let configd = FakeStore::default();
            let config = format!(
                "lock: migrate\n{}: {ID}\nscsi0: {},cache=unsafe,shared=1\n",
                super::super::ID,
                disk.display()
            );
            configd.put("nodes/hp1/qemu-server/100.conf", config);
            let record = serde_json::json!({
                "id": ID, "vmid": 100, "source": "hp1", "target": "hp2", "state": State::Switching, "online": online, "started": 1,
            });
            configd.put(&Record::path(100), record.to_string());
            let (_root, guests) = guests("hp1", &configd);

            let request = CommitRequest {
                vmid: 100,
                migration_id: ID.into(),
                target: "hp2".into(),
                ..Default::default()
            };
            let result = commit(&guests, &request).await;

            assert_eq!(configd.text("nodes/hp2/qemu-server/100.conf").is_some(), commits, "{result:?}");
        }
    }

    #[test]
    fn only_a_shared_writable_block_volume_must_be_flushed() {
        let text = "scsi0: san:vm-100-disk-0,cache=unsafe\nscsi1: san:vm-100-disk-1,cache=writeback\n\
            scsi2: san:vm-100-disk-2,cache=unsafe,ro=1\nscsi3: thin:vm-100-disk-0,cache=unsafe\n\
            scsi4: /dev/sdb,cache=unsafe,shared=1\nscsi5: nfs:100/vm-100-disk-0.raw,cache=unsafe\n";
        let volumes = [
            ("scsi0", "san:vm-100-disk-0", true),
            ("scsi1", "san:vm-100-disk-1", true),
            ("scsi2", "san:vm-100-disk-2", true),
            ("scsi3", "thin:vm-100-disk-0", false),
            ("scsi5", "nfs:100/vm-100-disk-0.raw", true),
        ]
        .map(|(key, id, shared)| GuestVolume {
            key: key.to_owned(),
            volume_id: id.to_owned(),
            shared,
            ..GuestVolume::default()
        });
        let config = VmConfig::parse(text.as_bytes()).unwrap();
        let found = block_volume_obstacles(&config, &volumes).unwrap();
        let keys: Vec<&str> = found.iter().filter_map(|obstacle| obstacle.split(' ').nth(1)).collect();
        assert_eq!(keys, ["scsi0"]);
    }
}
