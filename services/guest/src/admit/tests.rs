//! Admission on a fake config store.

use futures_util::FutureExt as _;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    ha::resources,
    replication::{
        self, Mode,
        scheduled::{Record, Replica},
    },
};

use super::*;
use crate::{
    error::RegistryError,
    testing::{FakeStore, guests},
};

const HERE: &str = "nodes/hp1/qemu-server/100.conf";

fn vmid() -> Vmid {
    Vmid::try_from(100).unwrap()
}

#[tokio::test]
async fn a_backup_or_a_clone_does_not_read_a_replica_that_awaits_its_rollback() {
    const CONFIG: &str = "nodes/hp2/qemu-server/100.conf";
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp2", &configd);
    let (vmid, volume) = (Vmid::try_from(100).unwrap(), "zfs:vm-100-disk-0".to_owned());
    configd.put(CONFIG, format!("scsi0: {volume}\n"));
    let replica = Replica { snapshot: "__replicate_100-0_1__".into(), time: 1, volumes: [volume].into() };
    let path = replication::path(Mode::Scheduled, vmid);
    configd.put(&path, Record { rollback: Some(replica), ..Record::new("hp2") }.print());
    let operation = guests.volumes.journal.begin(vmid);

    // The storage is unavailable, so the volume cannot be reverted.
    let locked = lock_to_read(&guests, &operation, GuestKind::Vm, "backup", None).await;
    assert!(chain(&locked.unwrap_err()).contains("'zfs'"));
    assert!(!configd.text(CONFIG).unwrap().contains("lock"));

    configd.put(&path, Record::new("hp2").print());
    lock_to_read(&guests, &operation, GuestKind::Vm, "backup", None).await.unwrap();
}

#[tokio::test]
async fn a_configuration_that_has_moved_since_it_was_read_is_a_concurrent_change() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    configd.put(HERE, "memory: 16\n");
    let mut guest = admit(&guests, vmid(), Intent::Configure, Caller::USER).await.unwrap();
    guest.config.set("memory", "32");
    configd.rename(HERE, "nodes/hp2/qemu-server/100.conf");

    let committed = guest.commit(&guests.volumes.journal.begin(vmid()), &[]).await;
    assert!(matches!(committed, Err(Error::Registry(RegistryError::DigestMismatch(100)))), "{committed:?}");
    let saved = guest.save().await;
    assert!(matches!(saved, Err(Error::Registry(RegistryError::DigestMismatch(100)))), "{saved:?}");
}

#[tokio::test]
async fn a_released_operation_frees_the_guest_lock_and_alone_passes_its_config_lock() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    configd.put(HERE, "memory: 16\n");
    let operation = guests.volumes.journal.begin(vmid());
    let mut guest = admit(&guests, vmid(), Intent::ReadDisks, Caller::USER).await.unwrap();
    guest.lock(&operation, "backup", |_| ()).await.unwrap();
    assert!(guests.try_lock_guest(vmid()).is_none());

    let released = guest.release();
    let other = admit(&guests, vmid(), Intent::Configure, Caller::USER).await.err();
    assert!(matches!(other, Some(Error::Registry(RegistryError::Locked { vmid: 100, .. }))), "{other:?}");
    released.readmit().await.unwrap().commit(&operation, &[]).await.unwrap();
}

#[tokio::test]
async fn the_check_of_a_stop_does_not_wait_for_the_guest_lock() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    configd.put(HERE, "lock: backup\n");
    configd.put(resources::PATH, "vm: 100\n");
    let _guest_lock = guests.lock_guest(vmid()).await;

    check(&guests, vmid(), Intent::Stop, Caller::HA).await.unwrap();
    let by_user = check(&guests, vmid(), Intent::Stop, Caller::user(true)).await;
    assert!(matches!(by_user, Err(Error::HaManaged(100))), "{by_user:?}");
    // The table admits HA under both early conditions, so nothing is read.
    assert!(matches!(check_early(&guests, vmid(), Intent::Stop, Caller::HA).now_or_never(), Some(Ok(()))));
}

#[tokio::test]
async fn saving_an_unchanged_configuration_keeps_the_form_of_its_file() {
    const TEXT: &str = "memory:   16\ncores: 2\n";
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    configd.put(HERE, TEXT);
    let guest = admit(&guests, vmid(), Intent::Configure, Caller::USER).await.unwrap();
    guest.save_with(quorate_client::Transaction::default()).await.unwrap();
    assert_eq!(configd.text(HERE).unwrap(), TEXT);
}

#[tokio::test]
async fn a_request_does_not_reach_a_guest_that_was_replaced_unless_it_has_replaced_that_guest_itself() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    configd.put(HERE, "memory: 16\n");
    let seen = || {
        let mut metadata = tonic::metadata::MetadataMap::new();
        metadata.insert(SeenGuests::HEADER, "100/0".parse().unwrap());
        SeenGuests::of(&metadata.into_headers())
    };
    let configure = async || admit(&guests, vmid(), Intent::Configure, Caller::USER).await.map(drop);

    let restore = async {
        let operation = guests.volumes.journal.begin(vmid());
        let reservation = Reservation::new(&guests, &operation, GuestKind::Vm, true, "").await.unwrap();
        let config = quorate_formats::guest::VmConfig::parse(b"memory: 32\n").unwrap();
        reservation.commit(&config, &[]).await.unwrap();
        configure().await
    };
    seen().scope(Box::pin(restore)).await.unwrap();

    let stale = seen().scope(async { quorate_task::inherit(configure()).await }).await;
    assert!(status::has_reason(&stale.unwrap_err().into(), Reason::GuestReplaced));
}

#[tokio::test]
async fn a_protected_guest_can_be_configured_but_keeps_its_disks() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    configd.put(HERE, "protection: 1\n");
    let mut guest = admit(&guests, vmid(), Intent::Configure, Caller::user(true)).await.unwrap();
    let widened = guest.widen(Intent::DeleteDisks, Caller::user(true)).await;
    assert!(matches!(widened, Err(Error::Registry(RegistryError::Protected(100)))), "{widened:?}");
}

#[tokio::test]
async fn even_an_ignored_ha_resource_becomes_no_template_and_is_destroyed_only_with_its_entry() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    configd.put(HERE, "memory: 16\n");
    configd.put(resources::PATH, "vm: 100\n\tstate ignored\n");
    for intent in [Intent::Convert, Intent::Destroy] {
        let rejected = admit(&guests, vmid(), intent, Caller::USER).await.err();
        assert!(matches!(rejected, Some(Error::HaManaged(100))), "{intent:?}: {rejected:?}");
        assert!(matches!(
            check_ahead(&guests, vmid(), intent, Caller::USER).await,
            Err(Error::HaManaged(100))
        ));
    }
    admit(&guests, vmid(), Intent::Purge, Caller::USER).await.unwrap();

    let entries = vec![quorate_proto::guest::v1::ConfigEntry { key: "template".into(), value: "1".into() }];
    let request = quorate_proto::guest::v1::SetConfigRequest { entries, ..Default::default() };
    let set = crate::ops::configure::change::set_config(&guests, vmid(), &request).await;
    assert!(matches!(set, Err(Error::HaManaged(100))), "{set:?}");
}
