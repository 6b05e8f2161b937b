//! Guests that outlive their node's lease, because nobody would take them over; and guests that HA must leave waiting.

use std::{fs, os::unix::fs::symlink, time::Duration};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    cluster_with_shared_storage, counted, create, done, ha, has_qemu, pid, process::can_run, qm, qm_line,
    run, run_ok, run_refused, status, status_is,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_daemon::clock::since_boot;
use quorate_formats::ha::LocalLease;

use crate::{
    fuse_view::FuseView,
    strays::{move_config, prints},
};

const SHARED: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tshared 1\n";
const SMALL: &str = "--memory 16 --vga none --kvm 0 --startup down=1";

pub(crate) async fn shows(node: &Node, texts: &[&str]) {
    wait::until(&format!("the HA status shows {texts:?}"), async || {
        let said = run(node, "ha-manager", &["status", "--verbose"]).await;
        let status = said.out + &said.err;
        if texts.iter().all(|text| status.contains(text)) { Ok(()) } else { Err(status) }
    })
    .await;
}

fn lease(node: &Node) -> LocalLease {
    LocalLease::parse(&fs::read_to_string(node.root().run_dir().join(LocalLease::FILE)).expect("a lease"))
}

fn signal(node: &Node, daemon: &str, signal: Signal) {
    kill(Pid::from_raw(node.pid(daemon).expect("it runs")), signal).expect("it runs");
}

/// Stops a daemon as the supervisor does, and keeps that from restarting it until [`restart`].
pub(crate) async fn stop(node: &Node, daemon: &str) {
    end(node, daemon, if daemon == "had" { Signal::SIGINT } else { Signal::SIGTERM }).await;
}

async fn end(node: &Node, daemon: &str, by: Signal) {
    let stat = format!("/proc/{}/stat", node.pid(daemon).expect("it runs"));
    signal(node, "quorate-node", Signal::SIGSTOP);
    signal(node, daemon, by);
    wait::until("the daemon has exited", async || {
        fs::read_to_string(&stat).ok().filter(|it| !it.contains(") Z ")).map_or(Ok(()), Err)
    })
    .await;
}

pub(crate) fn restart(node: &Node) {
    signal(node, "quorate-node", Signal::SIGCONT);
}

/// Checks that VM 100 still counts after the lease and the margin of a takeover have passed.
async fn outlives_lease(node: &Node) {
    wait::until("the lease has expired", async || {
        (since_boot() > lease(node).until + Duration::from_secs(3)).then_some(()).ok_or("not yet")
    })
    .await;
    counted(node, "100", 3).await;
}

/// Starts VM 100, which counts, adds it to HA, and returns its PID.
async fn protect(node: &Node) -> i32 {
    create(node, "100", &["--startup", "down=1"]).await;
    done(node, &["start", "100"]).await;
    ha(node, &["add", "100", "--replica", "none"]).await;
    shows(node, &[&format!("vm:100 ({}, started)", node.name())]).await;
    prints(node, &format!("cfg get nodes/{}/lrm_status", node.name()), "[\"vm:100\"]").await;
    pid(node, "100").await
}

