//! The cached writes of a container whose node loses its lease or its NFS server.

use std::{
    fs,
    io::Write as _,
    process::{Command, Stdio},
    time::Duration,
};

use kernel_tests::{sh, try_sh, uptime, wait_until};
use quorate_formats::ha::LocalLease;

use super::{NODES, add_watchdog, on, playground, runs, share};

/// The volume of container 100 on the server.
const IMAGE: &str = "/run/export/images/100/vm-100-disk-0.raw";
const LEASE: Duration = Duration::from_secs(500);

/// Creates container 100 on the share, for two nodes that are no cluster. Only its lock keeps them apart.
fn create_container() {
    fs::write("/run/storage.cfg", "nfs: nas\n\tcontent rootdir\n").expect("/run is writable");
    for node in [1, 2] {
        on(node, "pvecm cfg put storage.cfg /run/storage.cfg").expect("the node has quorum");
    }
    sh(&format!(
        "modprobe -a loop ext4; cd $(mktemp -d); mkdir bin sbin dev proc sys; cp $(command -v busybox) bin; ln -s busybox bin/sh
         printf '#!/bin/sh\\nexec busybox sleep 100000\\n' >sbin/init; chmod 755 . sbin/init
         cache={NODES}/hp1/var/lib/vz/template/cache; mkdir -p $cache; tar -cf $cache/idle.tar ."
    ));
    on(1, "pct create 100 local:vztmpl/idle.tar --rootfs nas:0.064 --memory 64")
        .expect("the container is created");
    sh(&format!("tune2fs -f -O ^mmp {IMAGE}"));
    on(1, "pvecm cfg get nodes/hp1/lxc/100.conf >/run/100.conf").expect("it has a config");
    on(2, "pvecm cfg put --parents nodes/hp2/lxc/100.conf /run/100.conf").expect("the node has quorum");
}

/// The root directory of the container on a node.
fn container_root(node: u8) -> String {
    let monitor = sh(&format!("cat {NODES}/hp{node}/run/quorate/guests/100/lxc.pid"));
    format!("/proc/{}/root", sh(&format!("cat /proc/{monitor}/task/{monitor}/children")).trim())
}

/// Writes the lease of hp1 as its `had` would in a cluster.
fn write_lease(left: Duration) {
    publish(&lease(left));
}

fn lease(left: Duration) -> LocalLease {
    let guarded = ["ct:100".parse().expect("a valid ID")].into();
    LocalLease { until: uptime() + left, epoch: 1, guarded, ..LocalLease::default() }
}

fn exempt() {
    publish(&LocalLease { exempt: lease(LEASE).guarded, ..lease(LEASE) });
}

fn publish(lease: &LocalLease) {
    let path = format!("{NODES}/hp1/run/quorate/{}", LocalLease::FILE);
    fs::write(format!("{path}.test"), lease.print()).expect("the node has a run directory");
    fs::rename(format!("{path}.test"), path).expect("the file exists");
}

/// Adds the container to HA on hp1, and starts it as `had` would in a cluster. No command sends that request.
fn start_under_ha() {
    let response = request_start();
    assert!(runs(1, 100), "it has no guard: {response}");
}

fn request_start() -> String {
    fs::write("/run/resources.cfg", "ct: 100\n").expect("/run is writable");
    on(1, "pvecm cfg put --parents ha/resources.cfg /run/resources.cfg").expect("the file is valid");
    // { vmid: 100, for_ha: true }
    call("Start", &[0x08, 100, 0x28, 1])
}

/// Turns the storage's locks off, and leaves the volume as a dead node would.
fn leave_mounted_without_a_lock() {
    on(1, "pvesm set nas --image-locking 0").expect("the storage exists");
    // The mark of a dead node makes the mount take over 20 s.
    sh(&format!(
        "tune2fs -O mmp {IMAGE}; mkdir /run/dead; mount -o loop {IMAGE} /run/dead; cp {IMAGE} /run/marked; umount /run/dead
         mv /run/marked {IMAGE}"
    ));
}

