//! Containers under HA, with real LXC on three real nodes.
//!
//! The nodes share a host, where a volume that is still mounted would by itself keep a second instance from starting. So the
//! tests check that the first instance is dead or frozen by the time at which the manager moves the config.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{
    cluster_with_shared_storage,
    containers::{
        counted, crashed_copy, create, file, first_process, has_lxc, image, lives, pct, refused, status_is,
    },
    ha, run, run_ok, run_refused,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_formats::ha::LocalLease;
use tempfile::TempDir;

use crate::fuse_view::FuseView;

const ID: &str = "131";
const STORAGE: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent rootdir,vztmpl,backup\n\tshared 1\n";
const UNSEEN_LOCK: &str = "node hp3 may still write to rootfs, and this node cannot see its lock";

/// A cluster with a shared storage, and a stopped container on the third node.
async fn cluster() -> Lab {
    let lab = cluster_with_shared_storage(STORAGE).await;
    create(lab.node(3), ID, &[]).await;
    lab
}

/// Like [`cluster`], with a network namespace and a bridge for each node, and two NICs for the container.
async fn cluster_with_bridges() -> Lab {
    let lab = Lab::cluster_apart(3).await;
    let disks = |node: &Node| node.root().as_path().join("var/lib/vz");
    fs::create_dir_all(disks(lab.node(3))).expect("the root is writable");
    for node in [lab.node(1), lab.node(2)] {
        let _ = fs::remove_dir(disks(node));
        symlink(disks(lab.node(3)), disks(node)).expect("the link is new");
    }
    for node in lab.all() {
        let script = "ip link add vmbr0 up type bridge; ip address add 192.0.2.1/24 dev vmbr0";
        run_ok(node, "sh", &["-ec", script]).await;
    }
    cli::put(lab.node(3), "storage.cfg", STORAGE).await;
    lab.settled(&lab.all()).await;
    let nics = ["--net0", "name=eth0,bridge=vmbr0,ip=192.0.2.5/24", "--net1", "name=eth1,bridge=vmbr0"];
    create(lab.node(3), ID, &nics).await;
    lab
}

async fn answers_ping(node: &Node) -> bool {
    run(node, "busybox", &["ping", "-c", "1", "-W", "1", "192.0.2.5"]).await.ok
}

fn partition(lab: &Lab, groups: &str) {
    lab.playground().partition(&groups.parse().expect("a partition")).expect("root may do this");
}

/// Whether the cgroup of an init is frozen, with either version of cgroups.
fn is_frozen(init: i32) -> bool {
    let cgroups = fs::read_to_string(format!("/proc/{init}/cgroup")).unwrap_or_default();
    let file = |prefix: &str, root: &str, name: &str| -> Option<PathBuf> {
        Some(Path::new(root).join(cgroups.lines().find_map(|line| line.split_once(prefix))?.1).join(name))
    };
    let file = file(":freezer:/", "/sys/fs/cgroup/freezer", "freezer.state")
        .or_else(|| file("0::/", "/sys/fs/cgroup", "cgroup.events"));
    let state = file.and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default();
    state.contains("FROZEN") || state.contains("frozen 1")
}

/// Waits until an init is frozen, and returns its count.
async fn frozen_at(init: i32) -> String {
    wait::until("the container is frozen", async || {
        assert!(is_alive(init), "it was killed");
        is_frozen(init).then_some(()).ok_or("it runs")
    })
    .await;
    fs::read_to_string(format!("/proc/{init}/root/count")).expect("the container counts")
}

/// Runs `lxc-freeze` or `lxc-unfreeze`, as an administrator could.
fn run_freezer(node: &Node, program: &str) {
    let (mut command, root) = (node.command(program), node.root());
    command.args(["-n", ID, "-P"]).arg(root.as_path().join("run"));
    assert!(
        command
            .arg("--rcfile")
            .arg(root.run_dir().join("guests/131/lxc.conf"))
            .status()
            .expect("LXC is installed")
            .success()
    );
}

fn send(pid: i32, signal: Signal) {
    kill(Pid::from_raw(pid), signal).expect("it runs");
}

fn is_alive(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Whether SIGKILL is pending for a process.
fn is_killed(pid: i32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pending =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("ShdPnd:")?.trim(), 16).ok());
    pending.is_some_and(|signals| signals & (1 << (Signal::SIGKILL as u32 - 1)) != 0)
}

