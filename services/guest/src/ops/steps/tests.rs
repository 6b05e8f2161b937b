//! The engine on a fake config store and real files.

use std::{fs, path::PathBuf, sync::Arc};

use guestd_registry::{
    CREATE_LOCK, LoadedConfig,
    engine::{Operation, settle},
};
use quorate_client::Transaction;
use quorate_daemon::{Daemon, NodeConfig};
use quorate_formats::{
    guest::{VmConfig, VolumeId},
    paths::{DELETIONS, OPERATIONS},
};
use quorate_types::{GuestKind, Vmid};

use crate::{
    admit::{Reservation, lock_to_read},
    error::{Error, RegistryError},
    guests::Guests,
    testing::{FakeStore, guests},
};

const HERE: &str = "nodes/hp1/qemu-server/100.conf";
const THERE: &str = "nodes/hp2/qemu-server/100.conf";

fn vmid() -> Vmid {
    Vmid::try_from(100).unwrap()
}

/// Writes as an operation does after its admission.
async fn write(
    guests: &Guests,
    operation: &Operation,
    next: engine_core::Record,
    (loaded, config): (&LoadedConfig, &VmConfig),
    others: Transaction,
) -> Result<(), Error> {
    let clearance = loaded.admit(crate::admit::Intent::Configure, crate::admit::Caller::Recovery)?;
    let access = clearance.write_access(guests.lock_guest(loaded.vmid).await, guests.replication.clone());
    let write = access.write(loaded, guestd_registry::Change::Replace(config));
    Ok(guests.store_config(write.with(others).recording(operation, next)).await?)
}

async fn commit(
    guests: &Guests,
    operation: &Operation,
    loaded: &LoadedConfig,
    config: &VmConfig,
    released: &[VolumeId],
) -> Result<(), Error> {
    let next = operation.record().committed(config, released);
    write(guests, operation, next, (loaded, config), Transaction::default()).await
}

/// The write of a rescan that began when [`DELETIONS`] had this version.
async fn commit_found(
    guests: &Guests,
    vmid: Vmid,
    loaded: &LoadedConfig,
    config: &VmConfig,
    deletions: u64,
) -> Result<(), Error> {
    let (operation, mut unchanged) = (guests.volumes.journal.begin(vmid), Transaction::default());
    unchanged.check(DELETIONS, deletions);
    write(guests, &operation, operation.record(), (loaded, config), unchanged).await
}

fn restart(guests: &Guests) -> Arc<Guests> {
    Guests::new(&Daemon::new(crate::NAME, guests.root.clone(), NodeConfig::named("hp1".parse().unwrap())))
}

/// Restarts guestd, and empties all records.
async fn recover(guests: &Guests) {
    let guests = restart(guests);
    let journal = &guests.volumes.journal;
    let stored: Vec<_> =
        journal.inactive().await.unwrap().into_iter().filter_map(|one| journal.adopt(one)).collect();
    for operation in stored.into_iter().chain(journal.adopt_local()) {
        let report = settle(&guests, &operation, None).await;
        assert!(operation.is_finished(), "{:?}: {:?}", operation.record(), report.error);
    }
    assert!(restart(&guests).volumes.journal.adopt_local().is_empty());
}

fn leave(guests: &Guests, name: &str, text: &str) {
    let path = guests.root.state_dir(crate::NAME).join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

async fn allocate(guests: &Guests, operation: &Operation) -> (VolumeId, PathBuf) {
    let (volume, _) = guests.volumes.allocate_in(operation, "local", 512, None).await.unwrap();
    let path = guests.volumes.volume_path(&volume).await.unwrap();
    (volume, path)
}

/// Runs `hook` whenever guests are listed, which is the last step before each deletion of a volume.
fn on_each_listing(configd: &FakeStore, hook: Box<dyn Fn(&FakeStore) + Send>) {
    configd.after_next_list_guests(move |configd| {
        hook(configd);
        on_each_listing(configd, hook);
    });
}

#[tokio::test]
async fn undoing_a_released_task_keeps_the_disks_of_a_guest_that_was_completed_wherever_it_is_now() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let volume = guests.volumes.allocate("local", vmid(), 512, None, "").await.unwrap();
    let survives = async || {
        leave(
            &guests,
            "tasks/100.json",
            r#"{"make":{"volumes":["local:100/vm-100-disk-0.raw"],"is_new":true}}"#,
        );
        recover(&guests).await;
        fs::exists(&volume.path).unwrap()
    };
    configd.put(HERE, format!("scsi0: {}\n", volume.volume_id));
    assert!(survives().await);
    configd.rename(HERE, THERE);
    assert!(survives().await);
    configd.put(THERE, "memory: 16\n");
    assert!(!survives().await);
}

