//! HA guests survive the daemon restarts of an upgrade, even if all nodes are upgraded at once.

use cluster_tests::Lab;
use compat_tests::nodes::{ok, until_prints};
use guest_tests::{counted, create, has_qemu, pid, status_is};
use playground::Node;

/// Seconds until the guards of a node kill its HA guests.
fn lease_left(node: &Node) -> f64 {
    let number = |text: Option<&str>| text.and_then(|text| text.parse::<f64>().ok()).expect("a number");
    let lease = std::fs::read_to_string(node.root().run_dir().join("ha-lease")).expect("a lease");
    let uptime = std::fs::read_to_string("/proc/uptime").expect("the uptime");
    number(lease.lines().find_map(|line| line.strip_prefix("until_ms: "))) / 1000.0
        - number(uptime.split(' ').next())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_returns_before_the_others_keeps_the_lease_of_its_upgrade() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    create(node, "100", &[]).await;
    ok(node, "ha-manager add vm:100 --replica none").await;
    status_is(node, "100", "running").await;
    let process = pid(node, "100").await;

    node.stop().await.unwrap();
    other.stop().await.unwrap();
    node.start().await.unwrap();

    until_prints(node, "ha-manager status", "service vm:100").await;
    // Nine lines take a second, and the agent runs at least twice a second.
    counted(node, "100", 27).await;
    assert!(lease_left(node) > 300.0, "{} s are left without quorum", lease_left(node));

    other.start().await.unwrap();
    cluster_tests::wait::until("the usual lease", async || {
        let left = lease_left(node);
        if left <= 120.0 { Ok(()) } else { Err(left) }
    })
    .await;
    counted(node, "100", 3).await;
    assert_eq!(pid(node, "100").await, process);
}
