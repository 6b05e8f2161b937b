//! `pvecm readdress`.

use std::fs;

use cluster_tests::{Lab, cli, networks, wait};
use playground::{Node, shell};
use quorate_daemon::gateway_listen;

use super::{Fault, agreed, follow_guide, interrupt, reaches, refused, repeat, stays_out};

const SUBNET: &str = "192.168.30";

/// A cluster whose nodes have a network namespace each, in which their addresses can really go away.
async fn cluster(names: &[&str]) -> Option<Lab> {
    if !networks::possible() {
        return None;
    }
    let lab = Lab::in_networks(names, &[SUBNET]).await;
    lab.form().await;
    Some(lab)
}

/// Gives the host another address in place of its own.
async fn move_host(node: &Node, address: &str) {
    let script = format!("ip -4 address flush dev eth0 && ip address add {address}/24 dev eth0");
    let said = shell::run_program(node, "sh", &["-c", &script], "").await;
    assert_eq!(said.code, Some(0), "{said:?}");
}

async fn loses_quorum(node: &Node) {
    wait::votes_until(node, "the loss of quorum", |status| !status.quorate).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_nodes_has_moved_and_rebooted_and_then_both_move() {
    let Some(lab) = cluster(&["hp1", "hp2"]).await else { return };
    let (first, second) = (lab.node(1), lab.node(2));
    second.kill(None).await.unwrap();
    // Like an upgraded node, it does not serve a new address by itself, so hp1 cannot reach it after both have moved.
    fs::remove_file(gateway_listen::marker(second.root())).unwrap();
    move_host(second, &format!("{SUBNET}.12")).await;
    second.start().await.unwrap();
    loses_quorum(first).await;
    refused(second, &["readdress", &format!("{SUBNET}.13")], "ADDRESS_NOT_LOCAL").await;
    refused(second, &["readdress", &format!("{SUBNET}.1")], "INVALID_PARAMETERS").await;

    follow_guide(&lab, "an-address-has-changed").await;

    assert!(agreed(&lab, &lab.all()).await.contains(&format!("{SUBNET}.12")));
    reaches(first, "hp2").await;

    move_host(first, "10.9.9.1").await;
    move_host(second, "10.9.9.2").await;
    let both = ["readdress", "hp1=10.9.9.1", "hp2=10.9.9.2"];
    for node in lab.all() {
        loses_quorum(node).await;
    }
    let said = refused(first, &both, "NODE_UNREACHABLE").await;
    assert!(said.contains(&format!("run 'pvecm {}' there", both.join(" "))), "{said}");
    cli::done(second, &both).await;

    assert!(!agreed(&lab, &lab.all()).await.contains(SUBNET));
    reaches(first, "hp2").await;
    reaches(second, "hp1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_not_yet_noticed_its_move_reaches_the_majority() {
    let Some(lab) = cluster(&["hp1", "hp2", "hp3"]).await else { return };
    let address = format!("{SUBNET}.12");
    move_host(lab.node(2), &address).await;

    cli::done(lab.node(2), &["readdress", &address]).await;

    assert!(agreed(&lab, &lab.all()).await.contains(&address));
    reaches(lab.node(1), "hp2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_moves_in_a_healthy_cluster_and_a_removed_node_cannot_move_back_in() {
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    third.kill(None).await.unwrap();
    lab.settled(&[first, second]).await;
    cli::done(first, &["delnode", "hp3"]).await;
    let address = second.address_in(1).to_string();
    let before = agreed(&lab, &[first, second]).await;
    assert!(
        cli::done(second, &["readdress", &address, "--dry-run"])
            .await
            .contains("restarting this node's gateway")
    );
    assert_eq!(agreed(&lab, &[first, second]).await, before);

    let fault = Fault { victim: second, daemon: Some("clusterd") };
    interrupt(second, &["readdress", &address], "step: waiting for the ring", fault).await;

    assert!(agreed(&lab, &[first, second]).await.contains(&address));
    let settings = fs::read_to_string(second.root().node_toml()).unwrap();
    assert!(settings.contains(&format!("metrics_listen = \"{address}:9100\"")), "{settings}");
    assert_eq!(cli::done(first, &["cfg", "get", "nodes/hp2/gateway"]).await, format!("{address}:8006\n"));
    reaches(first, "hp2").await;

    third.start().await.unwrap();
    refused(third, &["readdress", &third.address_in(1).to_string()], "NODE_REMOVED").await;
    stays_out(&lab, third, &[first, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_offline_during_a_change_of_addresses_returns() {
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    let at = |node: &Node, network| format!("{}={}", node.name(), node.address_in(network));
    let (one, all) = (at(second, 1), [first, second, third].map(|node| at(node, 2)));
    // After the first change hp3 reaches only hp1, and after the second nobody.
    for command in [&["readdress", &one][..], &["link", "set", "0", &all[0], &all[1], &all[2]]] {
        third.kill(None).await.unwrap();
        lab.settled(&[first, second]).await;
        cli::done(second, command).await;
        let changed = agreed(&lab, &[first, second]).await;

        third.start().await.unwrap();

        assert_eq!(agreed(&lab, &lab.all()).await, changed);
        reaches(third, "hp2").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_offline_during_a_join_returns() {
    let setup = playground::Setup { nodes: 4, ..playground::Setup::default() };
    let lab = Lab::stopped(&setup, &playground::bin_dir().unwrap()).await;
    let [first, second, third, fourth] = [1, 2, 3, 4].map(|number| lab.node(number));
    tokio::try_join!(first.start(), second.start(), third.start(), fourth.start()).unwrap();
    cli::done(first, &["create", "lab"]).await;
    lab.join(second).await;
    lab.join(third).await;
    lab.settled(&[first, second, third]).await;
    third.kill(None).await.unwrap();
    lab.settled(&[first, second]).await;
    lab.join(fourth).await;
    let changed = agreed(&lab, &[first, second, fourth]).await;

    third.start().await.unwrap();

    assert_eq!(agreed(&lab, &lab.all()).await, changed);
}

/// Moves hp2 again and again, with one fault each time. Of two nodes neither is quorate meanwhile; of three the others are.
async fn survives_every_fault(names: &[&str]) {
    let Some(lab) = cluster(names).await else { return };
    let (first, second) = (lab.node(1), lab.node(2));
    let victims = [(second, None), (second, Some("clusterd")), (first, None), (first, Some("clusterd"))];
    let steps = ["step: writing", "step: waiting", "step: restarting"];
    for (host, (step, (victim, daemon))) in
        (20..).zip(steps.iter().flat_map(|step| victims.map(|it| (step, it))))
    {
        let address = format!("{SUBNET}.{host}");
        move_host(second, &address).await;
        loses_quorum(second).await;
        interrupt(second, &["readdress", &address], step, Fault { victim, daemon }).await;
        repeat(second, &["readdress", &address]).await;
        assert!(agreed(&lab, &lab.all()).await.contains(&address));
        reaches(first, "hp2").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes several minutes"]
async fn long_a_move_without_quorum_survives_a_fault_at_every_step() {
    survives_every_fault(&["hp1", "hp2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes several minutes"]
async fn long_a_move_beside_a_quorate_majority_survives_a_fault_at_every_step() {
    survives_every_fault(&["hp1", "hp2", "hp3"]).await;
}
