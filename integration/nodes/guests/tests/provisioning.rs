//! Imports, templates, clones and disk moves, with real nodes, real images and real QEMU.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{counted, create, done, has_qemu, qm, qm_line, qmp, refused, run_ok, setting};
use playground::Node;
use serde_json::json;

/// `local`, and `nas`, which [`cluster`] shares between the nodes.
const STORAGES: &str = "dir: local\n\tpath /var/lib/vz\n\ndir: nas\n\tpath /nas\n\tshared 1\n";

async fn cluster() -> Lab {
    with_storages(Lab::cluster(2).await).await
}

async fn with_storages(lab: Lab) -> Lab {
    fs::create_dir(path(lab.node(1), "nas")).expect("a directory");
    symlink(path(lab.node(1), "nas"), path(lab.node(2), "nas")).expect("a link");
    cli::put(lab.node(1), "storage.cfg", STORAGES).await;
    lab.settled(&lab.all()).await;
    lab
}

fn path(node: &Node, name: &str) -> PathBuf {
    node.root().as_path().join(name)
}

/// Runs a tool of QEMU in the node's root directory; it must succeed.
fn tool(node: &Node, program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).current_dir(node.root().as_path()).output();
    let output = output.expect("qemu-utils is installed");
    assert!(output.status.success(), "{program} {arguments:?}: {output:?}");
}

fn qemu_img(node: &Node, line: &str) {
    tool(node, "qemu-img", &line.split(' ').collect::<Vec<_>>());
}

/// The file of the volume under a key.
async fn file_of(node: &Node, vmid: &str, key: &str) -> String {
    let line = setting(node, vmid, key).await;
    let (storage, name) = line.split(',').next().and_then(|id| id.split_once(':')).expect("a volume");
    let own: Vec<&str> = name.rsplit('/').take(2).collect();
    let directory = if storage == "local" { "var/lib/vz" } else { storage };
    path(node, &format!("{directory}/images/{}/{}", own[1], own[0])).display().to_string()
}

async fn assert_same_disk(node: &Node, vmid: &str, key: &str, image: &Path) {
    qemu_img(node, &format!("compare -q {} {}", file_of(node, vmid, key).await, image.display()));
}

