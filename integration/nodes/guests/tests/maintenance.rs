//! `pvecm maintenance` and `pvecm rebalance`, with running guests on three nodes.

use std::time::Duration;

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    containers, counted, create, done, ha, has_qemu, qm_line, run, run_ok, run_refused, status, status_is,
};
use playground::Node;
use serde_json::Value;

async fn pvecm(node: &Node, line: &str) -> String {
    cli::done(node, &line.split(' ').collect::<Vec<_>>()).await
}

/// The node that has a guest.
async fn node_of<'a>(lab: &'a Lab, vmid: &str) -> &'a Node {
    let guests = pvecm(lab.node(2), "guests").await;
    let line = guests.lines().find(|line| line.trim_start().starts_with(vmid)).expect("it exists");
    lab.all().into_iter().find(|node| line.contains(node.name())).expect("it has a node")
}

/// Waits until the status of maintenance contains a text.
async fn shows(node: &Node, text: &str) {
    wait::until(&format!("the status shows '{text}'"), async || {
        let said = cli::pvecm(node, &["maintenance", "status"]).await;
        if said.out.contains(text) { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs six VMs at once"]
async fn long_a_drain_migrates_as_many_guests_at_once_as_max_workers_allows() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, vmids) = (lab.node(1), ["100", "101", "102", "103"]);
    for vmid in vmids {
        create(node, vmid, &[]).await;
        done(node, &["start", vmid]).await;
    }
    // At this rate, no migration ends during the test.
    cli::put(node, "datacenter.cfg", "max_workers: 3\nbwlimit: migration=1\n").await;
    pvecm(node, "maintenance enable hp1 --no-wait").await;
    let migrating = wait::until("three guests migrate", async || {
        let listed = done(node, &["migrations"]).await;
        let count = vmids.iter().filter(|vmid| listed.split_whitespace().any(|word| word == **vmid)).count();
        if count >= 3 { Ok(count) } else { Err(listed) }
    })
    .await;
    assert_eq!(migrating, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_drained_across_crashes_and_gets_its_guests_back() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    let path = first.root().as_path().join("own");
    run_ok(
        first,
        "pvesm",
        &["add", "dir", "own", "--path", &path.to_string_lossy(), "--content", "images", "--nodes", "hp1"],
    )
    .await;
    for vmid in ["100", "101"] {
        create(first, vmid, &[]).await;
    }
    guest_tests::fill_memory(first, "100");
    qm_line(
        first,
        "create 102 --memory 16 --vga none --kvm 0 --virtio0 own:0.01 --onboot 1 --startup down=1",
    )
    .await;
    for vmid in ["100", "102"] {
        done(first, &["start", vmid]).await;
    }
    counted(first, "100", 3).await;
    lab.settled(&lab.all()).await;

    let error = run_refused(second, "pvecm", &["maintenance", "enable", "hp1"], "PLAN_INFEASIBLE").await;
    assert!(error.contains("guest 102 fits nowhere") && error.contains("storage 'own'"), "{error}");
    run_refused(second, "pvecm", &["maintenance", "enable", "hp9"], "NODE_UNKNOWN").await;
    let dry = cli::pvecm(second, &["maintenance", "enable", "hp1", "--dry-run"]).await;
    assert!(
        dry.code == Some(255) && dry.out.contains("100: hp1 -> hp") && dry.out.contains("node: 101"),
        "{dry:?}"
    );
    let strict = ["crm-command", "node-maintenance", "enable", "hp1", "--strict"];
    let error = run_refused(second, "ha-manager", &strict, "PLAN_INFEASIBLE").await;
    assert!(error.contains("guest 102 fits nowhere"), "{error}");
    assert_eq!(pvecm(second, "maintenance status").await, "no node is in maintenance\n");

    // The daemon that drives the drain dies during the migration, which takes over 10 s.
    cli::put(first, "datacenter.cfg", "bwlimit: migration=800\n").await;
    pvecm(third, "maintenance enable hp1 --unplaced shutdown --no-wait").await;
    wait::until("the guest is being copied", async || {
        let listed = done(first, &["migrations"]).await;
        if listed.contains("100") { Ok(()) } else { Err(listed) }
    })
    .await;
    third.kill(Some("had")).await.unwrap();
    cli::put(first, "datacenter.cfg", "").await;
    let said = pvecm(second, "maintenance enable hp1").await;
    assert!(said.contains("102: shut down") && said.ends_with("node 'hp1' is drained\n"), "{said}");
    let host = node_of(&lab, "100").await;
    assert_ne!(host.name(), "hp1");
    counted(host, "100", 3).await;
    let log = pvecm(second, "log").await;
    assert!(log.contains("guest 100 goes to 'hp") && log.contains("hp1: it is in maintenance"), "{log}");

    first.kill(None).await.unwrap();
    wait::quorate_with(&[second, third], &[2, 3]).await;
    first.start().await.unwrap();
    wait::quorate_with(&lab.all(), &[1, 2, 3]).await;
    shows(first, "hp1: drained (enabled by root@pam").await;
    wait::until("hp1 has started its onboot guests", async || {
        first.root().run_dir().join("guests/started").exists().then_some(()).ok_or("not yet")
    })
    .await;
    assert_eq!(status(first, "102").await, "stopped");
    wait::until("the agent of hp1 reports its mode", async || {
        let status = ha(second, &["status"]).await;
        if status.contains("lrm hp1 (maintenance mode") { Ok(()) } else { Err(status) }
    })
    .await;
    assert!(cli::pvecm(second, &["doctor", "-o", "json"]).await.out.contains("MAINTENANCE_ENABLED"));
    run_refused(second, "pvecm", &["rebalance", "--apply"], "REBALANCE_UNAVAILABLE").await;

    // The released command ends the same mode.
    ha(third, &["crm-command", "node-maintenance", "disable", "hp1"]).await;
    assert!(pvecm(first, "maintenance disable hp1").await.starts_with("node 'hp1' is not in maintenance\n"));
    lab.settled(&lab.all()).await;
    assert_eq!((node_of(&lab, "100").await.name(), &*status(first, "102").await), ("hp1", "running"));
    counted(first, "100", 3).await;

    let proposal: Value = serde_json::from_str(&pvecm(second, "rebalance -o json").await).unwrap();
    assert_eq!(
        (&proposal["moves"][0]["vmid"], &proposal["moves"][1]),
        (&100.into(), &Value::Null),
        "{proposal}"
    );
    assert!(proposal["imbalance_after"].as_f64() < proposal["imbalance_before"].as_f64(), "{proposal}");
    assert_eq!(proposal["moves"][0]["nodes"].as_array().map(Vec::len), Some(3), "{proposal}");
    assert!(pvecm(second, "rebalance --explain").await.contains("\n  hp1: "));
    assert!(pvecm(second, "rebalance --apply").await.ends_with("1 of 1 guest(s) migrated\n"));
    assert_ne!(node_of(&lab, "100").await.name(), "hp1");
    assert!(pvecm(second, "rebalance").await.contains("no migration"));

    // Without --strict, the released command succeeds, and names the guest that stays.
    let said = run(second, "ha-manager", &strict[..4]).await;
    assert!(
        said.ok && said.err.contains("guest 102 stays") && said.err.contains("storage 'own'"),
        "{said:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn ha_guests_with_local_disks_and_ignored_resources_leave_and_return() {
    if !has_qemu() || !containers::has_lxc() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let [first, second] = [1, 2].map(|number| lab.node(number));
    create(first, "100", &["--startup", "down=1"]).await;
    create(first, "101", &["--startup", "down=1"]).await;
    containers::create(first, "200", &[]).await;
    for line in ["add 100 --replica none", "add 101 --state ignored --replica none", "add 200"] {
        ha(first, &line.split(' ').collect::<Vec<_>>()).await;
    }
    done(first, &["start", "101"]).await;
    assert!(ha(first, &["config"]).await.contains("state ignored"));
    let all_count_on = async |node: &Node| {
        for vmid in ["100", "101"] {
            status_is(node, vmid, "running").await;
            counted(node, vmid, 2).await;
        }
        containers::status_is(node, "200", "running").await;
        containers::counted(node, "200", 2).await;
    };
    let has_disks = |node: &Node| ["100", "101", "200"].map(|vmid| containers::image(node, vmid).exists());
    let disks_are_on = async |node: &Node, other: &Node| {
        wait::until("the source's copies are deleted", async || {
            let found = (has_disks(node), has_disks(other));
            (found == ([true; 3], [false; 3])).then_some(()).ok_or(format!("{found:?}"))
        })
        .await;
    };
    all_count_on(first).await;

    pvecm(second, "maintenance enable hp1").await;
    all_count_on(second).await;
    disks_are_on(second, first).await;
    pvecm(second, "maintenance disable hp1").await;
    all_count_on(first).await;
    disks_are_on(first, second).await;

    let said = run(first, "qm", &["migrate", "100", "hp2", "--targetstorage", "other"]).await;
    assert!(!said.ok && said.err.contains("omit the target storage"), "{said:?}");

    // Offline migrations. A stopped guest stays stopped.
    ha(first, &["set", "200", "--state", "stopped"]).await;
    containers::status_is(first, "200", "stopped").await;
    assert_eq!(containers::lives(first, "200"), 3);
    ha(first, &["relocate", "100", "hp2"]).await;
    wait::until("the container has stopped for HA", async || {
        let status = ha(first, &["status"]).await;
        if status.contains("ct:200 (hp1, stopped)") { Ok(()) } else { Err(status) }
    })
    .await;
    ha(first, &["migrate", "200", "hp2"]).await;
    wait::until("both have moved", async || {
        let status = ha(first, &["status"]).await;
        let have_moved = status.contains("vm:100 (hp2, started)") && status.contains("ct:200 (hp2, stopped)");
        if have_moved { Ok(()) } else { Err(status) }
    })
    .await;
    status_is(second, "100", "running").await;
    assert_eq!(containers::lives(second, "200"), 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; make test-long"]
async fn long_ha_guests_and_containers_leave_return_and_are_rebalanced() {
    if !has_qemu() || !containers::has_lxc() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let [first, second] = [1, 2].map(|number| lab.node(number));
    for vmid in ["100", "101"] {
        qm_line(first, &format!("create {vmid} --memory 16 --vga none --kvm 0 --startup down=1")).await;
    }
    qm_line(first, "create 102 --memory 16 --vga none --kvm 0 --startup down=1").await;
    // Only this node has the image.
    let images = first.root().as_path().join("var/lib/vz/template/iso");
    std::fs::create_dir_all(&images).unwrap();
    std::fs::write(images.join("own.iso"), [0; 4096]).unwrap();
    qm_line(first, "set 102 --ide2 local:iso/own.iso,media=cdrom").await;
    containers::create(first, "200", &[]).await;
    containers::pct(first, &["start", "200"]).await;
    for vmid in ["100", "101", "102"] {
        ha(first, &["add", vmid]).await;
    }
    for vmid in ["100", "101", "102"] {
        status_is(first, vmid, "running").await;
    }

    let said = pvecm(second, "maintenance enable hp1 --unplaced shutdown").await;
    for expected in ["100: moved to hp", "101: moved to hp", "102: shut down", "200: moved to hp"] {
        assert!(said.contains(expected), "{said}");
    }
    containers::counted(node_of(&lab, "200").await, "200", 3).await;
    pvecm(second, "maintenance disable hp1").await;
    for vmid in ["100", "101", "102", "200"] {
        assert_eq!(node_of(&lab, vmid).await.name(), "hp1", "{vmid}");
    }
    assert_eq!(status(first, "102").await, "running");
    containers::counted(first, "200", 3).await;

    cli::put(
        first,
        "datacenter.cfg",
        "crs: ha=static,ha-auto-rebalance=1,ha-auto-rebalance-hold-duration=0\n",
    )
    .await;
    // It waits a minute after the last move, which is all the patience that `shows` has.
    wait::within("a rebalancing", Duration::from_secs(180), async || {
        let status = pvecm(second, "maintenance status").await;
        status.contains("rebalancing (started automatically").then_some(()).ok_or(status)
    })
    .await;
    shows(second, ": moved to hp").await;
    assert_eq!(node_of(&lab, "200").await.name(), "hp1");
}
