//! A VM whose lease ends is suspended. It continues with its memory, or ends without another write if it was taken over.

use std::{
    fs,
    io::Read as _,
    net::Ipv4Addr,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, SystemTime},
};

use ceph_fixture::Ceph;
use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{
    agent::Agent,
    cluster_with_shared_storage, counted, create, done, ha,
    linux::{self, Image},
    pid, printed,
    process::{can_run, pid_in, run_file, thread_states},
    qm_line, qmp, refused, run, status, status_is,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::json;

const STORAGE: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images,backup\n\tshared 1\n";
const TPM: [&str; 2] = ["--tpmstate0", "local:1,version=v2.0"];

/// An HA VM.
struct Guest<'a> {
    node: &'a Node,
    vmid: &'static str,
    pid: i32,
}

impl<'a> Guest<'a> {
    /// Starts an existing VM, and waits until the cluster would take it over.
    async fn start(node: &'a Node, vmid: &'static str) -> Self {
        done(node, &["start", vmid]).await;
        ha(node, &["add", vmid]).await;
        wait::until("the lease covers the VM", async || {
            let text =
                cli::pvecm(node, &["cfg", "get", &format!("nodes/{}/lrm_status", node.name())]).await.out;
            let status: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
            status["guarded"].to_string().contains(vmid).then_some(()).ok_or(text)
        })
        .await;
        Self { node, vmid, pid: pid(node, vmid).await }
    }

    /// Starts a counter that checks its memory and writes each count to its disk.
    async fn counter(node: &'a Node, vmid: &'static str, options: &[&str]) -> Self {
        create(node, vmid, &[]).await;
        if !options.is_empty() {
            done(node, &[&["set", vmid], options].concat()).await;
        }
        // The parameters from `p_pages` on, in `data/guest.S`.
        let parameters = [64_u32, 1, 16, 64].map(u32::to_le_bytes).concat();
        let image = fs::OpenOptions::new().write(true).open(disk(node, vmid)).expect("it has a disk");
        image.write_all_at(&parameters, 8).expect("it is writable");
        image.write_all_at(&vec![7; 2 << 20], 1 << 20).expect("it is writable");
        let guest = Self::start(node, vmid).await;
        counted(node, vmid, 2).await;
        guest
    }

    async fn wait_until_frozen(&self) {
        wait::until(&format!("VM {} is frozen", self.vmid), async || {
            let states = thread_states(self.pid);
            assert!(!states.is_empty(), "VM {} was killed: {}", self.vmid, self.guard_log());
            (states.contains('T') && !states.contains(['R', 'S'])).then_some(()).ok_or(states)
        })
        .await;
    }

    async fn wait_for_new_guard(&self, old: Option<i32>) {
        wait::until("a new guard", async || self.guard().filter(|new| Some(*new) != old).ok_or("none")).await;
    }

    fn guard(&self) -> Option<i32> {
        pid_in(self.node, self.vmid, "guard.pid")
    }

    fn guard_log(&self) -> String {
        fs::read_to_string(run_file(self.node, self.vmid, "guard.log")).unwrap_or_default()
    }

    /// What a counter has printed and written.
    fn output(&self) -> (String, Vec<u8>) {
        (printed(self.node, self.vmid), fs::read(disk(self.node, self.vmid)).expect("it has a disk"))
    }

    /// The same process counts on from where it was, finds its memory intact, and writes again.
    async fn continues(&self) {
        status_is(self.node, self.vmid, "running").await;
        assert_eq!(pid(self.node, self.vmid).await, self.pid, "VM {}", self.vmid);
        let (_, before) = self.output();
        counted(self.node, self.vmid, 5).await;
        let (lines, after) = self.output();
        assert!(after != before, "VM {} does not write", self.vmid);
        // The last line may be incomplete, and `E` counts all errors so far.
        assert!(lines.lines().nth_back(1).is_some_and(|line| line.contains("E=00000000")), "{lines}");
    }
}

fn images(node: &Node, vmid: &str) -> PathBuf {
    node.root().as_path().join("var/lib/vz/images").join(vmid)
}

fn disk(node: &Node, vmid: &str) -> PathBuf {
    images(node, vmid).join(format!("vm-{vmid}-disk-0.raw"))
}

