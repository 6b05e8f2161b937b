//! UEFI variables and the TPM's state follow their VM: real OVMF and swtpm.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{Lab, cli, scenarios, wait};
use guest_tests::{
    counted, create, create_qcow2, done, has_qemu, pid, printed, qm_line, qmp, refused, run_ok, setting,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::json;

pub(crate) fn has_firmware() -> bool {
    let found = Path::new("/usr/share/OVMF/OVMF_CODE_4M.fd").exists()
        && ["swtpm", "swtpm_setup"]
            .iter()
            .all(|program| Command::new(program).arg("--version").output().is_ok());
    if !found {
        test_support::skip::not_tested("ovmf, swtpm and swtpm-tools are needed: scripts/install-deps system");
    }
    found && has_qemu()
}

async fn file_of(node: &Node, vmid: &str, key: &str) -> PathBuf {
    let line = setting(node, vmid, key).await;
    let name = line.strip_prefix("local:").and_then(|line| line.split(',').next()).expect("a volume");
    node.root().as_path().join("var/lib/vz/images").join(name)
}

fn position(content: &[u8], part: &[u8]) -> Option<usize> {
    content.windows(part.len()).position(|window| window == part)
}

/// The public key in the TPM's certificate, which no other TPM has.
async fn tpm_identity(node: &Node, vmid: &str) -> Vec<u8> {
    let state = fs::read(file_of(node, vmid, "tpmstate0").await).expect("a state");
    let issuer = position(&state, b"swtpm-localca").expect("the TPM has a certificate");
    state[issuer..issuer + 300].to_vec()
}

/// Whether OVMF has stored a boot entry for the virtio disk, which the templates lack.
async fn has_boot_entry(node: &Node, vmid: &str) -> bool {
    let name: Vec<u8> = "UEFI Misc Device".bytes().flat_map(|byte| [byte, 0]).collect();
    position(&fs::read(file_of(node, vmid, "efidisk0").await).expect("a volume"), &name).is_some()
}

async fn restore_as(node: &Node, vmid: &str) {
    let dumps = fs::read_dir(node.root().as_path().join("var/lib/vz/dump")).expect("a directory").flatten();
    let archive =
        dumps.map(|entry| entry.path()).find(|path| path.extension().is_some_and(|end| end == "zst"));
    run_ok(node, "qmrestore", &[&archive.expect("an archive").display().to_string(), vmid]).await;
}

fn swtpm_runs(node: &Node) -> bool {
    let mark = node.root().run_dir().join("guests/100/swtpm.sock");
    let mut commands = fs::read_dir("/proc")
        .expect("/proc")
        .flatten()
        .flat_map(|entry| fs::read(entry.path().join("cmdline")));
    commands.any(|command| {
        command.starts_with(b"swtpm") && position(&command, mark.as_os_str().as_encoded_bytes()).is_some()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tpm_keeps_its_identity_through_migration_snapshot_and_backup() {
    if !has_firmware() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    create_qcow2(node, "100").await;
    qm_line(node, "set 100 --delete unused0 --tpmstate0 local:1,version=v2.0").await;
    let images = node.root().as_path().join("var/lib/vz/images/100");
    fs::remove_file(images.join("vm-100-disk-0.raw")).expect("the detached disk");
    let volume = setting(node, "100", "tpmstate0").await.replace("v2.0", "v1.2");
    refused(node, &["set", "100", "--tpmstate0", &volume], "KEY_INVALID").await;

    // A start that fails after swtpm has started leaves none behind.
    refused(node, &["set", "100", "--cpu", "Pentium9"], "KEY_INVALID").await;
    qm_line(node, "set 100 --cpu pentium3").await;
    let path = "nodes/hp1/qemu-server/100.conf";
    let config = cli::done(node, &["cfg", "get", path]).await;
    cli::put(node, path, &config.replace("pentium3", "Pentium9")).await;
    refused(node, &["start", "100"], "QEMU_FAILED").await;
    assert!(!swtpm_runs(node));
    qm_line(node, "set 100 --delete cpu").await;
    done(node, &["start", "100"]).await;
    counted(node, "100", 2).await;
    assert_eq!(qmp(node, "100", "query-tpm", json!({})).await[0]["model"], "tpm-tis");
    let identity = tpm_identity(node, "100").await;

    qm_line(node, "migrate 100 hp2 --online --with-local-disks").await;
    counted(other, "100", 2).await;
    assert_eq!(tpm_identity(other, "100").await, identity);
    assert!(!swtpm_runs(node) && swtpm_runs(other));

    run_ok(other, "vzdump", &["100"]).await;
    restore_as(other, "101").await;
    done(other, &["start", "101"]).await;
    assert_eq!(tpm_identity(other, "101").await, identity);
    done(other, &["stop", "101"]).await;

    qm_line(other, "snapshot 100 disks").await;
    qm_line(other, "snapshot 100 ram --vmstate").await;
    kill(Pid::from_raw(pid(other, "100").await), Signal::SIGKILL).expect("it runs");
    guest_tests::status_is(other, "100", "stopped").await;
    assert!(!swtpm_runs(other));
    qm_line(other, "migrate 100 hp1").await;
    for snapshot in ["disks --start", "ram"] {
        done(node, &["stop", "100"]).await;
        fs::write(file_of(node, "100", "tpmstate0").await, []).expect("the state is lost");
        qm_line(node, &format!("rollback 100 {snapshot}")).await;
        counted(node, "100", 2).await;
        assert_eq!(tpm_identity(node, "100").await, identity, "{snapshot}");
    }
    let volumes = || fs::read_dir(&images).expect("a directory").count();
    assert_eq!(volumes(), 4);
    qm_line(node, "delsnapshot 100 disks").await;
    qm_line(node, "delsnapshot 100 ram").await;
    assert_eq!(volumes(), 2, "the copies of the state are deleted");
}

#[tokio::test(flavor = "multi_thread")]
async fn scenarios_without_faults() {
    if !has_firmware() {
        return;
    }
    scenarios!(
        Lab::cluster(2),
        [
            ovmf_enforces_secure_boot_and_its_variables_follow_the_vm,
            ovmf_boots_from_an_oversized_raw_volume_but_not_from_one_that_is_too_small,
        ]
    );
}

async fn ovmf_enforces_secure_boot_and_its_variables_follow_the_vm(lab: &Lab) {
    let (node, other) = (lab.node(1), lab.node(2));
    create_qcow2(node, "100").await;
    let uefi = "set 100 --delete unused0 --memory 256 --machine q35 --bios ovmf \
        --efidisk0 local:1,format=qcow2,efitype=4m,pre-enrolled-keys=1";
    qm_line(node, uefi).await;
    assert!(!has_boot_entry(node, "100").await);
    done(node, &["start", "100"]).await;
    // The disk has no EFI program, and the built-in shell is not signed.
    booted(node, "100", "Security Violation").await;
    assert!(has_boot_entry(node, "100").await);

    run_ok(node, "vzdump", &["100"]).await;
    restore_as(node, "101").await;
    assert!(has_boot_entry(node, "101").await);

    qm_line(node, "migrate 100 hp2 --online --with-local-disks").await;
    qm_line(other, "snapshot 100 ram --vmstate").await;
    qm_line(other, "rollback 100 ram").await;
    done(other, &["stop", "100"]).await;
    assert!(has_boot_entry(other, "100").await);
}

async fn ovmf_boots_from_an_oversized_raw_volume_but_not_from_one_that_is_too_small(lab: &Lab) {
    let (node, other) = (lab.node(1), lab.node(2));
    create(node, "100", &["--memory", "128", "--bios", "ovmf", "--efidisk0", "local:0,efitype=4m"]).await;
    let path = file_of(node, "100", "efidisk0").await;
    let template = fs::read(&path).expect("a volume");
    fs::write(&path, &template[..4096]).expect("written");
    assert!(refused(node, &["start", "100"], "CONFIG_MALFORMED").await.contains("efidisk0: "));

    // As from a logical volume, which has at least 4 MiB.
    fs::write(&path, [template, vec![0; 4 << 20]].concat()).expect("written");
    done(node, &["start", "100"]).await;
    booted(node, "100", "BdsDxe").await;
    qm_line(node, "clone 100 101").await;
    qm_line(node, "migrate 100 hp2 --online --with-local-disks").await;
    done(other, &["stop", "100"]).await;
    assert!(has_boot_entry(node, "101").await && has_boot_entry(other, "100").await);
}

/// Waits for a text on the serial port. OVMF is silent for seconds of CPU time, so on a busy host its progress counts.
pub(crate) async fn booted(node: &Node, vmid: &str, text: &str) {
    let stat = format!("/proc/{}/stat", pid(node, vmid).await);
    let cpu_seconds = || {
        let stat = fs::read_to_string(&stat).expect("QEMU runs");
        let user_time = stat.rsplit(") ").next().and_then(|fields| fields.split(' ').nth(11));
        user_time.and_then(|ticks| ticks.parse::<u64>().ok()).expect("a number") / 100
    };
    for second in 1..=60 {
        wait::until(&format!("OVMF works towards '{text}'"), async || match printed(node, vmid) {
            output if output.contains(text) || cpu_seconds() >= second => Ok(()),
            output => Err(output),
        })
        .await;
    }
    assert!(printed(node, vmid).contains(text), "{}", printed(node, vmid));
}