fn pid_in(node: &Node, file: &str) -> Option<i32> {
    fs::read_to_string(node.root().run_dir().join("guests").join(ID).join(file)).ok()?.trim().parse().ok()
}

/// Waits until the container counts on a node with another init than `old`, and HA would recover it. Returns the init.
async fn protected(node: &Node, old: i32) -> i32 {
    listed(node, old, "guarded").await
}

/// Like [`protected`], for a container in this list of the node's lease.
async fn listed(node: &Node, old: i32, list: &str) -> i32 {
    let init = wait::until("the container runs under a guard", async || {
        let monitor = pid_in(node, "lxc.pid").unwrap_or_default();
        let children =
            fs::read_to_string(format!("/proc/{monitor}/task/{monitor}/children")).unwrap_or_default();
        let init = children.trim().parse().ok().filter(|init| *init != old);
        let init = init.filter(|init| Path::new(&format!("/proc/{init}/root/journal")).exists());
        let agent = cli::pvecm(node, &["cfg", "get", &format!("nodes/{}/lrm_status", node.name())]).await.out;
        let is_guarded = agent.contains(&format!("\"{list}\":[\"{ID}\"]"))
            && pid_in(node, "guard.pid").is_some_and(is_alive);
        let is_running = run(node, "pct", &["status", ID]).await.out.starts_with("status: running");
        init.filter(|_| is_guarded && is_running).ok_or_else(|| format!("children '{children}', {agent}"))
    })
    .await;
    counted(node, ID, 2).await;
    init
}

/// Waits until HA has recovered the container of a lost node, whose `init` must not run by then. Returns its new node.
async fn recovered<'a>(lab: &'a Lab, lost: &Node, init: i32, list: &str) -> &'a Node {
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
    // With cgroup 1, a killed container is thawed to let it exit.
    let is_silent = is_frozen(init) || is_killed(init) || !is_alive(init);
    assert!(is_silent, "the container was recovered while it still ran");
    listed(node, init, list).await;
    assert!(!is_alive(init), "the old copy has survived the takeover");
    println!("{} lost: its container ran on {} after {:?}", lost.name(), node.name(), began.elapsed());
    node
}

/// Starts a second guard, as a guestd does that dies before it has ended the first. Waits until only one is left.
async fn overlap_guards(node: &Node) {
    let (directory, first) =
        (node.root().run_dir().join("guests").join(ID), pid_in(node, "guard.pid").expect("it has a guard"));
    let words = fs::read_to_string(format!("/proc/{first}/cmdline")).expect("it runs");
    let mut command = Command::new("nsenter");
    command.args([&format!("--target={first}"), "--mount", "--net"]);
    let mut second =
        command.args(words.split_terminator('\0')).stdout(Stdio::null()).spawn().expect("it is built");
    fs::write(directory.join("guard.next.pid"), second.id().to_string()).expect("the directory exists");
    wait::until(
        "the first guard has ended",
        async || if is_alive(first) { Err("two guards run") } else { Ok(()) },
    )
    .await;
    wait::until("guestd has replaced the second", async || {
        second.try_wait().expect("it is ours").ok_or("it runs")
    })
    .await;
}

