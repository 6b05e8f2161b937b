//! The `zfspool` plugin.

use kernel_tests::{
    pools::{start_udev, zfs_pool},
    require_vm,
};
use quorate_formats::guest::volume::Format;

use super::*;

const CONFIG: &str = "zfspool: s\n\tpool rpool/data\n\tsparse\n\tcontent images,rootdir\n";

/// The names of all datasets and snapshots of the storage, separated by spaces.
fn datasets() -> String {
    sh("zfs list -H -r -t all -o name rpool/data | sed -n 's|rpool/data/||p' | xargs")
}

fn check_subvolumes(plugin: &dyn Plugin) -> Result<(), Error> {
    let vmid = "200".parse().expect("it is a VMID");
    let name = Name::Next { vmid, format: Some(Format::Subvol), taken: BTreeSet::new() };
    let volume = plugin.allocate(&name, 8 * MIB)?;
    let image = plugin.open(&volume)?;
    assert_eq!(
        (image.access, image.path.to_str()),
        (Access::Directory, Some("/rpool/data/subvol-200-disk-0"))
    );
    let properties =
        |name: &str| sh(&format!("zfs list -Hp -o acltype,xattr,refquota rpool/data/{name} | xargs"));
    let content = |image: Image| fs::read_to_string(image.path.join("file")).ok();
    assert_fails(plugin.export(&volume, true), "not a disk image");

    let file = image.path.join("file");
    fs::write(&file, "old").expect("it is mounted");
    plugin.snapshot(&volume, SnapshotAction::Create, "first")?;
    fs::write(&file, "new").expect("it is mounted");
    plugin.resize(&volume, 16 * MIB)?;
    assert_eq!(properties("subvol-200-disk-0"), "posix sa 16777216");
    let snapshot = plugin.open_snapshot(&volume, "first")?;
    assert_eq!(content(plugin.open_snapshot(&volume, "first")?).as_deref(), Some("old"));
    plugin.close(&volume, Some("first"))?;
    assert!(!snapshot.path.exists());

    plugin.snapshot(&volume, SnapshotAction::Create, "second")?;
    assert_fails(plugin.check_rollback(&volume, "first"), "delete those after 'first' first: second");
    assert_fails(plugin.snapshot(&volume, SnapshotAction::RollBack, "first"), "only to the newest");
    let guest = File::open(&file).expect("it exists");
    assert_fails(plugin.free(&volume), "busy");
    drop(guest);
    assert_eq!(plugin.snapshots(&volume)?, ["first", "second"]);
    // As after a backup that was killed.
    plugin.open_snapshot(&volume, "second")?;
    plugin.snapshot(&volume, SnapshotAction::Delete, "second")?;
    plugin.snapshot(&volume, SnapshotAction::RollBack, "first")?;
    assert_eq!(properties("subvol-200-disk-0"), "posix sa 8388608");

    let base = plugin.make_base(&volume)?;
    let clone = plugin.link(&base, "201".parse().expect("it is a VMID"), &BTreeSet::new())?;
    assert_eq!(clone.name(), "basevol-200-disk-0/subvol-201-disk-0");
    assert_eq!(properties("subvol-201-disk-0"), "posix sa 8388608");
    assert_eq!(content(plugin.open(&clone)?).as_deref(), Some("old"));
    fs::write(plugin.open(&clone)?.path.join("file"), "mine").expect("a clone is writable");
    assert_fails(plugin.free(&base), "dependent clones");
    assert_eq!(plugin.snapshots(&base)?, ["first"]);
    // Like another container's namespace on a host whose mounts do not propagate.
    let other = sh(r#"mkfifo "$TMPDIR/unshared"
        unshare --mount --propagation private sh -c 'echo >"$0"; exec sleep 3600' "$TMPDIR/unshared" >/dev/null 2>&1 &
        read -r line <"$TMPDIR/unshared"; echo $!"#);
    assert!(plugin.free(&clone)? && plugin.free(&base)?);
    sh(&format!("kill {other}"));
    assert_eq!(sh("ls /rpool/data"), "");
    Ok(())
}

fn check_life_cycles() -> Result<(), Error> {
    zfs_pool("rpool", 256);
    let plugin = activate(CONFIG)?;
    check_life_cycle(&*plugin, "base-100-disk-0/vm-101-disk-0")?;
    check_subvolumes(&*plugin)?;
    assert_eq!(datasets(), "");
    Ok(())
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_life_cycle_without_udev() -> Result<(), Error> {
    require_vm();
    check_life_cycles()
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_life_cycle_with_udev() -> Result<(), Error> {
    require_vm();
    start_udev();
    check_life_cycles()?;

    // A link that udev has not updated yet leads to another guest's disk.
    let plugin = activate(CONFIG)?;
    let (own, other) = (plugin.allocate(&next("300"), 2 * MIB)?, plugin.allocate(&next("301"), 2 * MIB)?);
    let (link, wrong) = (plugin.open(&own)?.path, plugin.open(&other)?.path);
    assert_eq!(link, Path::new("/dev/zvol/rpool/data/vm-300-disk-0"));
    sh(&format!("udevadm settle; ln -sfn $(realpath {}) {}", wrong.display(), link.display()));
    assert_fails(plugin.open(&own), "its device did not appear");
    Ok(())
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_the_volumes_of_proxmox_ve_are_found_after_a_reboot() -> Result<(), Error> {
    require_vm();
    zfs_pool("rpool", 256);
    sh("zfs create -s -V 4M rpool/data/base-100-disk-0; zfs snapshot rpool/data/base-100-disk-0@__base__
        zfs clone rpool/data/base-100-disk-0@__base__ rpool/data/vm-101-disk-0
        zfs snapshot rpool/data/vm-101-disk-0@before; zfs snapshot rpool/data/vm-101-disk-0@__replicate_101-0_1__
        zfs create -o refquota=8M rpool/data/subvol-102-disk-0; echo kept >/rpool/data/subvol-102-disk-0/file
        zfs create rpool/data/other; zfs create -s -V 4M rpool/data/other/vm-103-disk-0
        zfs create rpool/data/vm-104-disk-0
        zpool export rpool");

    let plugin = activate(CONFIG)?;
    assert_eq!(
        listing(&*plugin),
        "base-100-disk-0 base-100-disk-0/vm-101-disk-0 subvol-102-disk-0 vm-104-disk-0"
    );
    let clone = id("base-100-disk-0/vm-101-disk-0");
    assert_eq!(plugin.list(clone.owner())?, std::slice::from_ref(&clone));
    assert_eq!(read(&plugin.open(&clone)?), [0; 4]);
    assert_eq!(plugin.snapshots(&clone)?, ["before"]);
    plugin.snapshot(&clone, SnapshotAction::RollBack, "before")?;
    assert!(!datasets().contains("__replicate_"));
    assert_fails(plugin.open(&id("vm-104-disk-0")), "it is a file system; expected a zvol");
    sh("zfs unmount -a");
    let directory = plugin.open(&id("subvol-102-disk-0"))?.path;
    assert_eq!(sh(&format!("zfs mount -a; cat {}/file", directory.display())), "kept");

    assert_fails(activate("zfspool: s\n\tpool gone\n"), "it is offline: zpool failed: cannot import 'gone'");
    assert_fails(activate("zfspool: s\n\tpool rpool/gone\n"), "the dataset 'rpool/gone' does not exist");
    assert_fails(activate("zfspool: s\n\tpool -a\n"), "invalid 'pool -a'");
    let _missing = Replaced::new("zfs", None);
    assert_fails(activate(CONFIG), "zfs is missing; install the package zfsutils-linux");
    Ok(())
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_a_full_pool_and_killed_tools_damage_nothing() -> Result<(), Error> {
    require_vm();
    zfs_pool("rpool", 128);
    let (sparse, reserving) =
        (activate(CONFIG)?, activate("zfspool: s\n\tpool rpool/data\n\tblocksize 64k\n")?);
    let kept = reserving.allocate(&next("100"), 4 * MIB)?;
    assert_eq!(sh("zfs list -H -o volblocksize rpool/data/vm-100-disk-0"), "64K");
    write(&reserving.open(&kept)?, b"kept");
    assert_fails(reserving.allocate(&next("101"), 200 * MIB), "storage 's' is full");
    assert_fails(reserving.resize(&kept, 200 * MIB), "storage 's' is full");
    let large = sparse.allocate(&next("101"), 200 * MIB)?;
    assert_fails(import(&*sparse, &large, 200, 100), "storage 's' is full");
    assert!(sparse.free(&large)?);
    sh("zpool wait -t free rpool; zpool sync rpool");
    assert!(sparse.status()?.free_bytes > 20 * MIB);

    for name in ["-r", "a,b", "a%", "__base__"] {
        assert_fails(sparse.snapshot(&kept, SnapshotAction::Delete, name), "invalid snapshot name");
    }
    {
        let _killed =
            Replaced::new("zfs", Some(r#"real "$@" || exit; case $1 in create | rename) kill -9 $$; esac"#));
        assert_fails(sparse.allocate(&next("100"), MIB), "zfs failed: signal: 9");
        assert_fails(sparse.allocate(&exact("subvol-100-disk-1"), MIB), "zfs failed: signal: 9");
        assert_fails(sparse.make_base(&kept), "zfs failed: signal: 9");
    }
    let base = sparse.make_base(&kept)?;
    assert_eq!(datasets(), "base-100-disk-0 base-100-disk-0@__base__");
    assert_eq!(&read(&sparse.open(&base)?), b"kept");
    Ok(())
}
