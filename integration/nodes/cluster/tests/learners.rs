//! A node with an empty store catches up as a learner, while the others go on writing.

use std::time::Duration;

use cluster_tests::{
    Lab, cli,
    metrics::Page,
    replicas, wait,
    writer::{self, Writer},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_client::{ConfigStore, Transaction};
use quorate_daemon::status::reason_of;
use quorate_proto::config::v1::get_status_response::State;
use quorate_types::Reason;

/// Three nodes with 4 MB in the store; the third is stopped, and its store is deleted.
async fn with_wiped_node() -> Lab {
    let lab = Lab::cluster(3).await;
    for index in 0..8 {
        cli::put(lab.node(1), &format!("large-{index}"), &index.to_string().repeat(500_000)).await;
    }
    lab.node(3).stop().await.expect("the node stops");
    std::fs::remove_dir_all(lab.node(3).root().state_dir("configd")).expect("it has a store");
    lab.settled(&[lab.node(1), lab.node(2)]).await;
    lab
}

/// How many snapshot requests the first two nodes have served point to point.
async fn direct_requests(lab: &Lab) -> f64 {
    let mut count = 0.0;
    for node in [lab.node(1), lab.node(2)] {
        let page = wait::until("the metrics", async || Page::of(node).await).await;
        count +=
            page.sum(&["rpc_server_call_duration_seconds_count", "daemon=\"configd\"", "/FetchSnapshot"]);
    }
    count
}

fn signal_gateway(node: &Node, signal: Signal) {
    // The supervisor may be replacing a stopped gateway.
    if let Some(pid) = node.pid("gatewayd") {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_fetches_the_store_point_to_point_under_writes() {
    let lab = with_wiped_node().await;
    let mut writer = Writer::start(lab.node(1), "during");
    writer.progress(2).await;

    lab.node(3).start().await.expect("the node starts");
    replicas::is(lab.node(3), State::Synchronised).await;
    writer.progress(2).await;
    let record = writer.stop().await;

    lab.settled(&lab.all()).await;
    writer::check(lab.node(3), &record).await;
    assert!(direct_requests(&lab).await >= 15.0, "4 MB are 16 pieces");

    // What it stored ahead of the tree is found again.
    lab.node(3).stop().await.expect("the node stops");
    lab.node(3).start().await.expect("the node starts");
    lab.settled(&lab.all()).await;
    let log = cli::done(lab.node(1), &["log"]).await;
    assert!(!log.contains("corrupt"), "{log}");
    assert_eq!(cli::done(lab.node(3), &["cfg", "get", "large-7"]).await.len(), 500_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_shows_its_progress_and_uses_the_ring_while_the_gateways_hang() {
    let lab = with_wiped_node().await;
    let sources = [lab.node(1), lab.node(2)];
    sources.iter().for_each(|node| signal_gateway(node, Signal::SIGSTOP));

    lab.node(3).start().await.expect("the node starts");
    let progress = wait::until("the learner's progress", async || {
        let status = cli::pvecm(lab.node(3), &["cfg", "status"]).await.out;
        if status.contains("Catching up:      comparing with node") { Ok(status) } else { Err(status) }
    });
    // Such as the renewal of an HA lease. Other writes wait until the learner is in sync.
    let withdrawn = wait::until("a write to time out unsent", async || {
        let mut transaction = Transaction::default();
        transaction.put("withdrawn", "x", None);
        let store = ConfigStore::local(lab.node(3).root());
        match store.transact_promptly(transaction, Duration::from_millis(1)).await {
            Err(error) if reason_of(error.status()) == Some(Reason::Synchronising) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let (status, ()) = tokio::join!(progress, withdrawn);
    assert!(status.contains("this replica is catching up; the other nodes are writable"), "{status}");
    cli::put(lab.node(3), "after", "x").await;

    sources.iter().for_each(|node| signal_gateway(node, Signal::SIGCONT));
    lab.settled(&lab.all()).await;
    let log = std::fs::read_to_string(lab.node(3).log("configd")).expect("configd has a log");
    assert!(log.contains("a snapshot transfer failed"), "{log}");
    assert_eq!(ConfigStore::local(lab.node(3).root()).get("withdrawn").await.expect("a read"), None);
}
