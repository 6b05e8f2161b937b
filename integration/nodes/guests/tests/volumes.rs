//! No command loses, skips or misplaces a volume: real nodes, real images and real QEMU.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{Lab, cli, scenarios};
use guest_tests::{
    counted, create, create_qcow2, done, has_qemu, qm_line, refused, run, run_ok, run_refused, setting,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use playground::Node;
use quorate_daemon::{
    caller::{ACCESS_HEADER, PUBLIC},
    client::daemon_channel,
    status,
};
use quorate_proto::guest::v1::{
    RestoreRequest, WriteVolumeRequest, backup_service_client::BackupServiceClient,
    storage_service_client::StorageServiceClient,
};

/// A path below `images` of the storage `local`, whose directory exists.
fn image(node: &Node, name: &str) -> PathBuf {
    let path = node.root().as_path().join("var/lib/vz/images").join(name);
    fs::create_dir_all(path.parent().expect("a directory")).expect("it can be created");
    path
}

fn qemu_img(arguments: &[&str], last: &Path) {
    let status = Command::new("qemu-img").args(arguments).arg(last).status();
    assert!(status.expect("qemu-img runs").success(), "{arguments:?}");
}

async fn edit(node: &Node, vmid: &str, change: impl FnOnce(String) -> String) {
    let path = format!("nodes/{}/qemu-server/{vmid}.conf", node.name());
    let text = cli::done(node, &["cfg", "get", &path]).await;
    cli::put(node, &path, &change(text)).await;
}

/// The file of the volume under a key, on the storage `local`.
async fn file_of(node: &Node, vmid: &str, key: &str) -> PathBuf {
    let config = done(node, &["config", vmid]).await;
    let line = config.lines().find_map(|line| line.strip_prefix(&format!("{key}: local:")));
    image(node, line.and_then(|line| line.split(',').next()).unwrap_or_else(|| panic!("no {key}: {config}")))
}

async fn assert_filled(node: &Node, vmid: &str, disks: &[(&str, u8)]) {
    for (key, byte) in disks {
        let content = fs::read(file_of(node, vmid, key).await).expect("a disk");
        // A TPM's state is padded to the size of a new volume.
        let padding = if *key == "tpmstate0" { (4 << 20) - 8192 } else { 0 };
        assert!(
            content == [vec![*byte; 8192], vec![0; padding]].concat(),
            "{key} of guest {vmid} on {}",
            node.name()
        );
    }
}

fn archive(directory: &Path) -> String {
    let files = fs::read_dir(directory).expect("a directory").flatten().map(|entry| entry.path());
    let mut archives = files.filter(|path| path.extension().is_some_and(|extension| extension == "zst"));
    archives.next().expect("an archive").display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn scenarios_without_faults() {
    if !has_qemu() {
        return;
    }
    scenarios!(
        Lab::cluster(2),
        [
            backup_restore_clone_migration_and_destroy_handle_every_volume,
            a_template_never_changes_and_outlives_its_linked_clones,
            a_trusted_archive_restores_host_access_but_takes_no_foreign_volume,
        ]
    );
}

async fn backup_restore_clone_migration_and_destroy_handle_every_volume(lab: &Lab) {
    let (node, other) = (lab.node(1), lab.node(2));
    create(node, "100", &[]).await;
    let disks = [("efidisk0", 1), ("tpmstate0", 2), ("virtio1", 3), ("virtio2", 4), ("unused0", 5)];
    let mut lines = String::new();
    for ((key, byte), options) in disks.iter().zip([",efitype=4m", ",version=v2.0", ",backup=0", "", ""]) {
        fs::write(image(node, &format!("100/{key}.raw")), [*byte; 8192]).expect("written");
        lines.push_str(&format!("{key}: local:100/{key}.raw{options}\n"));
    }
    // The state disks are added to the running VM, and `virtio2` after the backup.
    let of = |keys: &[&str]| -> String {
        let wanted = lines.lines().filter(|line| keys.iter().any(|key| line.starts_with(key)));
        wanted.map(|line| format!("{line}\n")).collect()
    };
    edit(node, "100", |text| text + &of(&["virtio1", "unused0"])).await;
    done(node, &["start", "100"]).await;
    let volume_id = "local:100/virtio1.raw".to_owned();
    let overwrite = WriteVolumeRequest { volume_id, complete: true, ..WriteVolumeRequest::default() };
    let mut storage = StorageServiceClient::new(daemon_channel(node.root(), "guestd"));
    let error =
        storage.write_volume(tonic::codegen::tokio_stream::once(overwrite)).await.expect_err("in use");
    assert_eq!(status::reason(&error).expect("a reason").reason, "VOLUME_IN_USE");
    edit(node, "100", |text| text + &of(&["efidisk0", "tpmstate0"])).await;
    let said = run(node, "vzdump", &["100"]).await;
    let told = format!("{}{}", said.out, said.err);
    assert!(said.ok && told.contains("virtio1 (local:100/virtio1.raw) is not included"), "{said:?}");
    done(node, &["clone", "100", "101"]).await;
    assert_filled(node, "101", &disks[..3]).await;
    done(node, &["stop", "100"]).await;
    edit(node, "100", |text| text + &of(&["virtio2"])).await;

    // The replaced disk's file is lost; its name must not be reused and then deleted.
    let boot = file_of(node, "100", "virtio0").await;
    let content = fs::read(&boot).expect("a disk");
    fs::remove_file(&boot).expect("it was there");
    let archive = archive(&node.root().as_path().join("var/lib/vz/dump"));
    run_ok(node, "qmrestore", &[&archive, "100", "--force"]).await;
    assert!(fs::read(file_of(node, "100", "virtio0").await).expect("the restored disk") == content);
    let restored = [("efidisk0", 1), ("tpmstate0", 2), ("unused0", 5), ("unused1", 3), ("unused2", 4)];
    assert_filled(node, "100", &restored).await;
    assert_eq!(setting(node, "100", "unused1").await, "local:100/virtio1.raw,backup=0");
    assert!(!image(node, "100/efidisk0.raw").exists(), "a replaced disk is deleted");
    assert!(done(node, &["config", "100"]).await.contains(",version=v2.0"));

    edit(node, "100", |text| text + "sata0: /dev/null\n").await;
    for (program, arguments) in [("vzdump", &["100"][..]), ("qm", &["clone", "100", "102"])] {
        let said = run(node, program, arguments).await;
        assert!(!said.ok && said.err.contains("sata0 (/dev/null)"), "{said:?}");
    }
    edit(node, "100", |text| text.replace("sata0: /dev/null", "unused9: thin:100/vm-100-disk-0.vmdk")).await;
    let why = refused(node, &["migrate", "100", "hp2"], "PREFLIGHT_FAILED").await;
    assert!(why.contains("unused9 (thin:100/vm-100-disk-0.vmdk)"), "{why}");
    done(node, &["set", "100", "--delete", "unused9"]).await;

    done(node, &["migrate", "100", "hp2"]).await;
    assert_filled(other, "100", &restored).await;
    assert!(!image(node, "100").exists(), "nothing stays behind");
    done(other, &["destroy", "100"]).await;
    assert!(!image(other, "100").exists(), "nothing is left");
}

async fn a_template_never_changes_and_outlives_its_linked_clones(lab: &Lab) {
    let (node, other) = (lab.node(1), lab.node(2));
    create_qcow2(node, "100").await;
    let base = image(node, "100/base-100-disk-0.qcow2");
    fs::rename(image(node, "100/vm-100-disk-0.qcow2"), &base).expect("renamed");
    let content = fs::read(&base).expect("an image");
    edit(node, "100", |text| text.replace("vm-100-disk-0.qcow2", "base-100-disk-0.qcow2") + "template: 1\n")
        .await;
    refused(node, &["start", "100"], "GUEST_IS_TEMPLATE").await;
    refused(node, &["resize", "100", "virtio0", "+1M"], "GUEST_IS_TEMPLATE").await;
    refused(node, &["snapshot", "100", "s"], "GUEST_IS_TEMPLATE").await;
    run_ok(node, "vzdump", &["100"]).await;
    done(node, &["clone", "100", "102"]).await;
    assert!(!done(node, &["config", "102"]).await.contains("template"));
    done(node, &["set", "102", "--virtio1", "local:100/base-100-disk-0.qcow2"]).await;
    refused(node, &["start", "102"], "VOLUME_READ_ONLY").await;
    done(node, &["destroy", "102"]).await;

    create(node, "101", &[]).await;
    let overlay = image(node, "101/vm-101-disk-1.qcow2");
    qemu_img(&["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", "../100/base-100-disk-0.qcow2"], &overlay);
    done(node, &["set", "101", "--virtio0", "local:100/base-100-disk-0.qcow2/101/vm-101-disk-1.qcow2"]).await;
    let archive = archive(&node.root().as_path().join("var/lib/vz/dump"));
    for why in [
        refused(node, &["destroy", "100"], "VOLUME_REFERENCED").await,
        refused(node, &["set", "100", "--template", "0"], "VOLUME_REFERENCED").await,
        run_refused(node, "qmrestore", &[&archive, "100", "--force"], "VOLUME_REFERENCED").await,
        refused(node, &["migrate", "100", "hp2"], "PREFLIGHT_FAILED").await,
    ] {
        assert!(why.contains("is the base image of guest 101 (virtio0)"), "{why}");
    }
    done(node, &["set", "101", "--delete", "unused0"]).await;
    done(node, &["snapshot", "101", "s"]).await;
    let why = refused(node, &["migrate", "101", "hp2"], "PREFLIGHT_FAILED").await;
    assert!(why.contains("is a linked clone"), "{why}");
    done(node, &["delsnapshot", "101", "s"]).await;

    // The same image with a backing file outside the storage does not start.
    let outside = node.root().as_path().join("outside.qcow2");
    fs::write(&outside, &content).expect("written");
    let rebase =
        |backing: &str| qemu_img(&["rebase", "-u", "-f", "qcow2", "-F", "qcow2", "-b", backing], &overlay);
    rebase(&outside.to_string_lossy());
    refused(node, &["start", "101"], "IMAGE_UNSAFE").await;
    refused(node, &["clone", "101", "103"], "IMAGE_UNSAFE").await;
    rebase("../100/base-100-disk-0.qcow2");

    // A live migration makes a linked clone independent: it boots on the other node without the base image.
    done(node, &["start", "101"]).await;
    counted(node, "101", 2).await;
    done(node, &["migrate", "101", "hp2", "--online", "--with-local-disks"]).await;
    done(other, &["stop", "101"]).await;
    assert!(fs::read(&base).expect("the base image") == content, "the base image changed");
    done(node, &["destroy", "100"]).await;
    done(other, &["start", "101"]).await;
    counted(other, "101", 2).await;
    done(other, &["stop", "101"]).await;
}

/// A bind mount, until it is dropped.
struct Mounted<'a>(&'a Path);

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let _ = umount2(self.0, MntFlags::MNT_DETACH);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_storage_is_used_only_while_it_is_mounted() {
    if !has_qemu() {
        return;
    }
    if !nix::unistd::geteuid().is_root() {
        return test_support::skip::not_tested("only root can mount");
    }
    let lab = Lab::cluster(2).await;
    let node = lab.node(1);
    let storages = "nfs: nas\n\tpath /mnt/pve/nas\n\tcontent images\n\n\
        dir: usb\n\tpath /mnt/usb\n\tis_mountpoint 1\n\tcontent images,backup\n";
    cli::put(node, "storage.cfg", storages).await;
    let why = refused(node, &["create", "100", "--scsi0", "nas:1"], "STORAGE_UNUSABLE").await;
    assert!(why.contains("'nas'") && why.contains("not mounted"), "{why}");

    let (point, medium) = (node.root().as_path().join("mnt/usb"), node.root().as_path().join("medium"));
    for directory in [&point, &medium] {
        fs::create_dir_all(directory).expect("a directory");
    }
    mount(Some(&medium), &point, None::<&str>, MsFlags::MS_BIND, None::<&str>).expect("root can mount");
    let mounted = Mounted(&point);
    done(node, &["create", "100", "--memory", "16", "--scsi0", "usb:0.001"]).await;
    run_ok(node, "vzdump", &["100", "--storage", "usb"]).await;
    let why = refused(node, &["migrate", "100", "hp2"], "PREFLIGHT_FAILED").await;
    assert!(why.contains("'usb' cannot be used on node 'hp2': it is offline"), "{why}");
    drop(mounted);

    let archive = archive(&medium.join("dump"));
    for (program, arguments) in [
        ("vzdump", &["100", "--storage", "usb"][..]),
        ("vzdump", &["100"]),
        ("qmrestore", &[&archive, "101"]),
        ("qm", &["start", "100"]),
        ("qm", &["migrate", "100", "hp2"]),
        ("qm", &["destroy", "100"]),
    ] {
        let said = run(node, program, arguments).await;
        assert!(!said.ok && said.err.contains("is not mounted"), "{program} {arguments:?}: {said:?}");
    }
    assert_eq!(fs::read_dir(&point).expect("the mount point").count(), 0);
    assert!(!node.root().as_path().join("mnt/pve").exists());

    // A lost storage does not prevent a restore to another one, and its disk is remembered.
    run_ok(node, "qmrestore", &[&archive, "100", "--force", "--storage", "local"]).await;
    assert!(done(node, &["config", "100"]).await.contains("unused0: usb:100/vm-100-disk-0.raw\n"));
}

async fn a_trusted_archive_restores_host_access_but_takes_no_foreign_volume(lab: &Lab) {
    let node = lab.node(1);
    let directory = node.root().as_path().join("trusted");
    fs::create_dir(&directory).expect("it can be created");
    let disks = "--scsi0 local:0.001 --scsi1 local:0.001,backup=0 --scsi2 local:0.001,backup=0";
    qm_line(node, &format!("create 110 --memory 16 --kvm 0 --vga none --args=-no-user-config {disks}")).await;
    run_ok(node, "vzdump", &["110", "--dumpdir", &directory.display().to_string()]).await;
    let (archive, kept) = (archive(&directory), setting(node, "110", "scsi1").await);
    // The next restore gives the name of this volume to `scsi0`, which the one after it replaces.
    qm_line(node, "unlink 110 --idlist scsi2 --force").await;
    qm_line(node, "set 110 --delete args").await;

    let told = run_ok(node, "qmrestore", &[&archive, "110", "--force"]).await;
    assert!(told.contains("restore with --trust-archive"), "{told}");
    assert_eq!([setting(node, "110", "args").await, setting(node, "110", "scsi1").await], ["", ""]);
    for (vmid, scsi1) in [("110", kept.as_str()), ("111", "")] {
        run_ok(node, "qmrestore", &[&archive, vmid, "--force", "--trust-archive", "1"]).await;
        for (key, value) in [("args", "-no-user-config"), ("scsi1", scsi1), ("scsi2", ""), ("unused0", "")] {
            assert_eq!(setting(node, vmid, key).await, value, "{key} of VM {vmid}");
        }
    }

    let archive = "local:backup/vzdump-qemu-110-2026_12_17-18_00_00.vma".to_owned();
    let mut request =
        tonic::Request::new(RestoreRequest { vmid: 112, archive, trust_archive: true, ..Default::default() });
    request.metadata_mut().insert(ACCESS_HEADER, PUBLIC.parse().expect("ASCII"));
    let as_session = async {
        let mut backups = BackupServiceClient::new(daemon_channel(node.root(), "guestd"));
        let mut responses = backups.restore(request).await?.into_inner();
        while responses.message().await?.is_some() {}
        Ok::<(), tonic::Status>(())
    };
    let error = as_session.await.expect_err("only root trusts an archive");
    assert_eq!(status::reason(&error).expect("a reason").reason, "OPERATOR_ONLY");
    assert!(error.message().contains("trust_archive"), "{error:?}");
    for vmid in ["110", "111"] {
        done(node, &["destroy", vmid]).await;
    }
}
