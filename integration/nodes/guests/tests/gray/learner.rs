//! A node whose guests keep running while its replica starts empty and catches up.

use std::{fs, time::Duration};

use cluster_tests::{cli, wait};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_client::{ConfigStore, Transaction};
use tokio::time::sleep;

use super::disk::with_sync_delay;

/// Enlarges a node's HA status file, as thousands of guests would. The agent copies unknown keys into its renewals.
pub(super) async fn pad_ha_status(node: &Node, bytes: usize) {
    let (store, path) = (ConfigStore::local(node.root()), format!("nodes/{}/lrm_status", node.name()));
    let read = async || store.get(&path).await.expect("a read").expect("the agent has renewed");
    let padded = wait::until("a write between two renewals", async || {
        let file = read().await;
        let mut status: serde_json::Value = serde_json::from_slice(&file.content).expect("it is JSON");
        status["padding"] = "x".repeat(bytes).into();
        let mut transaction = Transaction::default();
        transaction.put(&path, status.to_string(), Some(file.version));
        store.transact(transaction).await.map_err(|error| error.to_string())
    })
    .await;
    wait::until("a renewal with the padding", async || {
        let file = read().await;
        let is_renewed = file.version > padded.version && file.content.len() > bytes;
        if is_renewed { Ok(()) } else { Err(format!("{} bytes", file.content.len())) }
    })
    .await;
}

/// Restarts a node's configd without its store, and keeps it a learner for `duration` by hanging its disk.
pub(super) async fn catch_up_slowly(node: &Node, sources: [&Node; 2], duration: Duration) {
    // Hung gateways delay the transfer until the disk hangs.
    let gateways = sources.map(|source| process(source, "gatewayd"));
    gateways.iter().for_each(|pid| kill(*pid, Signal::SIGSTOP).expect("it runs"));
    restart_without_store(node);
    wait::until("a learner", async || is_learner(node).await).await;

    with_sync_delay(node, Duration::from_secs(3600), async {
        // The supervisor may have replaced a stopped gateway.
        gateways.iter().for_each(|pid| _ = kill(*pid, Signal::SIGCONT));
        sleep(duration).await;
        is_learner(node).await.expect("it is still catching up");
    })
    .await;
}

/// Fails with the store's status if the node is no learner.
pub(super) async fn is_learner(node: &Node) -> Result<(), String> {
    let status = cli::pvecm(node, &["cfg", "status"]).await.out;
    if status.contains("Catching up:") { Ok(()) } else { Err(status) }
}

/// Kills a node's configd and deletes its store. The supervisor starts another.
pub(super) fn restart_without_store(node: &Node) {
    let configd = process(node, "configd");
    kill(configd, Signal::SIGSTOP).expect("it runs");
    fs::remove_dir_all(node.root().state_dir("configd")).expect("it has a store");
    kill(configd, Signal::SIGKILL).expect("it runs");
}

pub(super) fn process(node: &Node, daemon: &str) -> Pid {
    Pid::from_raw(node.pid(daemon).expect("the daemon runs"))
}
