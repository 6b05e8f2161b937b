//! Two nodes on one side, one on the other: the two go on writing, the one does not; when they meet again all replicas
//! are equal, and what the one had written alone, if anything, is kept as a conflict copy.
//!
//! Needs root and nftables; says so and passes where they are missing.

use cluster_tests::{Lab, PATIENCE, cli, replicas, wait, writer};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use playground::{Error, Groups, Node};
use quorate_proto::config::v1::{
    PutRequest, WatchRequest, change::Kind, config_service_client::ConfigServiceClient,
    get_status_response::State,
};

/// Splits hp1 and hp2 from hp3, and waits until both sides know. False if that is not possible here.
async fn split(lab: &Lab) -> bool {
    let groups: Groups = "hp1,hp2/hp3".parse().expect("a partition");
    match lab.playground().partition(&groups) {
        Ok(()) => {}
        Err(error @ (Error::NeedsRoot(_) | Error::Program { .. })) => {
            test_support::skip::not_tested(error);
            return false;
        }
        Err(error) => panic!("no partition: {error}"),
    }
    wait::quorate_with(&[lab.node(1), lab.node(2)], &[1, 2]).await;
    wait::votes_until(lab.node(3), "hp3 is not quorate", |status| !status.quorate && status.ring_present)
        .await;
    true
}

/// How many entries a node keeps aside.
async fn copies(node: &Node) -> u64 {
    wait::until("an answer of configd", async || replicas::status(node).await).await.conflict_copies
}

