//! A rolling upgrade from the previous release to the current programs, under writes and with running guests.

use cluster_tests::{
    Lab, cli,
    findings::{clears, is_listed},
    wait,
    writer::{self, Writer},
};
use compat_tests::{
    nodes::{self, ok, until_prints},
    release::{Release, current_programs},
    state::replication,
};
use guest_tests::{containers, counted, counts_in, create, has_qemu, pid, printed, qm, status_is};
use playground::{Node, Setup};

/// A running counter guest. A restart would begin its count again.
struct Guest {
    vmid: &'static str,
    node: Node,
    /// Its QEMU process on that node.
    pid: i32,
    /// What it printed on earlier nodes.
    earlier: String,
}

impl Guest {
    async fn on(node: &Node, vmid: &'static str) -> Self {
        status_is(node, vmid, "running").await;
        Self { vmid, node: node.clone(), pid: pid(node, vmid).await, earlier: String::new() }
    }

    /// It still runs in the same process, and has counted without a gap since it booted.
    async fn assert_uninterrupted(&self) {
        status_is(&self.node, self.vmid, "running").await;
        counted(&self.node, self.vmid, 3).await;
        assert_eq!(pid(&self.node, self.vmid).await, self.pid, "VM {} has another process", self.vmid);
        let counts = counts_in(&format!("{}{}", self.earlier, printed(&self.node, self.vmid)));
        assert_eq!(
            counts.windows(2).find(|pair| pair[1] != pair[0] + 1),
            None,
            "VM {} lost count",
            self.vmid
        );
    }

    /// For an HA guest, `qm migrate` only queues the request.
    async fn migrate(&mut self, target: &Node) {
        println!("VM {}: {} -> {}", self.vmid, self.node.name(), target.name());
        ok(&self.node, &format!("qm migrate {} {} --online", self.vmid, target.name())).await;
        // Until the configuration has moved, the target reports the status of the source.
        let listing = format!("pvecm cfg ls nodes/{}/qemu-server", target.name());
        until_prints(target, &listing, &format!("{}.conf", self.vmid)).await;
        status_is(target, self.vmid, "running").await;
        for node in [&self.node, target] {
            until_prints(node, "qm -o json migrations", "[]").await;
        }
        self.earlier += &printed(&self.node, self.vmid);
        (self.node, self.pid) = (target.clone(), pid(target, self.vmid).await);
        self.assert_uninterrupted().await;
    }
}

