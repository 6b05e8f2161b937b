//! The health monitor on real nodes: clusterd's findings with their remedies, dead and hung daemons, mutes, and a lost node.

use cluster_tests::{
    Lab, cli,
    findings::{self, Row, Step, appears, clears, examined, sh},
    metrics::Page,
    wait,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::Value;

const ROWS: &[Row<'_>] = &[
    Row {
        id: "CONF_DIFFERS",
        reason: "differs from the cluster's",
        node: 2,
        fault: "sed -i 's/quorum_votes: 1/quorum_votes: 2/' etc/corosync/corosync.conf",
        remedy: &[Step::Manual(
            "the highest config_version",
            "pvecm cfg get corosync.conf | sed 's/config_version: .*/config_version: 50/' | pvecm cfg put corosync.conf",
        )],
    },
    Row {
        id: "MUTES_INVALID",
        reason: "mutes.json is damaged",
        node: 2,
        fault: "echo '{' | pvecm cfg put mutes.json",
        remedy: &[Step::Printed("cfg rm")],
    },
    Row {
        id: "UPDATE_STATE_DAMAGED",
        reason: "update.json",
        node: 2,
        fault: "echo '{' | pvecm cfg put priv/quorate/update.json",
        remedy: &[Step::Printed("cfg rm")],
    },
    Row {
        id: "USER_CFG_INVALID",
        reason: "invalid lines: 1",
        node: 3,
        fault: "echo acl:/vms:@ops:NoAccess: | pvecm cfg put user.new && pvecm cfg mv user.new user.cfg",
        remedy: &[Step::Manual("remove them", "pvecm cfg rm user.cfg")],
    },
    Row {
        id: "SETTING_IGNORED",
        reason: "colour",
        node: 3,
        fault: "echo 'colour: red' | pvecm cfg put nodes/hp3/config",
        remedy: &[Step::Manual("remove or change the setting", "echo | pvecm cfg put nodes/hp3/config")],
    },
];

/// The errors and warnings of doctor as `ID NODE OBJECT`, without those that depend on the host's load and free space.
async fn expect(node: &Node, expected: &[&str]) {
    wait::until(&format!("exactly {expected:?}"), async || {
        let mut found = examined(node).await;
        found
            .retain(|it| !["DISK_SLOW", "DISK_FULL", "STORAGE_NEARLY_FULL"].iter().any(|id| it["id"] == *id));
        let name = |it: &Value| ["id", "node", "object"].map(|key| it[key].as_str().unwrap_or("-")).join(" ");
        if found.iter().map(name).collect::<Vec<_>>() == expected { Ok(()) } else { Err(Value::from(found)) }
    })
    .await;
}

/// The finding with this ID in one list of `pvecm health list`.
async fn listed(node: &Node, list: &str, id: &str) -> Value {
    wait::until(&format!("{id} in {list}"), async || {
        let out = cli::pvecm(node, &["health", "list", "-o", "json"]).await.out;
        let report: Value = serde_json::from_str(&out).unwrap_or_default();
        report[list].as_array().and_then(|all| all.iter().find(|it| it["id"] == id)).cloned().ok_or(out)
    })
    .await
}

/// A process that is stopped until this is dropped.
struct Frozen(Pid);

impl Frozen {
    fn new(node: &Node, program: &str) -> Self {
        let pid = Pid::from_raw(node.pid(program).expect("it runs"));
        kill(pid, Signal::SIGSTOP).expect("it runs");
        Self(pid)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn findings_are_monitored_muted_and_kept_while_their_node_is_down() {
    let lab = Lab::nodes(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    expect(first, &[]).await;
    lab.form().await;
    expect(first, &[]).await;
    assert_eq!(listed(first, "findings", "RING_NOT_REDUNDANT").await["severity"], "info");

    let supervisor = Frozen::new(third, "quorate-node");
    for daemon in ["filterd", "migrationd"] {
        kill(Pid::from_raw(third.pid(daemon).expect("it runs")), Signal::SIGKILL).expect("it runs");
    }
    sh(third, "mkdir -p etc/systemd/system; ln -s /dev/null etc/systemd/system/quorate-filterd.service")
        .await;
    let (id, dead) = ("DAEMON_NOT_SERVING", ["DAEMON_NOT_SERVING hp3 daemon:migrationd"]);
    let since = appears(first, id, "migrationd").await["since"].clone();
    expect(first, &dead).await;
    assert_eq!(listed(first, "findings", "DAEMON_MASKED").await["object"], "daemon:filterd");

    sh(second, "pvecm health mute DAEMON_NOT_SERVING --node hp3 --for 7d --reason 'a \"known\" fault'").await;
    expect(first, &[]).await;
    assert_eq!(listed(first, "findings", id).await["mute"]["reason"], "a \"known\" fault");
    let page = Page::of(first).await.expect("the metrics");
    assert_eq!(page.sum(&["quorate_health_findings_by_id", id, "muted=\"true\""]), 1.0);
    sh(first, "pvesh get /cluster/health/findings --output-format json | grep -q known").await;
    sh(second, "pvesh delete /cluster/health/mutes/DAEMON_NOT_SERVING --node hp3").await;
    expect(first, &dead).await;
    assert!(cli::pvecm(second, &["health", "unmute", id]).await.err.contains("MUTE_UNKNOWN"));
    sh(first, "pvesh set /cluster/health/mutes/DAEMON_NOT_SERVING --duration 2 --reason expires").await;
    expect(first, &dead).await;

    third.kill(None).await.expect("the node runs");
    drop(supervisor);
    first.kill(Some("clusterd")).await.expect("it runs");
    expect(first, &["NODE_UNREACHABLE hp3 -"]).await;
    assert_eq!(listed(first, "unverified", id).await["since"], since);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for about ten periodic examinations"]
async fn long_each_finding_of_clusterd_clears_with_its_remedy() {
    let lab = Lab::cluster_apart(3).await;
    let first = lab.node(1);
    findings::run(&lab, ROWS).await;
    let full = Row {
        id: "TREE_FULL",
        reason: "the config store is full",
        node: 2,
        fault: "echo 'entries: 1' | pvecm cfg put limits.cfg",
        remedy: &[Step::Manual(
            "raise 'total' or 'entries'",
            "echo 'entries: 9999' | pvecm cfg put limits.cfg",
        )],
    };
    findings::run(&lab, &[full]).await;

    let addresses: String =
        lab.all().iter().map(|it| format!(" {}={}", it.name(), it.address_in(1))).collect();
    let note = listed(first, "findings", "RING_NOT_REDUNDANT").await;
    findings::apply(first, &note, &[Step::Manual("pvecm link add", &format!("pvecm link add{addresses}"))])
        .await;
    clears(first, "RING_NOT_REDUNDANT", "").await;
    lab.playground().cut(1).expect("a network");
    appears(first, "LINK_DOWN", "link 1").await;
    lab.playground().reconnect(1).expect("a network");
    clears(first, "LINK_DOWN", "link 1").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the timeouts of nine daemons"]
async fn long_each_hung_daemon_is_reported_by_another_node() {
    let lab = Lab::cluster(3).await;
    let (observer, node) = (lab.node(1), lab.node(3));
    let _supervisor = Frozen::new(node, "quorate-node");
    for daemon in [
        "filterd",
        "guestd",
        "migrationd",
        "had",
        "clusterd",
        "gatewayd",
        "configd",
        "quorumd",
        "membershipd",
    ] {
        let hung = Frozen::new(node, daemon);
        match daemon {
            "gatewayd" => appears(observer, "NODE_UNREACHABLE", "its gateway did not respond").await,
            _ => appears(observer, "DAEMON_NOT_SERVING", &format!("{daemon} is not serving")).await,
        };
        drop(hung);
        expect(observer, &[]).await;
    }
}
