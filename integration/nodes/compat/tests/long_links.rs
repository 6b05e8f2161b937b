//! Links in a cluster with nodes of earlier releases: changes, network trials, and the choice of the cipher.

use cluster_tests::{Lab, cli, networks};
use compat_tests::{
    nodes::{self, json, ok},
    release::{Release, current_programs},
};
use playground::Setup;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of 709f926"]
async fn either_cli_changes_links_while_the_other_nodes_run_709f926() {
    let lab = Lab::stopped(&Setup::default(), &Release::first().programs()).await;
    nodes::start(&lab).await;
    lab.form().await;
    // Both handles address hp1, which runs the current daemons.
    let (old_cli, new_cli) = (lab.node(1), &lab.node(1).with_bin_dir(&current_programs()));
    new_cli.stop().await.expect("the daemons stop");
    new_cli.start().await.expect("the daemons start");
    lab.settled(&lab.all()).await;
    let addresses = |network| {
        let all: Vec<String> =
            lab.all().iter().map(|node| format!("{}={}", node.name(), node.address_in(network))).collect();
        all.join(" ")
    };

    let moved = json(new_cli, &format!("pvecm link set 0 {}", addresses(1))).await;
    assert_eq!(moved["steps"].as_array().map(Vec::len), Some(3), "{moved}");
    ok(old_cli, &format!("pvecm link add {}", addresses(2))).await;
    for line in [
        "pvecm link list",
        "pvecm link remove 1 --dry-run",
        "pvecm qdevice setup 127.0.0.1 --insecure --force --dry-run",
    ] {
        assert_eq!(json(new_cli, line).await, json(old_cli, line).await, "{line}");
    }
    // hp2 has no clusterd, so hp1 runs the change.
    ok(new_cli, "pvecm link remove 1 --at hp2").await;
    let links = cli::done(lab.node(3), &["link", "list"]).await;
    assert!(links.lines().count() == 2 && links.contains(&lab.node(3).address_in(1).to_string()), "{links}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of 4a7987d"]
async fn the_cipher_follows_a_node_that_is_upgraded_and_downgraded() {
    let (old, new) = (Release { commit: "4a7987d".into() }.programs(), current_programs());
    let lab = Lab::stopped(&Setup::default(), &old).await;
    nodes::start(&lab).await;
    lab.form().await;
    let (cbc, gcm) = ("aes256-cbc", "aes256-gcm");
    for (number, programs, expected) in
        [(1, &new, [cbc, cbc]), (2, &new, [gcm, cbc]), (3, &new, [gcm, gcm]), (2, &old, [cbc, gcm])]
    {
        let node = lab.node(number).with_bin_dir(programs);
        node.stop().await.expect("the daemons stop");
        node.start().await.expect("the daemons start");
        lab.settled(&lab.all()).await;
        cli::put(&node, "fragmented", &"x".repeat(20_000)).await;

        let links = json(&lab.node(1).with_bin_dir(&new), "pvecm link status").await;
        assert_eq!([links[0]["cipher"].as_str(), links[1]["cipher"].as_str()], expected.map(Some), "{links}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of 4a7987d"]
async fn an_old_member_prevents_a_network_trial_only_with_ha_resources() {
    if !networks::possible() {
        return;
    }
    let lab = nodes::isolated(&Release { commit: "4a7987d".into() }.programs()).await;
    let node = &lab.node(1).with_bin_dir(&current_programs());
    for member in [node, lab.node(2), lab.node(3)] {
        member.start().await.expect("the daemons start");
    }
    if !networks::install_ifupdown2(node, "") {
        return;
    }
    lab.form().await;
    let rejected = async |line: &str, cause: &str| {
        let said = nodes::run(node, line, "").await;
        assert!(said.err.contains("NETWORK_NOT_READY") && said.err.contains(cause), "{said:?}");
    };
    rejected("pvenode network create vmbr1 --type bridge --all-nodes --yes", "runs an earlier release").await;
    ok(node, "pvenode network create vmbr1 --type bridge").await;
    ok(node, "pvenode network apply --yes").await;

    ok(node, "qm create 100").await;
    ok(node, "ha-manager add vm:100 --state stopped").await;
    ok(node, "pvenode network create vmbr2 --type bridge").await;
    rejected(
        "pvenode network apply --yes",
        "node 'hp2' has not changed its HA lease: it runs an earlier release",
    )
    .await;
    assert!(!ok(node, "ip link").await.contains("vmbr2"));
}
