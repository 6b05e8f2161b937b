//! Device-mapper, through LVM.

use kernel_tests::{require_vm, sh};

#[test]
fn an_lvm_snapshot_keeps_the_data_that_its_origin_overwrites() {
    require_vm();
    // The VM has no udev, so LVM creates the device nodes itself.
    sh(r#"modprobe -a dm_mod dm_snapshot
          truncate -s 64M "$TMPDIR/lvm.img"
          device="$(losetup --find --show "$TMPDIR/lvm.img")"
          export DM_DISABLE_UDEV=1
          vgcreate snap "$device"
          lvcreate --size 16M --name origin snap
          echo before | dd of=/dev/snap/origin bs=4k conv=sync,fsync
          lvcreate --size 8M --snapshot --monitor n --name copy snap/origin
          echo after! | dd of=/dev/snap/origin bs=4k conv=sync,fsync"#);

    let read = |volume: &str| sh(&format!("dd if=/dev/snap/{volume} bs=4k count=1 iflag=direct | head -c 6"));
    assert_eq!(read("origin"), "after!");
    assert_eq!(read("copy"), "before");
    let table = sh("dmsetup table snap-origin");
    assert!(table.contains("snapshot-origin"), "{table}");
}
