//! `vzdump` as scripts use it: pipes, hook scripts, `/etc/vzdump.conf` and pruning.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::Stdio,
    time::{SystemTime, UNIX_EPOCH},
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{Said, containers, counted, create, has_qemu, pid, run};
use playground::Node;

/// Logs its arguments, and fails in the phase for which a file exists.
const HOOK: &str = "#!/bin/sh\ncd \"$QUORATE_ROOT\"\necho $1$3 >>phases\n\
    [ $1 != backup-end ] || echo \"$2 $VMTYPE $STOREID $(zstd -dc \"$TARGET\" | head -c 3)\"\n[ ! -e fail-$1 ]\n";

fn path(node: &Node, name: &str) -> PathBuf {
    node.root().as_path().join(name)
}

/// Runs shell commands in the node's root directory.
async fn attempt(node: &Node, script: &str) -> Said {
    run(node, "bash", &["-eo", "pipefail", "-c", &format!("cd \"$QUORATE_ROOT\"; {script}")]).await
}

async fn sh(node: &Node, script: &str) -> String {
    let said = attempt(node, script).await;
    assert!(said.ok, "{script}: {said:?}");
    said.out
}

async fn fails(node: &Node, script: &str, expected: &str) {
    let said = attempt(node, script).await;
    assert!(!said.ok && said.err.contains(expected), "{script}: {said:?}");
}

