//! Containers under HA, with real LXC on three real nodes.
//!
//! The nodes share a host, where a volume that is still mounted would by itself keep a second instance from starting. So the
//! tests check that the first instance is gone by the time at which the manager moves the config.

use std::{
    fs,
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
    time::Instant,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    cluster_with_shared_storage,
    containers::{counted, create, file, first_process, has_lxc, image, lives, pct, refused, status_is},
    ha, run, run_refused,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;

const ID: &str = "131";
const STORAGE: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent rootdir,vztmpl,backup\n\tshared 1\n";

/// A cluster with a shared storage, and a stopped container on the third node.
async fn cluster() -> Lab {
    let lab = cluster_with_shared_storage(STORAGE).await;
    create(lab.node(3), ID, &[]).await;
    lab
}

fn send(pid: i32, signal: Signal) {
    kill(Pid::from_raw(pid), signal).expect("it runs");
}

fn is_alive(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

fn pid_in(node: &Node, file: &str) -> Option<i32> {
    fs::read_to_string(node.root().run_dir().join("guests").join(ID).join(file)).ok()?.trim().parse().ok()
}

/// Waits until the container counts on a node with another init than `old`, and HA would recover it. Returns the init.
async fn protected(node: &Node, old: i32) -> i32 {
    let init = wait::until("the container runs under a guard", async || {
        let monitor = pid_in(node, "lxc.pid").unwrap_or_default();
        let children =
            fs::read_to_string(format!("/proc/{monitor}/task/{monitor}/children")).unwrap_or_default();
        let init = children.trim().parse().ok().filter(|init| *init != old);
        let init = init.filter(|init| Path::new(&format!("/proc/{init}/root/journal")).exists());
        let agent = cli::pvecm(node, &["cfg", "get", &format!("nodes/{}/lrm_status", node.name())]).await.out;
        let is_guarded = agent.contains(&format!("\"guarded\":[\"{ID}\"]"))
            && pid_in(node, "guard.pid").is_some_and(is_alive);
        let is_running = run(node, "pct", &["status", ID]).await.out.starts_with("status: running");
        init.filter(|_| is_guarded && is_running).ok_or_else(|| format!("children '{children}', {agent}"))
    })
    .await;
    counted(node, ID, 2).await;
    init
}

/// Waits until HA has recovered the container of a lost node, whose `init` must be dead by then. Returns its new node.
async fn recovered<'a>(lab: &'a Lab, lost: &Node, init: i32) -> &'a Node {
    let began = Instant::now();
    let others: Vec<&Node> = lab.all().into_iter().filter(|node| node.name() != lost.name()).collect();
    let node = wait::until("the config has moved", async || {
        for node in &others {
            let path = format!("nodes/{}/lxc/{ID}.conf", node.name());
            if cli::pvecm(node, &["cfg", "get", &path]).await.code == Some(0) {
                return Ok(*node);
            }
        }
        Err("it is where it was")
    })
    .await;
    assert!(!is_alive(init), "the container was recovered while it still ran");
    protected(node, init).await;
    println!("{} lost: its container ran on {} after {:?}", lost.name(), node.name(), began.elapsed());
    node
}