/// Calls guestd of hp1, and returns the printable part of the headers and the response.
fn call(method: &str, request: &[u8]) -> String {
    let frame = [&[0, 0, 0, 0, u8::try_from(request.len()).expect("it is short")], request].concat();
    fs::write(format!("/run/{method}"), frame).expect("/run is writable");
    sh(&format!(
        "curl -sS --http2-prior-knowledge --unix-socket {NODES}/hp1/run/quorate/guestd.sock -D - -o - \
         -H 'content-type: application/grpc' -H 'te: trailers' --data-binary @/run/{method} \
         http://localhost/quorate.guest.v1.GuestService/{method} | tr -cd '[:print:]'"
    ))
}

/// Whether guestd reports this cause for an exemption to `had`.
fn reports(cause: &str) -> Result<(), String> {
    let status = call("GetStatus", &[0x08, 100]);
    if status.contains(cause) { Ok(()) } else { Err(status) }
}

fn is_attached(node: u8) -> Result<String, String> {
    try_sh(&format!("grep -l /hp{node}/ /sys/block/loop*/loop/backing_file"))
}

/// Checks a condition throughout this time.
fn holds_for(seconds: u64, what: &str, check: impl Fn() -> bool) {
    let end = uptime() + Duration::from_secs(seconds);
    wait_until(what, || {
        assert!(check(), "{what}");
        (uptime() > end).then_some(()).ok_or("too early")
    });
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_suspended_container_resumes_only_with_its_lock_and_never_writes_without_it() {
    const TIMEOUT: Duration = Duration::from_secs(10);
    playground("up --nodes 2").expect("the nodes start");
    add_watchdog(TIMEOUT);
    let (server, clients) = share();
    create_container();
    let is_locked = || fs::read_to_string("/proc/locks").unwrap().contains(&format!(" {} ", 1_u64 << 62));
    on(1, "pct start 100").unwrap();
    assert!(!is_locked(), "outside HA, it would lose its writes with the lock");
    on(1, "pct stop 100").unwrap();
    write_lease(LEASE);
    // The start enables no multiple mount protection on a volume that was not unmounted cleanly.
    sh(&format!("debugfs -w -R 'feature needs_recovery' {IMAGE}"));
    start_under_ha();
    assert!(is_locked());
    let (root, directory) = (container_root(1), format!("{NODES}/hp1/run/quorate/guests/100"));
    let is_frozen = || try_sh("grep -x 1 /sys/fs/cgroup/lxc.payload.100/cgroup.freeze");
    let cut_off = || {
        clients[0].sh("ip link set nas down");
        write_lease(Duration::ZERO);
        wait_until("it is frozen", is_frozen);
    };
    wait_until("the watchdog is armed", || try_sh("grep -x active /sys/class/watchdog/watchdog0/state"));

    // The storage goes with the switch, and returns after the lease.
    sh(&format!("head -c 4M /dev/urandom | tee /run/data >{root}/data"));
    cut_off();
    let limit = uptime() + TIMEOUT * 3 / 2;
    wait_until("the watchdog has spared the host", || (uptime() > limit).then_some(()).ok_or("too early"));
    write_lease(LEASE);
    clients[0].sh("ip link set nas up");
    wait_until("it has resumed", || try_sh(&format!("grep thawing {directory}/guard.log")));
    assert_eq!((container_root(1), is_frozen().is_ok()), (root.clone(), false));
    sh(&format!("sync -f {root}; cmp /run/data {root}/data"));

    // Its writes stall, and hp2 takes it over once the server has given hp1 up.
    sh(&format!("head -c 16M /dev/zero >{root}/cached"));
    cut_off();
    let error = on(2, "pct start 100").unwrap_err();
    assert!(error.contains("IMAGE_LOCKED"), "{error}");
    server.sh("mount -t nfsd nfsd /proc/fs/nfsd
         info=$(grep -l 10.99.1.2 /proc/fs/nfsd/clients/*/info)
         echo expire >${info%info}ctl");
    on(2, "pct start 100").unwrap();
    let new_root = container_root(2);
    sh(&format!("cmp /run/data {new_root}/data; rm -f {new_root}/cached; cp /run/data {new_root}/new"));
    on(2, "pct stop 100").unwrap();
    let before = sh(&format!("md5sum {IMAGE}"));

    // Neither the lease, a note nor a mark shows that takeover.
    is_attached(1).expect("it is still mounted");
    write_lease(LEASE);
    clients[0].sh("ip link set nas up");
    wait_until("the write-back has ended", || is_attached(1).map_or(Ok(()), Err));
    let log = fs::read_to_string(format!("{directory}/guard.log")).unwrap();
    assert!(log.contains("its lock may be lost") && log.matches("thawing").count() == 1, "{log}");
    assert_eq!(sh(&format!("md5sum {IMAGE}")), before);
    sh(&format!(
        "dmesg | grep 'I/O error, dev loop.*WRITE'; e2fsck -fn {IMAGE}; debugfs -R 'cat /new' {IMAGE} | cmp - /run/data"
    ));
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_running_container_that_has_lost_its_lock_is_killed_for_a_restart() {
    playground("up --nodes 2").expect("the nodes start");
    let (server, _clients) = share();
    create_container();
    write_lease(LEASE);
    start_under_ha();
    let root = container_root(1);
    server.sh("mount -t nfsd nfsd /proc/fs/nfsd
         info=$(grep -l 10.99.1.2 /proc/fs/nfsd/clients/*/info)
         echo expire >${info%info}ctl");
    wait_until("it is killed", || {
        // guestd kills it only while a regular lease shows that `had` would start it again.
        write_lease(Duration::from_secs(100));
        let _ = try_sh(&format!("date >{root}/written; sync -f {root}"));
        on(1, "pct status 100 | grep stopped")
    });
    sh(&format!("grep -r 'its storage has revoked its access' {NODES}/hp1/var/log"));
    write_lease(LEASE);
    start_under_ha();
    sh(&format!("date >{0}/written; sync -f {0}", container_root(1)));
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_start_without_a_lock_stays_exempt_while_its_mount_hangs() {
    playground("up --nodes 2").expect("the nodes start");
    let (_server, clients) = share();
    create_container();
    leave_mounted_without_a_lock();
    exempt();
    let start = std::thread::spawn(start_under_ha);
    wait_until("the mount has begun", || try_sh("grep -qsx mount /proc/[0-9]*/comm").and(is_attached(1)));
    clients[0].sh("ip link set nas down");
    holds_for(50, "the start waits for its mount", || !start.is_finished());
    reports("image-locking 0").unwrap();
    on(1, "pvecm cfg get priv/lease/100").unwrap();
    clients[0].sh("ip link set nas up");
    start.join().unwrap();
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_start_without_a_lock_relies_on_the_watchdog_and_ends_with_its_lease_without_a_reset() {
    const TIMEOUT: Duration = Duration::from_secs(10);
    playground("up --nodes 2").expect("the nodes start");
    add_watchdog(TIMEOUT);
    let (_server, _clients) = share();
    create_container();
    leave_mounted_without_a_lock();
    wait_until("the watchdog is armed", || try_sh("grep -x active /sys/class/watchdog/watchdog0/state"));
    let watched = |left| publish(&LocalLease { watched: lease(left).guarded, ..lease(left) });
    watched(LEASE);
    let start = std::thread::spawn(request_start);
    wait_until("the mount has begun", || try_sh("grep -qsx mount /proc/[0-9]*/comm").and(is_attached(1)));
    // The feeder sees the mount by its announcement, and by the record of its device.
    try_sh(&format!("flock -n {NODES}/hp1/run/quorate/ha-write-back/100 true")).unwrap_err();
    sh(&format!("grep -r '^loop' {NODES}/hp1/run/quorate/guests/100"));

    watched(Duration::ZERO);
    start.join().unwrap();
    holds_for(15, "the host is not reset, and nothing is mounted", || is_attached(1).is_err());
    watched(LEASE);
    start_under_ha();
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_mount_without_a_lock_ends_with_guestd_without_a_reset() {
    playground("up --nodes 2").expect("the nodes start");
    add_watchdog(Duration::from_secs(10));
    let (_server, _clients) = share();
    create_container();
    leave_mounted_without_a_lock();
    wait_until("the watchdog is armed", || try_sh("grep -x active /sys/class/watchdog/watchdog0/state"));
    let watched = |left| publish(&LocalLease { watched: lease(left).guarded, ..lease(left) });
    watched(LEASE);
    let start = std::thread::spawn(request_start);
    wait_until("the mount has begun", || try_sh("grep -qsx mount /proc/[0-9]*/comm").and(is_attached(1)));

    // The stopped supervisor starts no other guestd.
    sh(&format!(
        "cd {NODES}/hp1/run/quorate; kill -STOP $(cat quorate-node.pid); kill -KILL $(cat guestd.pid)"
    ));
    watched(Duration::ZERO);
    // The call has lost its server.
    drop(start.join());
    wait_until("the volume is released", || is_attached(1).err().ok_or("it is attached"));
    holds_for(15, "the host is not reset, and nothing is mounted", || is_attached(1).is_err());
    sh(&format!("kill -CONT $(cat {NODES}/hp1/run/quorate/quorate-node.pid)"));
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_container_reports_its_own_share_and_keeps_its_volume_until_its_shares_are_flushed() {
    playground("up --nodes 2").expect("the nodes start");
    let (_server, clients) = share();
    create_container();
    write_lease(LEASE);
    start_under_ha();
    let init = container_root(1).replace("/root", "");
    let inside = format!("nsenter --mount={init}/ns/mnt --net={} /bin/busybox", clients[1].path().display());
    sh(&format!(
        "{inside} mkdir /own; {inside} mount -t nfs4 -o vers=4.2,addr=10.99.2.1,nosharecache 10.99.2.1:/ /own"
    ));
    wait_until("the share is reported", || reports("it has mounted nfs4 besides its volumes"));
    sh(&format!("{inside} umount /own"));
    wait_until("the report ends", || reports("besides").err().ok_or("it is reported"));
    sh(&format!("kill -KILL {}", init.replace("/proc/", "")));
    wait_until("it has stopped", || on(1, "pct status 100 | grep stopped"));

    // Only the share of its bind mount stalls, and not that of its root volume.
    let directory = format!("{NODES}/hp3/mnt/pve/nas/unlocked");
    on(1, &format!("pct set 100 --mp0 {directory},mp=/data,shared=1")).unwrap();
    let start = || {
        exempt();
        start_under_ha();
        let guard = sh(&format!("cat {NODES}/hp1/run/quorate/guests/100/guard.pid"));
        wait_until("the guard has opened the share", || {
            try_sh(&format!("readlink /proc/{guard}/fd/* | grep -x /data"))
        });
    };
    start();
    clients[2].sh("ip link set nas down");
    write_lease(Duration::ZERO);
    wait_until("an idle share delays nothing", || on(1, "pct status 100 | grep stopped"));
    clients[2].sh("ip link set nas up");

    start();
    let root = container_root(1);
    // A process flushes its files when it exits, but not under a delegation or after `mmap`. This file stands for those.
    // Another process holds it, because each child of this one would close a copy, which flushes it.
    let file = fs::File::create(format!("{directory}/cached")).unwrap();
    let mut writer = Command::new("cat").stdin(Stdio::piped()).stdout(file).spawn().unwrap();
    let mut write_up_to = |end: usize| {
        writer.stdin.as_mut().unwrap().write_all(&[7; 4096]).unwrap();
        wait_until("it is cached", || {
            try_sh(&format!("grep -x 'pos:.{end}' /proc/{}/fdinfo/1", writer.id()))
        });
    };
    write_up_to(4096);
    clients[2].sh("ip link set nas down");
    write_up_to(8192);
    write_lease(Duration::ZERO);
    wait_until("it is killed", || fs::metadata(&root).err().ok_or("it runs"));
    holds_for(15, "the lock and the watchdog wait for the share", || {
        fs::read_to_string("/proc/locks").unwrap().contains(&format!(" {} ", 1_u64 << 62))
    });
    clients[2].sh("ip link set nas up");
    wait_until("its volume is released", || is_attached(1).map_or(Ok(()), Err));
    assert!(fs::read("/run/export/unlocked/cached").unwrap() == [7; 8192]);
    writer.wait().unwrap();
}
