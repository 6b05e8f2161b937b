//! A node's page of metrics shows its daemons, a write and the loss of nodes.

use cluster_tests::{Lab, cli, metrics::Page, scenarios, wait};
use playground::Node;

async fn page(node: &Node) -> Page {
    wait::until("the page of metrics", async || Page::of(node).await).await
}

/// Waits until samples of a page have these values.
async fn shows(node: &Node, expected: &[(&str, f64)]) {
    wait::until(&format!("{} shows {expected:?}", node.name()), async || {
        let page = Page::of(node).await?;
        let seen: Vec<_> = expected.iter().map(|(sample, _)| page.value(sample)).collect();
        let is_equal = expected.iter().zip(&seen).all(|((_, wanted), seen)| *seen == Some(*wanted));
        if is_equal { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scenarios_without_faults() {
    scenarios!(
        Lab::cluster(3),
        [
            the_page_shows_that_the_daemons_are_up,
            a_write_is_counted_on_every_node_and_its_call_on_the_one_that_was_asked,
        ]
    );
}

async fn the_page_shows_that_the_daemons_are_up(lab: &Lab) {
    let page = page(lab.node(1)).await;
    for daemon in ["membershipd", "quorumd", "configd", "clusterd", "gatewayd"] {
        let up = format!("quorate_daemon_up{{daemon=\"{daemon}\"}}");
        assert_eq!(page.value(&up), Some(1.0), "{daemon}");
    }
}

async fn a_write_is_counted_on_every_node_and_its_call_on_the_one_that_was_asked(lab: &Lab) {
    const PUTS: &str = "store_operations_total{daemon=\"configd\",operation=\"put\",applied=\"yes\"}";
    const VERSION: &str = "store_version{daemon=\"configd\"}";
    let mut before = Vec::new();
    for node in lab.all() {
        before.push(page(node).await);
    }

    cli::done(lab.node(2), &["cfg", "put", "counted", "/etc/hostname"]).await;

    for (node, before) in lab.all().into_iter().zip(&before) {
        // Creating and joining writes in transactions: there may have been no put before.
        let one_more = |sample| (sample, before.value(sample).unwrap_or(0.0) + 1.0);
        shows(node, &[one_more(PUTS), one_more(VERSION), ("store_writable{daemon=\"configd\"}", 1.0)]).await;
        let calls = ["rpc_server_call_duration_seconds_count", "daemon=\"configd\"", "ConfigService/Put"];
        let asked = page(node).await.sum(&calls) - before.sum(&calls);
        assert_eq!(asked, if node.name() == "hp2" { 1.0 } else { 0.0 }, "{}", node.name());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_one_node_and_of_two_is_shown() {
    const SEQUENCE: &str = "membership_ring_sequence{daemon=\"membershipd\"}";
    let lab = Lab::cluster(3).await;
    let first = lab.node(1);
    // The ring's metrics are up to a second old, and so can still show the ring before the third join.
    shows(first, &[("membership_ring_members{daemon=\"membershipd\"}", 3.0)]).await;
    let before = page(first).await;

    lab.node(3).kill(None).await.expect("the node runs");
    let one_lost = [
        ("membership_ring_members{daemon=\"membershipd\"}", 2.0),
        ("quorum_members{daemon=\"quorumd\"}", 2.0),
        ("quorum_votes_total{daemon=\"quorumd\"}", 2.0),
        ("quorum_votes_needed{daemon=\"quorumd\"}", 2.0),
        ("quorum_quorate{daemon=\"quorumd\"}", 1.0),
        ("store_writable{daemon=\"configd\"}", 1.0),
    ];
    shows(first, &one_lost).await;
    let then = page(first).await;
    assert!(then.value(SEQUENCE) > before.value(SEQUENCE), "a new ring has a higher sequence");

    lab.node(2).kill(None).await.expect("the node runs");
    let two_lost = [
        ("membership_ring_members{daemon=\"membershipd\"}", 1.0),
        ("quorum_votes_total{daemon=\"quorumd\"}", 1.0),
        ("quorum_votes_expected{daemon=\"quorumd\"}", 3.0),
        ("quorum_quorate{daemon=\"quorumd\"}", 0.0),
        ("store_writable{daemon=\"configd\"}", 0.0),
    ];
    shows(first, &two_lost).await;
    const CHANGES: &str = "quorum_changes_total{daemon=\"quorumd\"}";
    let lost = page(first).await.value(CHANGES).zip(then.value(CHANGES)).map(|(now, then)| now - then);
    assert_eq!(lost, Some(1.0), "quorum was lost once");
}
