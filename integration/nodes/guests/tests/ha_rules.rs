//! Affinity rules and `shutdown_policy=migrate`, with real QEMU on three nodes.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{done, ha, has_qemu, run, run_ok, run_refused, status_is};
use playground::Node;
use serde_json::{Value, json};

const RULES: &str = "node-affinity: only-there\n\tresources vm:100\n\tnodes hp2\n\tstrict 1\n\n\
                     resource-affinity: apart\n\tresources vm:100,vm:101\n\taffinity negative\n";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Waits until VMs 100 and 101 run on these nodes.
async fn run_on(lab: &Lab, nodes: [usize; 2]) {
    let expected =
        format!("service vm:100 (hp{}, started)\nservice vm:101 (hp{}, started)\n", nodes[0], nodes[1]);
    wait::until("the VMs are placed", async || {
        let said = run(lab.node(nodes[0]), "ha-manager", &["status"]).await;
        if said.out.ends_with(&expected) { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
    for (vmid, node) in ["100", "101"].into_iter().zip(nodes) {
        status_is(lab.node(node), vmid, "running").await;
    }
    lab.settled(&lab.all()).await;
}

/// The reply of the REST API about a guest's possible migrations.
async fn precheck(node: &Node, guest: &str) -> Value {
    let line = format!("get /nodes/{guest}/migrate --output-format json");
    serde_json::from_str(&run_ok(node, "pvesh", &words(&line)).await).expect("JSON")
}

async fn rejected(node: &Node, line: &str, reason: &str, cause: &str) {
    let error = run_refused(node, "ha-manager", &words(line), reason).await;
    assert!(error.contains(cause), "{line}: {error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_follow_their_rules_and_leave_a_node_that_shuts_down() {
    if !has_qemu() {
        return;
    }
    // A node that stops takes that for a power-off of its host.
    let programs = tempfile::tempdir().expect("a directory");
    let systemctl = programs.path().join("systemctl");
    fs::write(&systemctl, "#!/bin/sh\n[ \"$1\" = list-jobs ] && echo '1 poweroff.target start waiting'\n")
        .expect("a new file");
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).expect("our file");
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").expect("a PATH"));
    let lab = Lab::nodes_with(3, BTreeMap::from([("PATH".to_owned(), path)])).await;
    lab.form().await;
    let node = lab.node(1);
    for vmid in ["100", "101"] {
        done(node, &words(&format!("create {vmid} --memory 16 --vga none --kvm 0 --startup down=1"))).await;
    }

    cli::put(node, "ha/rules.cfg", RULES).await;
    cli::put(node, "ha/resources.cfg", "vm: 100\n\tstate started\n\nvm: 101\n\tstate started\n").await;
    run_on(&lab, [2, 1]).await;
    let log = fs::read_to_string(node.log("had")).expect("had has a log");
    assert!(!log.contains("Start(Sid { vmid: 100"), "100 never started on hp1: {log}");

    wait::until("the reason for the move", async || {
        let log = cli::done(node, &["log"]).await;
        let line = log.lines().find(|line| line.contains("guest 100 goes to 'hp2'"));
        if line.is_some_and(|line| line.contains("hp3: ") && line.contains("only-there")) {
            Ok(())
        } else {
            Err(log)
        }
    })
    .await;
    let check = precheck(node, "hp1/qemu/101").await;
    let blocking = json!([{ "sid": "vm:100", "cause": "resource-affinity" }]);
    assert_eq!(check["not_allowed_nodes"]["hp2"]["blocking-ha-resources"], blocking, "{check}");
    assert_eq!(check["allowed_nodes"], json!(["hp3"]));

    rejected(node, "migrate vm:101 hp2", "HA_MOVE_REJECTED", "apart").await;
    rejected(node, "relocate vm:100 hp3", "HA_MOVE_REJECTED", "only-there").await;
    let together = "rules add resource-affinity together --resources 100,101 --affinity positive";
    rejected(node, together, "HA_RULE_CONFLICT", "apart").await;
    rejected(node, "rules add node-affinity x --resources 101 --nodes hp9", "NODE_UNKNOWN", "hp9").await;
    rejected(node, "rules add node-affinity x --resources 102 --nodes hp1", "HA_RESOURCE_UNKNOWN", "102")
        .await;
    rejected(node, "rules set node-affinity x --strict 1", "HA_RULE_UNKNOWN", "'x'").await;

    // A new rule moves a running guest, and a manual migration takes the partner along.
    ha(node, &words("rules remove apart")).await;
    ha(node, &words(together)).await;
    run_on(&lab, [2, 2]).await;
    let check = precheck(node, "hp2/qemu/100").await;
    assert_eq!(
        check["not_allowed_nodes"]["hp3"]["blocking-ha-resources"][0]["cause"], "node-affinity",
        "{check}"
    );
    assert_eq!(check["dependent-ha-resources"], json!(["vm:101"]));
    ha(node, &words("rules set node-affinity only-there --disable 1")).await;
    let said = run(node, "ha-manager", &words("migrate vm:100 hp3")).await;
    assert!(said.ok && said.err.contains("also moves vm:101"), "{said:?}");
    run_on(&lab, [3, 3]).await;

    // The guests migrate before their node goes down, and return with it.
    cli::put(node, "datacenter.cfg", "ha: shutdown_policy=migrate\n").await;
    lab.settled(&lab.all()).await;
    lab.node(3).stop().await.expect("the node runs");
    let log = fs::read_to_string(lab.node(3).log("had")).expect("had has a log");
    assert!(log.contains("Migrate(") && !log.contains("Stop("), "{log}");
    lab.settled(&[node, lab.node(2)]).await;
    let status = ha(node, &["status"]).await;
    assert!(!status.contains("(hp3, "), "{status}");
    lab.node(3).start().await.expect("the node starts");
    run_on(&lab, [3, 3]).await;

    let log = fs::read_to_string(lab.node(3).log("migrationd")).expect("migrationd has a log");
    assert!(!log.contains("interrupted migration"), "the shutdown waited for their end: {log}");

    ha(node, &words("remove vm:100")).await;
    let rules = ha(node, &words("rules config")).await;
    assert!(!rules.contains("only-there") && !rules.contains("vm:100"), "{rules}");
}
