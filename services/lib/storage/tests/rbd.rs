//! The `rbd` plugin against a real Ceph cluster, with QEMU's RBD driver.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::Ipv4Addr,
    ops::ControlFlow,
    process::{Command, Stdio},
    sync::Arc,
};

use ceph_fixture::Ceph;
use quorate_formats::guest::{
    VolumeId,
    volume::{Access, Format},
};
use quorate_storage::{Error, Name, Plugin, SnapshotAction, Source, Transfer};

use crate::support::{MIB, Node, assert_fails, next, qemu_io};

const KEYRING: &str = "priv/ceph/s.keyring";

fn activate(node: &Node, ceph: &Ceph, settings: &str) -> Arc<dyn Plugin> {
    node.activate(&(ceph.section("s") + settings), &[(KEYRING, &ceph.keyring())])
        .expect("the settings are valid")
}

fn id(name: &str) -> VolumeId {
    format!("s:{name}").parse().expect("a valid name")
}

/// The policy with which librbd opens an image.
fn cache_policy(access: &Access) -> String {
    let Access::Rbd(options) = access else { panic!("{access:?}") };
    let mut rbd = Command::new("rbd");
    rbd.args(["config", "image", "list", "--id", &options["user"]]);
    rbd.args(["conf", "pool", "namespace", "image"].map(|key| format!("--{key}={}", options[key])));
    let table = String::from_utf8(rbd.output().expect("rbd runs").stdout).expect("UTF-8");
    table.split_whitespace().skip_while(|word| *word != "rbd_cache_policy").nth(1).expect("a row").to_owned()
}

fn import(
    plugin: &dyn Plugin,
    source: &Source,
    volume: &VolumeId,
    bytes_per_second: u64,
) -> Result<(), Error> {
    plugin.import(source, volume, Transfer { bytes_per_second, observe: &mut |_| ControlFlow::Continue(()) })
}

