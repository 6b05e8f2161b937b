//! Backups and clones of a container that writes while its images are copied.

use std::{fs, os::unix::fs::MetadataExt as _, path::PathBuf};

use guest_tests::containers::{SYSTEM, first_process, has_lxc, install_system, sh};
use nix::{
    mount::{MsFlags, mount},
    sys::stat::{major, minor},
};

use super::{Disk, Fixture, SmallDisk, archive, crash_guestd, ok, until, until_unlocked};

/// Appends each number to both volumes, until it is told to stop.
const WRITER: &str =
    "n=0; until [ -e /stop ]; do n=$((n + 1)); echo $n >>/log; echo $n >>/data/log; usleep 1000; done";
/// Overwrites, replaces and creates files. Only the first change is flushed, and it keeps the file's size and time.
const CHANGE: &str = "touch -r /big /time
    dd if=/dev/urandom of=/big bs=4k seek=77 count=300 conv=notrunc,fsync 2>/dev/null; touch -r /time /big
    rm -f /new; head -c 5000000 /dev/urandom >/new; head -c 99999 /dev/urandom >/data/new";
const SUMS: &str = "md5sum /big /new /data/new";
/// Both logs are unbroken, and end at the same instant.
const CHECK_LOGS: &str = "a=$(wc -l </log) b=$(wc -l </data/log)
    seq $a | cmp - /log; seq $b | cmp - /data/log; [ $((a - b)) = 0 ] || [ $((a - b)) = 1 ]";
/// The whole copy of the last volume, after which the first pass has seen no further write.
const FIRST_PASS: (&str, &str) = ("cp", "vm-100-disk-1.raw");

#[tokio::test(flavor = "multi_thread")]
async fn a_container_writes_during_its_backup_and_clone_and_the_copies_have_those_writes() {
    if !has_lxc() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    install_system(node);
    let volumes = "--rootfs local:0.064 --mp0 local:0.016,mp=/data,backup=1";
    ok(node, &format!("pct create 100 {SYSTEM} --unprivileged 0 --memory 128 {volumes} --start")).await;
    sh(node, "100", "head -c 4000000 /dev/urandom >/big; touch /log /data/log; sync /big").await;

    let tracing = fixture.path("tracing");
    fs::create_dir(&tracing).unwrap();
    mount(Some("tracefs"), &tracing, Some("tracefs"), MsFlags::empty(), None::<&str>).unwrap();
    let _mounted = SmallDisk(tracing.clone());
    let device = fs::metadata(format!("/proc/{}/root", first_process(node, "100").await)).unwrap().dev();
    let prefix = format!("quorate-{}:{}-", major(device), minor(device));
    let traces = || -> Vec<PathBuf> {
        let all = fs::read_dir(tracing.join("instances")).unwrap().map(Result::unwrap);
        all.filter(|one| one.file_name().to_string_lossy().starts_with(&prefix))
            .map(|one| one.path())
            .collect()
    };

    let copies = async {
        let mut sums = Vec::new();
        for (line, loses_trace) in
            [("vzdump 100 --storage other", false), ("pct clone 100 102", false), ("pct clone 100 103", true)]
        {
            let change = async {
                let trace = traces().pop().expect("the root volume is traced");
                if loses_trace {
                    fs::write(trace.join("tracing_on"), "0").unwrap();
                }
                sums.push(sh(node, "100", &format!("{CHANGE}; {SUMS}")).await);
            };
            let copied = fixture.interrupt(node, line, FIRST_PASS, change).await;
            assert!(copied.ok, "{line}: {copied:?}");
            until("the trace is removed", || traces().is_empty()).await;
        }
        sh(node, "100", "touch /stop").await;
        sums
    };
    let (sums, _) = tokio::join!(copies, sh(node, "100", WRITER));

    assert!(!fixture.interrupt(node, "pct clone 100 104", FIRST_PASS, crash_guestd(node)).await.ok);
    until_unlocked(node, "pct config 100").await;
    until("the trace is removed", || traces().is_empty()).await;
    sh(node, "100", "rm /stop; touch /data/thawed").await;
    ok(node, "pct stop 100").await;

    ok(node, &format!("pct restore 101 {} --storage local", archive(node, "other").await)).await;
    for (vmid, expected) in ["101", "102", "103"].into_iter().zip(sums) {
        let volume = format!("local:{vmid}/vm-{vmid}-disk-0.raw");
        let path = ok(node, &format!("pvesm path {volume}")).await.trim().to_owned();
        // Multiple mount protection does not delay a read-only check.
        Disk { volume, path }.tool("e2fsck", &["-fn"]);
        ok(node, &format!("pct start {vmid}")).await;
        assert_eq!(sh(node, vmid, &format!("{CHECK_LOGS}; {SUMS}")).await, expected, "{vmid}");
        ok(node, &format!("pct stop {vmid}")).await;
    }
}
