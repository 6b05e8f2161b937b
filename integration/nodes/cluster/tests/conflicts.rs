//! Undone changes stay a finding on every node until one command restores or dismisses them.

use cluster_tests::{
    Lab, cli,
    findings::{Step::Printed, apply, clears, is_listed},
    replicas, wait,
};
use playground::Node;
use quorate_proto::config::v1::get_status_response::State;
use serde_json::Value;

/// The remedies of the `CHANGES_UNDONE` findings, once all nodes could be examined.
async fn remedies(node: &Node) -> Vec<String> {
    let report = wait::until("doctor reaches all nodes", async || {
        let out = cli::pvecm(node, &["doctor", "-o", "json"]).await.out;
        let is_partial = ["NODE_UNREACHABLE", "DAEMON_NOT_SERVING", "copies were not checked"]
            .iter()
            .any(|text| out.contains(text));
        serde_json::from_str::<Value>(&out).ok().filter(|_| !is_partial).ok_or(out)
    })
    .await;
    let findings =
        report["findings"].as_array().expect("a list").iter().filter(|one| one["id"] == "CHANGES_UNDONE");
    findings.map(|one| one["way_out"].as_str().expect("a string").to_owned()).collect()
}

/// hp1 and hp2 write and crash. hp3, which has missed that, writes `both` under an override and prevails.
async fn fork(lab: &Lab, lost: impl AsyncFnOnce(&Node)) {
    let (losers, winner) = ([lab.node(1), lab.node(2)], lab.node(3));
    lab.settled(&lab.all()).await;
    winner.kill(None).await.expect("the node runs");
    lab.settled(&losers).await;
    lost(losers[0]).await;
    for node in losers {
        node.kill(None).await.expect("the node runs");
    }
    winner.start().await.expect("the node starts");
    wait::votes_until(winner, "a ring", |votes| votes.ring_present).await;
    cli::done(winner, &["expected", "1", "--yes"]).await;
    replicas::is(winner, State::Synchronised).await;
    cli::put(winner, "both", "newer").await;
    for node in losers {
        node.start().await.expect("the node starts");
    }
    lab.settled(&lab.all()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn undone_changes_are_reported_until_they_are_restored_or_dismissed() {
    let lab = Lab::cluster(3).await;
    let node = lab.node(3);
    let conflicts = async |line: &str| {
        cli::pvecm(node, &format!("cfg conflicts {line} --at hp1").split(' ').collect::<Vec<_>>()).await
    };
    let get = async |path| {
        let said = cli::pvecm(node, &["cfg", "get", path, "--linearizable"]).await;
        if said.err.contains("NOT_FOUND") { "absent".to_owned() } else { said.out }
    };
    let (from, to) = ("nodes/hp3/lxc/100.conf", "nodes/hp1/lxc/100.conf");
    cli::put(node, "deleted", "old").await;
    cli::put(node, from, "cores: 1\n").await;
    fork(&lab, async |loser| {
        cli::put(loser, "both", "lost").await;
        cli::put(loser, "notes/new", "lost").await;
        cli::put(loser, "priv/lease/100", "node: gone\nsince: 1\n").await;
        cli::done(loser, &["cfg", "rm", "deleted"]).await;
        cli::done(loser, &["cfg", "mv", from, to]).await;
    })
    .await;

    for node in lab.all() {
        let found = remedies(node).await;
        assert!(found.len() == 1 && found[0].contains("pvecm cfg conflicts restore 0 --at hp1"), "{found:?}");
    }
    let shown = conflicts("show 0").await.out;
    assert_eq!(shown.lines().filter(|line| line.starts_with("VERSION")).count(), 2, "{shown}");
    let rejected = conflicts("restore 0").await;
    assert!(rejected.err.contains("error[CONFLICTS]") && rejected.err.contains("both:"), "{rejected:?}");
    assert!(conflicts("restore 0 --overwrite --dry-run").await.out.ends_with("4 to restore, 0 blocked\n"));
    assert!(conflicts("dismiss 7").await.err.contains("CONFLICT_NOT_FOUND"));
    assert_eq!([get("notes/new").await, get("deleted").await], ["absent", "old"]);

    assert!(conflicts("restore 0 --partial").await.out.ends_with("3 restored, 1 blocked\n"));
    assert_eq!([get("notes/new").await, get("both").await, get(to).await], ["lost", "newer", "cores: 1\n"]);
    assert_eq!([get("deleted").await, get(from).await, get("priv/lease/100").await], ["absent"; 3]);
    assert_eq!(remedies(node).await.len(), 1);
    assert_eq!(conflicts("restore 0 --overwrite").await.code, Some(0));
    assert_eq!(get("both").await, "lost");

    fork(&lab, async |loser| cli::put(loser, "priv/lease/101", "node: gone\nsince: 1\n").await).await;
    assert_eq!(remedies(node).await, [""; 0]);

    fork(&lab, async |loser| cli::put(loser, "unwanted", "lost").await).await;
    assert_eq!(remedies(node).await.len(), 1, "a single write just before the crash");
    assert_eq!(conflicts("dismiss 2").await.code, Some(0));
    lab.settled(&lab.all()).await;
    assert_eq!(remedies(node).await, [""; 0]);
    assert_eq!([get("unwanted").await, conflicts("show 2 unwanted").await.out], ["absent", "lost"]);
    let listed = conflicts("list").await.out;
    let states: Vec<_> = listed.lines().filter_map(|line| line.rsplit(' ').next()).collect();
    assert_eq!(states, ["STATE", "resolved", "harmless", "resolved"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_the_monitor_reports_undone_changes_until_the_printed_command_restores_them() {
    let lab = Lab::cluster(3).await;
    let node = lab.node(3);
    fork(&lab, async |loser| cli::put(loser, "note", "lost").await).await;
    let finding = is_listed(node, "CHANGES_UNDONE", "1 file(s)").await;
    apply(node, &finding, &[Printed("conflicts restore")]).await;
    clears(node, "CHANGES_UNDONE", "").await;
    assert_eq!(cli::done(node, &["cfg", "get", "note"]).await, "lost");
}