#[tokio::test]
async fn the_next_guestd_deletes_the_recorded_volumes_that_no_guest_needs() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let mut files = Vec::new();
    for (number, disk) in [(100, 0), (100, 1), (101, 0), (100, 2)] {
        let volume = format!("local:{number}/vm-{number}-disk-{disk}.raw");
        leave(
            &guests,
            &format!("volumes/{number}{disk}.json"),
            &format!(r#"{{"format_version":1,"vmid":{number},"volume":"{volume}"}}"#),
        );
        if disk < 2 {
            files.push(
                guests
                    .volumes
                    .allocate("local", Vmid::try_from(number).unwrap(), 512, None, "")
                    .await
                    .unwrap()
                    .path,
            );
        }
    }
    configd.put(HERE, "scsi0: local:100/vm-100-disk-0.raw\n");
    configd.put("nodes/hp2/qemu-server/101.conf", "memory: 16\n");

    let next = restart(&guests);
    assert_eq!(next.volumes.journal.pending_deletions().await.unwrap().len(), 4);
    configd.set_quorate(false);
    let new = next.volumes.allocate("local", vmid(), 512, None, "").await.unwrap();
    assert_eq!(new.volume_id, "local:100/vm-100-disk-3.raw");
    files.push(new.path);
    configd.set_quorate(true);
    recover(&guests).await;
    assert_eq!(
        files.iter().map(|file| fs::exists(file).unwrap()).collect::<Vec<_>>(),
        [true, false, true, true]
    );
}

#[tokio::test]
async fn an_interrupted_create_keeps_its_names_and_spares_the_next_guest_with_its_vmid() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let [old, new] = [(); 2].map(|()| guests.volumes.journal.begin(vmid()));
    Reservation::new(&guests, &old, GuestKind::Vm, false, "").await.unwrap();
    let (volume, path) = allocate(&guests, &old).await;
    configd.remove(HERE);
    fs::remove_file(path).unwrap();
    guests.volumes.check_not_reserved(&volume).await.unwrap_err();

    Reservation::new(&guests, &new, GuestKind::Vm, false, "").await.unwrap();
    let (_, path) = allocate(&guests, &new).await;
    settle(&guests, &old, None).await;
    assert!(old.is_finished() && path.exists());
    assert_eq!(configd.text(HERE).unwrap(), "lock: create\n");

    recover(&guests).await;
    assert!(configd.text(HERE).is_none() && !path.exists());
}

#[tokio::test]
async fn a_lost_vmid_is_reported_even_if_the_winners_record_is_gone() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let operation = guests.volumes.journal.begin(vmid());
    let config = VmConfig::parse(b"lock: create\n").unwrap();
    let free = LoadedConfig { config, ..LoadedConfig::vacant(vmid(), "hp1", GuestKind::Vm) };
    let mut revocation = quorate_client::Transaction::default();
    revocation.delete(format!("{OPERATIONS}/100-1.json"), Some(1));

    configd.put(HERE, "memory: 16\n");
    let change = (&free, &free.config);
    let lost = write(&guests, &operation, operation.record(), change, revocation).await;
    assert!(matches!(lost, Err(Error::Registry(RegistryError::DigestMismatch(100)))), "{lost:?}");
}