/// Restarts a node's daemons from the current programs, as the package does: guests and their guards keep running.
async fn upgrade(lab: &Lab, number: usize, writers: &mut [Writer], guests: [&Guest; 3]) {
    let node = lab.node(number).with_bin_dir(&current_programs());
    println!("upgrading {}", node.name());
    node.stop().await.expect("the daemons stop");
    node.start().await.expect("the daemons start");
    let configd = std::fs::read(format!("/proc/{}/cmdline", node.pid("configd").expect("configd runs")));
    assert!(configd.expect("a process").starts_with(current_programs().as_os_str().as_encoded_bytes()));

    wait::quorate_with(&lab.all(), &[1, 2, 3]).await;
    for writer in writers {
        writer.progress(10).await;
    }
    until_prints(&node, "ha-manager status", &format!("service vm:100 ({}, started)", guests[0].node.name()))
        .await;
    for guest in guests {
        guest.assert_uninterrupted().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of the previous release"]
async fn a_released_cluster_is_upgraded_node_by_node_without_losing_a_write_or_restarting_a_guest() {
    if !has_qemu() {
        return;
    }
    // Commands on the lab's nodes remain the release's, also after the upgrade.
    let lab = Lab::stopped(&Setup::default(), &Release::previous().programs()).await;
    nodes::start(&lab).await;
    lab.form().await;
    nodes::share_storage(&lab).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    create(first, "100", &[]).await;
    ok(first, "ha-manager add vm:100").await;
    create(second, "101", &[]).await;
    ok(second, "qm start 101").await;
    create(third, "102", &[]).await;
    ok(third, "ha-manager add vm:102").await;
    let (managed, mut plain) = (Guest::on(first, "100").await, Guest::on(second, "101").await);
    let mut drained = Guest::on(third, "102").await;
    // The old client writes through the first node to be upgraded, the current client through the last.
    let mut writers =
        [Writer::start(first, "old"), Writer::start(&third.with_bin_dir(&current_programs()), "new")];

    upgrade(&lab, 1, &mut writers, [&managed, &plain, &drained]).await;
    // From an old node to a new one. The way back is closed: an old node may not know the VM's hardware.
    plain.migrate(first).await;
    let series = concat!(" ", env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"), ".");
    if ok(second, "qm --version").await.contains(series) {
        // It is open between builds of the same minor version.
        create(first, "103", &[]).await;
        ok(first, "qm start 103").await;
        Guest::on(first, "103").await.migrate(second).await;
    } else {
        let said = qm(first, &["migrate", "101", "hp2", "--online"]).await;
        assert!(!said.ok && said.err.contains("upgrade it first"), "{said:?}");
    }
    upgrade(&lab, 2, &mut writers, [&managed, &plain, &drained]).await;
    // From an old node to a new one under HA.
    drained.migrate(second).await;
    until_prints(second, "ha-manager status", "service vm:102 (hp2, started)").await;
    assert_eq!(nodes::json(first, "pvecm cfg status").await["cluster_level"], 3);
    upgrade(&lab, 3, &mut writers, [&managed, &plain, &drained]).await;
    let status = nodes::json(first, "pvecm cfg status").await;
    assert_eq!(status["cluster_level"], status["local_level"], "{status}");
    plain.migrate(third).await;

    let [old, new] = writers;
    let records = [old.stop().await, new.stop().await];
    lab.settled(&lab.all()).await;
    for record in &records {
        let counts = [record.acknowledged.len(), record.refused.len(), record.unknown.len()];
        println!("writes acknowledged, rejected, unknown: {counts:?}");
        for node in lab.all() {
            writer::check(node, record).await;
        }
    }
    managed.assert_uninterrupted().await;
}

/// A cluster of the previous release, and its first node, which is upgraded.
async fn partly_upgraded_cluster() -> (Lab, Node) {
    let lab = Lab::stopped(&Setup::default(), &Release::previous().programs()).await;
    nodes::start(&lab).await;
    lab.form().await;
    let upgraded = lab.node(1).with_bin_dir(&current_programs());
    upgraded.stop().await.expect("the daemons stop");
    upgraded.start().await.expect("the daemons start");
    lab.settled(&lab.all()).await;
    (lab, upgraded)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of the previous release"]
async fn a_running_container_moves_to_an_old_node_and_back_with_its_latest_files() {
    if !containers::has_lxc() {
        return;
    }
    let (lab, upgraded) = partly_upgraded_cluster().await;
    let (upgraded, old) = (&upgraded, lab.node(2));
    // The old release does not let an unprivileged container's users pass through a test node's directories.
    containers::create(upgraded, "101", &["--unprivileged", "0", "--start"]).await;
    containers::counted(upgraded, "101", 2).await;

    for (source, target, files) in [(upgraded, old, "hp2\n"), (old, upgraded, "hp1\nhp2\n")] {
        // Nothing syncs the file before the migration.
        let script = format!("echo {0} >/to-{0}", target.name());
        containers::pct(source, &["exec", "101", "--", "/bin/busybox", "sh", "-ec", &script]).await;

        ok(source, &format!("pct migrate 101 {} --restart", target.name())).await;

        for node in [source, target] {
            until_prints(node, "qm -o json migrations", "[]").await;
        }
        containers::counted(target, "101", 2).await;
        let read = ["exec", "101", "--", "/bin/busybox", "sh", "-ec", "/bin/busybox cat /to-*"];
        assert_eq!(containers::pct(target, &read).await, files, "on {}", target.name());
        assert!(!containers::image(source, "101").exists(), "{} still has the volume", source.name());
    }
    ok(upgraded, "pct shutdown 101").await;
    assert_eq!(containers::lives(upgraded, "101"), 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of the previous release"]
async fn restore_and_evacuation_work_when_only_one_node_is_upgraded() {
    let (lab, upgraded) = partly_upgraded_cluster().await;
    let (upgraded, old_cli, old_node) = (&upgraded, lab.node(1), lab.node(2));

    let outside = tempfile::tempdir().expect("a temporary directory");
    let archive = outside.path().join("config.tar").display().to_string();
    ok(old_node, "pvecm cfg mkdir restored").await;
    ok(old_node, &format!("pvecm cfg backup {archive}")).await;
    for (node, at) in [(upgraded, ""), (upgraded, " --at hp2"), (old_cli, "")] {
        ok(upgraded, "pvecm cfg rm restored").await;
        ok(node, &format!("pvecm cfg restore {archive} --prefix restored --force{at}")).await;
        ok(old_node, "pvecm cfg ls restored --linearizable").await;
    }

    for (vmid, node, at) in [(100, upgraded, ""), (101, upgraded, " --at hp2"), (102, old_cli, "")] {
        ok(old_node, &format!("qm create {vmid} --memory 32")).await;
        ok(upgraded, &format!("pvecm cfg get nodes/hp2/qemu-server/{vmid}.conf --linearizable")).await;
        ok(node, &format!("pvecm evacuate hp2 --target hp3{at}")).await;
        ok(old_node, &format!("pvecm cfg get nodes/hp3/qemu-server/{vmid}.conf --linearizable")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of the previous release"]
async fn a_synchronous_replica_stays_current_while_its_two_nodes_are_upgraded() {
    if !has_qemu() {
        return;
    }
    for order in [[1, 2], [2, 1]] {
        let lab = Lab::stopped(&Setup::default(), &Release::previous().programs()).await;
        nodes::start(&lab).await;
        lab.form().await;
        let primary = lab.node(1);
        replication::start_replicated(primary, 100).await;
        let qemu = pid(primary, "100").await;
        for number in order {
            let node = lab.node(number).with_bin_dir(&current_programs());
            node.stop().await.expect("the daemons stop");
            node.start().await.expect("the daemons start");
            lab.settled(&lab.all()).await;
            replication::until_current(primary, 100).await;
            assert!(ok(primary, "pvesr verify 100-0").await.contains("intact"));
        }
        assert_eq!(pid(primary, "100").await, qemu);
        assert!(replication::has_data(lab.node(2), 100));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of the previous release"]
async fn an_old_member_is_a_finding_until_it_is_upgraded() {
    let lab = Lab::stopped(&Setup { nodes: 2, ..Setup::default() }, &Release::previous().programs()).await;
    let [observer, upgraded] = [2, 1].map(|number| lab.node(number).with_bin_dir(&current_programs()));
    for node in [lab.node(1), &observer] {
        node.start().await.expect("the daemons start");
    }
    cli::done(lab.node(1), &["create", "lab"]).await;
    lab.join(&observer).await;
    is_listed(&observer, "VERSION_DIFFERS", "(hp1)").await;
    lab.node(1).stop().await.expect("the node runs");
    upgraded.start().await.expect("the daemons start");
    clears(&observer, "VERSION_DIFFERS", "").await;
}