#[test]
fn an_image_is_copied_snapshotted_cloned_and_freed_under_the_names_of_proxmox_ve() {
    let Some(ceph) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    let node = Node::new();
    ceph.rbd(&["namespace", "create", "rbd/lab"]);
    ceph.rbd(&["create", "rbd/lab/vm-100-disk-0", "--size", "1M"]);
    ceph.rbd(&["create", "rbd/lab/foreign", "--size", "1M"]);
    let plugin = activate(&node, &ceph, "\tnamespace lab\n");

    let disk = plugin.allocate(&next(100, None), 63 * MIB + 512).unwrap();
    assert_eq!(disk, id("vm-100-disk-1"));
    assert!(matches!(plugin.allocate(&Name::Exact(disk.clone()), MIB), Err(Error::Exists(_))));
    assert_fails(plugin.allocate(&next(100, Some(Format::Qcow2)), MIB), "use raw");
    assert!(matches!(plugin.open(&id("vm-100-disk-9")), Err(Error::Missing(_))));

    let mut access = plugin.open(&disk).unwrap().access;
    assert_eq!(cache_policy(&access), "writearound");
    quorate_storage::cache_small_writes(&mut access);
    assert_eq!(cache_policy(&access), "writeback");

    // The zeroes in the source occupy no space.
    let file = node.0.path().join("source.raw");
    fs::write(&file, [vec![7; MIB as usize], vec![0; 15 * MIB as usize]].concat()).unwrap();
    import(&*plugin, &Source::inspect(&file, &mut |_| ControlFlow::Continue(())).unwrap(), &disk, 0).unwrap();
    let usage = plugin.describe(&disk).unwrap();
    assert_eq!((usage.virtual_bytes, usage.allocated_bytes), (64 * MIB, 4 * MIB));

    plugin.snapshot(&disk, SnapshotAction::Create, "one").unwrap();
    let image = plugin.open(&disk).unwrap();
    qemu_io(&image, "write -P 8 0 4k");
    let snapshot = plugin.open_snapshot(&disk, "one").unwrap();
    qemu_io(&snapshot, "read -P 7 0 1M");
    let Access::Rbd(options) = &snapshot.access else { panic!("{snapshot:?}") };
    let mut blockdev = serde_json::json!(options);
    blockdev["driver"] = "rbd".into();
    let path = format!("json:{}", serde_json::json!({ "file": blockdev })).into();
    qemu_io(&quorate_storage::Image { path, ..snapshot.clone() }, "read -P 7 0 1M");
    assert_fails(plugin.check_rollback(&disk, "two"), "'s:vm-100-disk-1@two' does not exist");
    plugin.snapshot(&disk, SnapshotAction::RollBack, "one").unwrap();
    assert_eq!(plugin.snapshots(&disk).unwrap(), ["one"]);
    plugin.snapshot(&disk, SnapshotAction::Delete, "one").unwrap();
    assert_fails(plugin.resize(&disk, MIB), "cannot shrink");
    plugin.resize(&disk, 65 * MIB).unwrap();

    // As after a kill between the steps of `make_base`.
    ceph.rbd(&["rename", "rbd/lab/vm-100-disk-1", "rbd/lab/base-100-disk-1"]);
    let base = plugin.make_base(&disk).unwrap();
    let clone = plugin.link(&base, 101.try_into().unwrap(), &BTreeSet::new()).unwrap();
    assert_eq!(clone, id("base-100-disk-1/vm-101-disk-0"));
    qemu_io(&plugin.open(&clone).unwrap(), "read -P 7 0 1M");
    let listed =
        plugin.inventory(None).unwrap().into_iter().map(|(volume, usage)| (volume, usage.virtual_bytes));
    let expected = [(base.clone(), 65 * MIB), (clone.clone(), 65 * MIB), (id("vm-100-disk-0"), MIB)];
    assert_eq!(listed.collect::<Vec<_>>(), expected);

    let found = plugin.find_linked_clone(&[base.clone()].into()).unwrap();
    assert_eq!(found, Some((base.clone(), clone.without_base())));
    assert_fails(plugin.free(&base), "rbd/vm-101-disk-0 is a clone of it");
    plugin.snapshot(&clone, SnapshotAction::Create, "kept").unwrap();
    assert_eq!([&clone, &clone].map(|volume| plugin.free(volume).unwrap()), [true, false]);
    ceph.rbd(&["clone", "rbd/lab/base-100-disk-1@__base__", "rbd/lab/theirs"]);
    assert_fails(plugin.check_free(&base), "rbd/theirs is a clone of it");
    ceph.rbd(&["rm", "rbd/lab/theirs"]);
    assert!(plugin.free(&base).unwrap());
    assert_eq!(ceph.rbd(&["ls", "rbd/lab"]), "foreign\nvm-100-disk-0");
    let space = plugin.status().unwrap();
    assert!(space.total_bytes > 7 << 30 && space.free_bytes <= space.total_bytes, "{space:?}");

    // A storage that cannot be reached is never taken for one without the volume.
    for (settings, cause) in
        [("\tpool none\n", "error opening pool 'none'"), ("\tnamespace none\n", "namespace 'none'")]
    {
        assert_fails(activate(&node, &ceph, settings).free(&disk), cause);
    }
}