#[tokio::test]
async fn a_record_that_a_merge_revives_deletes_no_committed_volume() {
    let (configd, other_side) = (FakeStore::default(), FakeStore::default());
    let (_root, guests) = guests("hp1", &configd);
    let operation = guests.volumes.journal.begin(vmid());
    let reservation = Reservation::new(&guests, &operation, GuestKind::Vm, false, "").await.unwrap();
    let (volume, path) = allocate(&guests, &operation).await;
    other_side.copy_from(&configd);
    let config = VmConfig::parse(format!("scsi0: {volume}\n").as_bytes()).unwrap();
    reservation.commit(&config, &[]).await.unwrap();
    assert!(operation.is_finished());

    configd.copy_from(&other_side);
    recover(&guests).await;
    assert!(path.exists());
    assert!(
        configd
            .log()
            .iter()
            .any(|line| line.message.contains(&format!("{volume} of an interrupted task is kept")))
    );
}

#[tokio::test]
async fn the_record_of_a_former_member_releases_its_lock_and_deletes_nothing() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let volume = guests.volumes.allocate("local", vmid(), 512, None, "").await.unwrap();
    let mut record = engine_core::Record::new("gone", Some(vmid()));
    (record.lock, record.mirror) = (Some(CREATE_LOCK.to_owned()), true);
    record.reserve(&[volume.volume_id.parse().unwrap()]);
    configd.put(&format!("{OPERATIONS}/100-1.json"), record.print().unwrap());
    configd.put(HERE, "lock: create\nmemory: 16\n");

    recover(&guests).await;
    assert_eq!(configd.text(HERE).unwrap(), "memory: 16\n");
    assert!(fs::exists(volume.path).unwrap());
}

#[tokio::test]
async fn an_interrupted_conversion_to_base_images_is_completed_or_destroyed_with_its_template() {
    for is_destroyed in [false, true] {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let operation = guests.volumes.journal.begin(vmid());
        let mut record = operation.record();
        let mut paths = Vec::new();
        for _ in 0..2 {
            let volume = guests.volumes.allocate("local", vmid(), 512, None, "").await.unwrap();
            record.bases.insert(volume.volume_id.parse().unwrap());
            paths.push(PathBuf::from(volume.path));
        }
        let text = "scsi0: local:100/vm-100-disk-0.raw\nscsi1: local:100/vm-100-disk-1.raw\ntemplate: 1\n";
        configd.put(HERE, text);
        operation.save(record).await.unwrap();
        let bases = [0, 1].map(|disk| paths[0].with_file_name(format!("base-100-disk-{disk}.raw")));
        fs::rename(&paths[0], &bases[0]).unwrap();

        if is_destroyed {
            crate::ops::create::destroy(&guests, vmid(), Default::default()).await.unwrap();
        }
        recover(&guests).await;
        assert_eq!(configd.text(HERE), (!is_destroyed).then(|| text.replace("/vm-", "/base-")));
        assert_eq!(bases.map(|base| base.exists()), [!is_destroyed; 2]);
        assert!(!paths[1].exists());
    }
}

#[tokio::test]
async fn a_rollback_whose_lock_arrives_after_it_has_failed_is_left_to_the_operator() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let operation = guests.volumes.journal.begin(vmid());
    let (mut record, mut late) = (operation.record(), quorate_client::Transaction::default());
    (record.lock, record.rollback) = (Some("rollback".to_owned()), Some("s".to_owned()));
    operation.stage(&record, &mut late).await.unwrap();
    operation.withdraw_rollback();

    let locked = "lock: rollback\nmemory: 32\n\n[s]\nmemory: 16\n";
    configd.put(HERE, locked);
    guests.store.transact(late).await.unwrap();
    recover(&guests).await;
    assert_eq!(configd.text(HERE).unwrap(), locked);
    assert!(configd.log().iter().any(|line| line.message.contains("it stays locked")));
}

