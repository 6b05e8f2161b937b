//! Changes of the membership while a node is offline never cost the others their quorum.

use cluster_tests::{Lab, cli, wait};
use playground::Node;

/// Adds options to the section `quorum`, and waits until the members have confirmed them.
async fn set_options(members: &[&Node], options: &[(&str, &str)]) {
    let text = cli::done(members[0], &["cfg", "get", "corosync.conf"]).await;
    let mut tree = corosync_conf::Tree::parse(&text).expect("it is valid");
    for (key, value) in options {
        tree.set(&format!("quorum.{key}"), value).expect("it is a number");
    }
    let version = tree.bump_version().expect("it has a version");
    cli::put(members[0], "corosync.conf", &tree.print()).await;
    for node in members {
        wait::until("the ring works with it", async || {
            let log = std::fs::read_to_string(node.log("configd")).unwrap_or_default();
            log.contains(&format!("works with the new corosync.conf config_version={version}"))
                .then_some(())
                .ok_or(log)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_separation_nor_a_join_takes_the_quorum_of_two_nodes() {
    let lab = Lab::nodes(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    cli::done(first, &["create", "lab"]).await;
    lab.join(second).await;
    lab.settled(&[first, second]).await;
    cli::put(first, "nodes/hp1/qemu-server/100.conf", "memory: 16\n").await;
    cli::put(second, "ha/resources.cfg", "vm: 100\n\tstate stopped\n").await;
    let said = cli::pvecm(second, &["separate", "--yes"]).await;
    assert!(said.err.contains("QUORUM_WOULD_BE_LOST"), "{said:?}");

    set_options(&[first, second], &[("two_node", "1")]).await;
    lab.settled(&[first, second]).await;
    second.kill(None).await.expect("it runs");
    lab.settled(&[first]).await;
    let (address, token) = (first.address().to_string(), cli::token(first).await);
    let said = cli::pvecm(third, &["add", &address, "--token", &token]).await;
    assert!(said.err.contains("would lose quorum"), "{said:?}");
    cli::put(first, "after", "still writable\n").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_keeps_the_expected_votes_that_last_man_standing_has_lowered() {
    let lab = Lab::cluster(5).await;
    let all = lab.all();
    set_options(&all, &[("last_man_standing", "1"), ("last_man_standing_window", "1000")]).await;
    for left in [4_u32, 3, 2] {
        all[left as usize].kill(None).await.expect("it runs");
        wait::votes_until(all[0], "fewer votes are expected", |status| status.expected_votes == left).await;
        lab.settled(&all[..left as usize]).await;
    }
    cli::done(all[0], &["delnode", "hp5"]).await;
    let status = wait::votes_until(all[0], "hp5 is gone", |status| status.nodes.len() == 4).await;
    assert_eq!((status.quorate, status.expected_votes), (true, 2));
    cli::put(all[0], "after", "still writable\n").await;
}
