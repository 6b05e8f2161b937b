//! VMs on hosts that are slow to start them, are short of memory or have no KVM; UEFI volumes of other tools.

use std::{env, fs, os::unix::fs::PermissionsExt as _, path::Path};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{has_qemu, qm, qm_line, qmp, refused, run_ok, setting, status};
use playground::Node;
use serde_json::{Value, json};

/// A cluster whose VMs get 16 MiB whatever their configuration says, after a delay.
async fn cluster_with_wrapped_qemu(nodes: u8, programs: &Path, delay_seconds: u32) -> Lab {
    let script = format!(
        "#!/bin/sh\nPATH=${{PATH#*{}:}}\ncase \"$*\" in *-daemonize*) sleep {delay_seconds}; set -- \"$@\" -m 16;; esac\n\
         exec qemu-system-x86_64 \"$@\"\n",
        programs.display()
    );
    let wrapper = programs.join("qemu-system-x86_64");
    fs::write(&wrapper, script).expect("a new file");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("our file");
    let path = format!("{}:{}", programs.display(), env::var("PATH").expect("a PATH"));
    let lab = Lab::nodes_with(nodes, [("PATH".to_owned(), path)].into()).await;
    lab.form().await;
    lab
}

async fn doctor_warning(node: &Node, id: &str) -> Option<String> {
    let report: Value =
        serde_json::from_str(&cli::pvecm(node, &["doctor", "-o", "json"]).await.out).expect("JSON");
    let warning = report["warnings"].as_array().expect("a list").iter().find(|one| one["id"] == id)?;
    warning["reason"].as_str().map(str::to_owned)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for more than two minutes"]
async fn long_a_slow_start_succeeds_for_a_large_vm_or_with_a_timeout() {
    if !has_qemu() {
        return;
    }
    let programs = tempfile::tempdir().expect("a directory");
    // Longer than the deadlines of qm and migrationd for a small VM.
    let lab = cluster_with_wrapped_qemu(2, programs.path(), 62).await;
    let node = lab.node(1);
    set_guest_memory(lab.node(2), 131_072).await;
    for (vmid, mib) in [(100, 131_072), (101, 16), (102, 16)] {
        qm_line(node, &format!("create {vmid} --memory {mib} --vga none --kvm 0")).await;
    }
    let (_, _, error) = tokio::join!(
        qm_line(node, "start 100"),
        qm_line(node, "start 101 --timeout 120"),
        refused(node, &["start", "102"], "QEMU_FAILED"),
    );
    assert!(error.contains("timed out after 30 s"), "{error}");
    qm_line(node, "migrate 100 hp2 --online").await;
    assert_eq!([status(lab.node(2), "100").await, status(node, "101").await], ["running"; 2]);
}

async fn set_guest_memory(node: &Node, mib: u32) {
    let settings = fs::read_to_string(node.root().node_toml()).expect("node.toml");
    fs::write(node.root().node_toml(), format!("guest_memory_mib = {mib}\n{settings}")).expect("node.toml");
    node.kill(Some("migrationd")).await.expect("it runs");
    node.start().await.expect("it is restarted");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_configured_guest_memory_overrides_the_measured_one_for_a_migration() {
    const MIB: u32 = 4_000_000;
    if !has_qemu() {
        return;
    }
    let programs = tempfile::tempdir().expect("a directory");
    let lab = cluster_with_wrapped_qemu(2, programs.path(), 0).await;
    let node = lab.node(1);
    set_guest_memory(lab.node(2), MIB).await;
    for vmid in [100, 101] {
        qm_line(node, &format!("create {vmid} --memory {MIB} --vga none --kvm 0 --start 1")).await;
    }

    qm_line(node, "migrate 100 hp2 --online").await;
    let error = refused(node, &["migrate", "101", "hp2", "--online"], "PREFLIGHT_FAILED").await;
    assert!(error.contains("of memory available"), "{error}");

    cli::put(lab.node(2), "datacenter.cfg", "placement: memory-overcommit=200\n").await;
    refused(node, &["migrate", "101", "hp2", "--online"], "PREFLIGHT_FAILED").await;
    assert_eq!(status(node, "101").await, "running");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_kvm_and_an_obsolete_efi_type_are_reported() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    qm_line(node, "create 100 --memory 16 --vga none --kvm 0").await;
    assert_eq!(qm(node, &["start", "100", "--paused"]).await.err, "");
    assert_eq!(doctor_warning(node, "KVM_MISSING").await, None);

    qm_line(node, "create 101 --memory 16 --vga none").await;
    let started = qm(node, &["start", "101", "--paused"]).await;
    let is_emulated = qmp(node, "101", "query-kvm", json!({})).await["enabled"] == false;
    assert_eq!((started.ok, started.err.contains("has no KVM")), (true, is_emulated), "{started:?}");
    assert_eq!(qm_line(node, "status 101 --verbose").await.contains("kvm: missing"), is_emulated);
    wait::until("the log and the doctor agree with QEMU", async || {
        let (log, warning) =
            (run_ok(node, "pvecm", &["log"]).await, doctor_warning(node, "KVM_MISSING").await);
        let seen =
            [log.contains("guest 101: kvm: "), warning.is_some_and(|text| text.starts_with("VM 101: "))];
        if seen == [is_emulated; 2] { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;

    cli::put(node, "nodes/hp1/qemu-server/102.conf", "bios: ovmf\nefidisk0: local:102/vm-102-disk-0.raw\n")
        .await;
    assert!(
        doctor_warning(node, "EFI_TYPE_OBSOLETE").await.expect("a warning").starts_with("VM 102: efidisk0: ")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_padded_efi_volume_is_converted_to_qcow2_snapshotted_cloned_and_migrated() {
    if !crate::firmware::has_firmware() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    let path_of = async |node: &Node, vmid: &str| {
        let line = setting(node, vmid, "efidisk0").await;
        run_ok(node, "pvesm", &["path", line.split(',').next().expect("a volume")]).await.trim().to_owned()
    };
    // Without `efitype`, a new disk gets the build that every Debian has.
    qm_line(node, "create 100 --memory 16 --vga none --kvm 0 --bios ovmf --freeze 1 --efidisk0 local:1")
        .await;
    assert!(setting(node, "100", "efidisk0").await.contains("efitype=4m"));
    let (raw, original) = (path_of(node, "100").await, tempfile::NamedTempFile::new().expect("a file"));
    fs::File::options().write(true).open(&raw).and_then(|file| file.set_len(4 << 20)).expect("a volume");
    fs::copy(&raw, &original).expect("a copy");

    for command in [
        "move-disk 100 efidisk0 local --format qcow2 --delete",
        "start 100",
        "snapshot 100 first",
        "delsnapshot 100 first",
        "clone 100 101",
        "migrate 100 hp2 --online --with-local-disks",
    ] {
        qm_line(node, command).await;
    }
    qm_line(other, "snapshot 100 second").await;
    qm_line(other, "stop 100").await;

    let original = original.path().to_str().expect("UTF-8");
    for copy in [path_of(node, "101").await, path_of(other, "100").await] {
        run_ok(node, "qemu-img", &["compare", "-f", "raw", "-F", "qcow2", original, &copy]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a Ceph cluster"]
async fn long_a_padded_qcow2_efi_volume_migrates_live_to_rbd() {
    let start = || ceph_fixture::Ceph::start(std::net::Ipv4Addr::LOCALHOST);
    let Some(ceph) = crate::firmware::has_firmware().then(start).flatten() else { return };
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    cli::done(node, &["cfg", "mkdir", "priv/ceph"]).await;
    cli::put(node, "priv/ceph/s.keyring", &ceph.keyring()).await;
    let local = "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\n";
    cli::put(node, "storage.cfg", &format!("{local}{}", ceph.section("s"))).await;
    run_ok(node, "pvesm", &["alloc", "local", "100", "vm-100-disk-0.qcow2", "4M"]).await;
    let volume = "local:100/vm-100-disk-0.qcow2";
    let path = run_ok(node, "pvesm", &["path", volume]).await;
    run_ok(node, "qemu-io", &["-c", "write -P 65 0 4M", path.trim()]).await;
    let options = "--memory 16 --vga none --kvm 0 --bios ovmf --freeze 1 --start 1";
    qm_line(node, &format!("create 100 {options} --efidisk0 {volume},efitype=4m")).await;

    qm_line(node, "migrate 100 hp2 --online --with-local-disks --targetstorage s").await;

    assert!(qm_line(other, "showcmd 100").await.contains("writeback/ceph.conf"));
    assert!(ceph.rbd(&["export", "vm-100-disk-0", "-"]) == "A".repeat(4 << 20));
    qm_line(other, "resume 100").await;
    assert_eq!(status(other, "100").await, "running");
}