/// Asks HA to shut the container down, and returns how often it has run.
async fn shut_down(node: &Node) -> usize {
    let said = run(node, "pct", &["shutdown", ID]).await;
    assert!(said.ok && said.err.contains("is managed by HA; requested"), "{said:?}");
    status_is(node, ID, "stopped").await;
    lives(node, ID)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_is_restarted_relocated_suspended_and_fenced_by_its_guard_alone() {
    if !has_lxc() || !networks::possible() {
        return;
    }
    let lab = cluster_with_bridges().await;
    let (first, node) = (lab.node(3), lab.node(2));
    cli::put(first, "storage.cfg", &format!("{STORAGE}\timage-locking 0\n")).await;
    pct(first, &["start", ID]).await;
    let error = run_refused(first, "ha-manager", &["add", "vm:131"], "SID_INVALID").await;
    assert!(error.contains("guest 131 is a container; its HA resource is 'ct:131'"), "{error}");
    let added = run(first, "ha-manager", &["add", ID]).await;
    assert!(added.ok && added.err.contains("because rootfs has no lock between hosts"), "{added:?}");
    assert!(ha(first, &["config"]).await.starts_with("ct:131\n"));
    let note = "a failover could damage its volumes: rootfs is on a storage with 'image-locking 0'; set up a watchdog";
    status_contains(node, "ct:131 is unprotected since").await;
    status_contains(node, note).await;
    let doctor = cli::pvecm(node, &["doctor", "-o", "json"]).await;
    assert!(doctor.out.contains("WATCHDOG_MISSING"), "{doctor:?}");

    // A stopped container is recoverable. Its start is exempt before its init exists, as a hook's copy of the lease shows.
    counted(first, ID, 2).await;
    assert_eq!(shut_down(first).await, 1);
    wait::until("the lease guards it", async || {
        let agent = cli::pvecm(node, &["cfg", "get", "nodes/hp3/lrm_status"]).await.out;
        if agent.contains(&format!("\"guarded\":[\"{ID}\"]")) { Ok(()) } else { Err(agent) }
    })
    .await;
    let (path, lease) = ("nodes/hp3/lxc/131.conf", first.root().run_dir().join(LocalLease::FILE));
    let (config, copy) = (cli::pvecm(first, &["cfg", "get", path]).await.out, lease.with_extension("copy"));
    let hook = format!("lxc.hook.pre-start: sh -c 'cp {} {}'\n", lease.display(), copy.display());
    cli::put(first, path, &format!("{config}{hook}")).await;
    let has_started_exempt = || !LocalLease::parse(&fs::read_to_string(&copy).unwrap()).exempt.is_empty();
    pct(first, &["start", ID]).await;
    status_is(first, ID, "running").await;
    assert!(has_started_exempt());
    wait::until("its init is ready", async || {
        let journal = format!("/proc/{}/root/journal", first_process(first, ID).await);
        let journal = fs::read_to_string(journal).unwrap_or_default();
        if journal.matches("start").count() == 2 { Ok(()) } else { Err(journal) }
    })
    .await;

    // A lock ends the exemption.
    cli::put(first, "storage.cfg", STORAGE).await;
    pct(first, &["reboot", ID]).await;
    let mut init = protected(first, 0).await;
    // The verdict also depends on the other nodes' periodic reports of their bridges.
    wait::until("it is protected", async || {
        let said = run(first, "ha-manager", &["status"]).await;
        assert!(said.ok && !said.err.contains("killed instead") && !said.err.contains("damage"), "{said:?}");
        if said.err.contains("is unprotected") { Err(said.err) } else { Ok(()) }
    })
    .await;
    let doctor = cli::pvecm(node, &["doctor", "-o", "json"]).await;
    assert!(doctor.out.contains("warnings") && !doctor.out.contains("WATCHDOG_MISSING"), "{doctor:?}");
    refused(first, &["destroy", ID], "HA_MANAGED").await;

    // A crash, and a power-off from inside.
    for signal in [Signal::SIGKILL, Signal::SIGPWR] {
        send(init, signal);
        init = protected(first, init).await;
        assert!(!has_started_exempt());
    }
    cli::put(first, path, &config).await;
    // The master, like any node, learns of the bridges from periodic reports.
    for observer in lab.all() {
        wait::until("the bridges are known", async || {
            let said = cli::pvecm(observer, &["explain", ID, "--if", "failure"]).await;
            if said.code == Some(0) && !said.out.contains("no bridge") { Ok(()) } else { Err(said.out) }
        })
        .await;
    }
    pct(first, &["migrate", ID, node.name()]).await;
    init = protected(node, init).await;
    status_contains(first, "service ct:131 (hp2, started)").await;

    // The guard follows a reboot from inside.
    let guard = pid_in(node, "guard.pid");
    run(node, "pct", &["exec", ID, "--", "/bin/busybox", "reboot", "-f"]).await;
    init = protected(node, init).await;
    assert_eq!(pid_in(node, "guard.pid"), guard);

    // It is silent during an outage of all links, whatever else is restarted or run, and then continues. A NIC that it has
    // deleted is no obstacle.
    pct(node, &["exec", ID, "--", "/bin/busybox", "ip", "link", "delete", "eth1"]).await;
    assert!(!run(node, "ip", &["link", "show", "veth131i1"]).await.ok);
    assert!(answers_ping(node).await);
    partition(&lab, "hp1/hp2/hp3");
    let count = frozen_at(init).await;
    status_contains(node, "service ct:131 (hp2, suspended)").await;
    status_is(node, ID, "paused").await;
    refused(node, &["exec", ID, "--", "/bin/busybox", "true"], "HA_NO_LEASE").await;
    for pid in [node.pid("guestd").expect("it runs"), guard.unwrap()] {
        send(pid, Signal::SIGKILL);
    }
    wait::until("a new guard", async || {
        pid_in(node, "guard.pid").filter(|new| Some(*new) != guard).ok_or("none")
    })
    .await;
    overlap_guards(node).await;
    assert!(!answers_ping(node).await);
    assert_eq!(frozen_at(init).await, count);
    lab.playground().heal().expect("root may do this");
    assert_eq!(protected(node, 0).await, init);
    wait::until("it answers again", async || answers_ping(node).await.then_some(()).ok_or("no answer")).await;

    // Cut off, and without a daemon that could fence it. Only the storage can report the takeover.
    let stopped = ["quorate-node", "had", "guestd"].map(|name| node.pid(name).expect("it runs"));
    for pid in stopped {
        send(pid, Signal::SIGSTOP);
    }
    partition(&lab, "hp1/hp2/hp3");
    let count = frozen_at(init).await;
    partition(&lab, "hp1,hp3/hp2");
    let other = recovered(&lab, node, init, "guarded").await;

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
    assert_eq!(shut_down(other).await, 8);
    let journal = file(other, ID, "/journal");
    assert_eq!(journal.lines().nth_back(1), Some(format!("start {}", count.trim()).as_str()), "{journal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_survives_the_loss_of_its_node_with_its_late_writes() {
    let link = async |image: &Path, other: &Path| fs::hard_link(image, other).unwrap();
    lose_node_before_its_writes(link, false, "guarded", "another node holds the lock of rootfs").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "repeats a failover"]
async fn long_a_node_that_cannot_see_the_lock_waits_for_the_late_writes_too() {
    lose_node_before_its_writes(FuseView::mount, false, "exempt", UNSEEN_LOCK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "repeats a failover"]
async fn long_a_node_that_rejoins_before_the_takeover_is_awaited_too() {
    lose_node_before_its_writes(FuseView::mount, true, "exempt", UNSEEN_LOCK).await;
}

/// The number of a fenced node's mount marks that a node has removed.
fn removed_marks(node: &Node) -> usize {
    let log = fs::read_to_string(node.log("guestd")).unwrap_or_default();
    log.matches("removed a fenced node's mount mark").count()
}

/// Mounts an image without its lock, until the input of the returned process is closed.
async fn mount_by_hand(image: &Path) -> (Child, TempDir) {
    let (mounted, point) = (image.with_extension("mounted"), tempfile::tempdir().expect("a directory"));
    let mut holder = Command::new("unshare");
    holder.args(["--mount", "sh", "-ec", r#"mount -o loop "$0" "$1"; : >"$2"; read line"#]);
    holder.arg(image).arg(point.path()).arg(&mounted).stdin(Stdio::piped());
    let started = (holder.spawn().expect("unshare runs"), point);
    wait::until("it is mounted", async || mounted.exists().then_some(()).ok_or("not yet")).await;
    started
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_power_cut_a_container_with_two_volumes_fails_over_without_the_kernels_wait() {
    if !has_lxc() {
        return;
    }
    let lab = cluster().await;
    let first = lab.node(3);
    pct(first, &["set", ID, "--mp0", "local:0.016,mp=/data"]).await;
    let images = [image(first, ID), image(first, ID).with_file_name("vm-131-disk-1.raw")];
    let copies = images.each_ref().map(|image| crashed_copy(image));
    ha(first, &["add", ID]).await;
    let init = protected(first, 0).await;

    // This kernel outlives the node and unmounts its volumes, so the copies replace them while the lease lasts.
    first.kill(None).await.expect("the node runs");
    let cut = Instant::now();
    for (copy, image) in copies.iter().zip(&images) {
        fs::rename(copy, image).unwrap();
    }
    let node = recovered(&lab, first, init, "guarded").await;
    // The lease and the kernel's wait for both volumes would take 97 s.
    assert!(cut.elapsed() < Duration::from_secs(75), "{:?}", cut.elapsed());
    assert_eq!(removed_marks(node), 2);
    let root = format!("/proc/{}/root", first_process(node, ID).await);
    for path in ["last", "data/last"] {
        assert_eq!(fs::read_to_string(format!("{root}/{path}")).unwrap(), "written\n", "{path}");
    }
    shut_down(node).await;
    for image in &images {
        let checked = Command::new("e2fsck").arg("-fn").arg(image).output().unwrap();
        assert!(checked.status.success(), "{checked:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "repeats a failover, and waits for multiple mount protection"]
async fn long_a_takeover_respects_the_mount_mark_of_a_live_mount_without_a_lock() {
    if !has_lxc() {
        return;
    }
    let lab = cluster().await;
    let first = lab.node(3);
    let (path, alias) = (image(first, ID), image(first, ID).with_extension("alias"));
    fs::copy(&path, &alias).unwrap();
    let (mut holder, point) = mount_by_hand(&alias).await;
    ha(first, &["add", ID, "--max_restart", "0", "--max_relocate", "0"]).await;
    let init = protected(first, 0).await;

    // The image becomes one that is mounted where only its mark shows that.
    first.kill(None).await.expect("the node runs");
    fs::remove_file(&path).unwrap();
    fs::hard_link(&alias, &path).unwrap();
    let others = [lab.node(1), lab.node(2)];
    wait::until("the takeover has seen the mark change", async || {
        let logs = others.map(|node| fs::read_to_string(node.log("guestd")).unwrap_or_default()).concat();
        logs.contains("a host still has one of the volumes mounted").then_some(()).ok_or("not yet")
    })
    .await;
    status_contains(lab.node(1), "another node has rootfs mounted").await;
    assert_eq!(others.map(removed_marks), [0, 0]);
    fs::write(format!("/proc/{}/root{}/late", holder.id(), point.path().display()), "kept").unwrap();
    holder.wait().unwrap();

    let node = recovered(&lab, first, init, "guarded").await;
    shut_down(node).await;
    assert_eq!(file(node, ID, "/late"), "kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_is_exempt_while_it_has_storage_that_its_volumes_do_not_show() {
    if !has_lxc() {
        return;
    }
    let lab = cluster().await;
    let node = lab.node(3);
    // Only a privileged container can mount a block device.
    pct(node, &["destroy", ID]).await;
    create(node, ID, &["--unprivileged", "0"]).await;
    ha(node, &["add", ID]).await;
    let init = protected(node, 0).await;

    // A device that only a nested mount namespace has. The script's process joins the container's cgroups after the mount.
    let script = format!(
        r#"truncate -s 8M "$0"; mkfs.ext4 -q "$0"; device=$(losetup --find --show "$0"); exec 3<"$device"; losetup -d "$device"
           cp -a "$device" /proc/{init}/root/dev/san
           cgroups=$(sed -n 's|.*:freezer:|/sys/fs/cgroup/freezer|p; s|^0::|/sys/fs/cgroup|p' /proc/{init}/cgroup)
           exec 4>"$(echo "$cgroups" | head -n 1)/cgroup.procs"
           exec nsenter --target {init} --mount /bin/busybox unshare -m /bin/busybox sh -ec \
               '/bin/busybox mount -t ext4 /dev/san /sbin; echo $$ >&4; read -r line'"#
    );
    let mut command = Command::new("sh");
    command.args(["-ec", &script]).arg(node.root().as_path().join("san"));
    let mut nested = command.stdin(Stdio::piped()).spawn().unwrap();
    status_contains(
        lab.node(1),
        "a failover could damage its volumes: it has mounted ext4 besides its volumes",
    )
    .await;
    // This closes its input.
    nested.wait().unwrap();
    assert_eq!(protected(node, 0).await, init);

    let path = "nodes/hp3/lxc/131.conf";
    let config = cli::pvecm(node, &["cfg", "get", path]).await.out;
    cli::put(node, path, &format!("{config}lxc.hook.mount: /bin/true\n")).await;
    pct(node, &["reboot", ID]).await;
    listed(node, init, "exempt").await;
    status_contains(lab.node(1), "lxc.hook.mount may give it a path or device of the host").await;
    assert_eq!(shut_down(node).await, 2);
}

/// `share` makes the image appear under a path of another node, whose lease then has the container in `list`. `cause` is the
/// reason for which the takeover must wait. If the node `rejoins`, it does so before the first attempt of the takeover.
#[expect(clippy::unwrap_used, reason = "it is the body of several tests")]
async fn lose_node_before_its_writes<T>(
    share: impl AsyncFn(&Path, &Path) -> T,
    rejoins: bool,
    list: &str,
    cause: &str,
) {
    if !has_lxc() {
        return;
    }
    let lab = cluster().await;
    let first = lab.node(3);
    // Only the lock may hold the others back. So the volume has no multiple mount protection, and they see the image under
    // another path than the loop devices of this host show.
    let tuned = Command::new("tune2fs").args(["-f", "-O", "^mmp"]).arg(image(first, ID)).output().unwrap();
    assert!(tuned.status.success(), "{tuned:?}");
    let mut views = Vec::new();
    for other in [lab.node(1), lab.node(2)] {
        fs::remove_file(other.root().as_path().join("var/lib/vz")).unwrap();
        fs::create_dir_all(image(other, ID).parent().unwrap()).unwrap();
        views.push(share(&image(first, ID), &image(other, ID)).await);
    }
    pct(first, &["start", ID]).await;
    cli::put(first, "ha/resources.cfg", "ct: 131\n\tstate started\n\tmax_restart 0\n\tmax_relocate 0\n")
        .await;
    let init = protected(first, 0).await;
    let count = counted(first, ID, 5).await;
    // An open file keeps the volume mounted after the container's end, as a write-back to a stalled storage does.
    let mut late = fs::File::create(format!("/proc/{init}/root/late")).unwrap();

    first.kill(None).await.expect("the node runs");
    if rejoins {
        status_contains(lab.node(1), "service ct:131 (hp3, fence)").await;
        let paused = [1, 2].map(|number| lab.node(number).pid("guestd").expect("it runs"));
        paused.iter().for_each(|pid| send(*pid, Signal::SIGSTOP));
        status_contains(lab.node(1), "service ct:131 (hp1").await;
        // What its had writes when it rejoins.
        cli::put(lab.node(1), "nodes/hp3/lrm_status", r#"{"state":"wait_for_agent_lock","containers":true}"#)
            .await;
        paused.iter().for_each(|pid| send(*pid, Signal::SIGCONT));
    }
    status_contains(lab.node(1), cause).await;
    if rejoins {
        ha(lab.node(1), &["remove", "ct:131"]).await;
        wait::until("the manager has dropped it", async || {
            let status = cli::pvecm(lab.node(1), &["cfg", "get", "ha/manager_status"]).await.out;
            if status.contains("ct:131") { Err(status) } else { Ok(()) }
        })
        .await;
        refused(lab.node(1), &["start", ID], "IMAGE_LOCKED").await;
        cli::put(lab.node(1), "ha/resources.cfg", "ct: 131\n").await;
        status_contains(lab.node(1), cause).await;
    }
    let data = "written after the takeover\n".repeat(50_000);
    late.write_all(data.as_bytes()).unwrap();
    drop(late);
    let node = recovered(&lab, first, init, list).await;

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

    // A container that was frozen before an outage stays frozen.
    run_freezer(first, "lxc-freeze");
    partition(&lab, "hp1/hp2/hp3");
    status_is(first, ID, "paused").await;
    lab.playground().heal().expect("root may do this");
    status_is(first, ID, "running").await;
    assert!(is_frozen(init));
    run_freezer(first, "lxc-unfreeze");
    assert_eq!(protected(first, 0).await, init);

    // From here on, fencing must kill it, and does so after the configured lease.
    cli::put(first, "datacenter.cfg", "ha: lease=10\n").await;
    let path = "nodes/hp3/lxc/131.conf";
    let config = cli::pvecm(first, &["cfg", "get", path]).await.out;
    cli::put(first, path, &format!("{config}lxc.cgroup.relative: 0\n")).await;
    pct(first, &["reboot", ID]).await;
    init = protected(first, init).await;
    status_contains(first, "killed instead of suspended if the HA lease expires: a container with a raw")
        .await;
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
    let node = recovered(&lab, first, init, "guarded").await;
    for pid in stopped.into_iter().rev() {
        send(pid, Signal::SIGCONT);
    }
    status_contains(node, "lrm hp3 (idle").await;

    let said = cli::pvecm(node, &["evacuate", node.name(), "--target", first.name()]).await;
    assert_eq!(said.code, Some(0), "{said:?}");
    init = protected(first, init).await;
    assert_eq!(shut_down(first).await, 4);

    // Under another name, the image is mounted where only its multiple mount protection shows it.
    let alias = image(first, ID).with_extension("alias");
    fs::hard_link(image(first, ID), &alias).unwrap();
    let (mut holder, _point) = mount_by_hand(&alias).await;
    pct(first, &["start", ID]).await;
    status_contains(first, "another node has rootfs mounted").await;
    holder.wait().unwrap();
    protected(first, init).await;
    assert_eq!(shut_down(first).await, 5);

    pct(first, &["destroy", ID, "--purge"]).await;
    assert_eq!(ha(first, &["config"]).await, "");
}