fn partition(lab: &Lab, groups: &str) {
    lab.playground().partition(&groups.parse().expect("a partition")).expect("root may do this");
}

async fn logs(node: &Node, text: &str) {
    wait::until(text, async || {
        let log = fs::read_to_string(node.log("guestd")).unwrap_or_default();
        assert!(!log.contains("exited unexpectedly"), "{log}");
        log.contains(text).then_some(()).ok_or(log)
    })
    .await;
}

/// A script that prints a line when it is ready, and cleans up when its input closes, even if the test is killed.
struct Held(Child);

impl Held {
    fn new(path: &Path, setup: &str, cleanup: &str) -> Self {
        let script = format!("trap '' TERM INT; {setup}; echo; read -r line || {cleanup}");
        let mut command = Command::new("setsid");
        command.args(["sh", "-ec", &script]).arg(path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut held = Self(command.spawn().expect("sh starts"));
        held.0.stdout.take().expect("it is piped").read_exact(&mut [0]).expect("the setup succeeds");
        held
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vms_continue_after_an_outage_of_all_links_whatever_they_were_doing() {
    if !crate::firmware::has_firmware() || !networks::possible() {
        return;
    }
    let lab = cluster_with_shared_storage(STORAGE).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    let mount = r#"mkdir -p "$0"; truncate -s 64M "$0.fs"; mkfs.ext4 -q "$0.fs"; mount -o loop "$0.fs" "$0""#;
    let _mounted = Held::new(&images(first, "103"), mount, r#"umount --lazy "$0""#);
    let (plain, paused, orphaned, stuck, copied) = tokio::join!(
        Guest::counter(first, "100", &TPM),
        Guest::counter(third, "101", &[]),
        Guest::counter(third, "102", &[]),
        Guest::counter(first, "103", &[]),
        Guest::counter(second, "104", &[]),
    );
    let all = [&plain, &paused, &orphaned, &stuck, &copied];
    done(third, &["suspend", paused.vmid]).await;

    let outage = async {
        wait::until("the backup reads", async || {
            let exports = qmp(second, copied.vmid, "query-block-exports", json!({})).await;
            (exports != json!([])).then_some(()).ok_or("no export")
        })
        .await;
        let hung = Held::new(&images(first, stuck.vmid), r#"fsfreeze -f "$0""#, r#"fsfreeze -u "$0""#);
        partition(&lab, "hp1/hp2/hp3");
        for guest in all {
            guest.wait_until_frozen().await;
        }
        assert!(thread_states(stuck.pid).contains('D'), "a write hangs");
        let before = all.map(Guest::output);

        let guard = orphaned.guard();
        for daemon in ["guestd", "had"] {
            third.kill(Some(daemon)).await.expect("it runs");
        }
        kill(Pid::from_raw(guard.unwrap()), Signal::SIGKILL).unwrap();
        orphaned.wait_for_new_guard(guard).await;
        for guest in all {
            status_is(guest.node, guest.vmid, "paused").await;
            refused(guest.node, &["resume", guest.vmid], "HA_NO_LEASE").await;
            refused(guest.node, &["monitor", guest.vmid, "cont"], "HA_NO_LEASE").await;
        }
        logs(first, "this node has no quorum").await;
        assert!(all.map(Guest::output) == before, "a suspended VM has run");

        let swtpm = pid_in(first, "100", "swtpm.pid").unwrap();
        assert_eq!(thread_states(swtpm), "T");

        // The storage returns after the ring.
        lab.playground().heal().unwrap();
        plain.continues().await;
        assert!(matches!(&*thread_states(swtpm), "S" | "R"));
        drop(hung);
    };
    let (backup, ()) = tokio::join!(run(second, "vzdump", &["104", "--bwlimit", "128"]), outage);
    assert!(backup.ok, "{backup:?}");

    for guest in [&orphaned, &stuck, &copied] {
        guest.continues().await;
    }
    wait::until("the paused VM responds", async || {
        let said = run(third, "qm", &["monitor", paused.vmid, "info status"]).await;
        said.ok.then_some(()).ok_or(said.err)
    })
    .await;
    assert_eq!(status(third, paused.vmid).await, "paused");
    done(third, &["resume", paused.vmid]).await;
    paused.continues().await;
    wait::until("the suspension note is gone", async || {
        let files = fs::read_dir(images(first, plain.vmid)).unwrap().count();
        (files == 2).then_some(()).ok_or(files)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_vm_that_is_taken_over_ends_without_running_again() {
    if !crate::firmware::has_firmware() || !networks::possible() {
        return;
    }
    let lab = cluster_with_shared_storage(STORAGE).await;
    let lost = lab.node(3);
    qm_line(lost, "create 101 --memory 16 --vga none --kvm 0").await;
    let (locked, diskless) = tokio::join!(Guest::counter(lost, "100", &TPM), Guest::start(lost, "101"));
    // With a block job, its images stay active and locked, as they always do before QEMU 10.0.
    let bytes = locked.output().1.len();
    qmp(lost, "100", "blockdev-add", json!({ "driver": "null-co", "node-name": "sink", "size": bytes }))
        .await;
    let job = json!({ "job-id": "copy", "device": "drive-virtio0", "target": "sink", "sync": "full" });
    qmp(lost, "100", "blockdev-mirror", job).await;

    let swtpm = pid_in(lost, "100", "swtpm.pid").unwrap();

    partition(&lab, "hp1,hp2/hp3");
    locked.wait_until_frozen().await;
    diskless.wait_until_frozen().await;
    let (lines, image) = locked.output();
    let taker_of = |vmid| [lab.node(1), lab.node(2)].into_iter().find(|node| can_run(node, vmid));
    let taker = wait::until("both are taken over", async || {
        assert!(!can_run(lost, "100") && !can_run(lost, "101"), "a suspended VM runs");
        assert!(locked.output().1 == image || taker_of("100").is_some(), "a suspended VM has written");
        taker_of("101").and(taker_of("100")).ok_or("not yet")
    })
    .await;
    counted(taker, "100", 3).await;
    logs(lost, "killed by fencing: this node's HA lease has ended, and another node has taken it over").await;
    assert_eq!(
        (thread_states(locked.pid) + &thread_states(swtpm), printed(lost, "100")),
        (String::new(), lines)
    );

    // Without a storage, only the cluster can tell. A new guestd cannot attach to the frozen QEMU.
    lost.kill(Some("guestd")).await.expect("it runs");
    status_is(lost, "101", "paused").await;
    lab.playground().heal().unwrap();
    wait::until("the other copy has ended", async || {
        assert!(!can_run(lost, "101"), "it runs twice");
        thread_states(diskless.pid).is_empty().then_some(()).ok_or("it is frozen")
    })
    .await;
    assert!(!diskless.guard_log().contains("thawing"), "{}", diskless.guard_log());
    logs(lost, "killed by fencing: this node has lost its HA lease").await;
    counted(taker, "100", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_an_absent_node_has_run_under_an_override_does_not_resume() {
    if !guest_tests::has_qemu() || !networks::possible() {
        return;
    }
    let lab = cluster_with_shared_storage(&format!("{STORAGE}\timage-locking 0\n")).await;
    let [first, third] = [1, 3].map(|number| lab.node(number));
    let guest = Guest::counter(first, "100", &[]).await;
    // Neither node can open the suspension note, as if the first one were cut off from the storage.
    let note = images(first, "100").join(".vm-100-disk-0.raw.suspended-100");
    std::os::unix::fs::symlink("missing", note).unwrap();
    wait::until("the guard has looked for a takeover mark", async || {
        let seen = fs::read_to_string(run_file(first, "100", "guard.marks")).unwrap_or_default();
        seen.contains("images/100").then_some(()).ok_or(seen)
    })
    .await;
    crate::strays::prints(third, "cfg get nodes/hp1/lrm_status", "\"guarded\":[\"").await;

    partition(&lab, "hp1/hp2/hp3");
    guest.wait_until_frozen().await;
    wait::votes_until(third, "hp3 is alone", |votes| votes.total_votes == 1).await;
    cli::done(third, &["expected", "1", "--yes"]).await;
    logs(third, "guest started").await;
    third.kill(None).await.expect("it runs");
    guest.wait_until_frozen().await;

    // HA starts the VM again, which replaces its guard's log.
    let mut guard_log = fs::File::open(run_file(first, "100", "guard.log")).unwrap();
    partition(&lab, "hp1,hp2/hp3");
    logs(first, "killed by fencing: another node has taken the guest over, as ").await;
    let mut text = String::new();
    guard_log.read_to_string(&mut text).unwrap();
    assert!(!text.contains("thawing"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the end of two leases"]
async fn long_a_vm_on_rbd_resumes_without_an_absent_node_unless_that_has_marked_it() {
    if !guest_tests::has_qemu() || !networks::possible() {
        return;
    }
    let Some(ceph) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    let lab = Lab::cluster(3).await;
    let [first, third] = [1, 3].map(|number| lab.node(number));
    cli::put(first, "priv/ceph/s.keyring", &ceph.keyring()).await;
    cli::put(first, "storage.cfg", &ceph.section("s")).await;
    qm_line(first, "create 100 --memory 64 --kvm 0 --scsi0 s:1").await;
    let guest = Guest::start(first, "100").await;
    wait::until("guestd has looked for a takeover mark", async || {
        let seen = fs::read_to_string(run_file(first, "100", "volumes.marks")).unwrap_or_default();
        seen.contains("vm-100-disk-0").then_some(()).ok_or(seen)
    })
    .await;
    crate::strays::prints(third, "cfg get nodes/hp1/lrm_status", "\"guarded\":[\"").await;

    partition(&lab, "hp1/hp2/hp3");
    guest.wait_until_frozen().await;
    partition(&lab, "hp1,hp2/hp3");
    logs(first, "resumed the VM").await;
    assert_eq!(pid(first, "100").await, guest.pid);

    partition(&lab, "hp1/hp2/hp3");
    guest.wait_until_frozen().await;
    wait::votes_until(third, "hp3 is alone", |votes| votes.total_votes == 1).await;
    cli::done(third, &["expected", "1", "--yes"]).await;
    logs(third, "guest started").await;
    third.kill(None).await.expect("it runs");

    // HA starts the VM again, which replaces its guard's log.
    let mut guard_log = fs::File::open(run_file(first, "100", "guard.log")).unwrap();
    partition(&lab, "hp1,hp2/hp3");
    logs(first, "has taken the VM over, as the mark on 's:vm-100-disk-0' shows").await;
    let mut text = String::new();
    guard_log.read_to_string(&mut text).unwrap();
    assert_eq!(text.matches("thawing").count(), 1, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the end of a lease"]
async fn long_a_migrating_vm_continues_on_its_source_after_an_outage() {
    if !guest_tests::has_qemu() || !networks::possible() {
        return;
    }
    let lab = cluster_with_shared_storage(STORAGE).await;
    let [source, target] = [1, 2].map(|number| lab.node(number));
    let guest = Guest::counter(source, "100", &[]).await;
    cli::put(source, "datacenter.cfg", "bwlimit: migration=16\n").await;
    ha(source, &["migrate", "100", "hp2"]).await;
    crate::strays::prints(source, "cfg get migrations/100.json", "precopy").await;
    let incoming = pid_in(target, "100", "pid").unwrap();

    partition(&lab, "hp1/hp2/hp3");
    guest.wait_until_frozen().await;
    wait::until("the target is fenced", async || (!can_run(target, "100")).then_some(()).ok_or("it runs"))
        .await;
    lab.playground().heal().unwrap();

    wait::until("the migration is rolled back", async || {
        let config = qm_line(source, "config 100").await;
        (!config.contains("lock:") && thread_states(incoming).is_empty()).then_some(()).ok_or(config)
    })
    .await;
    guest.continues().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "boots Linux twice, and waits for two minutes"]
async fn long_linux_keeps_its_uptime_and_data_through_two_minutes_without_links() {
    const OUTAGE: Duration = Duration::from_secs(120);
    const STATE: &str = "cat /proc/sys/kernel/random/boot_id; md5sum /run/data /root/data";
    let Some(image) = Image::get().await.filter(|_| networks::possible()) else { return };
    let lab = Lab::cluster(3).await;
    let shared = crate::linux::shared_storage(&lab).await;
    let number = async |agent: &mut Agent, script| agent.sh(script).await.parse::<u64>().unwrap();
    let mut guests = Vec::new();
    for (node, vmid) in [(lab.node(1), "100"), (lab.node(2), "101")] {
        image.instantiate(&shared, vmid).await;
        // The VM has no NIC, and so no route out of this machine.
        let create = format!(
            "create {vmid} --memory 256 --kvm 0 --agent 1 --ostype l26 --virtio0 shared:{vmid}/vm-{vmid}-disk-0.qcow2 --args"
        );
        done(node, &create.split(' ').chain([linux::ARGS]).collect::<Vec<_>>()).await;
        let guest = Guest::start(node, vmid).await;
        let mut agent = Agent::connect(node, vmid).await;
        agent.sh("head -c 4M /dev/urandom | tee /run/data >/root/data").await;
        agent.sh("(n=0; while :; do echo $((n += 1)) >>/root/log; sync /root/log; sleep 1; done) >/dev/kmsg 2>&1 &").await;
        guests.push((guest, agent.sh(STATE).await, number(&mut agent, "cut -d. -f1 /proc/uptime").await));
    }

    partition(&lab, "hp1/hp2/hp3");
    tokio::time::sleep(OUTAGE).await;
    assert!(guests.iter().all(|(guest, ..)| !can_run(guest.node, guest.vmid)));
    lab.playground().heal().unwrap();

    for (guest, state, uptime) in guests {
        status_is(guest.node, guest.vmid, "running").await;
        assert_eq!(pid(guest.node, guest.vmid).await, guest.pid);
        // Through guestd, which needs the agent's port too.
        wait::until("the clock is set", async || {
            let said = run(guest.node, "qm", &["guest", "cmd", guest.vmid, "get-time"]).await;
            let time = Duration::from_nanos(said.out.trim().parse().unwrap_or(0));
            let error = SystemTime::UNIX_EPOCH.elapsed().unwrap().abs_diff(time);
            (error < Duration::from_secs(10)).then_some(()).ok_or(format!("{error:?}: {said:?}"))
        })
        .await;
        let mut agent = Agent::connect(guest.node, guest.vmid).await;
        agent.sh("sync; echo 3 >/proc/sys/vm/drop_caches").await;
        assert_eq!(agent.sh(STATE).await, state);
        assert!(number(&mut agent, "cut -d. -f1 /proc/uptime").await > uptime);
        agent.sh("n=$(wc -l </root/log); until [ $(wc -l </root/log) -gt $n ]; do sleep 1; done").await;
        assert_eq!(agent.sh("awk '$1 != NR' /root/log; dmesg | grep -iE 'I/O error|lockup' || :").await, "");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for an HA takeover"]
async fn long_a_local_corosync_conf_does_not_resume_a_vm_that_the_absent_nodes_have_run() {
    if !guest_tests::has_qemu() || !networks::possible() {
        return;
    }
    let lab = cluster_with_shared_storage(STORAGE).await;
    let [node, second, third] = [1, 2, 3].map(|number| lab.node(number));
    qm_line(node, "create 101 --memory 16 --vga none --kvm 0").await;
    let guest = Guest::start(node, "101").await;
    partition(&lab, "hp1/hp2,hp3");
    wait::until("it is taken over", async || {
        (can_run(second, "101") || can_run(third, "101")).then_some(()).ok_or("not yet")
    })
    .await;
    for other in [second, third] {
        other.kill(None).await.expect("it runs");
    }

    let path = node.root().corosync_conf();
    let conf = fs::read_to_string(&path).unwrap().replacen("quorum_votes: 1", "quorum_votes: 3", 1);
    fs::write(path, conf.replace("config_version: ", "config_version: 1")).unwrap();
    for daemon in ["had", "membershipd", "quorumd", "configd"] {
        node.kill(Some(daemon)).await.expect("it runs");
    }

    wait::until("a VM runs", async || can_run(node, "101").then_some(()).ok_or("not yet")).await;
    assert_eq!(thread_states(guest.pid), "", "the stale copy has resumed");
}
