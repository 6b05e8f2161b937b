//! The `lvm` plugin. LVM with activation turned off plays another node of a shared volume group: it changes the metadata, and
//! leaves this node's devices as they are.

use kernel_tests::{
    pools::{lvm, start_udev, volume_group},
    require_vm,
};

use super::*;

/// Runs an LVM command as if on another node.
fn on_other_node(command: &str) {
    lvm(&format!("{command} --config global/activation=0"));
}

/// Whether the first 4 MiB of data on a physical volume are zeroes.
fn is_erased(device: &str) -> bool {
    nonzero_bytes(&format!("{device} skip=1 count=4")) == "0"
}

/// Counts the bytes of a device that are not zero. Operands of `dd`, in MiB, may follow its path.
fn nonzero_bytes(input: &str) -> String {
    sh(&format!("dd if={input} bs=1M iflag=direct | tr -d '\\000' | wc -c"))
}

fn check_shared_group() -> Result<(), Error> {
    let device = volume_group("my-san", 64);
    sh(&format!("yes former guest | dd of={device} bs=1M seek=1 count=16 iflag=fullblock conv=fsync"));
    let lock = Arc::new(Lock::default());
    let plugin = activate_with("lvm: s\n\tvgname my-san\n\tshared 1\n", lock.clone())?;

    let disk = plugin.allocate(&next("100"), 7 * MIB)?;
    assert_eq!(
        lvm("lvs --noheadings -o lv_name,lv_tags,autoactivation my-san | xargs"),
        "vm-100-disk-0 pve-vm-100"
    );
    assert!(!plugin.zeroes_new_volumes());
    import(&*plugin, &disk, 7, 1)?;
    let mut guest = write(&plugin.open(&disk)?, b"data");
    plugin.resize(&disk, 12 * MIB)?;
    assert_eq!(guest.seek(SeekFrom::End(0)).ok(), Some(12 * MIB));
    let space = plugin.status()?;
    assert_eq!((space.total_bytes, space.free_bytes, lock.acquired.load(SeqCst)), (64 * MIB, 52 * MIB, 7));
    assert_eq!(
        nonzero_bytes("/dev/my-san/vm-100-disk-0 skip=8"),
        "0",
        "the new extents were another guest's"
    );
    assert_fails(plugin.allocate(&next("101"), 56 * MIB), "storage 's' is full");
    assert_fails(plugin.resize(&disk, 80 * MIB), "storage 's' is full");
    assert_fails(plugin.allocate(&exact("vm-100-disk-0"), MIB), "already exists");
    assert_fails(plugin.snapshot(&disk, SnapshotAction::Create, "a"), "the type lvm has no snapshots");
    assert_fails(plugin.make_base(&disk), "the type lvm has no base images");
    assert_fails(plugin.free(&disk), "is in use");
    plugin.close(&disk, None)?;
    drop(guest);

    // Without the lock, volumes can be used but not changed.
    lock.is_unavailable.store(true, SeqCst);
    assert_fails(plugin.allocate(&next("101"), MIB), "no quorum");
    assert_fails(plugin.resize(&disk, 16 * MIB), "no quorum");
    assert_fails(plugin.free(&disk), "no quorum");
    assert_eq!((&read(&plugin.open(&disk)?), listing(&*plugin).as_str()), (b"data", "vm-100-disk-0"));
    lock.is_unavailable.store(false, SeqCst);

    on_other_node("lvextend -L 16M my-san/vm-100-disk-0");
    let image = plugin.open(&disk)?;
    assert_eq!((&read(&image), image.virtual_bytes), (b"data", 16 * MIB));

    // The device that is still active here maps extents that now belong to guest 200.
    on_other_node("lvremove -f my-san/vm-100-disk-0");
    on_other_node("lvcreate -an -Zn -L 16M -n vm-200-disk-0 my-san");
    on_other_node("lvcreate -an -Zn -L 16M -n vm-100-disk-0 my-san");
    write(&plugin.open(&disk)?, b"anew");
    let neighbour = id("vm-200-disk-0");
    assert_eq!(&read(&plugin.open(&neighbour)?), b"data");

    plugin.close(&disk, None)?;
    assert!(!image.path.exists());
    assert_eq!([plugin.free(&disk)?, plugin.free(&neighbour)?, plugin.free(&disk)?], [true, true, false]);
    assert_eq!(sh("dmsetup ls"), "No devices found");
    Ok(())
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_a_shared_group_without_udev() -> Result<(), Error> {
    require_vm();
    check_shared_group()
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_a_shared_group_with_udev() -> Result<(), Error> {
    require_vm();
    start_udev();
    check_shared_group()
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_a_takeover_mark_is_written_under_the_cluster_lock_and_read_without_it() -> Result<(), Error> {
    require_vm();
    volume_group("san", 64);
    let lock = Arc::new(Lock::default());
    let plugin = activate_with("lvm: s\n\tvgname san\n\tshared 1\n", lock.clone())?;
    let (disk, vmid) = (plugin.allocate(&next("100"), 4 * MIB)?, "100".parse().expect("a VMID"));
    let _guest = write(&plugin.open(&disk)?, b"data");
    on_other_node("lvchange --addtag quorate.takeover.1000.0000000000000007 san/vm-100-disk-0");
    assert_eq!(plugin.takeover_mark(&disk, vmid)?, None, "that is another VM's");

    on_other_node("lvchange --addtag quorate.takeover.100.0000000000000001 san/vm-100-disk-0");
    lock.is_unavailable.store(true, SeqCst);
    assert_fails(plugin.set_takeover_mark(&disk, vmid, 2), "no quorum");
    assert_eq!(plugin.takeover_mark(&disk, vmid)?, Some(1));

    lock.is_unavailable.store(false, SeqCst);
    plugin.set_takeover_mark(&disk, vmid, 2)?;
    assert_eq!(
        lvm("lvs --noheadings -o lv_tags san | tr , '\\n' | tr -d ' ' | LC_ALL=C sort | paste -sd,"),
        "pve-vm-100,quorate.takeover.100.0000000000000002,quorate.takeover.1000.0000000000000007"
    );
    assert!(matches!(plugin.takeover_mark(&id("vm-100-disk-9"), vmid), Err(Error::Missing(_))));
    Ok(())
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_only_own_volumes_are_listed_and_an_interrupted_wipe_resumes() -> Result<(), Error> {
    require_vm();
    let device = volume_group("san", 64);
    lvm("lvcreate -L 4M -n vm-100-disk-0 --addtag pve-vm-100 san; lvcreate -L 4M -n vm-101-disk-0 san
         lvcreate -L 4M -n root san; lvcreate -L 8M --thinpool data san; lvcreate -V 4M -n vm-102-disk-0 san/data");
    assert_eq!(listing(&*activate("lvm: s\n\tvgname san\n")?), "vm-100-disk-0 vm-101-disk-0");
    assert_fails(activate("lvm: s\n\tvgname san\n\tshared maybe\n"), "invalid 'shared maybe'");
    let plugin = activate("lvm: s\n\tvgname san\n\ttagged_only 1\n\tsaferemove 1\n")?;
    assert!(!plugin.free(&id("vm-102-disk-0"))?, "it is a thin volume");
    {
        let _killed = Replaced::new("lvcreate", KILLED_AFTER);
        assert_fails(plugin.allocate(&next("100"), MIB), "lvcreate failed: signal: 9");
    }

    let disk = id("vm-100-disk-0");
    write(&plugin.open(&disk)?, b"data");
    plugin.erase_new(&disk)?;
    assert!(is_erased(&device));
    {
        let _killed = Replaced::new("blkdiscard", KILLED_BEFORE);
        assert_fails(plugin.resize(&disk, 8 * MIB), "blkdiscard failed: signal: 9");
    }
    assert_eq!(plugin.describe(&disk)?.virtual_bytes, 4 * MIB);
    // A guest's group with the name of the host's, on a device that has the name of a zvol.
    let inner = kernel_tests::pools::disk("inner", 8);
    lvm(&format!(
        "mv /dev/san /dev/aside; vgcreate --devices {inner} san {inner}; mv /dev/aside /dev/san; cp -a {inner} /dev/zd16"
    ));
    write(&plugin.open(&disk)?, b"data");
    {
        let _killed = Replaced::new("blkdiscard", KILLED_BEFORE);
        assert_fails(plugin.free(&disk), "blkdiscard failed: signal: 9");
    }
    assert_eq!((listing(&*plugin).as_str(), is_erased(&device)), ("vm-100-disk-0", false));
    assert_fails(plugin.open(&disk), "it is partly erased");
    assert!(plugin.free(&disk)?);
    assert_eq!((listing(&*plugin).as_str(), is_erased(&device)), ("", true));
    Ok(())
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_a_wipe_stops_when_another_node_has_finished_it() -> Result<(), Error> {
    require_vm();
    volume_group("san", 264);
    let lock = Arc::new(Lock::default());
    let plugin = activate_with("lvm: s\n\tvgname san\n\tshared 1\n\tsaferemove 1\n", lock.clone())?;
    let disk = plugin.allocate(&next("100"), 264 * MIB)?;

    // Between the two steps, the other node deletes the volume and gives its extents to guest 200, which writes to the last.
    let other_node = r#"export DM_DISABLE_UDEV=1; real "$@"
        lvremove -f san/del-vm-100-disk-0 --config global/activation=0
        lvcreate -L 256M -n vm-200-disk-0 san; lvcreate -L 8M -n vm-200-disk-1 san
        printf data | dd of=/dev/san/vm-200-disk-1 bs=1M seek=1 conv=fsync"#;
    let replaced = Replaced::new("blkdiscard", Some(other_node));
    assert!(plugin.free(&disk)?);
    drop(replaced);

    assert_eq!(&read(&plugin.open(&id("vm-200-disk-1"))?), b"data");
    assert!(!sh("dmsetup ls").contains("del"));
    assert!(lock.holders.lock().is_ok_and(|holders| holders.contains_key("s-del-vm-100-disk-0")));
    Ok(())
}