#[test]
fn fencing_blocklists_the_writer_of_an_image() {
    let Some(ceph) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    let node = Node::new();
    let plugin = activate(&node, &ceph, "");
    let disk = plugin.allocate(&next(100, None), MIB).unwrap();
    let image = plugin.open(&disk).unwrap();
    assert!(plugin.fence_writer(&disk).unwrap().is_empty());

    let [own, other] = [100, 101].map(|vmid: u32| vmid.try_into().unwrap());
    assert_eq!(plugin.takeover_mark(&disk, own).unwrap(), None);
    for mark in [1, u64::MAX] {
        plugin.set_takeover_mark(&disk, own, mark).unwrap();
        assert_eq!([own, other].map(|vmid| plugin.takeover_mark(&disk, vmid).unwrap()), [Some(mark), None]);
    }
    assert!(matches!(plugin.takeover_mark(&id("vm-100-disk-9"), own), Err(Error::Missing(_))));

    // A client that has only read holds no lock.
    for (command, response) in [("write -P 7 0 4k\n", "wrote 4096/4096"), ("read 0 4k\n", "read 4096/4096")] {
        let mut writer = Command::new("qemu-io");
        writer.args(["-f", "raw"]).arg(&image.path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut writer = writer.spawn().unwrap();
        writer.stdin.as_mut().unwrap().write_all(command.as_bytes()).unwrap();
        let mut line = String::new();
        BufReader::new(writer.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        let fenced = plugin.fence_writer(&disk);
        writer.kill().unwrap();
        writer.wait().unwrap();

        assert!(line.contains(response), "{line}");
        let (fenced, blocklist) = (fenced.unwrap(), ceph.ceph(&["osd", "blocklist", "ls"]));
        assert_eq!(fenced.len(), 1);
        assert!(
            fenced[0].starts_with("127.0.0.1:") && blocklist.contains(&fenced[0]),
            "{fenced:?}: {blocklist}"
        );
        assert!(plugin.fence_writer(&disk).unwrap().is_empty());

        // Each line has an address and the time of its expiry, which begins with the year.
        let expiry = || {
            let list = ceph.ceph(&["osd", "blocklist", "ls"]);
            let time = list.lines().find_map(|line| line.strip_prefix(&format!("{} ", fenced[0])))?;
            time[..4].parse::<u64>().ok()
        };
        let year = 1970 + std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / (366 * 86_400);
        assert!(expiry() >= Some(year + 9), "{blocklist}");
        // Only a user with more than the RBD profile can remove it.
        for (capability, stays) in [("profile rbd", true), ("allow *", false)] {
            ceph.ceph(&["auth", "caps", "client.quorate", "mon", capability, "osd", "profile rbd"]);
            assert!(plugin.release_writer(&disk, &fenced[0]).unwrap());
            assert_eq!(expiry().is_some(), stays, "{capability}");
        }
        ceph.ceph(&["auth", "caps", "client.quorate", "mon", "profile rbd", "osd", "profile rbd"]);
    }
    qemu_io(&image, "write -P 8 0 4k");
}

#[test]
#[ignore = "waits for Ceph to forget killed clients"]
fn long_a_full_pool_an_open_image_and_a_hung_cluster_are_errors_that_damage_nothing() {
    let Some(ceph) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    let node = Node::new();
    ceph.ceph(&["osd", "pool", "create", "data", "1"]);
    ceph.ceph(&["osd", "pool", "set-quota", "data", "max_bytes", "8M"]);
    let plugin = activate(&node, &ceph, "\tdata-pool data\n");
    let (disk, held) = [(); 2].map(|()| plugin.allocate(&next(100, None), 256 * MIB).unwrap()).into();
    plugin.snapshot(&held, SnapshotAction::Create, "kept").unwrap();

    let mut holder = Command::new("qemu-io");
    holder
        .args(["-f", "raw"])
        .arg(plugin.open(&held).unwrap().path)
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut holder = holder.spawn().unwrap();
    // Ceph notices a quota only after some seconds.
    let file = node.0.path().join("source.raw");
    fs::write(&file, vec![7; 256 * MIB as usize]).unwrap();
    let source = Source::inspect(&file, &mut |_| ControlFlow::Continue(())).unwrap();
    assert_fails(import(&*plugin, &source, &disk, 4 * MIB), "storage 's' is full");
    assert_fails(plugin.allocate(&next(101, None), MIB), "blocks writes to the pool 'data'");
    assert_eq!(plugin.status().unwrap().free_bytes, 0);
    assert!(plugin.free(&disk).unwrap());

    assert_fails(plugin.free(&held), "has it open");
    assert_eq!(plugin.snapshots(&held).unwrap(), ["kept"]);
    assert!(holder.wait().unwrap().success());

    let without_key = node.activate(&ceph.section("s"), &[]).unwrap();
    assert_fails(without_key.free(&held), "check its monhost, pool, namespace, username and keyring");

    let plugin = activate(&node, &ceph, "");
    ceph.pause();
    assert!(matches!(plugin.status(), Err(Error::TimedOut { storage, .. }) if storage == "s"));
    ceph.resume();
    assert!(plugin.free(&held).unwrap());
    assert_eq!(ceph.rbd(&["ls"]), "");
}
