//! Explanations, the failover capacity and evacuations on three nodes with 100 MiB for guests each.

use std::fs;

use cluster_tests::{Lab, cli, metrics::Page, wait};
use guest_tests::{done, ha, has_qemu, qm_line, refused, run_refused, status, status_is};
use playground::Node;
use serde_json::{Value, json};

/// The exit code and the JSON of `pvecm`.
async fn json_of(node: &Node, line: &str) -> (Option<i32>, Value) {
    let said = cli::pvecm(node, &line.split(' ').chain(["-o", "json"]).collect::<Vec<_>>()).await;
    (said.code, serde_json::from_str(&said.out).unwrap_or_else(|_| panic!("{line}: {said:?}")))
}

/// Each node's first objection, or else its outcome, in the order of the names.
async fn verdicts(node: &Node, line: &str) -> Vec<String> {
    let (_, explanation) = json_of(node, line).await;
    let mut nodes = explanation["nodes"].as_array().expect("a list").clone();
    nodes.sort_by_key(|verdict| verdict["node"].to_string());
    let word = |it: &Value| {
        it["objections"][0]["code"].as_str().or(it["outcome"].as_str()).expect("a string").to_owned()
    };
    nodes.iter().map(word).collect()
}

/// The nodes of the guests, in the order of the VMIDs.
async fn owners(node: &Node) -> Vec<String> {
    let (_, guests) = json_of(node, "guests").await;
    guests
        .as_array()
        .expect("a list")
        .iter()
        .map(|guest| guest["node"].as_str().expect("a string").to_owned())
        .collect()
}

async fn small_cluster() -> Lab {
    let lab = Lab::cluster(3).await;
    for node in lab.all() {
        let settings = fs::read_to_string(node.root().node_toml()).expect("node.toml");
        fs::write(node.root().node_toml(), format!("guest_memory_mib = 100\n{settings}")).expect("node.toml");
        node.kill(Some("guestd")).await.expect("it runs");
    }
    for node in lab.all() {
        wait::until("all nodes report their capacity", async || {
            let said = cli::pvecm(node, &["capacity"]).await;
            if said.out.matches("100 MiB").count() == 6 { Ok(()) } else { Err(format!("{said:?}")) }
        })
        .await;
    }
    lab
}

