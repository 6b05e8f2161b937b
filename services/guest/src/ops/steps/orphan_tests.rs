//! The operations wait for the storage tools of an earlier guestd before they free a volume's name.

use std::{
    fs::{self, File},
    path::Path,
    time::Duration,
};

use futures_util::{FutureExt as _, future::join_all};
use guestd_registry::{
    engine::recovery,
    tools::{directory, reattach_all},
};
use quorate_proto::guest::v1 as api;
use quorate_types::Vmid;
use test_support::wait;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::{
    admit::Caller,
    checks::access::Access,
    error::{Error, RegistryError, VolumeError},
    ops::{
        create,
        disk::{free::delete_content, unlink},
        migrate::source::release_source,
        snapshot,
    },
    testing::{FakeStore, guests},
};

const DEADLINE: Duration = Duration::from_secs(120);
/// Interval between checks of a tool.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::test]
async fn a_template_is_destroyed_with_the_base_image_that_an_orphan_is_renaming() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let (vmid, exited) = (Vmid::try_from(100).unwrap(), CancellationToken::new());
    let volume = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
    configd.put("nodes/hp1/qemu-server/100.conf", format!("scsi0: {}\ntemplate: 1\n", volume.volume_id));
    guests.orphans.add(vec![vmid], exited.clone());

    let mut destroy = Box::pin(create::destroy(&guests, vmid, api::DestroyRequest::default()));
    assert!(timeout(POLL_INTERVAL * 3, &mut destroy).await.is_err());
    let base = Path::new(&volume.path).with_file_name("base-100-disk-0.raw");
    fs::rename(&volume.path, &base).unwrap();
    exited.cancel();

    timeout(DEADLINE, destroy).await.unwrap().unwrap();
    assert!(!base.exists());
}

#[tokio::test]
async fn the_name_of_a_volume_is_freed_only_after_the_orphans_of_its_guest_have_exited() {
    for is_destroyed in [true, false] {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, exited) = (Vmid::try_from(100).unwrap(), CancellationToken::new());
        let volume = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
        let text = format!("lock: rollback\nunused0: {}\n", volume.volume_id);
        configd.put("nodes/hp1/qemu-server/100.conf", text);
        guests.orphans.add(vec![vmid], exited.clone());

        let keys = ["unused0".to_owned()];
        let mut deletion = Box::pin(async {
            if is_destroyed {
                create::destroy(&guests, vmid, api::DestroyRequest { skip_lock: true, ..Default::default() })
                    .await
                    .map(drop)
            } else {
                unlink::delete_unused(&guests, vmid, &keys, "", Caller::user(true)).await.map(drop)
            }
        });
        assert!(timeout(POLL_INTERVAL * 10, &mut deletion).await.is_err());
        assert!(Path::new(&volume.path).exists());
        exited.cancel();

        timeout(DEADLINE, deletion).await.unwrap().unwrap();
        assert!(!Path::new(&volume.path).exists());
    }
}

#[tokio::test]
async fn a_hung_tool_rejects_the_commands_that_wait_for_it_before_any_change() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let [vmid, resized] = [100, 101].map(|vmid| Vmid::try_from(vmid).unwrap());
    let volume = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
    let text = format!("scsi0: {}\ntemplate: 1\n", volume.volume_id);
    configd.put("nodes/hp1/qemu-server/100.conf", text.clone());
    guests.orphans.add(vec![vmid], CancellationToken::new());
    fs::create_dir_all(directory(&guests)).unwrap();
    let resize = File::create(directory(&guests).join("101")).unwrap();
    resize.try_lock().unwrap();
    reattach_all(&guests).await;
    let mut change = api::SetConfigRequest { delete: vec!["scsi0".to_owned()], ..Default::default() };
    change.set_volume_deletion(api::VolumeDeletion::All);

    let commands = join_all([
        create::destroy(&guests, vmid, api::DestroyRequest::default()).map(Result::err).boxed(),
        create::destroy(&guests, resized, api::DestroyRequest::default()).map(Result::err).boxed(),
        snapshot::delete(&guests, vmid, api::DeleteSnapshotRequest::default(), Access::Full)
            .map(Result::err)
            .boxed(),
        snapshot::roll_back(&guests, vmid, api::RollbackSnapshotRequest::default()).map(Result::err).boxed(),
        unlink::volumes_to_delete(&guests, vmid, &mut change).map(Result::err).boxed(),
    ]);

    for error in timeout(DEADLINE, commands).await.unwrap() {
        assert!(
            matches!(error, Some(Error::Registry(RegistryError::Volume(VolumeError::ToolRunning(_))))),
            "{error:?}"
        );
    }
    assert_eq!(guests.load_latest_config(vmid).await.unwrap().text, text);
    assert!(Path::new(&volume.path).exists());
}

#[tokio::test]
async fn a_released_volume_is_a_pending_deletion_until_a_hung_tool_exits() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let (vmid, exited) = (Vmid::try_from(100).unwrap(), CancellationToken::new());
    let volume = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
    configd.put("nodes/hp1/qemu-server/100.conf", format!("unused0: {}\n", volume.volume_id));
    guests.orphans.add(vec![vmid], exited.clone());
    tokio::spawn(recovery::run(guests.clone(), CancellationToken::new()));

    let keys = ["unused0".to_owned()];
    let deletion = Box::pin(unlink::delete_unused(&guests, vmid, &keys, "", Caller::USER));
    let result = timeout(DEADLINE, deletion).await.unwrap();

    assert!(
        matches!(result, Err(Error::Registry(RegistryError::Volume(VolumeError::ToolRunning(100))))),
        "{result:?}"
    );
    let deleted = async || if Path::new(&volume.path).exists() { Err("it exists") } else { Ok(()) };
    wait::poll("the deletion", POLL_INTERVAL * 10, deleted).await.unwrap_err();
    guests.volumes.check_attachable(&volume.volume_id.parse().unwrap()).await.unwrap_err();
    assert!(!guests.tasks.is_busy(vmid) && guests.try_lock_guest(vmid).is_some());
    exited.cancel();
    wait::poll("the deletion", DEADLINE, deleted).await.unwrap();
}

#[tokio::test]
async fn an_operator_and_a_migration_free_no_volume_while_an_orphan_of_its_guest_runs() {
    let configd = FakeStore::default();
    let (_root, guests) = guests("hp1", &configd);
    let (vmid, exited) = (Vmid::try_from(100).unwrap(), CancellationToken::new());
    let stray = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
    let moved = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
    guests.orphans.add(vec![vmid], exited.clone());
    let request = api::ReleaseSourceRequest {
        vmid: vmid.get(),
        migration_id: "m-1".into(),
        nocheck: true,
        free_volumes: vec![moved.volume_id.clone()],
    };
    let free = || Box::pin(delete_content(&guests, &stray.volume_id, false, Access::Full));
    let release = || Box::pin(release_source(&guests, &request));
    let exist = || [&stray, &moved].map(|volume| Path::new(&volume.path).exists());

    let (freed, released) = tokio::join!(free(), release());
    assert!(
        matches!(freed, Err(Error::Registry(RegistryError::Volume(VolumeError::ToolRunning(100))))),
        "{freed:?}"
    );
    assert_eq!(
        released.unwrap().left_over,
        [format!("{}: {}", moved.volume_id, VolumeError::ToolRunning(100))]
    );
    assert_eq!(exist(), [true, true]);

    exited.cancel();
    free().await.unwrap();
    assert!(release().await.unwrap().left_over.is_empty());
    assert_eq!(exist(), [false, false]);
}
