//! HA failover of guests on the kernel's NFS 4 server, which keeps a dead client's locks and delegations.
//!
//! Each node mounts the share from a network namespace and under a host name of its own, so the server sees separate clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use kernel_tests::{Namespace, program, sh, try_sh, uptime, wait_until};
use quorate_formats::ha::{
    LocalLease,
    status::{self, AgentStatus},
};

const NODES: &str = "/run/failover";
/// The volume of container 100 on the server.
const IMAGE: &str = "/run/export/images/100/vm-100-disk-0.raw";
/// The server's lease time, which is nfsd's default.
const NFS_LEASE: Duration = Duration::from_secs(90);
const WATCHDOG: Duration = Duration::from_secs(60);
const STORAGES: &str = "nfs: nas\n\tcontent images\n\nnfs: unlocked\n\tpath /mnt/pve/nas/unlocked\n\tcontent images\n\timage-locking 0\n";

fn playground(arguments: &str) -> Result<String, String> {
    try_sh(&format!("{} --dir {NODES} {arguments}", program("playground").display()))
}

fn on(node: u8, command: &str) -> Result<String, String> {
    playground(&format!("exec hp{node} -- {command}"))
}

/// Starts the server, and mounts its export on three nodes. Returns the server's namespace, then those of the clients.
///
/// In a network namespace, the server skips its grace period only if `nfsdcld` tracks its clients.
fn share() -> (Namespace, Vec<Namespace>) {
    let server = Namespace::new("nas");
    // Each script in a namespace has mounts of its own.
    sh("mkdir -p /run/export; mount -t tmpfs export /run/export");
    server.sh("mkdir -p /run/export/unlocked /var/lib/nfs
         mount -t tmpfs state /var/lib/nfs
         mkdir /var/lib/nfs/nfsdcld /var/lib/nfs/rpc_pipefs
         touch /var/lib/nfs/etab
         modprobe -a nfsd nfsv4
         mount -t nfsd nfsd /proc/fs/nfsd
         mount -t rpc_pipefs pipes /var/lib/nfs/rpc_pipefs
         nfsdcld --pipefsdir /var/lib/nfs/rpc_pipefs
         exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 10.99.0.0/16:/run/export
         rpc.mountd --no-nfs-version 2 --no-nfs-version 3
         rpc.nfsd --no-nfs-version 3 4
         grep -qx Y /proc/fs/nfsd/v4_end_grace");
    let mount = |node: u8| {
        let client = Namespace::new(&format!("nas-hp{node}"));
        server.connect(&format!("hp{node}"), &client, "nas");
        server.sh(&format!("ip address add 10.99.{node}.1/24 dev hp{node}"));
        client.sh(&format!("ip address add 10.99.{node}.2/24 dev nas"));
        let point = format!("{NODES}/hp{node}/mnt/pve/nas");
        let mount = format!("hostname hp{node}; mount -t nfs4 -o vers=4.2 10.99.{node}.1:/ {point}");
        sh(&format!(
            "mkdir -p {point}; nsenter --net={} unshare --uts sh -ec '{mount}'",
            client.path().display()
        ));
        client
    };
    let clients = (1..=3).map(mount).collect();
    (server, clients)
}

/// Gives hp1 a watchdog.
fn add_watchdog(timeout: Duration) {
    sh(&format!(
        "modprobe softdog soft_margin={}
         sed -i '1i watchdog = \"/dev/watchdog\"' {NODES}/hp1/etc/quorate/node.toml",
        timeout.as_secs()
    ));
    playground("kill hp1 had").expect("it runs");
}

/// Three nodes, of which hp1 has a watchdog.
fn cluster() {
    playground("up --nodes 3").expect("the nodes start");
    add_watchdog(WATCHDOG);
    on(1, "pvecm --timeout 2m create lab").expect("hp1 is new");
    let address = playground("status | awk '$1 == \"hp1\" { print $2 }'").expect("hp1 exists");
    for node in [2, 3] {
        let token = wait_until("hp1 issues a token", || on(1, "pvecm token create 2>/dev/null"));
        on(node, &format!("pvecm add {address} --token {token}")).expect("the node joins");
    }
}

/// Whether a VM has a QEMU on a node that has got past opening its disks.
fn runs(node: u8, vmid: u32) -> bool {
    fs::exists(format!("{NODES}/hp{node}/run/quorate/guests/{vmid}/guard.pid")).is_ok_and(|exists| exists)
}

/// The threads of a node's guestd that wait for the NFS server.
fn blocked_threads(node: u8) -> usize {
    let pattern = format!("$1 == \"hp{node}\"");
    let pid = playground(&format!("status | awk '{pattern}' | sed 's/.*guestd(\\([0-9]*\\)).*/\\1/'"));
    let threads = fs::read_dir(format!("/proc/{}/task", pid.expect("it runs"))).expect("guestd runs");
    let stacks = threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("stack")).ok());
    stacks.filter(|stack| stack.contains("nfs4_do_open")).count()
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_vms_wait_for_the_locks_of_a_dead_nfs_client_and_then_start() {
    cluster();
    let (_server, clients) = share();
    fs::write("/run/storage.cfg", STORAGES).unwrap();
    on(3, "pvecm cfg put storage.cfg /run/storage.cfg").unwrap();
    for (vmid, storage) in [(100, "nas"), (101, "unlocked")] {
        on(
            3,
            &format!(
                "qm create {vmid} --memory 16 --vga none --args '-bios /run/halt' --virtio0 {storage}:0.001"
            ),
        )
        .unwrap();
    }
    // Firmware that only halts, since emulation within emulation is expensive.
    fs::write("/run/halt", [0xf4; 1 << 16]).unwrap();
    on(3, "ha-manager add vm:100").unwrap();
    on(3, "ha-manager add vm:101").unwrap();
    wait_until("both run on hp3", || {
        let status = on(3, "ha-manager status 2>&1")?;
        if runs(3, 100) && runs(3, 101) { Ok(()) } else { Err(status) }
    });

    clients[2].sh("ip link set nas down");
    playground("kill hp3").unwrap();
    let failed = uptime();
    let (mut recovered, mut notes) = (BTreeMap::new(), BTreeSet::new());
    let mut recover = |vmid: u32| {
        let status = on(2, "ha-manager status 2>&1")?;
        assert!(!status.contains(", error)") && !status.contains(", relocate)"), "{status}");
        assert!(blocked_threads(1) + blocked_threads(2) <= 2, "there are two images");
        notes.extend(status.lines().filter(|line| line.contains("waiting: ")).map(str::to_owned));
        for vmid in [100, 101].into_iter().filter(|vmid| runs(1, *vmid) || runs(2, *vmid)) {
            recovered.entry(vmid).or_insert(uptime() - failed);
        }
        if recovered.contains_key(&vmid) { Ok(()) } else { Err(status) }
    };
    wait_until("the VM without locks runs", || recover(101));
    wait_until("the VM with locks runs", || recover(100));
    println!("recovered after {recovered:?}; meanwhile: {notes:#?}");
    assert!(recovered[&101] < recovered[&100] && recovered[&100] > NFS_LEASE / 2, "{recovered:?}");
    assert!(notes.iter().any(|note| note.contains("guest 100 cannot start until its disk is released")));
    wait_until("nothing waits", || {
        let status = on(2, "ha-manager status 2>&1")?;
        if status.contains("waiting: ") { Err(status) } else { Ok(()) }
    });

    // hp1 has received a VM. The others would wait two watchdog timeouts on top of the lease that its guards enforce.
    let lifetime = |node: u8| {
        let text = on(2, &format!("pvecm cfg get nodes/hp{node}/lrm_status")).unwrap();
        status::parse::<AgentStatus>(&text).unwrap().lifetime()
    };
    assert_eq!(lifetime(1), lifetime(2) + 2 * WATCHDOG);
    let lease = fs::read_to_string(format!("{NODES}/hp1/run/quorate/ha-lease")).unwrap();
    assert!(LocalLease::parse(&lease).left(uptime()) <= lifetime(2));
}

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
    let guarded = ["ct:100".parse().expect("a valid ID")].into();
    let lease =
        LocalLease { until: uptime() + left, epoch: 1, guarded, revocable: true, ..LocalLease::default() };
    let path = format!("{NODES}/hp1/run/quorate/{}", LocalLease::FILE);
    fs::write(format!("{path}.test"), lease.print()).expect("the node has a run directory");
    fs::rename(format!("{path}.test"), path).expect("the file exists");
}

