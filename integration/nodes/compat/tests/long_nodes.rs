//! Renaming, moving and reinstalling a node beside members of 709f926: each works, or is rejected with a remedy.

use std::fs;

use cluster_tests::{
    Lab, cli,
    findings::{clears, is_listed},
    wait,
};
use compat_tests::release::{Release, current_programs};
use playground::{Node, Setup};
use quorate_proto::{
    gateway::v1::{GetClusterRequest, cluster_service_client::ClusterServiceClient},
    membership::v1::{LeaveRequest, membership_service_client::MembershipServiceClient},
};

async fn all_have(lab: &Lab, text: &str) {
    lab.settled(&lab.all()).await;
    for node in lab.all() {
        wait::until(&format!("'{text}' on {}", node.name()), async || {
            let conf = fs::read_to_string(node.root().corosync_conf()).unwrap_or_default();
            if conf.contains(text) { Ok(()) } else { Err(conf) }
        })
        .await;
    }
}

async fn add_by_force(node: &Node, member: &Node) -> playground::shell::Said {
    let token = cli::token(member).await;
    cli::pvecm(node, &["add", &member.address().to_string(), "--token", &token, "--force"]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of 709f926"]
async fn an_upgraded_node_is_reinstalled_renamed_and_moved_beside_an_old_member() {
    let (old, new) = (Release::first().programs(), current_programs());
    let lab = Lab::stopped(&Setup { nodes: 3, ..Setup::default() }, &old).await;
    let (first, second, third) =
        (lab.node(1), &lab.node(2).with_bin_dir(&new), &lab.node(3).with_bin_dir(&new));
    for node in [first, second, third] {
        node.start().await.expect("the daemons start");
    }
    cli::done(first, &["create", "lab"]).await;
    for node in [second, third] {
        lab.join(node).await;
    }
    lab.settled(&lab.all()).await;

    third.kill(None).await.expect("the node runs");
    fs::remove_dir_all(third.root().as_path()).expect("the node is off");
    third.start().await.expect("the daemons start");
    lab.settled(&[first, second]).await;
    let by_password = ["add", &first.address().to_string(), "--fingerprint", &ca_of(first).await];
    let said = cli::pipe(third, "secret\n", &by_password).await;
    assert!(said.err.contains("NODE_OUTDATED") && said.err.contains("--use_ssh"), "{said:?}");
    let said = add_by_force(third, first).await;
    assert!(said.err.contains("join through a member that runs this release"), "{said:?}");
    let said = add_by_force(third, second).await;
    assert_eq!(said.code, Some(0), "{said:?}");
    lab.settled(&lab.all()).await;

    cli::done(third, &["rename", "big3"]).await;
    all_have(&lab, "name: big3").await;
    let address = third.address_in(1).to_string();
    cli::done(third, &["readdress", &address]).await;
    all_have(&lab, &address).await;
    cli::done(first, &["--at", "big3", "cfg", "status"]).await;

    // The old member's gateway responds, but no member is quorate.
    second.kill(None).await.expect("the node runs");
    lab.settled(&[first, third]).await;
    let leave = MembershipServiceClient::new(first.gateway()).leave(LeaveRequest {}).await;
    leave.expect("membershipd responds");
    wait::votes_until(third, "the loss of quorum", |votes| !votes.quorate).await;
    let said = cli::pvecm(third, &["readdress", &third.address().to_string()]).await;
    assert!(said.err.contains("NODE_OUTDATED") && said.err.contains("nothing was changed"), "{said:?}");
}

/// The fingerprint of the cluster's CA.
async fn ca_of(member: &Node) -> String {
    let cluster = ClusterServiceClient::new(member.gateway()).get_cluster(GetClusterRequest {}).await;
    cluster.expect("the gateway responds").into_inner().ca_fingerprint
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of an earlier release"]
async fn an_old_member_is_a_finding_until_it_is_upgraded() {
    let old = Release::all().into_iter().find(|release| !release.is_first()).expect("a second release");
    let lab = Lab::stopped(&Setup { nodes: 2, ..Setup::default() }, &old.programs()).await;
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