#[tokio::test]
async fn a_volume_that_is_to_be_deleted_cannot_be_attached() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let [unlink, set] = [(); 2].map(|()| guests.volumes.journal.begin(vmid()));
    let (volume, _) = allocate(&guests, &unlink).await;
    configd.put(HERE, "memory: 16\n");
    let loaded = guests.load_latest_config(vmid()).await.unwrap();
    commit(&guests, &unlink, &loaded, &loaded.config, std::slice::from_ref(&volume)).await.unwrap();

    let loaded = guests.load_latest_config(vmid()).await.unwrap();
    for key in ["scsi0", "unused0", "[PENDING]\nscsi0"] {
        let config = VmConfig::parse(format!("{key}: {volume}\n").as_bytes()).unwrap();
        let error = commit(&guests, &set, &loaded, &config, &[]).await.unwrap_err().to_string();
        assert!(
            error.contains(&format!("{} on node hp1 is creating or deleting it", unlink.id())),
            "{error}"
        );
    }
    assert_eq!(configd.text(HERE).unwrap(), "memory: 16\n");

    // On a storage that is not shared, another node's record lists another file.
    let mut record = engine_core::Record::new("hp2", Some(vmid()));
    record.reserve(std::slice::from_ref(&volume));
    configd.put(&format!("{OPERATIONS}/{}.json", unlink.id()), record.print().unwrap());
    guests.volumes.check_attachable(&volume).await.unwrap();
    configd.put("storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tshared 1\n");
    guests.volumes.check_attachable(&volume).await.unwrap_err();
}

#[tokio::test]
async fn a_volume_that_its_owner_deletes_while_it_is_being_attached_is_rejected() {
    const OWNER: &str = "nodes/hp1/qemu-server/101.conf";
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let mut volumes = Vec::new();
    for owner in [101, 102].map(|number| Vmid::try_from(number).unwrap()) {
        let volume = guests.volumes.allocate("local", owner, 512, None, "").await.unwrap();
        configd.put(&guests.vm_config_path(owner), format!("unused0: {}\n", volume.volume_id));
        volumes.push(volume);
    }
    configd.put(HERE, "memory: 16\n");
    let (set, loaded) = (guests.volumes.journal.begin(vmid()), guests.load_config(vmid()).await.unwrap());
    let attach = async |text: &str| {
        let config = VmConfig::parse(text.as_bytes()).unwrap();
        commit(&guests, &set, &loaded, &config, &[]).await
    };
    let second = format!("scsi1: {}\n", volumes[1].volume_id);
    let both = format!("scsi0: {}\n{second}", volumes[0].volume_id);

    // The second listing looks for the second owner, after the first volume has passed its checks.
    configd.after_next_list_guests(|configd| {
        configd.after_next_list_guests(|configd| configd.put(OWNER, "memory: 16\n"));
    });
    let during = attach(&both).await;
    assert!(matches!(during, Err(Error::Registry(RegistryError::DigestMismatch(100)))), "{during:?}");

    fs::remove_file(&volumes[0].path).unwrap();
    let after = attach(&both).await;
    assert!(
        matches!(
            after,
            Err(Error::Registry(RegistryError::Volume(crate::error::VolumeError::VolumeUnknown(_))))
        ),
        "{after:?}"
    );
    assert_eq!(configd.text(HERE).unwrap(), "memory: 16\n");

    attach(&second).await.unwrap();
    assert_eq!(configd.text(HERE).unwrap(), second);
}

#[tokio::test]
async fn a_volume_that_is_being_freed_cannot_be_attached_and_survives_a_crash() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let journal = &guests.volumes.journal;
    let volume = guests.volumes.allocate("local", vmid(), 512, None, "").await.unwrap();
    let id: VolumeId = volume.volume_id.parse().unwrap();
    configd.put(HERE, "memory: 16\n");
    let (set, loaded) = (journal.begin(vmid()), guests.load_config(vmid()).await.unwrap());
    let config = VmConfig::parse(format!("unused0: {id}\n").as_bytes()).unwrap();
    let before = journal.deletions().await.unwrap();

    let free = journal.begin_deletion(&id).await.unwrap().unwrap();
    let error = commit(&guests, &set, &loaded, &config, &[]).await.unwrap_err().to_string();
    assert!(error.contains("is creating or deleting it"), "{error}");
    drop(free);
    recover(&guests).await;
    assert!(fs::exists(&volume.path).unwrap());

    let rescanned = commit_found(&guests, vmid(), &loaded, &config, before).await;
    assert!(matches!(rescanned, Err(Error::Registry(RegistryError::DigestMismatch(100)))), "{rescanned:?}");
    commit_found(&guests, vmid(), &loaded, &config, journal.deletions().await.unwrap()).await.unwrap();
    assert_eq!(configd.text(HERE).unwrap(), format!("unused0: {id}\n"));
}

