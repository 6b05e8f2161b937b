//! Ceph images as devices of the kernel's RBD driver, which containers and `krbd 1` need.

use std::net::Ipv4Addr;

use ceph_fixture::Ceph;
use kernel_tests::{require_vm, sh};
use quorate_formats::guest::volume::Access;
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
