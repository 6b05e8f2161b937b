//! Ceph images as devices of the kernel's RBD driver, which containers and `krbd 1` need.

use std::net::Ipv4Addr;

use ceph_fixture::Ceph;
use kernel_tests::{require_vm, sh};
use quorate_formats::guest::{VolumeId, volume::Access};
use quorate_storage::SnapshotAction;

use crate::plugin_support::{MIB, Node, assert_fails, next, qemu_io};

#[test]
#[ignore = "runs Ceph under emulation; run-tests --long"]
fn long_a_ceph_image_is_mapped_once_and_unmapped_before_it_changes() {
    require_vm();
    let Some(ceph) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    let (node, section) = (Node::new(), ceph.section("s") + "\tkrbd 1\n");
    let plugin = node.activate(&section, &[("priv/ceph/s.keyring", &ceph.keyring())]).unwrap();
    let devices = || sh("ls /sys/bus/rbd/devices").lines().count();

    let disk = plugin.allocate(&next(100, None), 16 * MIB).unwrap();
    let image = plugin.open(&disk).unwrap();
    assert_eq!((&image.access, &plugin.map(&disk, None).unwrap(), devices()), (&Access::Device, &image, 1));
    qemu_io(&image, "write -P 7 0 4k");
    plugin.snapshot(&disk, SnapshotAction::Create, "one").unwrap();
    qemu_io(&image, "write -P 8 0 4k");
    qemu_io(&plugin.map(&disk, Some("one")).unwrap(), "read -P 7 0 4k");

    let user = std::fs::File::open(&image.path).unwrap();
    plugin.resize(&disk, 32 * MIB).unwrap();
    assert_eq!(sh(&format!("blockdev --getsize64 {}", image.path.display())), (32 * MIB).to_string());
    plugin.close(&disk, None).unwrap();
    assert_eq!(devices(), 2);
    assert_fails(plugin.free(&disk), "its device is in use");
    drop(user);

    plugin.snapshot(&disk, SnapshotAction::RollBack, "one").unwrap();
    assert_eq!(devices(), 0);
    qemu_io(&plugin.open(&disk).unwrap(), "read -P 7 0 4k");
    assert!(plugin.free(&disk).unwrap());
    assert_eq!(devices(), 0);
}

#[test]
#[ignore = "runs Ceph under emulation; run-tests --long"]
fn long_a_blocklisted_ceph_mapping_is_replaced_and_breaks_no_other() {
    require_vm();
    let Some(ceph) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    let (node, section) = (Node::new(), ceph.section("s") + "\tkrbd 1\n");
    let plugin = node.activate(&section, &[("priv/ceph/s.keyring", &ceph.keyring())]).unwrap();
    let [evicted, other] = ["vm-100-disk-0", "vm-101-disk-0"].map(|name| {
        ceph.rbd(&["create", name, "--size", "4M"]);
        format!("s:{name}").parse::<VolumeId>().unwrap()
    });
    qemu_io(&plugin.open(&evicted).unwrap(), "write -P 7 0 4k");
    let kept = plugin.open(&other).unwrap();
    let clients = || [0, 1].map(|number| sh(&format!("cat /sys/bus/rbd/devices/{number}/client_addr")));
    let before = clients();
    assert!(sh("cat /sys/bus/rbd/devices/0/config_info").contains("rxbounce"));
    let marks = ceph.rbd(&["image-meta", "list", evicted.file_name()]);
    assert!(marks.contains(&sh("cat /sys/bus/rbd/devices/0/client_id")), "{marks}");
    assert!(plugin.can_be_fenced(&evicted).unwrap());
    let key = format!("quorate.noshare.{}", before[1].split('/').next().unwrap());
    ceph.rbd(&["image-meta", "remove", other.file_name(), &key]);
    assert!(!plugin.can_be_fenced(&other).unwrap());

    ceph.ceph(&["osd", "blocklist", "add", &before[0]]);
    assert!((0..30).any(|_| ceph.rbd(&["status", evicted.file_name()]).contains("Watchers: none")));

    qemu_io(&kept, "write -P 8 0 4k");
    let replaced = plugin.open(&evicted).unwrap();
    qemu_io(&replaced, "read -P 7 0 4k");
    qemu_io(&replaced, "write -P 9 0 4k");
    qemu_io(&plugin.open(&other).unwrap(), "read -P 8 0 4k");
    let after = clients();
    assert!(after[0] != before[0] && after[1] == before[1], "{before:?}, then {after:?}");
    for volume in [evicted, other] {
        plugin.close(&volume, None).unwrap();
    }
}