async fn prints(node: &Node, script: &str, expected: &str) {
    wait::until(&format!("'{script}' prints '{expected}'"), async || {
        let said = attempt(node, script).await;
        if said.out.contains(expected) { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pipes_hooks_and_defaults_work_and_their_failures_harm_nothing() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    tokio::join!(vm_streams(node), container_streams(node));
    assert_eq!(sh(node, "find var/lib/vz -name 'vzdump-*' -o -name '.scratch*' -o -name '.kept*'").await, "");
    defaults(node).await;
    hooks(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_holds_the_unused_volumes_that_are_not_excluded() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    tokio::join!(unused_disks(lab.node(1)), unused_container_volumes(lab.node(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fragmented_disk_survives_each_compressor_which_gets_the_requested_threads() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    // Many small extents that are not aligned to clusters, then more data than all buffers on the way hold, and an odd end.
    let fill = "for block in $(seq 3 37 1500); do
            dd if=/dev/urandom of=host.raw bs=4k seek=$block count=$((block % 23 + 1)) conv=notrunc status=none
        done
        truncate -s 9M host.raw; head -c $((24 * 1024 * 1024 + 512)) /dev/urandom >>host.raw";
    sh(node, fill).await;
    sh(node, "qm create 100 --memory 16 --vga none --kvm 0 --virtio0 \"$QUORATE_ROOT/host.raw\"").await;
    let (guestd, cores) = (node.pid("guestd").unwrap(), std::thread::available_parallelism().unwrap().get());
    let has_pigz = attempt(node, "command -v pigz").await.ok;
    for (options, expected) in [
        ("", format!("zstd -q -c -T{}", (cores / 2).max(2).min(cores))),
        ("--zstd 1", "zstd -q -c -T1".to_owned()),
        (
            "--compress gzip --pigz 2",
            if has_pigz { format!("pigz -q -c -p{}", cores.min(2)) } else { "gzip -q -c".to_owned() },
        ),
    ] {
        // The compressor cannot exit before the reader continues.
        let script = format!(
            "vzdump 100 --stdout {options} | {{ dd bs=1 count=1 status=none; ps -o args= --ppid {guestd} >children; cat; }} >archive
            qmrestore - 101 --force <archive >/dev/null; cmp host.raw var/lib/vz/images/101/*.raw; cat children"
        );
        let children = sh(node, &script).await;
        assert!(children.lines().any(|line| line == expected), "{options}: {children}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_waits_for_its_bandwidth_limit_does_not_hang_qemu() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    create(node, "100", &[]).await;
    let disk = "var/lib/vz/images/100/vm-100-disk-0.raw";
    sh(node, &format!("dd if=/dev/urandom of={disk} bs=1M seek=2 count=8 conv=notrunc status=none")).await;
    sh(node, "qm start 100").await;
    // The backup waits after its first part, while more data is due than a socket holds.
    sh(node, "vzdump 100 --bwlimit 1 >backup.log 2>&1 </dev/null &").await;
    prints(node, "cat backup.log", "point-in-time snapshot").await;
    // A pause drains all disks.
    for _ in 0..3 {
        counted(node, "100", 3).await;
        for command in ["stop", "cont"] {
            let executed = guest_tests::qmp(node, "100", command, serde_json::json!({}));
            tokio::time::timeout(std::time::Duration::from_secs(40), executed).await.expect("QEMU responds");
        }
    }
    counted(node, "100", 3).await;
}

async fn vm_streams(node: &Node) {
    // Larger than all buffers on the way.
    sh(node, "head -c 24M /dev/urandom >host.raw").await;
    create(node, "100", &["--virtio1", path(node, "host.raw").to_str().unwrap()]).await;
    sh(node, "qm start 100").await;
    let process = pid(node, "100").await;
    sh(node, "vzdump 100 --stdout --compress zstd | tee vm.zst | qmrestore - 101").await;
    let state =
        "qm config 101; cd var/lib/vz/images/101; ls; cmp vm-101-disk-1.raw \"$QUORATE_ROOT/host.raw\"";
    let before = sh(node, state).await;
    fails(node, "head -c 2M vm.zst | qmrestore - 101 --force", "ARCHIVE_UNUSABLE").await;
    fails(node, "true | qmrestore - 101 --force", "contains no archive").await;
    assert_eq!(sh(node, state).await, before);

    fails(node, "vzdump 100 --stdout | head -c 1", "Broken pipe").await;
    prints(node, "pvenode task list -o json", "its reader has disconnected").await;
    let mut stalled = tokio::process::Command::from(node.command("vzdump"));
    stalled
        .args(["100", "--stdout", "--quiet", "--timeout", "300ms"])
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let stalled = stalled.spawn().unwrap();
    prints(node, "pvenode task list -o json", "no data for 300ms").await;
    assert!(!sh(node, "qm config 100").await.contains("lock"));
    assert!(!stalled.wait_with_output().await.unwrap().status.success());
    counted(node, "100", 3).await;
    assert_eq!(pid(node, "100").await, process);
    sh(node, "qm stop 100").await;
}

async fn container_streams(node: &Node) {
    if !containers::has_lxc() {
        return;
    }
    containers::create(node, "200", &["--unprivileged", "0", "--mp0", "local:0.008,mp=/data,backup=1"]).await;
    let excluded = "--exclude-path '*.conf' --exclude-path init --exclude-path '/data/*'";
    sh(node, &format!("vzdump 200 --stdout --compress 0 {excluded} | tee ct.tar | pct restore 201 -")).await;
    let names = sh(node, "tar -tf ct.tar").await;
    assert!(names.contains("./bin/busybox") && !names.contains("./sbin/init"), "{names}");
    assert!(sh(node, "pvesm extractconfig ct.tar").await.contains("hostname: counter\n"));

    // The cut comes after a file whose zeros look like the end of an archive.
    let state = "pct config 200; ls var/lib/vz/images/200";
    let before = sh(node, state).await;
    sh(node, "head -c 4096 /dev/zero >zeros; cp ct.tar cut.tar; tar -b1 -rf cut.tar zeros").await;
    let cut = "head -c $(($(tar -tRf cut.tar | tail -1 | tr -dc 0-9) * 512)) cut.tar";
    fails(node, &format!("{cut} | pct restore 200 - --force"), "truncated").await;
    assert_eq!(sh(node, state).await, before);
    let log = sh(node, "pct restore 200 - --force <ct.tar").await;
    assert!(log.contains("is kept as unused0"), "the excluded volume: {log}");
}

async fn unused_disks(node: &Node) {
    let disks = "--scsi1 local:0.002 --scsi2 local:0.002,backup=0 --scsi3 local:0.002";
    sh(
        node,
        &format!(
            "qm create 120 --memory 16 --vga none --kvm 0 {disks}; qm set 120 --delete scsi1,scsi2,scsi3"
        ),
    )
    .await;
    let images = "var/lib/vz/images";
    sh(node, &format!("cd {images}/120; head -c 1M /dev/urandom | dd of=vm-120-disk-0.raw conv=notrunc"))
        .await;
    sh(node, &format!("rm {images}/120/vm-120-disk-2.raw; qm start 120")).await;
    let log = sh(node, "vzdump 120 --stdout 2>log | qmrestore - 121; qm stop 120; cat log").await;
    assert!(log.contains("warning: unused2 (local:120/vm-120-disk-2.raw) is not included"), "{log}");
    assert_eq!(sh(node, "qm config 121 | grep unused").await, "unused0: local:121/vm-121-disk-0.raw\n");
    sh(node, &format!("cd {images}; cmp 120/vm-120-disk-0.raw 121/vm-121-disk-0.raw")).await;

    sh(
        node,
        "qm set 120 --unused0 local:120/vm-120-disk-0.raw,backup=0; vzdump 120 --stdout | qmrestore - 122",
    )
    .await;
    assert!(!sh(node, "qm config 122").await.contains("unused"));
}

async fn unused_container_volumes(node: &Node) {
    if !containers::has_lxc() {
        return;
    }
    containers::create(node, "210", &["--mp0", "local:0.008,mp=/data", "--mp1", "local:0.008,mp=/other"])
        .await;
    sh(node, "pct start 210; pct exec 210 -- /bin/busybox sh -c 'echo detached >/data/file'; pct stop 210")
        .await;
    sh(node, "pct set 210 --delete mp0,mp1; truncate -s 0 var/lib/vz/images/210/vm-210-disk-2.raw").await;
    let log =
        sh(node, "pct start 210; vzdump 210 --stdout 2>log | pct restore 211 -; pct stop 210; cat log").await;
    assert!(log.contains("warning: unused1 (local:210/vm-210-disk-2.raw) is not included"), "{log}");
    sh(node, "vzdump 211; pct restore 211 $PWD/var/lib/vz/dump/vzdump-lxc-211-*.zst --force").await;
    assert_eq!(sh(node, "pct config 211 | grep unused").await, "unused0: local:211/vm-211-disk-1.raw\n");
    // The second generation shows that the first restore has left nothing in the way.
    sh(node, "vzdump 211 --stdout | pct restore 212 -").await;
    assert_eq!(sh(node, "pct config 212 | grep unused").await, "unused0: local:212/vm-212-disk-1.raw\n");
    sh(node, "pct set 212 --mp0 local:212/vm-212-disk-1.raw,mp=/data; pct start 212").await;
    assert_eq!(sh(node, "pct exec 212 -- /bin/busybox cat /data/file; pct stop 212 >&2").await, "detached\n");
    sh(
        node,
        "pct set 211 --unused0 local:211/vm-211-disk-1.raw,backup=0; vzdump 211 --stdout | pct restore 213 -",
    )
    .await;
    assert!(!sh(node, "pct config 213").await.contains("unused"));

    // The volume of a privileged container has files that an unprivileged one cannot read.
    containers::create(node, "214", &["--unprivileged", "0", "--mp0", "local:0.008,mp=/data"]).await;
    sh(node, "pct start 214; pct exec 214 -- /bin/busybox sh -c 'umask 77; echo >/data/file'; pct stop 214")
        .await;
    sh(node, "pct set 214 --delete mp0; vzdump 213 --stdout | pct restore 214 - --force").await;
    let log = sh(node, "vzdump 214 --stdout 2>&1 >214.tar").await;
    assert!(log.contains("warning: unused0") && log.contains("users outside the container"), "{log}");
}

async fn hooks(node: &Node) {
    let script = path(node, "hook");
    fs::write(&script, HOOK).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o777)).unwrap();
    sh(node, "for id in 110 111; do qm create $id --memory 16 --vga none --kvm 0; done; qm start 110").await;
    fails(node, "vzdump 110 --script hook", "writable only by root").await;
    let phases = async || sh(node, "xargs <phases; rm -f phases fail-*").await;
    let whole = "job-init job-start backup-start110 pre-stop110 pre-restart110 post-restart110 backup-end110 log-end110 \
        backup-start111 backup-end111 log-end111 job-end\n";
    let log = sh(node, "chmod 755 hook; vzdump 110,111 --script hook").await;
    assert_eq!(phases().await, whole);
    for line in
        ["Starting Backup of VM 110 (qemu)\n", "snapshot qemu local VMA\n", "Finished Backup of VM 111 (00:"]
    {
        assert!(log.contains(&format!("\nINFO: {line}")), "{log}");
    }
    assert!(log.ends_with("INFO: Backup job finished successfully\n"), "{log}");

    fails(node, "touch fail-job-start; vzdump 110 --script hook", "HOOK_FAILED").await;
    assert_eq!(phases().await, "job-init job-start job-abort\n");
    fails(node, "touch fail-pre-stop; vzdump 110 --script hook --mode stop", "phase pre-stop").await;
    assert_eq!(phases().await, "job-init job-start backup-start110 pre-stop110 backup-abort110 job-end\n");

    // A loaded host may miss the first time; the next comes ten seconds later.
    let second = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 2) % 10;
    let job =
        format!("vzdump: a\n\tschedule *:*:{second}/10\n\tvmid 110,111\n\tscript {}\n", script.display());
    cli::put(node, "jobs.cfg", &job).await;
    prints(node, "xargs <phases", whole.trim_end()).await;
    sh(node, "pvesh delete /cluster/backup/a").await;
}

async fn defaults(node: &Node) {
    sh(
        node,
        "qm create 120 --memory 16; pvesm add dir two --path /two --content backup; vzdump 120 --storage two",
    )
    .await;
    let archives = async || sh(node, "ls two/dump | grep -o 'vma.*' | xargs").await;
    fs::write(path(node, "etc/vzdump.conf"), "storage: two\r\nmaxfiles: 1\r\n").unwrap();
    assert_eq!(
        sh(node, "vzdump 120 --quiet 1; pvesh create /nodes/hp1/vzdump --vmid 120 --compress gzip >log")
            .await,
        ""
    );
    assert_eq!(archives().await, "vma.zst vma.gz\n", "the archive from before the file is kept");
    fs::remove_file(path(node, "etc/vzdump.conf")).unwrap();

    let prune = "pvesm prune-backups two --keep-last 1";
    assert_eq!(
        sh(node, &format!("{prune} --dry-run | awk '{{ print $3 }}' | xargs")).await,
        "Prune-Mark remove keep\n"
    );
    fails(node, "pvesm prune-backups two", "no retention policy").await;
    sh(node, &format!("{prune} --type lxc; {prune} --vmid 121")).await;
    assert_eq!(archives().await, "vma.zst vma.gz\n");
    sh(node, prune).await;
    assert_eq!(archives().await, "vma.gz\n");

    // The oldest and the newest archive are damaged. A dry run opens only those that would stay.
    let name = "vzdump-qemu-122-200${year}_01_01-00_00_00.vma.gz";
    let copy = format!("for year in 2 3; do cp two/dump/*-120-*.vma.gz two/dump/{name}; done");
    sh(node, &format!("{copy}; for year in 1 4; do touch two/dump/{name}; done")).await;
    let kept = format!("{prune} --vmid 122 --dry-run | awk '$3 == \"keep\"' | grep -o '122-200.' | xargs");
    assert_eq!(sh(node, &kept).await, "122-2003\n");
    let left = format!("{prune} --vmid 122 >log; ls two/dump | grep -o '122-200.' | xargs");
    assert_eq!(sh(node, &left).await, "122-2001 122-2003 122-2004\n");
    sh(node, "rm two/dump/*-122-*").await;
}
