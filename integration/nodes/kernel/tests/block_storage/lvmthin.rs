//! The `lvmthin` plugin.

use kernel_tests::{
    pools::{lvm, start_udev, thin_pool},
    require_vm,
};

use super::*;

fn config(group: &str) -> String {
    format!("lvmthin: s\n\tthinpool data\n\tvgname {group}\n\tcontent rootdir,images\n")
}

/// The names of a group's LVs, separated by spaces.
fn logical_volumes(group: &str) -> String {
    lvm(&format!("lvs --noheadings -o lv_name {group} | xargs"))
}

#[test]
fn the_volumes_of_proxmox_ve_are_found_after_a_reboot() -> Result<(), Error> {
    require_vm();
    thin_pool("pve", 64);
    lvm("lvcreate -L 4M -n root pve
         lvcreate -V 8M -n vm-100-disk-0 --thinpool pve/data
         printf old! | dd of=/dev/pve/vm-100-disk-0 bs=1M seek=1 conv=fsync
         lvcreate -s -pr -n snap_vm-100-disk-0_before pve/vm-100-disk-0
         printf new! | dd of=/dev/pve/vm-100-disk-0 bs=1M seek=1 conv=fsync
         vgchange -an pve");
    let (plugin, disk) = (activate(&config("pve"))?, id("vm-100-disk-0"));

    assert_eq!(listing(&*plugin), "vm-100-disk-0");
    let image = plugin.open(&disk)?;
    assert_eq!((&read(&image), image.path.to_str()), (b"new!", Some("/dev/pve/vm-100-disk-0")));
    plugin.snapshot(&disk, SnapshotAction::RollBack, "before")?;
    assert_eq!(&read(&plugin.open(&disk)?), b"old!");
    assert_eq!(plugin.allocate(&next("100"), MIB)?.name(), "vm-100-disk-1");
    assert!(plugin.free(&disk)?);
    assert_eq!(logical_volumes("pve"), "data root vm-100-disk-1");
    Ok(())
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_life_cycle_without_udev() -> Result<(), Error> {
    require_vm();
    thin_pool("pve", 64);
    check_life_cycle(&*activate(&config("pve"))?, "vm-101-disk-0")?;
    assert_eq!(logical_volumes("pve"), "data");
    Ok(())
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_life_cycle_with_udev() -> Result<(), Error> {
    require_vm();
    start_udev();
    thin_pool("my-vg", 64);
    check_life_cycle(&*activate(&config("my-vg"))?, "vm-101-disk-0")?;
    assert_eq!(logical_volumes("my-vg"), "data");
    Ok(())
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_a_full_pool_is_reported_and_recovers() -> Result<(), Error> {
    require_vm();
    sh("modprobe dm_thin_pool no_space_timeout=2");
    thin_pool("pve", 16);
    let plugin = activate(&config("pve"))?;
    let (kept, large) = (plugin.allocate(&next("100"), 8 * MIB)?, plugin.allocate(&next("101"), 32 * MIB)?);
    write(&plugin.open(&kept)?, b"kept");

    let full = "storage 's' is full: the thin pool 'pve/data' has no space for data";
    assert_fails(import(&*plugin, &large, 32, 20), full);
    assert_fails(plugin.allocate(&next("102"), MIB), full);
    assert_fails(plugin.snapshot(&kept, SnapshotAction::Create, "a"), full);
    assert_eq!(activate(&config("pve"))?.status()?.free_bytes, 0);

    assert!(plugin.free(&large)?);
    assert!(plugin.status()?.free_bytes > 15 * MIB);
    import(&*plugin, &plugin.allocate(&next("102"), 4 * MIB)?, 4, 4)?;
    assert_eq!(&read(&plugin.open(&kept)?), b"kept");

    // Without zeroing, the chunks of the deleted volume must not show through a copy's holes.
    lvm("lvchange --zero n pve/data");
    let plugin = activate(&config("pve"))?;
    assert!(!plugin.zeroes_new_volumes());
    import(&*plugin, &plugin.allocate(&next("103"), 3 * MIB)?, 3, 1)
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_bad_input_and_killed_tools_damage_nothing() -> Result<(), Error> {
    require_vm();
    thin_pool("pve", 64);
    lvm("lvcreate -L 4M -n vm-100-thick pve");
    assert_fails(activate(&config("gone")), "the volume group 'gone' does not exist");
    assert_fails(activate(&config("--all")), "invalid 'vgname --all'");
    assert_fails(activate("lvmthin: s\n\tvgname pve\n\tthinpool gone\n"), "'pve/gone' does not exist");
    assert_fails(activate("lvmthin: s\n\tvgname pve\n\tthinpool vm-100-thick\n"), "is not a thin pool");
    {
        let _missing = Replaced::new("lvs", None);
        assert_fails(activate(&config("pve")), "lvs is missing; install the package lvm2");
    }
    let plugin = activate(&config("pve"))?;
    assert_fails(plugin.allocate(&exact("vm-100-thick"), MIB), "already exists");
    assert!(!plugin.free(&id("vm-100-thick"))?, "it is not in the pool");
    assert_fails(plugin.allocate(&exact("100/vm-100-disk-0.raw"), MIB), "has no files");
    assert_fails(plugin.allocate(&exact("vm-100-disk-0.qcow2"), MIB), "does not support the format qcow2");
    assert_fails(plugin.allocate(&next("100"), u64::MAX - 511), "lvcreate failed");

    // One volume's name is a prefix of the other's.
    let (disk, other) =
        (plugin.allocate(&exact("vm-100-a"), 4 * MIB)?, plugin.allocate(&exact("vm-100-a_b"), MIB)?);
    let guest = write(&plugin.open(&disk)?, b"old!");
    plugin.snapshot(&disk, SnapshotAction::Create, "one")?;
    plugin.snapshot(&other, SnapshotAction::Create, "two")?;
    assert_eq!(plugin.snapshots(&disk)?, ["one"]);
    assert_fails(plugin.snapshot(&disk, SnapshotAction::Create, "--force"), "invalid snapshot name");
    assert_fails(plugin.make_base(&disk), "it has snapshots");
    assert_fails(plugin.free(&disk), "is in use");
    drop(guest);
    write(&plugin.open(&disk)?, b"new!");

    let before = logical_volumes("pve");
    assert_eq!(before, "data snap_vm-100-a_b_two snap_vm-100-a_one vm-100-a vm-100-a_b vm-100-thick");
    {
        let _killed = Replaced::new("lvcreate", KILLED_AFTER);
        assert_fails(plugin.allocate(&next("100"), MIB), "lvcreate failed: signal: 9");
        assert_fails(plugin.snapshot(&disk, SnapshotAction::Create, "lost"), "lvcreate failed: signal: 9");
    }
    for (program, content) in [("lvremove", b"new!"), ("lvrename", b"old!")] {
        let killed = Replaced::new(program, KILLED_BEFORE);
        assert_fails(plugin.snapshot(&disk, SnapshotAction::RollBack, "one"), "signal: 9");
        drop(killed);
        assert_eq!(&read(&activate(&config("pve"))?.open(&disk)?), content);
        assert_eq!(logical_volumes("pve"), before);
    }

    assert!(plugin.free(&disk)?);
    assert_eq!(plugin.snapshots(&other)?, ["two"]);
    let template = plugin.allocate(&next("200"), MIB)?;
    {
        let _killed = Replaced::new("lvrename", KILLED_AFTER);
        assert_fails(plugin.make_base(&template), "signal: 9");
    }
    assert_eq!(plugin.make_base(&template)?.name(), "base-200-disk-0");
    assert_eq!(lvm("lvs --noheadings -o lv_attr pve/base-200-disk-0"), "Vri---tz-k");
    let _hung = Replaced::new("lvs", Some("exec sleep 600"));
    assert_fails(plugin.status(), "storage 's' does not respond: lvs did not finish within 30 s");
    Ok(())
}
