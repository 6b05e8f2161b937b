//! A node whose NFS server stops: only the calls that need the share fail, and everything recovers with it.

use std::{fs, thread, time::Duration};

use kernel_tests::{
    program, require_vm, sh,
    shares::{NFS_ROOT, nfs_section, resume_nfs, stop_nfs},
    try_sh, uptime, wait_until,
};

const NODES: &str = "/run/outage";
/// guestd's limit for one storage, and its probe.
const THREADS_MAX: usize = 33;
const VM: &str = "--memory 16 --kvm 0 --vga none --args '-bios /run/halt'";

fn playground(arguments: &str) -> Result<String, String> {
    try_sh(&format!("timeout 120 {} --dir {NODES} {arguments}", program("playground").display()))
}

fn run(command: &str) -> Result<String, String> {
    playground(&format!("exec hp1 -- {command}"))
}

fn guestd_pid() -> String {
    playground("status | sed -n 's/.*guestd(\\([0-9]*\\)).*/\\1/p'").expect("the node runs")
}

fn storage_threads(pid: &str) -> usize {
    sh(&format!("cat /proc/{pid}/task/*/comm || true"))
        .lines()
        .filter(|name| name.starts_with("storage"))
        .count()
}

/// Waits until the metrics show the share in this state, and `local` as online.
fn wait_for_metric(online: u8) {
    let socket = format!("{NODES}/hp1/run/quorate/guestd.sock");
    wait_until("the metrics follow", || {
        let text = try_sh(&format!(
            "curl -sS --unix-socket {socket} http://localhost/metrics | grep storage_online"
        ))?;
        let has = |name: &str, value: u8| {
            text.lines()
                .any(|line| line.contains(&format!("\"{name}\"")) && line.ends_with(&format!(" {value}")))
        };
        if has("nas", online) && has("local", 1) { Ok(()) } else { Err(text) }
    });
}

#[test]
#[ignore = "stops the NFS server that other tests share; run-tests --long"]
fn long_a_stopped_nfs_server_fails_only_the_calls_that_need_it() {
    require_vm();
    // Firmware that only halts, since emulation within emulation is expensive.
    fs::write("/run/halt", [0xf4; 1 << 16]).unwrap();
    fs::write("/run/storage.cfg", nfs_section("nas")).unwrap();
    playground("up --nodes 1").unwrap();
    run("pvecm cfg put storage.cfg /run/storage.cfg").unwrap();
    run(&format!("qm create 100 {VM} --virtio0 nas:0.01 --start")).unwrap();
    run(&format!("qm create 101 {VM} --virtio0 local:0.0625")).unwrap();
    run(&format!("qm create 102 {VM} --virtio0 local:0.01")).unwrap();
    sh(&format!("yes | head -c 64M >{NODES}/hp1/var/lib/vz/images/101/vm-101-disk-0.raw"));
    wait_for_metric(1);
    let pid = guestd_pid();

    let failures = thread::scope(|scope| {
        let backup = scope.spawn(|| run("vzdump 101 --storage nas --compress 0 --bwlimit 1024"));
        wait_until("the backup has begun", || try_sh(&format!("ls {NFS_ROOT}/nas/dump/*.part")));
        stop_nfs();
        let stopped = uptime();
        let calls = ["qm create 103 --virtio0 nas:0.01", "pveam list nas", "vzdump 102 --storage nas"];
        let calls = calls.map(|command| scope.spawn(move || run(command)));
        assert_eq!(run("qm list").unwrap().matches("running").count(), 1);
        let failures = calls.map(|call| call.join().unwrap());
        assert!(uptime() - stopped < Duration::from_secs(60), "{:?}", uptime() - stopped);
        // This starts a process while the backup's file is open.
        run("qm start 102").unwrap();
        run("qm stop 102").unwrap();
        run("qm stop 100").unwrap();
        assert!(!run("qm list").unwrap().contains("running"));
        [failures.to_vec(), vec![backup.join().unwrap(), run("qm start 100")]].concat()
    });
    for failure in failures {
        assert!(
            failure.as_ref().is_err_and(|text| text.contains("storage 'nas' does not respond")),
            "{failure:?}"
        );
    }
    assert!(!run("qm config 101").unwrap().contains("lock:"));

    wait_for_metric(0);
    let status = run("pvesm status").unwrap();
    assert!(status.lines().any(|line| line.starts_with("nas ") && line.contains(" inactive ")), "{status}");
    let findings = run("pvecm doctor").unwrap_err();
    assert!(findings.contains("STORAGE_OFFLINE") && findings.contains("storage 'nas'"), "{findings}");
    let blocked = storage_threads(&pid);
    (0..10).for_each(|_| drop(run("pveam list nas").unwrap_err()));
    // A probe of `local` may be running.
    assert!(blocked <= THREADS_MAX && storage_threads(&pid) <= blocked + 1, "{blocked}");

    resume_nfs();
    wait_for_metric(1);
    wait_until("the share is usable", || run("qm start 100"));
    wait_until("the failed calls have left nothing", || {
        let files = sh(&format!("cd {NFS_ROOT}/nas; find . -type f"));
        if files == "./images/100/vm-100-disk-0.raw" { Ok(()) } else { Err(files) }
    });
    assert_eq!(guestd_pid(), pid);
}