#[tokio::test]
async fn an_attach_repeats_its_checks_if_a_volume_is_freed_before_its_commit() {
    for is_attached_one in [false, true] {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let (mut text, mut paths) = (String::new(), Vec::new());
        for (slot, owner) in [101, 102].map(|number| Vmid::try_from(number).unwrap()).into_iter().enumerate()
        {
            let volume = guests.volumes.allocate("local", owner, 512, None, "").await.unwrap();
            text += &format!("scsi{slot}: {}\n", volume.volume_id);
            paths.push(volume.path);
        }
        configd.put(HERE, "memory: 16\n");
        let (set, loaded) = (guests.volumes.journal.begin(vmid()), guests.load_config(vmid()).await.unwrap());
        // The second listing looks for the second owner, after the first volume has passed its checks.
        configd.after_next_list_guests(move |configd| {
            configd.after_next_list_guests(move |configd| {
                configd.put(DELETIONS, "");
                if is_attached_one {
                    fs::remove_file(&paths[0]).unwrap();
                }
            });
        });

        let result = commit(&guests, &set, &loaded, &VmConfig::parse(text.as_bytes()).unwrap(), &[]).await;
        let is_rejected = matches!(
            result,
            Err(Error::Registry(RegistryError::Volume(crate::error::VolumeError::VolumeUnknown(_))))
        );
        assert_eq!(is_rejected, is_attached_one, "{result:?}");
        assert_eq!(configd.text(HERE).unwrap(), if is_attached_one { "memory: 16\n" } else { text.as_str() });
    }
}

#[tokio::test]
async fn a_volume_that_gets_a_reference_during_the_deletion_of_another_is_kept() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    configd.put(HERE, "memory: 16\n");
    let operation = guests.volumes.journal.begin(vmid());
    let (first, first_path) = allocate(&guests, &operation).await;
    let (second, second_path) = allocate(&guests, &operation).await;
    let edit_by_hand = move |configd: &FakeStore| {
        if !first_path.exists() {
            configd.put(HERE, format!("scsi0: {second}\n"));
        }
    };
    on_each_listing(&configd, Box::new(edit_by_hand));

    assert_eq!(settle(&guests, &operation, None).await.deleted, [first]);
    assert!(operation.is_finished() && second_path.exists());
}

#[tokio::test]
async fn a_disk_is_deleted_without_the_guest_lock_and_a_cloud_init_drive_with_it() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    configd.put(HERE, "memory: 16\n");
    let operation = guests.volumes.journal.begin(vmid());
    let (_, disk) = allocate(&guests, &operation).await;
    let drive =
        guests.volumes.allocate("local", vmid(), 512, None, "100/vm-100-cloudinit.raw").await.unwrap();
    operation.reserve(&[drive.volume_id.parse().unwrap()]).await.unwrap();
    // For each file: whether the guest was locked when the file was last seen.
    let was_locked = Arc::new(parking_lot::Mutex::new([None, None]));
    let (files, samples, observed) = ([disk, PathBuf::from(drive.path)], was_locked.clone(), guests.clone());
    let sample = move |_: &FakeStore| {
        for (file, was_locked) in files.iter().zip(samples.lock().iter_mut()) {
            if file.exists() {
                *was_locked = Some(observed.try_lock_guest(vmid()).is_none());
            }
        }
    };
    on_each_listing(&configd, Box::new(sample));

    assert_eq!(settle(&guests, &operation, None).await.deleted.len(), 2);
    assert_eq!(*was_locked.lock(), [Some(false), Some(true)]);
}