/// Adds the container to HA on hp1, and starts it as `had` would in a cluster. No command sends that request.
fn start_under_ha() {
    // A gRPC frame of 4 bytes, with the `StartRequest` { vmid: 100, for_ha: true }.
    fs::write("/run/request", [0, 0, 0, 0, 4, 0x08, 100, 0x28, 1]).expect("/run is writable");
    fs::write("/run/resources.cfg", "ct: 100\n").expect("/run is writable");
    on(1, "pvecm cfg put --parents ha/resources.cfg /run/resources.cfg").expect("the file is valid");
    // The start enables no multiple mount protection on a volume that was not unmounted cleanly.
    sh(&format!("debugfs -w -R 'feature needs_recovery' {IMAGE}"));
    let headers = sh(&format!(
        "curl -sS --http2-prior-knowledge --unix-socket {NODES}/hp1/run/quorate/guestd.sock -D - -o /dev/null \
         -H 'content-type: application/grpc' -H 'te: trailers' --data-binary @/run/request \
         http://localhost/quorate.guest.v1.GuestService/Start"
    ));
    assert!(runs(1, 100), "it has no guard: {headers}");
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_suspended_container_resumes_only_with_its_lock_and_never_writes_without_it() {
    const TIMEOUT: Duration = Duration::from_secs(10);
    const LEASE: Duration = Duration::from_secs(500);
    playground("up --nodes 2").expect("the nodes start");
    add_watchdog(TIMEOUT);
    let (server, clients) = share();
    create_container();
    let is_locked = || fs::read_to_string("/proc/locks").unwrap().contains(&format!(" {} ", 1_u64 << 62));
    on(1, "pct start 100").unwrap();
    assert!(!is_locked(), "outside HA, it would lose its writes with the lock");
    on(1, "pct stop 100").unwrap();
    write_lease(LEASE);
    start_under_ha();
    assert!(is_locked());
    let (root, directory) = (container_root(1), format!("{NODES}/hp1/run/quorate/guests/100"));
    let is_frozen = || try_sh("grep -x 1 /sys/fs/cgroup/lxc.payload.100/cgroup.freeze");
    let is_attached = |node: u8| try_sh(&format!("grep -l /hp{node}/ /sys/block/loop*/loop/backing_file"));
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
