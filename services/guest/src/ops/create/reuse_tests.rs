//! What a new guest shares with, and never inherits from, an earlier one with its VMID.

use guestd_registry::creation::{first_backup, read, time};
use quorate_daemon::status;
use quorate_formats::{
    guest::VmConfig,
    paths::{JOBS_CFG, USER_CFG},
};
use quorate_proto::guest::v1::CreateRequest;
use quorate_types::{GuestKind, Reason, Vmid};

use super::{create_as, destroy::destroy};
use crate::{
    admit::Reservation,
    checks::access::Access,
    testing::{FakeStore, guests},
};

#[tokio::test]
async fn only_a_new_guest_ends_the_exclusions_of_a_destroyed_one() {
    let configd = FakeStore::default();
    configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
    let earlier = "vzdump: a\n\tall 1\n\texclude 100,1000\n\nvzdump: b\n\texclude 100\n";
    let (_root, guests) = guests("hp1", &configd);
    let (vmid, config) = (Vmid::try_from(100).unwrap(), VmConfig::parse(b"memory: 16\n").unwrap());
    let later = "\nvzdump: c\n\tall 1\n\texclude 100\n";
    let ended = "vzdump: a\n\tall 1\n\texclude 1000\n\nvzdump: b\n\tall 1\n";
    for (is_continued, expected) in [(true, earlier), (false, ended)] {
        configd.put(JOBS_CFG, earlier);
        first_backup(&guests, vmid, 7).await.unwrap();
        destroy(&guests, vmid, Default::default()).await.unwrap();
        let stored = configd.text("priv/quorate/jobs/created/100.json").unwrap();
        assert_eq!(stored, r#"{"format_version":1,"time":0,"excluded_by":["a","b"]}"#);
        assert_eq!(time(&guests, vmid).await.unwrap(), None);

        configd.put(JOBS_CFG, format!("{earlier}{later}"));
        let operation = guests.volumes.journal.begin(vmid);
        let reservation = Reservation::new(&guests, &operation, GuestKind::Vm, false, "").await.unwrap();
        reservation.continued(is_continued).commit(&config, &[]).await.unwrap();
        assert_eq!(configd.text(JOBS_CFG).unwrap(), format!("{expected}{later}"));
        assert_eq!(read(&guests, vmid).await.unwrap().is_reused, !is_continued);
    }
}

#[tokio::test]
async fn a_guest_joins_its_pool_only_if_it_is_created_and_leaves_no_permission_behind() {
    let configd = FakeStore::default();
    let others = "acl:1:/vms/1000:a@pve:PVEVMUser:\n";
    configd.put(USER_CFG, format!("pool:dev::::\n{others}acl:1:/vms/100:a@pve:PVEVMUser:\n"));
    let (_root, guests) = guests("hp1", &configd);
    let (vmid, running) = (Vmid::try_from(100).unwrap(), tokio_util::sync::CancellationToken::new());
    let users = || configd.text(USER_CFG).unwrap();

    let create = |vmid: u32, pool: &str| {
        let request = CreateRequest { vmid, pool: pool.to_owned(), ..Default::default() };
        create_as(&guests, Access::Full, request, &running)
    };

    let error = create(100, "typo").await.unwrap_err();
    assert!(status::has_reason(&error.into(), Reason::PoolUnknown));
    assert!(configd.text("nodes/hp1/qemu-server/100.conf").is_none());

    configd.put("nodes/hp2/qemu-server/101.conf", "memory: 16\n");
    create(101, "dev").await.unwrap_err();
    create(100, "dev").await.unwrap();
    assert!(users().starts_with("pool:dev::100::\n"), "{}", users());

    destroy(&guests, vmid, Default::default()).await.unwrap();
    assert_eq!(users(), format!("pool:dev::::\n{others}"));
}