fn possible() -> bool {
    if !geteuid().is_root() {
        test_support::skip::not_tested("a partition in loopback mode needs root (it uses nftables)");
    }
    geteuid().is_root()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_majority_writes_the_minority_reads_and_both_are_equal_afterwards() {
    if !possible() {
        return;
    }
    let lab = Lab::cluster_apart(3).await;
    let (first, second, minority) = (lab.node(1), lab.node(2), lab.node(3));
    cli::put(first, "common", "known to all\n").await;
    lab.settled(&lab.all()).await;
    if !split(&lab).await {
        return;
    }

    cli::put(second, "majority", "two of three\n").await;
    replicas::is(minority, State::ReadOnly).await;
    let refused = cli::pipe(minority, "one of three\n", &["cfg", "put", "minority"]).await;
    assert!(refused.err.starts_with("error[NOT_QUORATE]"), "{refused:?}");
    assert_eq!(cli::done(minority, &["cfg", "get", "common"]).await, "known to all\n");
    assert!(cli::pvecm(minority, &["cfg", "get", "majority"]).await.err.contains("NOT_FOUND"));

    lab.playground().heal().expect("the partition ends");
    lab.settled(&lab.all()).await;
    assert_eq!(cli::done(minority, &["cfg", "get", "majority"]).await, "two of three\n");
    assert!(cli::pvecm(first, &["cfg", "get", "minority"]).await.err.contains("NOT_FOUND"));
    for node in lab.all() {
        assert_eq!(copies(node).await, 0, "{}", node.name());
    }
}

/// Splits of four nodes: two and two, then three and one.
#[tokio::test(flavor = "multi_thread")]
async fn two_and_two_of_four_only_read_and_of_three_and_one_the_three_write() {
    if !possible() {
        return;
    }
    let lab = Lab::cluster_apart(4).await;
    let blocked = async |node: &Node| {
        wait::votes_until(node, "no quorum", |votes| votes.ring_present && !votes.quorate).await;
        replicas::is(node, State::ReadOnly).await;
        let refused = cli::pipe(node, "alone\n", &["cfg", "put", "alone"]).await;
        assert!(refused.err.starts_with("error[NOT_QUORATE]"), "{refused:?}");
    };
    cli::put(lab.node(1), "common", "known to all\n").await;
    lab.settled(&lab.all()).await;

    lab.playground().partition(&"hp1,hp2/hp3,hp4".parse().expect("a partition")).expect("root may do this");
    for node in lab.all() {
        blocked(node).await;
        assert_eq!(cli::done(node, &["cfg", "get", "common"]).await, "known to all\n");
    }
    lab.playground().heal().expect("the partition ends");
    lab.settled(&lab.all()).await;

    lab.playground().partition(&"hp1,hp2,hp3/hp4".parse().expect("a partition")).expect("root may do this");
    blocked(lab.node(4)).await;
    wait::quorate_with(&[lab.node(1), lab.node(2), lab.node(3)], &[1, 2, 3]).await;
    cli::put(lab.node(2), "majority", "three of four\n").await;
    lab.playground().heal().expect("the partition ends");
    lab.settled(&lab.all()).await;
    assert_eq!(cli::done(lab.node(4), &["cfg", "get", "majority"]).await, "three of four\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_overridden_minority_wrote_is_kept_as_conflict_copies() {
    if !possible() {
        return;
    }
    let lab = Lab::cluster_apart(3).await;
    let (first, minority) = (lab.node(1), lab.node(3));
    cli::put(first, "both", "from before\n").await;
    lab.settled(&lab.all()).await;
    if !split(&lab).await {
        return;
    }

    cli::put(first, "both", "from the majority\n").await;
    for number in 0..8 {
        cli::put(first, &format!("majority/{number}"), "more than the minority has\n").await;
    }
    cli::done(minority, &["expected", "1"]).await;
    replicas::is(minority, State::Synchronised).await;
    cli::put(minority, "both", "from the minority\n").await;
    cli::put(minority, "alone", "from the minority\n").await;

    lab.playground().heal().expect("the partition ends");
    let replica = lab.settled(&lab.all()).await;
    let both = cli::done(first, &["cfg", "get", "both"]).await;
    println!("{replica}: {both}");
    // The side under the override wins. The majority keeps the directory, its eight files and "both".
    assert_eq!(both, "from the minority\n");
    let expected = [10, 10, 0];
    for (node, kept) in lab.all().into_iter().zip(expected) {
        assert_eq!(cli::done(node, &["cfg", "get", "both"]).await, both, "{}", node.name());
        assert_eq!(copies(node).await, kept, "{}", node.name());
        node.kill(Some("configd")).await.expect("configd runs");
        replicas::is(node, State::Synchronised).await;
        assert_eq!(copies(node).await, kept, "{} after a restart", node.name());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_node_wrote_that_nobody_heard_is_kept_aside_and_counted() {
    if !possible() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let (majority, minority) = ([lab.node(1), lab.node(2)], lab.node(3));
    cli::put(minority, "common", "known to all\n").await;
    let before = lab.settled(&lab.all()).await.version;

    // given: a write that only hp3 has stored, as the others' replicas stood still and were killed
    for node in majority {
        kill(Pid::from_raw(node.pid("configd").expect("it runs")), Signal::SIGSTOP).expect("it runs");
    }
    let put = PutRequest { path: "unheard".into(), content: "x".into(), ..PutRequest::default() };
    let mut config = ConfigServiceClient::new(minority.gateway());
    let mut writer = config.clone();
    let written = tokio::spawn(async move { writer.put(put).await });
    wait::until("the write at hp3", async || match replicas::status(minority).await? {
        status if status.version > before => Ok(()),
        status => Err(format!("version {}", status.version)),
    })
    .await;
    if !split(&lab).await {
        return;
    }
    // A partition on loopback leaves the gateways connected. These hang without configd, which rules out nothing.
    let rejected = cli::pvecm(minority, &["expected", "1"]).await;
    assert!(rejected.err.starts_with("error[NODE_ANSWERS]"), "{rejected:?}");
    for node in majority {
        // Its supervisor may be ahead of us.
        let _ = node.kill(Some("configd")).await;
    }
    for node in majority {
        replicas::is(node, State::Synchronised).await;
    }
    cli::put(majority[0], "majority", "two of three\n").await;

    // then: nobody sees it, until hp3 starts from its disk
    assert!(!writer::paths(minority).await.contains("unheard"));
    minority.kill(Some("configd")).await.expect("configd runs");
    assert!(written.await.expect("no panic").is_err());
    replicas::is(minority, State::ReadOnly).await;
    let watch = async || config.watch(WatchRequest::default()).await;
    let mut changes = wait::until("a watch at hp3", watch).await.into_inner();
    assert!(writer::paths(minority).await.contains("unheard"));

    // when
    lab.playground().heal().expect("the partition ends");
    lab.settled(&lab.all()).await;

    // then: it goes aside, and who saw it is told
    let reloaded = async {
        while let Some(answer) = changes.message().await.expect("the watch goes on") {
            if answer.changes.iter().any(|change| change.kind() == Kind::Reloaded) {
                return;
            }
        }
        panic!("the watch has ended");
    };
    tokio::time::timeout(PATIENCE, reloaded).await.expect("the watcher is told to read again");
    for (node, kept) in lab.all().into_iter().zip([0, 0, 1]) {
        let listed = cli::done(node, &["cfg", "ls", "--linearizable"]).await;
        assert!(listed.contains("majority") && !listed.contains("unheard"), "{}: {listed}", node.name());
        assert_eq!(copies(node).await, kept, "{}", node.name());
    }
}