/// Asks HA to shut the container down, and returns how often it has run.
async fn shut_down(node: &Node) -> usize {
    let said = run(node, "pct", &["shutdown", ID]).await;
    assert!(said.ok && said.err.contains("is managed by HA; requested"), "{said:?}");
    status_is(node, ID, "stopped").await;
    lives(node, ID)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_is_restarted_relocated_and_fenced_by_its_guard_alone() {
    if !has_lxc() {
        return;
    }
    let lab = cluster().await;
    let (first, node) = (lab.node(3), lab.node(2));
    cli::put(first, "storage.cfg", &format!("{STORAGE}\timage-locking 0\n")).await;
    pct(first, &["start", ID]).await;
    let error = run_refused(first, "ha-manager", &["add", "vm:131"], "SID_INVALID").await;
    assert!(error.contains("guest 131 is a container; its HA resource is 'ct:131'"), "{error}");
    let added = run(first, "ha-manager", &["add", ID]).await;
    assert!(added.ok && added.err.contains("because rootfs has no lock between hosts"), "{added:?}");
    assert!(ha(first, &["config"]).await.starts_with("ct:131\n"));
    let note = "ct:131: neither fenced nor recovered automatically: a failover could damage its volumes: rootfs is on a \
        storage with 'image-locking 0'; for automatic failover, set up a watchdog";
    status_contains(node, note).await;
    let doctor = cli::pvecm(node, &["doctor", "-o", "json"]).await;
    assert!(doctor.out.contains("WATCHDOG_MISSING"), "{doctor:?}");

    // A lock ends the exemption.
    cli::put(first, "storage.cfg", STORAGE).await;
    pct(first, &["reboot", ID]).await;
    let mut init = protected(first, 0).await;
    status_contains(node, "cannot be suspended").await;
    let doctor = cli::pvecm(node, &["doctor", "-o", "json"]).await;
    assert!(doctor.out.contains("warnings") && !doctor.out.contains("WATCHDOG_MISSING"), "{doctor:?}");
    refused(first, &["destroy", ID], "HA_MANAGED").await;

    // A crash, and a power-off from inside.
    for signal in [Signal::SIGKILL, Signal::SIGPWR] {
        send(init, signal);
        init = protected(first, init).await;
    }
    pct(first, &["migrate", ID, node.name()]).await;
    init = protected(node, init).await;
    status_contains(first, "service ct:131 (hp2, started)").await;

    // The guard follows a reboot from inside.
    let guard = pid_in(node, "guard.pid");
    run(node, "pct", &["exec", ID, "--", "/bin/busybox", "reboot", "-f"]).await;
    init = protected(node, init).await;
    assert_eq!(pid_in(node, "guard.pid"), guard);

    // Frozen, cut off, and without a daemon that could kill it.
    let (run_dir, settings) =
        (node.root().as_path().join("run"), node.root().run_dir().join("guests/131/lxc.conf"));
    let mut freeze = Command::new("lxc-freeze");
    assert!(
        freeze.args(["-n", ID, "-P"]).arg(run_dir).arg("--rcfile").arg(settings).status().unwrap().success()
    );
    let stopped = ["quorate-node", "had", "guestd"].map(|name| node.pid(name).expect("it runs"));
    for pid in stopped {
        send(pid, Signal::SIGSTOP);
    }
    lab.playground().partition(&"hp1,hp3/hp2".parse().expect("a partition")).expect("root may do this");
    let other = recovered(&lab, node, init).await;

    lab.playground().heal().expect("root may do this");
    for pid in stopped.into_iter().rev() {
        send(pid, Signal::SIGCONT);
    }
    wait::until("the fenced node is back", async || {
        let status = ha(other, &["status"]).await;
        if status.contains("lrm hp2 (idle") { Ok(()) } else { Err(status) }
    })
    .await;
    wait::until("guestd has cleaned up", async || pid_in(node, "lxc.pid").map_or(Ok(()), Err)).await;
    assert_eq!(shut_down(other).await, 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_survives_the_loss_of_its_node_with_its_late_writes() {
    if !has_lxc() {
        return;
    }
    let lab = cluster().await;
    let first = lab.node(3);
    // Only the lock may hold the others back. So the volume has no multiple mount protection, and they see the image under
    // another path than the loop devices of this host show.
    let tuned = Command::new("tune2fs").args(["-f", "-O", "^mmp"]).arg(image(first, ID)).output().unwrap();
    assert!(tuned.status.success(), "{tuned:?}");
    for other in [lab.node(1), lab.node(2)] {
        fs::remove_file(other.root().as_path().join("var/lib/vz")).unwrap();
        fs::create_dir_all(image(other, ID).parent().unwrap()).unwrap();
        fs::hard_link(image(first, ID), image(other, ID)).unwrap();
    }
    pct(first, &["start", ID]).await;
    cli::put(first, "ha/resources.cfg", "ct: 131\n\tstate started\n\tmax_restart 0\n\tmax_relocate 0\n")
        .await;
    let init = protected(first, 0).await;
    let count = counted(first, ID, 5).await;
    // An open file keeps the volume mounted after the container's end, as a write-back to a stalled storage does.
    let mut late = fs::File::create(format!("/proc/{init}/root/late")).unwrap();

    first.kill(None).await.expect("the node runs");
    status_contains(lab.node(1), "another node holds the lock of rootfs").await;
    let data = "written after the takeover\n".repeat(50_000);
    late.write_all(data.as_bytes()).unwrap();
    drop(late);
    let node = recovered(&lab, first, init).await;

    assert!(counted(node, ID, 1).await > count);
    assert_eq!(shut_down(node).await, 2);
    assert!(file(node, ID, "/late") == data, "the late write is lost");
    let checked = Command::new("e2fsck").arg("-fn").arg(image(node, ID)).output().unwrap();
    assert!(checked.status.success(), "{checked:?}");
}

/// Waits until the cluster's HA status or its notes contain a text.
async fn status_contains(node: &Node, text: &str) {
    wait::until(text, async || {
        let said = run(node, "ha-manager", &["status"]).await;
        let status = said.out + &said.err;
        if status.contains(text) { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes two minutes"]
async fn long_guestd_fences_without_a_guard_and_a_mounted_volume_is_waited_for() {
    if !has_lxc() {
        return;
    }
    let lab = cluster().await;
    let first = lab.node(3);
    ha(first, &["add", "ct:131", "--max_restart", "0", "--max_relocate", "0"]).await;
    let mut init = protected(first, 0).await;

    pct(first, &["reboot", ID]).await;
    init = protected(first, init).await;
    assert!(run(first, "vzdump", &[ID]).await.ok);
    let said = run(first, "vzdump", &[ID, "--mode", "stop"]).await;
    assert!(!said.ok && format!("{said:?}").contains("managed by HA"), "{said:?}");
    assert_eq!(first_process(first, ID).await, init);

    // guestd replaces a guard. With had stopped, the lease ends while every new guard is killed.
    let guard = pid_in(first, "guard.pid").unwrap();
    send(guard, Signal::SIGKILL);
    wait::until("a new guard", async || {
        pid_in(first, "guard.pid").filter(|new| *new != guard).ok_or("the old one")
    })
    .await;
    protected(first, 0).await;
    let stopped = ["quorate-node", "had"].map(|name| first.pid(name).expect("it runs"));
    for pid in stopped {
        send(pid, Signal::SIGSTOP);
    }
    let mut guard = None;
    wait::until("guestd has killed the container", async || {
        // Only once it is armed: guestd waits for that.
        let newest = pid_in(first, "guard.pid");
        if let Some(pid) = std::mem::replace(&mut guard, newest).filter(|pid| Some(*pid) == newest) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        if is_alive(init) { Err("it runs") } else { Ok(()) }
    })
    .await;
    let node = recovered(&lab, first, init).await;
    for pid in stopped.into_iter().rev() {
        send(pid, Signal::SIGCONT);
    }
    status_contains(node, "lrm hp3 (idle").await;

    let said = cli::pvecm(node, &["evacuate", node.name(), "--target", first.name()]).await;
    assert_eq!(said.code, Some(0), "{said:?}");
    init = protected(first, init).await;
    assert_eq!(shut_down(first).await, 4);

    // Under another name, the image is mounted where only its multiple mount protection shows it.
    let (alias, point) = (image(first, ID).with_extension("alias"), tempfile::tempdir().unwrap());
    fs::hard_link(image(first, ID), &alias).unwrap();
    let mut holder = Command::new("unshare");
    holder
        .args(["--mount", "sh", "-ec", r#"mount -o loop "$0" "$1"; : >"$0.mounted"; read line"#])
        .arg(&alias)
        .arg(point.path());
    let mut holder = holder.stdin(Stdio::piped()).spawn().unwrap();
    let mounted = alias.with_extension("alias.mounted");
    wait::until("it is mounted", async || mounted.exists().then_some(()).ok_or("not yet")).await;
    pct(first, &["start", ID]).await;
    status_contains(first, "another node has rootfs mounted").await;
    holder.wait().unwrap();
    protected(first, init).await;
    assert_eq!(shut_down(first).await, 5);

    pct(first, &["destroy", ID, "--purge"]).await;
    assert_eq!(ha(first, &["config"]).await, "");
}