#[tokio::test(flavor = "multi_thread")]
async fn plans_respect_memory_and_say_which_guest_fits_nowhere() {
    if !has_qemu() {
        return;
    }
    let lab = small_cluster().await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    for (node, guest) in [
        (first, "100 --memory 64"),
        (first, "101 --memory 64 --net0 virtio,bridge=nowhere0"),
        (first, "102 --memory 16 --hostpci0 01:00"),
        (second, "200 --memory 48 --start 1"),
        (third, "300 --memory 48"),
    ] {
        qm_line(node, &format!("create {guest} --vga none")).await;
    }
    lab.settled(&lab.all()).await;
    ha(first, &["add", "vm:100"]).await;
    status_is(first, "100", "running").await;

    assert_eq!(verdicts(first, "explain 100").await, ["chosen", "memory", "possible"]);
    assert_eq!(verdicts(first, "explain vm:100 --if failure").await, ["offline", "memory", "chosen"]);
    assert_eq!(verdicts(first, "explain 101 --if drain").await, ["maintenance", "bridge", "bridge"]);
    assert_eq!(json_of(first, "explain 102 --if drain").await.0, Some(2));
    run_refused(first, "pvecm", &["explain", "999"], "GUEST_UNKNOWN").await;
    run_refused(first, "pvecm", &["capacity", "hp9"], "NODE_UNKNOWN").await;
    let said = cli::done(first, &["capacity"]).await;
    assert!(
        said.contains("If hp1 fails:\n  vm:100 (64 MiB) is recovered on hp3: it is the only node where"),
        "{said}"
    );

    // Guest 300 would take the only place of guest 100.
    cli::put(third, "datacenter.cfg", "placement: require-failover-capacity=1\n").await;
    let (code, check) = json_of(third, "capacity --start 300").await;
    assert_eq!((code, &check["required"]), (Some(2), &json!(true)), "{check}");
    let why = refused(third, &["start", "300"], "FAILOVER_CAPACITY_REQUIRED").await;
    assert!(why.contains("if node 'hp1' then failed, HA guest 100 would fit on no other node"), "{why}");
    run_refused(third, "ha-manager", &["add", "vm:300"], "FAILOVER_CAPACITY_REQUIRED").await;
    assert_eq!(
        (status(third, "300").await.as_str(), json_of(third, "capacity").await.0),
        ("stopped", Some(0))
    );
    qm_line(third, "set 300 --memory 32 --hotplug memory").await;
    qm_line(third, "start 300").await;
    let said = guest_tests::qm(third, &["set", "300", "--memory", "544"]).await;
    assert!(said.ok && said.err.contains("requires failover capacity: if node 'hp1'"), "{said:?}");
    qm_line(third, "set 300 --revert memory").await;
    qm_line(third, "stop 300").await;

    cli::put(third, "datacenter.cfg", "").await;
    qm_line(third, "set 300 --memory 48").await;
    qm_line(third, "start 300").await;
    lab.settled(&lab.all()).await;
    let (code, capacity) = json_of(first, "capacity").await;
    let unplaced = &capacity["nodes"][0]["unplaced"][0];
    assert_eq!((code, &unplaced["guest"]["vmid"]), (Some(2), &json!(100)), "{capacity}");
    assert!(
        unplaced["reason"].to_string().contains("hp3: it has 52 MiB of free memory, and 64"),
        "{unplaced}"
    );
    let doctor = cli::pvecm(first, &["doctor"]).await;
    assert!(doctor.code == Some(2) && doctor.out.contains("FAILOVER_CAPACITY_LOW"), "{doctor:?}");
    wait::until("the metrics show it", async || {
        let page = Page::of(second).await.expect("the metrics");
        let seen =
            (page.sum(&["ha_failover_capacity_sufficient"]), page.sum(&["ha_failover_unplaced_guests"]));
        if seen == (0.0, 1.0) { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;

    // Lack of memory stops the whole evacuation; a passed-through device does not.
    let dry = cli::pvecm(first, &["evacuate", "hp1", "--dry-run"]).await;
    assert!(dry.out.contains("100: would stay") && dry.out.contains("101: would migrate to hp"), "{dry:?}");
    assert!(dry.code == Some(255) && dry.err.contains("--partial"), "{dry:?}");
    let why = run_refused(first, "pvecm", &["evacuate", "hp1"], "GUESTS_LEFT").await;
    assert!(
        why.contains("100: it fits on no other node: hp2: it has 52 MiB") && !why.contains("102"),
        "{why}"
    );
    let why = run_refused(first, "pvecm", &["evacuate", "hp1", "--strict"], "GUESTS_LEFT").await;
    assert!(why.contains("102: it fits on no other node") && why.contains("hostpci0"), "{why}");
    assert_eq!(owners(first).await, ["hp1", "hp1", "hp1", "hp2", "hp3"]);
    let said = cli::pvecm(first, &["evacuate", "hp1", "--partial"]).await;
    assert!(said.out.contains("1 guest(s) migrated, 2 remaining"), "{said:?}");

    // A rejected guest falls back only to nodes that have room: to hp1 if it is stopped, but not if it runs.
    qm_line(second, "create 201 --memory 48").await;
    for vmid in ["200", "201"] {
        qm_line(second, &format!("set {vmid} --lock backup")).await;
    }
    let said = cli::pvecm(second, &["evacuate", "hp2"]).await;
    let attempts = ["200", "201"].map(|vmid| said.out.matches(&format!("{vmid}: migrating to")).count());
    assert!(attempts == [1, 2] && said.out.contains("200: migrating to hp3"), "{said:?}");

    done(third, &["stop", "300"]).await;
    lab.settled(&lab.all()).await;
    let said = cli::pvecm(first, &["evacuate", "hp1"]).await;
    assert!(said.out.contains("100: migrated to hp3") && said.err.contains("hostpci0"), "{said:?}");
    status_is(third, "100", "running").await;
}
