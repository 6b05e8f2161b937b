//! clusterd opens the procedure journals that were recorded in `services/cluster/tests/data`.

use std::{fs, path::Path};

use cluster_tests::{Lab, cli, wait};
use serde_json::Value;

/// Each file `procedure-NAME-v1.json`, with the state and reason code that it must end with. An interrupted procedure is
/// decoded, with its input, before clusterd finds that it belongs to another cluster; one that cannot be decoded ends with
/// `JOURNAL_FAILED`.
const JOURNALS: [(&str, &str, Option<&str>); 12] = [
    ("link-change", "failed", Some("PROCEDURE_CANCELLED")),
    ("node-rename", "failed", Some("PROCEDURE_CANCELLED")),
    ("address-change", "failed", Some("PROCEDURE_CANCELLED")),
    ("qdevice-setup", "failed", Some("PROCEDURE_CANCELLED")),
    ("qdevice-remove", "failed", Some("PROCEDURE_CANCELLED")),
    ("ssh-keys", "failed", Some("PROCEDURE_CANCELLED")),
    ("restore", "failed", Some("PROCEDURE_CANCELLED")),
    ("network-apply", "failed", Some("NETWORK_ROLLED_BACK")),
    ("network-rollout", "failed", Some("PROCEDURE_CANCELLED")),
    ("evacuation", "failed", Some("GUESTS_LEFT")),
    ("succeeded", "succeeded", None),
    ("failed", "failed", Some("GUESTS_LEFT")),
];

/// Copies a recorded journal, and its input if it has one, into `directory`. Returns its content.
fn install(name: &str, directory: &Path) -> Value {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../services/cluster/tests/data");
    let recorded = data.join(format!("procedure-{name}-v1.json"));
    let record: Value = serde_json::from_slice(&fs::read(&recorded).expect("a fixture")).expect("JSON");
    let id = record["id"].as_str().expect("an ID");
    for source in [recorded.with_extension("input"), recorded].iter().filter(|source| source.exists()) {
        let target = directory.join(id).with_extension(source.extension().expect("an extension"));
        fs::copy(source, target).expect("the journal directory is writable");
    }
    record
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorded_journal_of_each_kind_opens_and_changes_nothing_in_another_cluster() {
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let conf = cli::done(node, &["cfg", "get", "corosync.conf"]).await;
    let directory = node.root().as_path().join("var/lib/quorate/clusterd/procedures");
    fs::create_dir_all(&directory).unwrap();
    let records = JOURNALS.map(|(name, ..)| install(name, &directory));

    node.kill(Some("clusterd")).await.unwrap();

    let listed = wait::until("all procedures to end", async || {
        let said = cli::pvecm(node, &["procedure", "list", "-o", "json"]).await;
        let listed: Vec<Value> = serde_json::from_str(&said.out).map_err(|_| said.err)?;
        if listed.iter().all(|procedure| procedure["state"] != "running") {
            Ok(listed)
        } else {
            Err(said.out)
        }
    })
    .await;
    for ((name, state, reason), record) in JOURNALS.into_iter().zip(records) {
        let found = listed.iter().find(|procedure| procedure["id"] == record["id"]).expect(name);
        assert_eq!(
            (found["state"].as_str(), found["reason"].as_str()),
            (Some(state), reason),
            "{name}: {found}"
        );
        for key in ["kind", "description", "user"] {
            assert_eq!(found[key], record[key], "{name}");
        }
        let watched = cli::pvecm(node, &["procedure", "watch", record["id"].as_str().unwrap()]).await;
        for event in record["events"].as_array().unwrap() {
            assert!(watched.err.contains(event["message"].as_str().unwrap()), "{name}: {}", watched.err);
        }
    }
    assert_eq!(cli::done(node, &["cfg", "get", "corosync.conf"]).await, conf);
    assert!(!cli::done(node, &["cfg", "ls"]).await.contains("restored"));
}
