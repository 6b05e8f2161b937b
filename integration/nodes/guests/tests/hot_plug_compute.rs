//! CPUs and memory that change while a VM or a container runs.

use std::fs;

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    agent::Agent,
    containers::{self, first_process, has_lxc, pct, sh},
    counted, create, done, has_qemu,
    linux::{self, Image},
    pid, qm, qm_line, qmp, refused, run, setting,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::json;

const PLUGGABLE: &str = "--hotplug cpu,memory --numa 1 --sockets 2 --cores 2 --vcpus 1";

/// Runs `qm set`, which must succeed, and returns its warnings and notes.
async fn set(node: &Node, options: &str) -> String {
    let said =
        qm(node, &["set", "100"].into_iter().chain(options.split_whitespace()).collect::<Vec<_>>()).await;
    assert!(said.ok, "{options}: {said:?}");
    said.err
}

/// The number of CPUs and the MiB that QEMU reports.
async fn size(node: &Node) -> (usize, u64) {
    let cpus = qmp(node, "100", "query-cpus-fast", json!({})).await;
    let memory = qmp(node, "100", "query-memory-size-summary", json!({})).await;
    let bytes: u64 = ["base-memory", "plugged-memory"].iter().filter_map(|name| memory[name].as_u64()).sum();
    (cpus.as_array().map_or(0, Vec::len), bytes >> 20)
}

/// Waits until QEMU has this size, and no change is pending.
async fn settles_at(node: &Node, expected: (usize, u64)) {
    wait::until("the change is complete", async || {
        let said = qm(node, &["pending", "100"]).await;
        if !said.ok || said.out.lines().any(|line| !line.starts_with("cur ")) {
            return Err(format!("{said:?}"));
        }
        match size(node).await {
            found if found == expected => Ok(()),
            found => Err(format!("{found:?}")),
        }
    })
    .await;
}

