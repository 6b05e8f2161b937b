//! Findings of a node that the observer queries only after an announcement.

use std::time::Duration;

use cluster_tests::{
    Lab,
    findings::{
        Row,
        Step::{Manual, Printed},
        run_each,
    },
    metrics::Page,
    wait,
};
use playground::Node;

/// Node 1 always queries the nodes 2 to 5.
const DISTANT: usize = 6;

const ROWS: &[Row<'_>] = &[
    Row {
        id: "VOLUME_UNREFERENCED",
        reason: "vm-100-disk-7",
        node: DISTANT,
        fault: "mkdir -p var/lib/vz/images/100; truncate -s 1M var/lib/vz/images/100/vm-100-disk-7.raw",
        remedy: &[Manual("add them to their guests", "qm create 100 --kvm 0"), Printed("qm rescan")],
    },
    Row {
        id: "DAEMON_NOT_SERVING",
        reason: "clusterd",
        node: DISTANT,
        fault: "kill -STOP $(cat run/quorate/quorate-node.pid); kill -KILL $(cat run/quorate/clusterd.pid)",
        remedy: &[Manual("systemctl start", "kill -CONT $(cat run/quorate/quorate-node.pid)")],
    },
    Row {
        id: "TREE_DIFFERS",
        reason: "(hp6)",
        node: DISTANT,
        fault: concat!("python3 - <<'END'\n", include_str!("flip_checksum.py"), "END"),
        remedy: &[
            Manual("stop the node", "playground --dir $(realpath ..) stop hp6"),
            Manual("delete its var/lib/quorate/configd", "rm -r var/lib/quorate/configd"),
            Manual("start it", "playground --dir $(realpath ..) start hp6"),
        ],
    },
];

/// Waits until only four of the five other nodes query a node, in two rounds.
async fn is_quiet(node: &Node) {
    let queries = async || {
        let page = Page::of(node).await.expect("metrics");
        page.sum(&["rpc_server_call_duration_seconds_count", "clusterd", "ExamineNode"])
    };
    wait::within("a quiet cluster", Duration::from_secs(180), async || {
        let before = queries().await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        let count = queries().await - before;
        if (7.0..=8.0).contains(&count) { Ok(()) } else { Err(count) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_an_idle_node_queries_four_others_and_still_learns_of_the_faults_of_all() {
    let lab = Lab::cluster(6).await;
    for row in ROWS {
        is_quiet(lab.node(DISTANT)).await;
        run_each(&lab, &[*row]).await;
    }
}
