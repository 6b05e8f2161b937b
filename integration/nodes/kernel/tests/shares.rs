//! The `nfs` and `cifs` plugins against real servers.

use std::{collections::BTreeSet, fs, ops::ControlFlow, os::unix::fs::FileExt as _, path::Path, thread};

use kernel_tests::{
    require_vm, sh,
    shares::{CIFS_SECRET, NFS_ROOT, SAMBA_ROOT, cifs_section, nfs_section},
};
use quorate_formats::guest::volume::Format;
use quorate_storage::{Plugin, SnapshotAction, Source, Transfer, write_cache};

use crate::plugin_support::{MIB, Node, assert_fails, next, qemu_io};

/// The section of a fixture's storage, under the name that [`Node::activate`] expects.
fn renamed(section: &str) -> String {
    let (head, settings) = section.split_once('\n').expect("it has settings");
    format!("{}: s\n{settings}", head.split(':').next().expect("it has a type"))
}

fn mount_point(node: &Node) -> String {
    format!("'{}/mnt/pve/s'", node.0.path().display())
}

/// Takes a disk through its life, and checks that its files are in `served`, the server's directory.
fn exercise(plugin: &dyn Plugin, served: &Path) {
    let disk = plugin.allocate(&next(100, None), 64 * MIB).expect("the share is writable");
    qemu_io(&plugin.open(&disk).expect("it exists"), "write -P 7 0 64k");
    let usage = plugin.describe(&disk).expect("it exists");
    assert!(
        usage.virtual_bytes == 64 * MIB && served.join("images/100/vm-100-disk-0.raw").exists(),
        "{usage:?}"
    );

    let path = plugin.locate(&disk).expect("it exists");
    let file =
        fs::File::options().write(true).open(path).and_then(write_cache::bypass).expect("it is writable");
    file.write_all_at(b"odd", MIB + 1).expect("any alignment will do");
    write_cache::read_only(&file).and_then(|file| file.sync_all()).expect("it can be synced");
    drop(file);

    let copy = plugin.allocate(&next(100, Some(Format::Qcow2)), 64 * MIB).expect("there is room");
    let transfer = Transfer { bytes_per_second: 0, observe: &mut |_| ControlFlow::Continue(()) };
    plugin
        .import(&Source::of_volume(plugin.open(&disk).expect("it exists")), &copy, transfer)
        .expect("a copy");
    plugin.snapshot(&copy, SnapshotAction::Create, "one").expect("it is qcow2");
    let base = plugin.make_base(&copy).expect("it can be renamed");
    let clone = plugin.link(&base, 101.try_into().expect("a VMID"), &BTreeSet::new()).expect("a clone");
    qemu_io(&plugin.open(&clone).expect("it exists"), "read -P 7 0 64k");
    for volume in [clone, base, disk] {
        assert!(plugin.free(&volume).expect("it can be deleted"), "{volume}");
    }
    assert_eq!(fs::read_dir(served.join("images")).expect("it remains").count(), 0);
    assert!(plugin.status().expect("the server responds").free_bytes > 0);
}

#[test]
fn an_nfs_share_is_mounted_once_and_never_confused_with_another() {
    require_vm();
    let (node, section) = (Node::new(), renamed(&nfs_section("plugin")) + "\toptions vers=4.1\n");
    let point = mount_point(&node);
    let missing = node.activate(&section.replace("/plugin", "/none"), &[]);
    assert_fails(missing, "127.0.0.1:/none is not mounted: mount.nfs failed");
    assert_eq!(sh(&format!("ls -A {point}")), "");

    thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(|| node.activate(&section, &[]).unwrap()))));
    let mounts = sh(&format!("findmnt -n -o OPTIONS {point}"));
    assert!(mounts.lines().count() == 1 && mounts.contains("vers=4.1"), "{mounts}");
    exercise(&*node.activate(&section, &[]).unwrap(), &Path::new(NFS_ROOT).join("plugin"));

    let other = renamed(&nfs_section("plugin-other"));
    assert_fails(node.activate(&other, &[]), "in place of 127.0.0.1:/plugin-other; unmount it");
    sh(&format!("umount {point}; mount -t tmpfs other {point}"));
    assert_fails(node.activate(&section, &[]), "other (tmpfs) is mounted at");

    // Release 0.1.0 left mounting to the administrator, who may know the server by another name.
    sh(&format!("umount {point}; mount -t nfs4 localhost:/plugin-other {point} -o proto=tcp"));
    for section in [other.as_str(), "nfs: s\n"] {
        node.activate(section, &[]).unwrap().allocate(&next(200, None), MIB).unwrap();
    }
    assert_eq!(
        sh(&format!("umount {point}; ls -A {point}; ls {NFS_ROOT}/plugin-other/images/200 | wc -l")),
        "2"
    );
}

#[test]
fn a_cifs_share_for_disks_is_mounted_hard_unless_its_options_say_otherwise() {
    require_vm();
    let disks = renamed(&cifs_section("recovery"));
    let backups = disks.replace("images,rootdir,", "");
    let overridden = format!("{disks}\toptions soft\n");
    // All stay mounted: none may inherit the setting of an earlier mount of the share.
    let cases = [(&backups, "soft"), (&disks, "hard"), (&overridden, "soft"), (&backups, "soft")];
    let nodes = cases.map(|(section, option)| {
        let node = Node::new();
        drop(node.activate(section, &[("priv/storage/s.pw", CIFS_SECRET)]).unwrap());
        let options = sh(&format!("findmnt -no OPTIONS {}", mount_point(&node)));
        assert!(options.split(',').any(|found| found == option), "{section}: {options}");
        node
    });
    for node in nodes {
        sh(&format!("umount {}", mount_point(&node)));
    }
}

#[test]
fn a_cifs_share_is_mounted_with_its_password_or_for_a_guest() {
    require_vm();
    let (node, section) = (Node::new(), renamed(&cifs_section("plugin")));
    let with = |secret: &str| node.activate(&section, &[("priv/storage/s.pw", secret)]);
    assert_fails(with("password=wrong\n"), "Permission denied");
    exercise(&*with(CIFS_SECRET).unwrap(), &Path::new(SAMBA_ROOT).join("plugin"));
    sh(&format!("umount {}", mount_point(&node)));

    let public =
        node.activate("cifs: s\n\tserver 127.0.0.1\n\tshare public\n\tsmbversion 3.0\n", &[]).unwrap();
    assert_eq!(public.list(None).unwrap(), []);
    sh(&format!("test -d {0}/plugin; umount {0}", mount_point(&node)));
}
