//! `pvecm doctor` on real nodes: what is in order, a local file that differs, a node that is gone.

use std::fs;

use cluster_tests::{Lab, cli, wait};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::Value;

/// What depends on how busy the machine of the test is.
const OF_THE_MACHINE: [&str; 2] = ["DISK_SLOW", "DISK_FULL"];

/// The findings, each with its node.
async fn findings(node: &Node) -> Vec<(String, String)> {
    let said = cli::pvecm(node, &["doctor", "-o", "json"]).await;
    let document: Value = serde_json::from_str(&said.out).unwrap_or_else(|error| panic!("{error}: {said:?}"));
    let all = document["findings"].as_array().expect("a list");
    assert_eq!(said.code, Some(if all.is_empty() { 0 } else { 2 }), "{said:?}");
    let text = |finding: &Value, key: &str| finding[key].as_str().unwrap_or_default().to_owned();
    assert!(
        all.iter().all(|finding| !text(finding, "reason").is_empty() && !text(finding, "way_out").is_empty())
    );
    let found = all.iter().map(|finding| (text(finding, "id"), text(finding, "node")));
    found.filter(|(id, _)| !OF_THE_MACHINE.contains(&id.as_str())).collect()
}

/// Waits for exactly these findings. A node that stalls is unreachable for one run.
async fn finds(node: &Node, expected: &[(&str, &str)]) {
    wait::until(&format!("the findings {expected:?}"), async || {
        let found = findings(node).await;
        let is_equal =
            found.iter().map(|(id, name)| (id.as_str(), name.as_str())).eq(expected.iter().copied());
        if is_equal { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn faults_of_other_nodes_are_found_from_any_node_and_nothing_where_nothing_is_wrong() {
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    finds(first, &[]).await;

    let conf = second.root().corosync_conf();
    let text = fs::read_to_string(&conf).expect("a member has one");
    fs::write(&conf, text.replace("quorum_votes: 1", "quorum_votes: 2")).expect("a file of the test");
    let differs = [("CONF_DIFFERS", "hp2"), ("CONF_DIFFERS_BETWEEN_NODES", "")];
    finds(third, &differs).await;
    fs::write(&conf, &text).expect("a file of the test");

    // A file that is only proposed: hp2 alone can know that it lacks this address.
    let proposed = lab.playground().dir().join("corosync.conf.new");
    fs::write(&proposed, text.replace(&second.address().to_string(), "192.0.2.1"))
        .expect("a file of the test");
    let said = cli::pvecm(first, &["doctor", "--conf", &proposed.display().to_string()]).await;
    assert_eq!(said.code, Some(2), "{said:?}");
    assert!(said.out.contains("ADDRESS_DIFFERS hp2: corosync.conf lists it with 192.0.2.1"), "{said:?}");

    third.kill(None).await.expect("the node runs");
    lab.settled(&[first, second]).await;
    // The two others may see their links fail at different times.
    finds(first, &[("NODE_UNREACHABLE", "hp3")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_has_findings_and_logs_and_no_secret() {
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let file = lab.playground().dir().join("bundle.tar");
    cli::pvecm(node, &["doctor", "--bundle", &file.display().to_string()]).await;
    let archive = fs::read(&file).expect("the bundle is written");
    let has = |bytes: &[u8]| archive.windows(bytes.len()).any(|window| window == bytes);
    for name in
        ["findings.json", "corosync.conf", "log/membershipd.log", "log/clusterd.log", "log/gatewayd.log"]
    {
        assert!(has(name.as_bytes()), "{name} is not in the bundle");
    }
    assert!(!has(b"PRIVATE KEY"));
    assert!(!has(&fs::read(node.root().authkey()).expect("a member has one")));

    // Without clusterd, which runs the examination, doctor reports that and still writes the bundle.
    let clusterd = Pid::from_raw(node.pid("clusterd").expect("it runs"));
    kill(clusterd, Signal::SIGSTOP).expect("it runs");
    let file = file.with_file_name("without-clusterd.tar");
    let said =
        cli::pvecm(node, &["doctor", "--timeout", "2s", "--bundle", &file.display().to_string()]).await;
    kill(clusterd, Signal::SIGCONT).expect("it runs");
    assert!(said.code == Some(2) && file.exists(), "{said:?}");
    assert!(
        said.out.contains("DAEMON_NOT_SERVING") && said.out.contains("clusterd did not respond"),
        "{said:?}"
    );
}