#[tokio::test]
async fn a_temporary_snapshot_that_cannot_be_deleted_is_a_pending_deletion_and_blocks_nothing() {
    const CONTAINER: &str = "nodes/hp1/lxc/100.conf";
    const DISK: &str = "rootfs: thin:vm-100-disk-0\n";
    let configd = FakeStore::default();
    // Each access to the disabled storage fails.
    configd.put("storage.cfg", "lvmthin: thin\n\tvgname vg\n\tthinpool data\n\tdisable\n");
    configd.put(CONTAINER, DISK);
    let (_root, guests) = guests("hp1", &configd);
    let pending = async || {
        let request = quorate_proto::guest::v1::RescanVolumesRequest { dry_run: true, ..Default::default() };
        let strays = crate::ops::disk::rescan::rescan(&guests, &request).await.unwrap().strays;
        strays.into_iter().filter(|one| one.deletion_pending).map(|one| one.volume_id).collect::<Vec<_>>()
    };

    for _ in 0..2 {
        let backup = guests.volumes.journal.begin(vmid());
        lock_to_read(&guests, &backup, GuestKind::Container, "backup", None).await.unwrap();
        // The second round is a retry.
        for _ in 0..2 {
            settle(&guests, &backup, None).await;
            assert_eq!(configd.text(CONTAINER).unwrap(), DISK);
            assert_eq!(pending().await, ["thin:vm-100-disk-0@__vzdump__"]);
        }
    }

    configd.put("storage.cfg", "dir: local\n\tpath /var/lib/vz\n");
    recover(&guests).await;
    assert!(pending().await.is_empty());
}

#[tokio::test]
async fn a_temporary_snapshot_becomes_a_pending_deletion_when_the_operator_unlocks_its_container() {
    use guestd_container::stage::Located;
    use quorate_formats::guest::container::Mount;
    use quorate_proto::guest::v1::RescanVolumesRequest;

    use crate::ops::{configure::change, disk::rescan::rescan, snapshot::container::native};

    let configd = FakeStore::default();
    configd.put("storage.cfg", "lvmthin: thin\n\tvgname vg\n\tthinpool data\n\tdisable\n");
    configd.put("nodes/hp1/lxc/100.conf", "rootfs: thin:vm-100-disk-0,size=1G\n");
    let (_root, guests) = guests("hp1", &configd);
    let pending = async || {
        let request = RescanVolumesRequest { dry_run: true, ..Default::default() };
        let strays = rescan(&guests, &request).await.unwrap().strays;
        strays.into_iter().filter(|one| one.deletion_pending).map(|one| one.volume_id).collect::<Vec<_>>()
    };

    let backup = guests.volumes.journal.begin(vmid());
    let config = lock_to_read(&guests, &backup, GuestKind::Container, "backup", None).await.unwrap();
    let mut located = [Located { mount: Mount::all(&config).unwrap().remove(0), path: PathBuf::new() }];
    // The record precedes the first access to the disabled storage.
    native::switch_to_temporary(&guests, &backup, &mut located).await.unwrap_err();
    drop(backup);
    assert!(pending().await.is_empty());

    assert_eq!(change::unlock(&guests, vmid()).await.unwrap(), "backup");
    assert_eq!(pending().await, ["thin:vm-100-disk-0@__vzdump__"]);

    configd.put("storage.cfg", "dir: local\n\tpath /var/lib/vz\n");
    recover(&guests).await;
    assert!(pending().await.is_empty());
}

#[tokio::test]
async fn a_firewall_file_is_written_only_with_the_commit_and_replaces_none() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let config = VmConfig::parse(b"memory: 16\n").unwrap();
    for (rules, is_unlocked, expected) in
        [("# a\n", true, None), ("# b\n", false, Some("# b\n")), ("# c\n", false, Some("# b\n"))]
    {
        let operation = guests.volumes.journal.begin(vmid());
        let reservation = Reservation::new(&guests, &operation, GuestKind::Vm, true, "").await.unwrap();
        if is_unlocked {
            configd.put(HERE, "memory: 32\n");
        }
        let committed = reservation.with_rules(Some(rules.as_bytes().to_vec())).commit(&config, &[]).await;
        assert_eq!(committed.is_err(), is_unlocked, "{committed:?}");
        assert_eq!(configd.text("firewall/100.fw").as_deref(), expected);
        settle(&guests, &operation, None).await;
    }
}