/// Checks that the commands and the REST API agree that VM 100 is unprotected, and VM 101 is protected.
async fn all_show_one_verdict(node: &Node) {
    shows(node, &["protection vm:100 (unprotected)", "protection vm:101 (protected)"]).await;
    let entries =
        run_ok(node, "pvesh", &["get", "/cluster/ha/status/current", "--output-format", "json"]).await;
    let entries: Vec<serde_json::Value> = serde_json::from_str(&entries).expect("JSON");
    let entry = entries.iter().find(|entry| entry["sid"] == "vm:100").expect("it is listed");
    assert!(entry["protection"] == "unprotected" && entry["protection_since"].is_i64(), "{entry}");
    let [reason, remedy] =
        ["protection_reason", "protection_remedy"].map(|key| entry[key].as_str().expect("a text"));
    for (program, line) in [("ha-manager", "status"), ("pvecm", "capacity"), ("pvecm", "doctor -o json")] {
        wait::until(&format!("'{program} {line}' shows the verdict"), async || {
            let said = run(node, program, &line.split(' ').collect::<Vec<_>>()).await;
            let text = said.out + &said.err;
            let has_it =
                ["vm:100 is unprotected since", reason, remedy].iter().all(|part| text.contains(part));
            if has_it && !text.contains("vm:101 is unprotected") { Ok(()) } else { Err(text) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_with_a_local_disk_runs_without_quorum_while_its_neighbor_is_taken_over() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let (other, node) = (lab.node(1), lab.node(3));
    let qemu = protect(node).await;
    qm_line(node, &format!("create 101 {SMALL}")).await;
    ha(node, &["add", "101"]).await;
    status_is(node, "101", "running").await;
    shows(other, &["vm:100 is unprotected since", "local storage 'local'"]).await;
    all_show_one_verdict(other).await;

    stop(node, "membershipd").await;
    shows(node, &["vm:100 (hp3, started)", "vm:101 (hp3, suspended)"]).await;
    shows(other, &["vm:100 (hp3, fence)", "is exempt from fencing", "--node-is-off hp3", ", started)"]).await;
    shows(other, &["protection vm:100 (blocked)", "HA cannot recover it from hp3", "bring hp3 back"]).await;
    outlives_lease(node).await;

    restart(node);
    shows(other, &["vm:100 (hp3, started)"]).await;
    wait::until("the log names the fencing", async || {
        let log = fs::read_to_string(node.log("had")).unwrap_or_default();
        let lines = [
            "vm:101 on hp3: fenced; the HA lease expired because the node had no quorum",
            "vm:101 on hp3: taken over",
        ];
        if lines.iter().all(|line| log.contains(line)) { Ok(()) } else { Err(log) }
    })
    .await;
    counted(node, "100", 3).await;
    assert_eq!(pid(node, "100").await, qemu);
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_stopped_had_nor_a_loss_of_quorum_while_disarmed_interrupts_a_guest() {
    if !has_qemu() {
        return;
    }
    let lab = cluster_with_shared_storage(SHARED).await;
    let (other, node) = (lab.node(1), lab.node(3));
    let qemu = protect(node).await;

    stop(node, "had").await;
    shows(other, &["vm:100 (hp3, freeze)", "had is stopped on its node"]).await;
    qm_line(node, &format!("create 101 {SMALL}")).await;
    done(node, &["start", "101"]).await;
    lab.settled(&lab.all()).await;
    ha(other, &["add", "101"]).await;
    // Two seconds, in which guestd checks its guards.
    counted(node, "100", 18).await;
    // Skips the ten minutes that the lease lasts for older guards.
    let (path, expired) =
        (node.root().run_dir().join("expired"), LocalLease { until: since_boot(), ..lease(node) });
    fs::write(&path, expired.print()).unwrap();
    fs::rename(&path, path.with_file_name(LocalLease::FILE)).unwrap();
    outlives_lease(node).await;
    assert!(status(node, "101").await.contains("running"), "a guest that was added meanwhile");
    restart(node);
    shows(other, &["vm:100 (hp3, started)"]).await;

    ha(other, &["crm-command", "disarm-ha", "freeze"]).await;
    lab.settled(&lab.all()).await;
    let said =
        run(node, "pvesh", &["create", "/nodes/hp3/qemu/100/status/shutdown", "--forceStop", "1"]).await;
    assert!(!said.ok && format!("{said:?}").contains("HA is disarmed"), "{said:?}");
    stop(node, "membershipd").await;
    outlives_lease(node).await;
    shows(other, &["fencing disarmed (freeze)", "vm:100 (hp3, freeze)"]).await;
    let refusal = run_refused(other, "ha-manager", &["migrate", "100", "hp1"], "HA_MOVE_REJECTED").await;
    assert!(refusal.contains("HA is disarmed"), "{refusal}");
    restart(node);
    lab.settled(&lab.all()).await;

    run_ok(other, "pvesh", &["create", "/cluster/ha/status/disarm-ha", "--resource-mode", "ignore"]).await;
    shows(node, &["fencing disarmed (ignore)", "vm:100 (hp3, ignored)"]).await;
    counted(node, "100", 3).await;
    assert_eq!(pid(node, "100").await, qemu);
    let said = qm(node, &["stop", "100"]).await;
    assert!(said.ok && !said.err.contains("managed by HA"), "{said:?}");
    assert!(status(node, "100").await.contains("stopped"));

    cli::put(other, "datacenter.cfg", "ha: lease=60\n").await;
    ha(other, &["crm-command", "arm-ha"]).await;
    status_is(node, "100", "running").await;
    shows(other, &["vm:100 (hp3, started)", "within 63 s"]).await;
    let long = lease(node);
    assert!(long.exempt.is_empty() && long.left(since_boot()) > Duration::from_secs(30), "{long:?}");

    // The guest is no longer exempt, and runs through an outage that exceeds the default takeover time of 11 s.
    prints(other, "cfg get nodes/hp3/lrm_status", r#""guarded":["vm:100""#).await;
    let qemu = pid(node, "100").await;
    stop(node, "membershipd").await;
    let end = since_boot() + Duration::from_secs(12);
    wait::until("the default lease would have expired", async || {
        assert!(can_run(node, "100"), "VM 100 is fenced: {:?}", lease(node));
        (since_boot() > end).then_some(()).ok_or("not yet")
    })
    .await;
    counted(node, "100", 3).await;
    shows(other, &["vm:100 (hp3, "]).await;
    restart(node);
    lab.settled(&lab.all()).await;
    shows(other, &["vm:100 (hp3, started)"]).await;
    assert_eq!(pid(node, "100").await, qemu);
}

/// Ends had as a restart does, and returns the lease that it leaves. Its successor waits for [`restart`].
async fn begin_restart(node: &Node) -> LocalLease {
    prints(node, &format!("cfg get nodes/{}/lrm_status", node.name()), r#""guarded":["vm:100"]"#).await;
    end(node, "had", Signal::SIGTERM).await;
    let lease = lease(node);
    assert!(lease.exempt.is_empty() && lease.left(since_boot()) > Duration::from_secs(60), "{lease:?}");
    lease
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_the_daemons_neither_exempts_nor_interrupts_a_guest() {
    if !has_qemu() {
        return;
    }
    let lab = cluster_with_shared_storage(SHARED).await;
    let (other, node) = (lab.node(1), lab.node(3));
    let qemu = protect(node).await;

    begin_restart(node).await;
    for daemon in ["configd", "quorumd", "membershipd"] {
        stop(node, daemon).await;
    }
    let end = since_boot() + Duration::from_secs(15);
    wait::until("the usual lease and its margin have passed", async || {
        assert!(can_run(node, "100"), "VM 100 is fenced: {:?}", lease(node));
        (since_boot() > end).then_some(()).ok_or("not yet")
    })
    .await;
    shows(other, &["vm:100 (hp3, freeze)"]).await;
    restart(node);
    shows(other, &["vm:100 (hp3, started)"]).await;
    counted(node, "100", 3).await;
    assert_eq!(pid(node, "100").await, qemu);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the lease of a restart"]
async fn long_the_guest_of_a_node_that_dies_while_had_restarts_is_recovered() {
    if !has_qemu() {
        return;
    }
    let lab = cluster_with_shared_storage(SHARED).await;
    let (other, node) = (lab.node(1), lab.node(3));
    protect(node).await;

    let end = begin_restart(node).await.until;
    node.kill(None).await.expect("the node runs");
    let runs = || [1, 2].into_iter().any(|number| can_run(lab.node(number), "100"));
    loop {
        let (is_recovered, left) = (runs(), end.saturating_sub(since_boot()));
        if left.is_zero() {
            break;
        }
        assert!(!is_recovered, "VM 100 was recovered {left:?} early");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    wait::until("VM 100 is recovered", async || runs().then_some(()).ok_or("it does not run")).await;
    shows(other, &[", started)"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_waits_for_its_storage_and_one_of_a_foreign_node_is_never_recovered() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let [link, online, offline] = ["nas", "online", "offline"].map(|name| node.root().as_path().join(name));
    fs::create_dir(&online).unwrap();
    symlink(&online, link).unwrap();
    let [point, export] = ["san", "export"].map(|name| node.root().as_path().join(name));
    fs::create_dir(&point).unwrap();
    let storages =
        ["nas", "san"].map(|name| format!("dir: {name}\n\tpath /{name}\n\tshared 1\n\tcontent images\n"));
    cli::put(node, "storage.cfg", &storages.join("\n")).await;
    qm_line(node, &format!("create 100 {SMALL} --virtio0 nas:0.01")).await;
    fs::rename(&online, &offline).unwrap();
    // A mount point without its file system is online, but empty.
    qm_line(node, &format!("create 102 {SMALL} --virtio0 san:0.01")).await;
    fs::rename(point.join("images/102"), &export).unwrap();
    run_refused(node, "qm", &["start", "102"], "VOLUME_UNKNOWN").await;
    for directory in ["nodes/pve2", "nodes/pve2/qemu-server"] {
        cli::done(node, &["cfg", "mkdir", directory]).await;
    }
    cli::put(node, "nodes/pve2/qemu-server/101.conf", "memory: 16\nkvm: 0\nvga: none\n").await;
    ha(node, &["add", "100", "--max_restart", "0"]).await;
    ha(node, &["add", "101"]).await;
    ha(node, &["add", "102"]).await;
    shows(node, &["vm:100 (hp1, started)", "vm:100: waiting: ", "'nas'"]).await;
    shows(node, &["vm:102 (hp1, started)", "vm:102: waiting: ", "storage 'san' is empty"]).await;

    fs::rename(&export, point.join("images/102")).unwrap();
    fs::rename(&offline, &online).unwrap();
    status_is(node, "100", "running").await;
    status_is(node, "102", "running").await;
    shows(node, &["vm:101 (pve2, fence)", "'pve2' was never a member"]).await;
}

/// hp1 runs its own VM 100 and hp2's VM 101 under an override, and its had is stopped. The others return with a user's change.
/// Its `silent` daemons are left stopped by a signal. Returns the PIDs of both VMs.
async fn lose_exemptions(silent: &[&str]) -> (Lab, [i32; 2]) {
    let lab = Lab::cluster(3).await;
    let (node, others) = (lab.node(1), [lab.node(2), lab.node(3)]);
    for (owner, vmid) in [(node, "100"), (others[0], "101")] {
        qm_line(owner, &format!("create {vmid} {SMALL} --start 1")).await;
        ha(owner, &["add", vmid]).await;
        let guarded = format!("\"guarded\":[\"vm:{vmid}\"]");
        prints(node, &format!("cfg get nodes/{}/lrm_status", owner.name()), &guarded).await;
    }
    stop(node, "membershipd").await;
    lab.settled(&others).await;
    cli::put(others[0], "notes.txt", "missed by hp1\n").await;
    for other in others {
        other.kill(None).await.expect("it runs");
    }
    restart(node);
    wait::votes_until(node, "hp1 is alone", |votes| votes.ring_present && votes.total_votes == 1).await;
    cli::done(node, &["expected", "1", "--yes"]).await;
    shows(node, &["vm:100 (hp1, started)", "vm:101 (hp1, started)"]).await;
    for vmid in ["100", "101"] {
        status_is(node, vmid, "running").await;
    }
    let pids = [pid(node, "100").await, pid(node, "101").await];
    stop(node, "had").await;
    assert_eq!(lease(node).exempt.len(), 2);

    // This guestd can neither report VM 101 nor take its lease again.
    for daemon in silent {
        signal(node, daemon, Signal::SIGSTOP);
    }
    for other in others {
        other.start().await.expect("it starts");
        prints(other, "cfg get notes.txt", "missed by hp1").await;
        wait::until("the history of hp1 has lost", async || {
            let log = fs::read_to_string(node.log("configd")).unwrap_or_default();
            log.contains("kept as a conflict copy").then_some(()).ok_or(log)
        })
        .await;
    }
    wait::until("the start waits for hp1", async || {
        assert!(!can_run(others[0], "101"), "VM 101 runs twice");
        let log = fs::read_to_string(others[0].log("guestd")).unwrap_or_default();
        log.contains("waiting for a new member").then_some(()).ok_or(log)
    })
    .await;
    (lab, pids)
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_wait_for_a_silent_member_whose_exemptions_were_discarded() {
    if !has_qemu() {
        return;
    }
    let (lab, _) = lose_exemptions(&["guestd", "gatewayd"]).await;
    let (node, others) = (lab.node(1), [lab.node(2), lab.node(3)]);
    for vmid in ["101", "100"] {
        shows(others[0], &[&format!("guest {vmid} may still run on 'hp1'")]).await;
        assert!(can_run(node, vmid) && !others.iter().any(|other| can_run(other, vmid)), "VM {vmid}");
    }
    node.kill(None).await.expect("it runs");
    status_is(others[0], "101", "running").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exempt_guests_run_once_and_survive_when_their_history_loses() {
    if !has_qemu() {
        return;
    }
    let (lab, pids) = lose_exemptions(&["guestd"]).await;
    let (node, others) = (lab.node(1), [lab.node(2), lab.node(3)]);
    signal(node, "guestd", Signal::SIGCONT);
    shows(others[0], &["vm:101: waiting: ", "'qm start 100 --node-is-off hp1'"]).await;
    for other in others {
        assert!(!can_run(other, "100") && !can_run(other, "101"), "a VM runs on {}", other.name());
    }

    prints(node, "cfg get priv/lease/101", "node: hp1").await;
    restart(node);
    shows(others[0], &["vm:100 (hp1, started)"]).await;
    move_config(node, "qemu-server/101.conf", "hp2", "hp1").await;
    prints(node, "cfg get nodes/hp1/lrm_status", r#""guarded":["vm:100""#).await;
    assert_eq!([pid(node, "100").await, pid(node, "101").await], pids);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_with_only_shared_host_paths_is_killed_as_the_status_has_announced() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let image = node.root().as_path().join("shared.raw");
    fs::write(&image, [0; 4096]).unwrap();
    qm_line(node, &format!("create 100 {SMALL} --virtio0 {},shared=1 --start 1", image.display())).await;
    ha(node, &["add", "100"]).await;
    shows(node, &["vm:100: killed instead of suspended", "paths of the host", "add a writable volume"]).await;

    // By default, it gets a minute. A configured lease applies to it too.
    let has_grace = async |expected: bool| {
        let lease = lease(node);
        if (lease.deferred.len() == 1 && lease.grace.as_secs() > 30) == expected {
            Ok(())
        } else {
            Err(lease.print())
        }
    };
    wait::until("it has a grace", async || has_grace(true).await).await;
    cli::put(node, "datacenter.cfg", "ha: lease=10\n").await;
    wait::until("the grace is withdrawn", async || has_grace(false).await).await;

    stop(node, "membershipd").await;
    status_is(node, "100", "stopped").await;
    restart(node);
    shows(node, &["vm:100: killed when the HA lease last expired"]).await;
}

/// Allocates a volume of VM 100 on a file system without locks between hosts.
async fn unlocked_volume(node: &Node) -> (FuseView, &'static str) {
    let (root, name) = (node.root(), "var/lib/vz/images/100/vm-100-disk-1.raw");
    let image = root.as_path().join("behind.raw");
    fs::write(&image, vec![0; 1 << 20]).expect("the root is writable");
    (FuseView::mount(&image, &root.as_path().join(name)).await, "local:100/vm-100-disk-1.raw,cache=writeback")
}

fn can_mount_views() -> bool {
    let is_root = nix::unistd::geteuid().is_root();
    if !is_root {
        test_support::skip::not_tested("FUSE is mounted as root");
    }
    is_root && has_qemu()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_is_exempt_while_a_shared_directory_has_no_locks_between_hosts() {
    const CAUSE: &str = "is on a file system without reliable locks between hosts (fuse)";
    if !can_mount_views() {
        return;
    }
    let lab = cluster_with_shared_storage(SHARED).await;
    let (other, node) = (lab.node(1), lab.node(3));
    protect(node).await;
    assert!(lease(node).exempt.is_empty());
    let (_view, volume) = unlocked_volume(node).await;
    done(node, &["set", "100", "--virtio1", volume]).await;
    assert_eq!(lease(node).exempt.len(), 1);
    shows(other, &["vm:100 is unprotected since", CAUSE, "set up a watchdog"]).await;

    // The target's lease exempts it before it has a QEMU.
    let migrate = ha(other, &["migrate", "100", "hp1"]);
    let arrive = async {
        let pid_file = other.root().run_dir().join("guests/100/pid");
        wait::until("the target has a QEMU", async || fs::metadata(&pid_file)).await;
        assert_eq!(lease(other).exempt.len(), 1);
    };
    tokio::join!(migrate, arrive);
    shows(node, &["vm:100 (hp1, started)", &format!("virtio1 {CAUSE}")]).await;

    run_ok(other, "pvesm", &["set", "local", "--image-locking", "0"]).await;
    wait::until("the risk is accepted", async || {
        lease(other).exempt.is_empty().then_some(()).ok_or("it is exempt")
    })
    .await;
    counted(other, "100", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_restarts_when_its_storage_works_but_has_revoked_its_descriptor() {
    if !can_mount_views() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let (node, root) = (lab.node(1), lab.node(1).root());
    create(node, "100", &["--startup", "down=1"]).await;
    let [point, image] =
        ["var/lib/vz/images/100/vm-100-disk-0.raw", "behind.raw"].map(|it| root.as_path().join(it));
    fs::rename(&point, &image).unwrap();
    let first = FuseView::mount(&image, &point).await;
    ha(node, &["add", "100"]).await;
    status_is(node, "100", "running").await;
    counted(node, "100", 3).await;
    let qemu = pid(node, "100").await;

    // As after the loss of an NFS lock, the old descriptor fails and a new one works. The reset makes the VM read its disk.
    let _second = FuseView::cover(&image, &point).await;
    first.signal(Signal::SIGKILL);
    done(node, &["reset", "100"]).await;
    wait::until("it is killed", async || {
        let log = fs::read_to_string(node.log("guestd")).unwrap_or_default();
        log.contains("its storage has revoked its access").then_some(()).ok_or(log)
    })
    .await;
    status_is(node, "100", "running").await;
    counted(node, "100", 3).await;
    assert_ne!(pid(node, "100").await, qemu);
}

/// Gives a node `watchdog = "auto"`, and a softdog whose device is `/dev/null`. Only its mount namespace has that sysfs entry.
async fn add_false_softdog(node: &Node) {
    let had = node.pid("had").expect("it runs");
    let script = format!(
        r#"cd "$0"; mkdir -p class/null; echo 5 >class/null/timeout; echo 'Software Watchdog' >class/null/identity
        test "$(readlink /proc/{had}/ns/mnt)" != "$(readlink /proc/{}/ns/mnt)"
        nsenter -t {had} -m mount --bind "$PWD/class" /sys/class/watchdog
        sed -i "1i watchdog = 'auto'" etc/quorate/node.toml"#,
        std::process::id()
    );
    run_ok(node, "sh", &["-ec", &script, &node.root().as_path().to_string_lossy()]).await;
    node.kill(Some("had")).await.expect("it runs");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a deferred failover"]
async fn long_a_node_arms_softdog_for_a_vm_without_locks_and_only_that_vm_waits_for_it() {
    if !can_mount_views() || !cluster_tests::networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(3).await;
    let (other, node) = (lab.node(1), lab.node(3));
    let disks = |node: &Node| node.root().as_path().join("var/lib/vz");
    fs::create_dir_all(disks(node)).unwrap();
    for number in [1, 2] {
        symlink(disks(node), disks(lab.node(number))).unwrap();
    }
    cli::put(node, "storage.cfg", SHARED).await;
    add_false_softdog(node).await;
    protect(node).await;
    qm_line(node, &format!("create 101 {SMALL} --start 1")).await;
    ha(node, &["add", "101"]).await;
    shows(other, &["vm:101 (hp3, started)"]).await;
    assert!(!node.root().run_dir().join("ha-watchdog").exists(), "no guest needs a watchdog");

    // The configuration alone shows that this disk has no lock.
    let config = cli::pvecm(node, &["cfg", "get", "nodes/hp3/qemu-server/100.conf"]).await.out;
    cli::put(node, "nodes/hp3/qemu-server/100.conf", &format!("{config}scsi1: /dev/null,shared=1\n")).await;
    wait::until("only VM 100 waits for the watchdog", async || {
        let lease = lease(node);
        let is_watched = lease.watched.iter().map(|sid| sid.vmid()).eq([100])
            && lease.unwatched.iter().map(|sid| sid.vmid()).eq([101])
            && lease.exempt.is_empty();
        if is_watched { Ok(()) } else { Err(lease.print()) }
    })
    .await;

    let end = lease(node).until;
    node.kill(None).await.expect("the node runs");
    let has_left = async |vmid: &str| {
        let path = format!("nodes/hp3/qemu-server/{vmid}.conf");
        (cli::pvecm(other, &["cfg", "get", &path]).await.code != Some(0)).then_some(()).ok_or("it is on hp3")
    };
    wait::until("VM 101 is recovered", async || has_left("101").await).await;
    // The grace of 50 s, and two timeouts.
    let due = end + Duration::from_secs(60);
    while since_boot() < due {
        assert!(
            has_left("100").await.is_err(),
            "VM 100 was recovered {:?} early",
            due.saturating_sub(since_boot())
        );
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    wait::until("VM 100 is recovered", async || has_left("100").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_started_without_image_locks_is_exempt_once_its_storage_requires_them() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    fs::create_dir_all(node.root().as_path().join("var/lib/vz")).unwrap();
    cli::put(node, "storage.cfg", &format!("{SHARED}\timage-locking 0\n")).await;
    let qemu = protect(node).await;
    let is_covered = async || lease(node).exempt.is_empty().then_some(()).ok_or("it is exempt");
    assert!(is_covered().await.is_ok());

    run_ok(node, "pvesm", &["set", "local", "--image-locking", "1"]).await;
    shows(node, &["vm:100 is unprotected since", "was opened without a lock"]).await;
    assert_eq!(pid(node, "100").await, qemu);

    for (command, state) in [("stop", "stopped"), ("start", "running")] {
        done(node, &[command, "100"]).await;
        status_is(node, "100", state).await;
    }
    counted(node, "100", 18).await;
    wait::until("the restart has locked its disk", is_covered).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guestd_announces_the_write_back_of_a_vm_that_it_kills_in_place_of_its_guard() {
    if !can_mount_views() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let qemu = protect(node).await;
    let (view, volume) = unlocked_volume(node).await;
    done(node, &["set", "100", "--virtio1", volume]).await;
    let run_dir = node.root().run_dir();
    let guard =
        wait::until("it has a guard", async || fs::read_to_string(run_dir.join("guests/100/guard.pid")))
            .await;
    stop(node, "had").await;
    view.signal(Signal::SIGSTOP);

    // guestd continues after the lease is lost, so it cannot replace the guard.
    signal(node, "guestd", Signal::SIGSTOP);
    kill(Pid::from_raw(guard.parse().unwrap()), Signal::SIGKILL).unwrap();
    fs::remove_file(run_dir.join(LocalLease::FILE)).unwrap();
    signal(node, "guestd", Signal::SIGCONT);
    wait::until("QEMU is killed", async || {
        fs::read(format!("/proc/{qemu}/cmdline"))
            .unwrap_or_default()
            .is_empty()
            .then_some(())
            .ok_or("it runs")
    })
    .await;
    let announcement = fs::File::open(run_dir.join("ha-write-back/100")).unwrap();
    assert!(announcement.try_lock().is_err(), "the storage is stalled");
    view.signal(Signal::SIGCONT);
    wait::until("the write-back has ended", async || announcement.try_lock()).await;
    restart(node);
}
