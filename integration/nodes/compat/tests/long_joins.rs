//! Joins between 709f926, whose gateway runs them, and the current release, whose clusterd does.

use std::time::Duration;

use cluster_tests::{Lab, PATIENCE, cli, wait};
use compat_tests::release::{Release, current_programs};
use playground::{Node, Setup, shell::Said};

async fn add(node: &Node, member: &Node) -> Said {
    let token = cli::token(member).await;
    cli::pvecm(node, &["add", &member.address().to_string(), "--token", &token]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of 709f926"]
async fn joins_work_in_both_directions_and_an_interrupted_one_resumes_after_an_upgrade() {
    let (old, new) = (Release::first().programs(), current_programs());
    let lab = Lab::stopped(&Setup { nodes: 4, ..Setup::default() }, &old).await;
    let (first, second) = (lab.node(1), &lab.node(2).with_bin_dir(&new));
    let (third, fourth) = (lab.node(3), lab.node(4));
    for node in [first, second, third, fourth] {
        node.start().await.expect("the daemons start");
    }
    cli::done(first, &["create", "lab"]).await;

    for (node, member) in [(second, first), (third, second)] {
        let said = add(node, member).await;
        assert_eq!(said.code, Some(0), "{said:?}");
    }

    // The journal is written just before corosync.conf, and removed only after the ring has formed.
    let crash = async {
        while !fourth.root().corosync_conf().exists() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        fourth.kill(None).await.expect("the node runs");
    };
    let (said, crashed) = tokio::join!(add(fourth, second), tokio::time::timeout(PATIENCE, crash));
    let journal = fourth.root().state_dir("gatewayd").join("joining.json");
    assert!(crashed.is_ok() && journal.exists(), "{said:?}");

    fourth.with_bin_dir(&new).start().await.expect("the daemons start");

    wait::votes_until(first, "hp4 has its vote", |votes| votes.total_votes == 4).await;
    wait::until("the end of the join", async || if journal.exists() { Err("journal") } else { Ok(()) }).await;
    lab.settled(&lab.all()).await;
}
