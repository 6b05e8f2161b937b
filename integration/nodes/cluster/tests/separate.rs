//! A node leaves its cluster without being installed anew: it goes on alone, and neither of the two has anything of the other
//! any more. By hand: `docs/guide/remove-node.md`, which `handbook.rs` types.

use std::fs;

use cluster_tests::{Lab, cli, wait};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::{
    Node,
    shell::{self, Said},
};
use serde_json::Value;

/// A storage that all nodes see the same, and one that they do not.
const STORAGES: &str = "dir: local\n\tpath /var/lib/vz\n\nnfs: nas\n\tpath /mnt/nas\n";

async fn json(node: &Node, arguments: &[&str]) -> Value {
    let text = cli::done(node, &[arguments, &["-o", "json"]].concat()).await;
    serde_json::from_str(&text).expect("a JSON document")
}

async fn paths(node: &Node) -> Vec<String> {
    let entries = json(node, &["cfg", "ls", "-r"]).await;
    let entries = entries.as_array().expect("a list");
    entries.iter().map(|entry| entry["path"].as_str().expect("a path").to_owned()).collect()
}

async fn pmxcfs(node: &Node, arguments: &[&str]) -> Said {
    shell::run_program(node, "pmxcfs", arguments, "").await
}

fn authority(node: &Node) -> String {
    let chain =
        fs::read_to_string(node.root().state_dir("gatewayd").join("node.pem")).expect("a certificate");
    chain.split("-----BEGIN CERTIFICATE-----").nth(2).unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_separated_node_goes_on_alone_and_joins_another_cluster_with_nothing_of_the_old_one() {
    // hp1 to hp3 are a cluster, hp4 is another one.
    let lab = Lab::nodes_apart(4).await;
    let (hp1, hp2, gone, other) = (lab.node(1), lab.node(2), lab.node(3), lab.node(4));
    cli::done(hp1, &["create", "lab"]).await;
    lab.join(hp2).await;
    lab.join(gone).await;
    cli::done(other, &["create", "other"]).await;
    cli::put(hp1, "storage.cfg", STORAGES).await;
    cli::put(hp1, "nodes/hp1/qemu-server/101.conf", "cores: 1\n").await;
    cli::put(hp1, "nodes/hp3/qemu-server/103.conf", "scsi0: nas:103/vm-103-disk-0.raw\n").await;
    cli::put(hp1, "priv/authorized_keys", "ssh-rsa AAAA root@hp1\nssh-rsa CCCC root@hp3\n").await;
    lab.settled(&[hp1, hp2, gone]).await;

    // given: what speaks against it is told, and changes nothing
    let refused = cli::pvecm(gone, &["separate", "--yes"]).await;
    assert!(refused.code == Some(255) && refused.err.contains("error[DISKS_SHARED]"), "{}", refused.err);
    assert!(refused.err.contains("103 (nas)"), "{}", refused.err);
    let dry = cli::done(gone, &["separate", "--force", "--dry-run"]).await;
    assert!(dry.contains("the directories of hp1, hp2 are deleted") && dry.contains("101 (hp1)"), "{dry}");
    let unasked = cli::pvecm(gone, &["separate", "--force"]).await;
    assert!(unasked.err.contains("error[NOT_CONFIRMED]"), "{}", unasked.err);
    lab.settled(&[hp1, hp2, gone]).await;

    // when
    let said = cli::pvecm(gone, &["separate", "--force", "--yes"]).await;
    assert_eq!(said.code, Some(0), "{}", said.err);
    assert!(
        said.err.contains("share these storages: nas") && said.err.contains("pvecm delnode hp3"),
        "{}",
        said.err
    );

    // then: it is writable alone, with its guest and its settings, and knows nobody
    let status = json(gone, &["cfg", "status"]).await;
    assert_eq!(status["state"], "standalone");
    assert_eq!(status["epoch"], 0);
    let left = paths(gone).await;
    for kept in ["storage.cfg", "nodes/hp3/qemu-server/103.conf", "priv/authorized_keys"] {
        assert!(left.iter().any(|path| path == kept), "{kept} is not among {left:?}");
    }
    let is_theirs = |path: &&String| {
        path.starts_with("nodes/hp1")
            || path.starts_with("nodes/hp2")
            || path.contains("root-ca")
            || *path == "corosync.conf"
    };
    assert_eq!(left.iter().find(is_theirs), None);
    assert_eq!(cli::done(gone, &["cfg", "get", "priv/authorized_keys"]).await, "ssh-rsa CCCC root@hp3\n");
    let files =
        fs::read_dir(gone.root().corosync_conf().parent().expect("a directory")).expect("it is there");
    assert_eq!(files.count(), 0, "neither configuration nor key of the ring");
    let copies = fs::read_dir(gone.root().state_dir("")).expect("it is there").flatten();
    let copies: Vec<_> =
        copies.filter(|file| file.file_name().to_string_lossy().starts_with("before-sep")).collect();
    assert_eq!(copies.len(), 1, "a copy of the tree as it was");
    let copy = String::from_utf8_lossy(&fs::read(copies[0].path()).expect("it is there")).into_owned();
    assert!(copy.contains("tree/nodes/hp1/qemu-server/101.conf"), "the other nodes' guests are archived");
    assert!(
        !copy.contains("PRIVATE KEY") && !copy.contains("tree/priv"),
        "the cluster's secrets are archived"
    );

    // and the cluster goes on, and forgets it
    lab.settled(&[hp1, hp2]).await;
    cli::done(hp1, &["delnode", "hp3"]).await;
    lab.settled(&[hp1, hp2]).await;

    // and it joins another one, whose files it has then
    let token = cli::token(other).await;
    let address = other.address().to_string();
    let guests = cli::pvecm(gone, &["add", &address, "--token", &token]).await;
    assert!(guests.err.contains("GUESTS_PRESENT"), "{}", guests.err);
    cli::done(gone, &["cfg", "rm", "nodes/hp3/qemu-server/103.conf"]).await;
    cli::done(gone, &["add", &address, "--token", &token]).await;
    wait::quorate_with(&[other, gone], &[1, 2]).await;
    let own = wait::until("the same files on both members", async || {
        let (theirs, own) = (paths(other).await, paths(gone).await);
        if own == theirs { Ok(own) } else { Err(format!("{own:?} instead of {theirs:?}")) }
    })
    .await;
    assert!(!own.iter().any(|path| path == "storage.cfg" || path.starts_with("nodes/hp1")), "{own:?}");
    assert_eq!(authority(gone), authority(other));
    assert_ne!(authority(gone), authority(hp1));
    let conf = fs::read_to_string(gone.root().corosync_conf()).expect("there is one");
    assert!(conf.contains("cluster_name: other") && !conf.contains("hp1"), "{conf}");
    lab.settled(&[hp1, hp2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_separation_that_is_interrupted_completes_itself() {
    let lab = Lab::cluster_apart(2).await;
    let (stays, gone) = (lab.node(1), lab.node(2));
    // As much as several transactions take away.
    for vmid in 100..110 {
        cli::put(stays, &format!("nodes/hp1/lxc/{vmid}.conf"), "cores: 1\n").await;
    }
    lab.settled(&[stays, gone]).await;
    let note = gone.root().state_dir("gatewayd").join("separating.json");
    // It has to leave the ring first, which a daemon that stands still keeps it from.
    let ring = Pid::from_raw(gone.pid("membershipd").expect("it runs"));
    kill(ring, Signal::SIGSTOP).expect("it runs");
    let interrupted = async {
        wait::until("the beginning", async || if note.exists() { Ok(()) } else { Err("no note") }).await;
        gone.kill(Some("clusterd")).await.expect("it runs");
        // Its supervisor may have started another one by now.
        let _ = kill(ring, Signal::SIGCONT);
    };
    let (said, ()) = tokio::join!(cli::pvecm(gone, &["separate", "--yes"]), interrupted);
    assert_eq!(said.code, Some(255), "{}", said.out);

    wait::until("the end", async || if note.exists() { Err("the note is there") } else { Ok(()) }).await;

    wait::until("it is alone", async || {
        let said = cli::pvecm(gone, &["cfg", "status"]).await;
        if said.value("State") == Some("standalone") { Ok(()) } else { Err(said.out + &said.err) }
    })
    .await;
    assert!(!paths(gone).await.iter().any(|path| path.starts_with("nodes/hp1") || path == "corosync.conf"));
    let again = cli::pvecm(gone, &["separate", "--yes"]).await;
    assert!(again.err.contains("error[NOT_IN_CLUSTER]"), "{}", again.err);
    cli::done(gone, &["create", "mine"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_mode_is_refused_beside_configd_which_is_named() {
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    let refused = pmxcfs(node, &["-l"]).await;
    let configd = format!("configd is running (process {})", node.pid("configd").expect("it runs"));
    assert!(refused.code == Some(1) && refused.err.contains(&configd), "{}", refused.err);
    let cluster = pmxcfs(node, &[]).await;
    assert!(cluster.code == Some(64) && cluster.err.contains("pmxcfs -l"), "{}", cluster.err);
    cli::put(node, "still", "there\n").await;
}