/// Ejects a DIMM as the guest would. Source: QEMU, docs/specs/acpi_mem_hotplug.rst.
async fn eject(node: &Node, slot: u32) {
    qm_line(node, &format!("monitor 100 o /w 0xa00 {slot}")).await;
    qm_line(node, "monitor 100 o /b 0xa14 8").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_keeps_added_cpus_and_memory_across_a_crash_a_migration_and_a_rollback() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    create(node, "100", &PLUGGABLE.split(' ').collect::<Vec<_>>()).await;
    qm_line(node, "disk move 100 virtio0 local --format qcow2 --delete").await;
    qm_line(node, "start 100").await;
    counted(node, "100", 1).await;
    let base: u64 = setting(node, "100", "memory").await.parse().unwrap();
    let with = |dimms: u64| base + 512 * dimms;

    assert_eq!(set(node, &format!("--vcpus 2 --memory {0} --balloon {0}", with(1))).await, "");
    assert_eq!(size(node).await, (2, with(1)));
    let warning = set(node, &format!("--memory {}", with(1) + 1)).await;
    assert!(warning.contains(&format!("nearest sizes are {} and {} MiB", with(1), with(2))), "{warning}");
    assert!(set(node, "--cores 3 --vcpus 5").await.contains("can have 4 CPUs"));
    set(node, "--revert memory,cores,vcpus --delete balloon").await;
    refused(node, &["set", "100", "--acpi", "0"], "KEY_INVALID").await;

    // The crash comes while QEMU has not responded yet.
    let (qemu, more) = (Pid::from_raw(pid(node, "100").await), with(2).to_string());
    let run_state = || fs::read_to_string(node.root().run_dir().join("guests/100/facts.json")).unwrap();
    kill(qemu, Signal::SIGSTOP).unwrap();
    let words = ["set", "100", "--memory", &more, "--vcpus", "3"];
    tokio::join!(qm(node, &words), async {
        wait::until("the change has begun", async || run_state().find("memory").ok_or_else(run_state)).await;
        node.kill(Some("guestd")).await.expect("it runs");
    });
    kill(qemu, Signal::SIGCONT).unwrap();
    settles_at(node, (3, with(2))).await;

    // The VM migrates with a removal that its guest has not answered yet.
    assert!(set(node, &format!("--memory {}", with(1))).await.contains("has not released dimm1"));
    qm_line(node, "migrate 100 hp2 --online --with-local-disks").await;
    counted(other, "100", 1).await;
    assert_eq!(size(other).await, (3, with(2)));
    eject(other, 1).await;
    settles_at(other, (3, with(1))).await;
    // A DIMM that the guest ejects unasked is put back.
    eject(other, 0).await;
    settles_at(other, (3, with(1))).await;

    qm_line(other, "snapshot 100 small --vmstate 1").await;
    assert_eq!(set(other, &format!("--delete vcpus --memory {}", with(3))).await, "");
    assert_eq!(size(other).await, (4, with(3)));
    qm_line(other, "rollback 100 small").await;
    counted(other, "100", 1).await;
    settles_at(other, (3, with(1))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_was_started_without_hot_plug_keeps_its_devices() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    qm_line(node, "create 100 --memory 1536 --cores 2 --vcpus 1 --kvm 0 --vga none --start 1").await;
    assert!(set(node, "--hotplug cpu,memory").await.contains("pending"));
    // Release 0.2.1 started a VM with this configuration in the same way.
    let config = qm_line(node, "config 100").await;
    cli::put(node, "nodes/hp1/qemu-server/100.conf", &config).await;

    qm_line(node, "migrate 100 hp2 --online").await;
    let warnings = set(other, "--memory 2048 --vcpus 2").await;
    assert_eq!(warnings.matches("it was started without").count(), 2, "{warnings}");
    assert_eq!(size(other).await, (1, 1536));
    assert_eq!(qmp(other, "100", "query-memory-devices", json!({})).await, json!([]));
}

/// Waits until the guest uses so many CPUs, and memory that is within a DIMM of so many MiB.
async fn guest_has(agent: &mut Agent, cpus: u32, mib: u64) {
    // The guest has no udev rules for this. It can release only memory that holds nothing of its kernel.
    let script = format!(
        "until [ $(nproc) = {cpus} ] && [ $(awk '/MemTotal/ {{ print int($2 / 524288) }}' /proc/meminfo) = {} ]; do
            for cpu in /sys/devices/system/cpu/cpu*/online; do echo 1 >$cpu || true; done
            for block in /sys/devices/system/memory/memory*/state; do
                ! grep -q offline $block || echo online_movable >$block || true
            done
            sleep 1
        done 2>/dev/null",
        mib / 512 - 1
    );
    agent.sh(&script.replace("$(nproc)", "$(grep -c ^processor /proc/cpuinfo)")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: minutes without KVM"]
async fn long_linux_uses_added_cpus_and_memory_and_releases_memory_after_a_migration() {
    let Some(image) = Image::get().await else { return };
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    image.instantiate(&crate::linux::shared_storage(&lab).await, "100").await;
    let create = format!(
        "create 100 {PLUGGABLE} --memory 1536 --kvm 0 --agent 1 --ostype l26 --virtio0 shared:100/vm-100-disk-0.qcow2 \
         --ide2 shared:cloudinit --boot order=virtio0 --args"
    );
    done(node, &create.split_whitespace().chain([linux::ARGS]).collect::<Vec<_>>()).await;
    qm_line(node, "start 100").await;
    let mut agent = Agent::connect(node, "100").await;
    linux::wait_for_cloud_init(&mut agent).await;
    guest_has(&mut agent, 1, 1536).await;

    assert_eq!(set(node, "--vcpus 3 --memory 2560").await, "");
    guest_has(&mut agent, 3, 2560).await;
    let checksum = agent.sh("head -c 8M /dev/urandom >/run/data; md5sum /run/data").await;

    qm_line(node, "migrate 100 hp2 --online").await;
    let mut agent = Agent::connect(other, "100").await;
    guest_has(&mut agent, 3, 2560).await;
    set(other, "--memory 2048").await;
    settles_at(other, (3, 2048)).await;
    guest_has(&mut agent, 3, 2048).await;

    assert!(set(other, "--vcpus 2").await.contains("without KVM"));
    qm_line(other, "migrate 100 hp1 --online").await;
    let mut agent = Agent::connect(node, "100").await;
    guest_has(&mut agent, 3, 2048).await;
    assert_eq!(agent.sh("md5sum /run/data").await, checksum);
}

/// The first word of a limit in the cgroup of container 101, by its file in cgroup 1 and in cgroup 2.
async fn limit(node: &Node, [old, new]: [&str; 2]) -> String {
    let is_new = fs::exists("/sys/fs/cgroup/cgroup.controllers").expect("readable");
    let (file, controller) =
        if is_new { (new, "") } else { (old, old.split('.').next().unwrap_or_default()) };
    let list =
        fs::read_to_string(format!("/proc/{}/cgroup", first_process(node, "101").await)).unwrap_or_default();
    let cgroups = list.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let mut paths = cgroups.filter(|(names, _)| names.split(',').any(|name| name == controller));
    let path = format!("/sys/fs/cgroup/{controller}{}/{file}", paths.next().unwrap_or_default().1);
    fs::read_to_string(path).unwrap_or_default().split_whitespace().next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_containers_limits_change_at_once_and_kill_nothing() {
    const MEMORY: [&str; 2] = ["memory.limit_in_bytes", "memory.max"];
    const QUOTA: [&str; 2] = ["cpu.cfs_quota_us", "cpu.max"];

    if !has_lxc() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    containers::install_system(node);
    let pct_line = async |line: &str| {
        let said = run(node, "pct", &line.split(' ').collect::<Vec<_>>()).await;
        assert!(said.ok, "{line}: {said:?}");
        said.err
    };
    let system = containers::SYSTEM;
    pct_line(&format!(
        "create 101 {system} --rootfs local:0.016 --unprivileged 1 --memory 32 --swap 0 --start"
    ))
    .await;
    let all_cpus = sh(node, "101", "nproc").await;

    assert_eq!(pct_line("set 101 --memory 96 --swap 16 --cores 1 --cpulimit 0.5 --cpuunits 50").await, "");
    assert_eq!(limit(node, MEMORY).await, (96 << 20).to_string());
    assert_eq!(limit(node, QUOTA).await, "50000");
    assert_eq!(limit(node, ["cpu.shares", "cpu.weight"]).await, "50");
    assert_eq!(sh(node, "101", "nproc").await.trim(), "1");

    // LXC creates the cgroups again when the container reboots itself.
    let first = first_process(node, "101").await;
    run(node, "pct", &["exec", "101", "--", "reboot", "-f"]).await;
    wait::until("the container has rebooted", async || {
        let said = run(node, "pct", &["exec", "101", "--", "true"]).await;
        if said.ok && !fs::exists(format!("/proc/{first}")).unwrap() {
            Ok(())
        } else {
            Err(format!("{said:?}"))
        }
    })
    .await;
    assert_eq!(
        [limit(node, MEMORY).await, limit(node, QUOTA).await],
        [(96 << 20).to_string(), "50000".into()]
    );

    sh(node, "101", "mount -t tmpfs none /tmp; dd if=/dev/zero of=/tmp/data bs=1M count=40").await;
    assert!(pct_line("set 101 --memory 32").await.contains("would be killed"));
    assert!(pct(node, &["config", "101", "--current"]).await.contains("memory: 96\n"));
    sh(node, "101", "rm /tmp/data").await;
    assert_eq!(pct_line("set 101 --memory 32 --delete cores,cpulimit").await, "");
    assert_eq!(limit(node, MEMORY).await, (32 << 20).to_string());
    assert!(["-1", "max"].contains(&&*limit(node, QUOTA).await));
    assert_eq!(sh(node, "101", "nproc").await, all_cpus);
}