fn files_in(directory: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

async fn refused_line(node: &Node, line: &str, reason: &str) -> String {
    refused(node, &line.split(' ').collect::<Vec<_>>(), reason).await
}

/// A `PATH` on which `qemu-img` copies a file named `slow.img` at 1 KiB/s.
fn throttling_path(directory: &Path) -> String {
    let script = "#!/bin/sh\nPATH=${PATH#*throttled:}\n\
                  case \"$*\" in convert*slow.img*) shift; set -- convert -r 1k \"$@\" ;; esac\n\
                  exec qemu-img \"$@\"\n";
    let directory = directory.join("throttled");
    fs::create_dir(&directory).expect("a directory");
    fs::write(directory.join("qemu-img"), script).expect("written");
    fs::set_permissions(directory.join("qemu-img"), fs::Permissions::from_mode(0o755)).expect("a mode");
    format!("{}:{}", directory.display(), std::env::var("PATH").expect("a PATH"))
}

/// Kills `qm` on `caller` while `node` creates the volume of an import, and waits for the rollback.
async fn abandon_import(caller: &Node, node: &Node, command: &str, volume: &str) {
    let disk = format!("local:0,import-from={}", path(node, "slow.img").display());
    let mut qm = caller.command("qm").args(command.split(' ')).args(["--sata0", &disk]).spawn().expect("qm");
    let file = path(node, "var/lib/vz/images").join(volume);
    wait::until("the copy begins", async || if file.exists() { Ok(()) } else { Err("no volume") }).await;
    qm.kill().and_then(|()| qm.wait()).expect("qm ends");
    wait::until("the import is rolled back", async || {
        let tasks = files_in(&path(node, "var/lib/quorate/guestd/receipts"));
        if tasks.is_empty() && !file.exists() { Ok(()) } else { Err(format!("{tasks:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn images_are_imported_in_every_form_and_bad_ones_leave_nothing_behind() {
    if !has_qemu() {
        return;
    }
    let programs = tempfile::tempdir().expect("a directory");
    let lab = Lab::nodes_with(2, [("PATH".to_owned(), throttling_path(programs.path()))].into()).await;
    lab.form().await;
    let lab = with_storages(lab).await;
    let node = lab.node(1);
    qemu_img(node, "create -q -f qcow2 cloud.img 64M");
    tool(node, "qemu-io", &["-c", "write -q -P 7 1M 1M", "cloud.img"]);
    fs::create_dir_all(path(node, "nas/import")).expect("a directory");
    qemu_img(node, "convert -O vmdk cloud.img nas/import/web.vmdk");
    let image = path(node, "cloud.img");
    let source = image.display();

    qm_line(node, &format!("create 100 --scsi0 local:0,import-from={source},discard=on")).await;
    assert_eq!(setting(node, "100", "scsi0").await, "local:100/vm-100-disk-0.raw,discard=on,size=64M");
    let raw = fs::metadata(file_of(node, "100", "scsi0").await).expect("a disk");
    assert!(raw.blocks() * 512 < 4 << 20, "the disk is sparse");
    qm_line(lab.node(2), "set 100 --scsi1 nas:0,import-from=nas:import/web.vmdk,format=qcow2").await;
    let retry =
        refused_line(node, &format!("set 100 --scsi0 local:0,import-from={source}"), "KEY_INVALID").await;
    assert!(retry.contains("already has"), "{retry}");
    let mut relative = node.command("qm");
    let output =
        relative.args(["importdisk", "100", "cloud.img", "local"]).current_dir(node.root().as_path());
    let output = String::from_utf8(output.output().expect("qm runs").stdout).expect("text");
    assert!(
        output.ends_with("unused0: successfully imported disk 'local:100/vm-100-disk-1.raw'\n"),
        "{output}"
    );
    qm_line(node, "set 100 --scsi2 local:vm-100-disk-1").await;
    assert_eq!(setting(node, "100", "scsi2").await, "local:100/vm-100-disk-1.raw,size=64M");
    assert_eq!(setting(node, "100", "unused0").await, "");
    qm_line(lab.node(2), "disk import 100 nas:100/vm-100-disk-0.qcow2 local --target-disk scsi3").await;
    for key in ["scsi0", "scsi1", "scsi2", "scsi3"] {
        assert_same_disk(node, "100", key, &image).await;
    }
    qm_line(node, "disk resize 100 scsi1 +1M").await;
    assert_eq!(setting(node, "100", "scsi1").await, "nas:100/vm-100-disk-0.qcow2,size=65M");

    qemu_img(node, "create -q -f qcow2 -b cloud.img -F qcow2 backed.img");
    fs::write(path(node, "cut.img"), &fs::read(&image).expect("an image")[..1 << 19]).expect("written");
    let images = path(node, "var/lib/vz/images");
    let (config, volumes) = (qm_line(node, "config 100").await, files_in(&images.join("100")));
    for (name, reason) in
        [("backed.img", "IMAGE_UNSAFE"), ("cut.img", "VOLUME_FAILED"), ("gone", "VOLUME_UNKNOWN")]
    {
        let bad = path(node, name).display().to_string();
        let disks = format!("--sata0 local:0,import-from={source} --sata1 local:0,import-from={bad}");
        for command in ["create 101", "set 100"] {
            let error = refused_line(node, &format!("{command} {disks}"), reason).await;
            assert!(error.contains("sata1: ") && error.contains(name), "{error}");
        }
        refused_line(node, &format!("disk import 100 {bad} local"), reason).await;
    }
    let stale = format!("set 100 --sata0 local:0,import-from={source} --digest 0");
    refused_line(node, &stale, "DIGEST_MISMATCH").await;
    // Fails only after the copy.
    let late = format!("set 100 --sata0 local:0,import-from={source} --sata1 gone:1");
    refused_line(node, &late, "STORAGE_UNKNOWN").await;
    fs::write(path(node, "slow.img"), vec![7; 8 << 20]).expect("written");
    abandon_import(node, node, "create 101", "101/vm-101-disk-0.raw").await;
    abandon_import(lab.node(2), node, "set 100", "100/vm-100-disk-3.raw").await;
    refused_line(node, &format!("set 100 --sata0 local:8,import-from={source}"), "KEY_INVALID").await;
    refused_line(node, &format!("disk import 100 {source} local --target-disk scsi0"), "FIELD_INVALID").await;
    refused_line(node, "status 101", "GUEST_UNKNOWN").await;
    assert_eq!((qm_line(node, "config 100").await, files_in(&images.join("100"))), (config, volumes));
    assert_eq!(files_in(&images), ["100".to_owned()].into());

    // Concurrent creates on both nodes fill the range of `next-id` exactly.
    cli::put(node, "datacenter.cfg", "next-id: lower=100,upper=107\n").await;
    lab.settled(&lab.all()).await;
    let on = |number| qm_line(lab.node(number), "create --memory 16 --scsi0 nas:0.001");
    let vmids: [String; 6] = tokio::join!(on(1), on(2), on(1), on(2), on(1), on(2)).into();
    assert_eq!(BTreeSet::from(vmids), (101..107).map(|vmid| format!("{vmid}\n")).collect());
    let error = refused_line(node, "create --memory 16", "FIELD_INVALID").await;
    assert!(error.contains("no free VMID"), "{error}");

    cli::put(node, "ha/resources.cfg", "vm: 100\n\tstate disabled\n").await;
    cli::put(node, "jobs.cfg", "vzdump: nightly\n\tvmid 100,101\n").await;
    refused_line(node, "template 100", "HA_MANAGED").await;
    qm_line(node, "destroy 100 --purge").await;
    assert_eq!(cli::done(node, &["cfg", "get", "ha/resources.cfg"]).await, "");
    assert_eq!(cli::done(node, &["cfg", "get", "jobs.cfg"]).await, "vzdump: nightly\n\tvmid 101\n");
    assert_eq!(files_in(&images), BTreeSet::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn linked_and_full_clones_of_a_template_run_on_any_node() {
    if !has_qemu() {
        return;
    }
    let lab = cluster().await;
    let (node, other) = (lab.node(1), lab.node(2));
    create(node, "900", &["--net0", "virtio", "--ide2", "local:cloudinit"]).await;
    qm_line(node, "set 900 --efidisk0 local:1 --tpmstate0 local:1").await;
    for key in ["efidisk0", "tpmstate0"] {
        let retry = refused_line(node, &format!("set 900 --{key} local:1"), "KEY_INVALID").await;
        assert!(retry.contains("already has"), "{retry}");
    }
    assert!(setting(node, "900", "efidisk0").await.contains("efitype=4m"));
    assert!(setting(node, "900", "tpmstate0").await.contains("version=v2.0"));
    let error = refused_line(node, "clone 900 --full 0", "FIELD_INVALID").await;
    assert!(error.contains("qm template 900"), "{error}");
    qm_line(node, &format!("set 900 --name {}", "n".repeat(63))).await;
    qm_line(node, "template 900").await;
    qm_line(node, "template 900").await;
    refused_line(node, "start 900", "GUEST_IS_TEMPLATE").await;
    let base = path(node, "var/lib/vz/images/900/base-900-disk-0.raw");
    let content = fs::read(&base).expect("the base image");
    assert_eq!(fs::metadata(&base).expect("the base image").mode() & 0o222, 0);

    for vmid in 100..103 {
        qm_line(node, &format!("clone 900 {vmid}")).await;
    }
    tokio::join!(qm_line(node, "clone 900"), qm_line(other, "clone 900"));
    let mut identities = BTreeSet::new();
    for vmid in ["900", "100", "103", "104"] {
        for key in ["net0", "smbios1", "vmgenid", "virtio0", "efidisk0", "tpmstate0", "ide2"] {
            assert!(identities.insert(setting(node, vmid, key).await), "{key} of {vmid} is not its own");
        }
    }
    assert_eq!(setting(node, "100", "name").await, "Copy-of-VM-900", "a longer name would be invalid");
    let linked = "local:900/base-900-disk-0.raw/100/vm-100-disk-0.qcow2,size=11M";
    assert_eq!(setting(node, "100", "virtio0").await, linked);
    assert!(setting(node, "100", "ide2").await.starts_with("local:100/vm-100-cloudinit"));
    assert_same_disk(node, "100", "efidisk0", file_of(node, "900", "efidisk0").await.as_ref()).await;
    refused_line(node, "destroy 900", "VOLUME_REFERENCED").await;

    // A snapshot, a clone of that snapshot and a backup of a linked clone hold its whole disk.
    qm_line(node, "snapshot 100 fresh").await;
    let overlay = file_of(node, "100", "virtio0").await;
    tool(node, "qemu-io", &["-c", "write -q -P 7 1M 4k", &overlay]);
    qm_line(node, "clone 100 110 --snapname fresh --format raw --description fresh").await;
    assert!(fs::read(file_of(node, "110", "virtio0").await).expect("a disk") == content);
    run_ok(node, "vzdump", &["100", "--storage", "nas"]).await;
    let archive = files_in(&path(node, "nas/dump")).into_iter().find(|name| name.ends_with(".vma.zst"));
    run_ok(other, "qmrestore", &[&format!("nas:backup/{}", archive.expect("an archive")), "111"]).await;
    assert_same_disk(other, "111", "virtio0", overlay.as_ref()).await;
    let error = refused_line(node, "migrate 100 hp2", "PREFLIGHT_FAILED").await;
    assert!(error.contains("without its snapshots"), "{error}");
    qm_line(node, "rollback 100 fresh").await;
    assert_same_disk(node, "100", "virtio0", &base).await;

    // From a local storage, a clone reaches another node as a full copy; on a shared one it stays linked.
    qm_line(node, "clone 900 120 --target hp2").await;
    assert!(setting(other, "120", "virtio0").await.starts_with("local:120/"));
    qm_line(node, "clone 900 901 --full --storage nas --format qcow2").await;
    qm_line(node, "set 901 --template 1").await;
    qm_line(other, "clone 901 121 --target hp2").await;
    cluster_tests::replicas::same(&[node, other]).await;
    assert!(setting(other, "121", "virtio0").await.starts_with("nas:901/base-901-disk-0.qcow2/121/"));
    refused_line(node, "destroy 901", "VOLUME_REFERENCED").await;
    assert!(!qm(node, &["clone", "900", "122", "--target", "nowhere"]).await.ok);
    refused_line(node, "status 122", "GUEST_UNKNOWN").await;

    for vmid in ["100", "101", "102", "103", "104", "110"] {
        done(node, &["destroy", vmid]).await;
    }
    assert!(fs::read(&base).expect("the base image") == content, "the base image changed");
    qm_line(node, "destroy 900").await;
    assert_eq!(files_in(&path(node, "var/lib/vz/images")), BTreeSet::new());
    for vmid in ["120", "121"] {
        done(other, &["start", vmid]).await;
        counted(other, vmid, 2).await;
        done(other, &["stop", vmid]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_moves_while_its_vm_runs_and_an_interrupted_move_is_rolled_back() {
    if !has_qemu() {
        return;
    }
    let lab = cluster().await;
    let node = lab.node(1);
    create(node, "100", &["--scsihw", "virtio-scsi-single", "--scsi0", "local:0.01,iothread=1"]).await;
    refused_line(node, "disk move 100 virtio0 local", "KEY_INVALID").await;
    qm_line(node, "move_disk 100 virtio0 local --format qcow2").await;
    assert_eq!(setting(node, "100", "unused0").await, "local:100/vm-100-disk-0.raw");
    qm_line(node, "set 100 --boot order=virtio0").await;
    qm_line(node, "start 100").await;
    counted(node, "100", 2).await;
    let write = async |pattern: u8, range: &str| {
        let line = format!("qemu-io -d scsi0 \"write -q -P {pattern} {range}\"");
        assert_eq!(qmp(node, "100", "human-monitor-command", json!({ "command-line": line })).await, "");
    };
    let mirror_runs = async || {
        wait::until("the mirror runs", async || {
            let jobs = qmp(node, "100", "query-jobs", json!({})).await;
            if jobs[0]["current-progress"].as_u64() > Some(0) { Ok(()) } else { Err(jobs) }
        })
        .await;
    };
    qm_line(node, "disk resize 100 scsi0 64M").await;
    write(1, "0 48M").await;

    let config = qm_line(node, "config 100").await;
    let kill = async {
        mirror_runs().await;
        node.kill(Some("guestd")).await.expect("guestd runs");
    };
    let (interrupted, ()) =
        tokio::join!(qm(node, &["disk", "move", "100", "scsi0", "nas", "--bwlimit", "64"]), kill);
    assert!(!interrupted.ok, "{interrupted:?}");
    wait::until("the move is rolled back", async || {
        let now = qm(node, &["config", "100"]).await.out;
        let is_done = now == config && files_in(&path(node, "var/lib/quorate/guestd/receipts")).is_empty();
        if is_done { Ok(()) } else { Err(now) }
    })
    .await;
    assert_eq!(files_in(&path(node, "nas/images")), BTreeSet::new());

    // Writes during and after the copy reach the new volume.
    let old = file_of(node, "100", "scsi0").await;
    let during = async {
        mirror_runs().await;
        write(2, "0 4k").await;
        qmp(node, "100", "block-job-set-speed", json!({ "device": "move-disk", "speed": 0 })).await;
    };
    tokio::join!(qm_line(node, "disk move 100 scsi0 nas --format qcow2 --delete --bwlimit 64"), during);
    assert!(!Path::new(&old).exists());
    write(3, "4k 4k").await;
    qm_line(node, "move-disk 100 virtio0 nas --delete 1").await;
    counted(node, "100", 2).await;

    // The moved disks are ordinary ones.
    qm_line(node, "disk resize 100 scsi0 +1M").await;
    qm_line(node, "snapshot 100 moved").await;
    refused_line(node, "disk move 100 scsi0 local --delete", "KEY_INVALID").await;
    qm_line(node, "stop 100").await;
    assert_eq!(setting(node, "100", "scsi0").await, "nas:100/vm-100-disk-0.qcow2,iothread=1,size=65M");
    let file = file_of(node, "100", "scsi0").await;
    for read in ["read -q -P 2 0 4k", "read -q -P 3 4k 4k", "read -q -P 1 1M 47M"] {
        tool(node, "qemu-io", &["-c", read, &file]);
    }
    assert!(fs::metadata(&file).expect("a disk").blocks() * 512 < 56 << 20, "the disk is sparse");

    qm_line(node, "create 101 --memory 16 --kvm 0 --scsi1 local:0.001,snapshot=1 --start").await;
    for line in ["disk resize 101 scsi1 +1M", "disk move 101 scsi1 nas"] {
        let error = refused_line(node, line, "KEY_INVALID").await;
        assert!(error.contains("scsi1: ") && error.contains("snapshot=1"), "{error}");
    }
    qm_line(node, "stop 101").await;

    qm_line(node, "set 101 --scsi2 local:0.001").await;
    qm_line(node, "disk unlink 101 --idlist scsi1").await;
    assert_eq!(files_in(&path(node, "var/lib/vz/images/101")).len(), 2);
    qm_line(node, "unlink 101 --idlist unused0,scsi2 --force").await;
    assert_eq!(files_in(&path(node, "var/lib/vz/images/101")), BTreeSet::new());
    assert!(!qm_line(node, "config 101").await.contains("unused"));
}
