//! `pvecm rename`.

use std::{fs, time::Duration};

use cluster_tests::{Lab, cli, wait};
use playground::{Node, counter, shell};

use super::{
    Fault, agreed, credentials_of, follow_guide, interrupt, reaches, refused, rejection, repeat, stays_out,
};

/// The files that belong or refer to a node.
fn files(name: &str) -> [(String, String); 6] {
    [
        (format!("nodes/{name}/qemu-server/100.conf"), "memory: 64\n".to_owned()),
        (format!("nodes/{name}/lxc/200.conf"), "memory: 32\n".to_owned()),
        (format!("nodes/{name}/priv/note"), "kept\n".to_owned()),
        ("storage.cfg".to_owned(), format!("dir: extra\n\tpath /srv/extra\n\tnodes hp9,{name}\n")),
        ("ha/groups.cfg".to_owned(), format!("group: web\n\tnodes {name}:2,hp9\n")),
        ("priv/authorized_keys".to_owned(), format!("ssh-ed25519 AAAAkey root@{name}\n")),
    ]
}

async fn furnish(node: &Node) {
    for (path, content) in files(node.name()) {
        cli::put(node, &path, &content).await;
    }
}

async fn is_renamed(node: &Node, old: &str, new: &str) {
    for (path, content) in files(new) {
        assert_eq!(cli::done(node, &["cfg", "get", &path]).await.trim_end(), content.trim_end(), "{path}");
    }
    let nodes = cli::done(node, &["cfg", "ls", "nodes"]).await;
    assert!(nodes.contains(new) && !nodes.contains(old), "{nodes}");
    assert!(!cli::done(node, &["cfg", "ls", &format!("nodes/{new}")]).await.contains("renaming"));
    let config = shell::run_program(node, "qm", &["config", "100"], "").await;
    assert!(config.out.contains("memory: 64"), "{config:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_renamed_with_its_guests_and_references() {
    let lab = Lab::cluster(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    furnish(second).await;
    let directory = tempfile::tempdir().unwrap();
    let old_credentials = credentials_of(second, directory.path());
    let before = agreed(&lab, &lab.all()).await;

    let by_hand = before.replace("name: hp2", "name: big2").replace("config_version: ", "config_version: 1");
    let said = cli::pipe(first, &by_hand, &["cfg", "put", "corosync.conf"]).await;
    assert!(said.code == Some(255) && said.err.contains("pvecm rename big2"), "{said:?}");
    refused(second, &["rename", "hp1"], "NODE_NAME_TAKEN").await;
    cli::put(first, "ha/resources.cfg", "vm: 100\n\tstate ignored\n").await;
    lab.settled(&lab.all()).await;
    let said = refused(second, &["rename", "big2"], "PRECONDITIONS_FAILED").await;
    assert!(said.contains("HA_GUESTS") && said.contains("QUORUM_WOULD_BE_LOST"), "{said}");
    cli::put(second, "ha/resources.cfg", "").await;
    assert!(cli::done(second, &["rename", "big2", "--dry-run"]).await.contains("nothing was changed"));
    assert_eq!(agreed(&lab, &lab.all()).await, before);

    follow_guide(&lab, "a-node-needs-another-name").await;

    is_renamed(second, "hp2", "big2").await;
    assert!(agreed(&lab, &lab.all()).await.contains("name: big2"));
    reaches(first, "big2").await;
    reaches(second, "hp1").await;
    assert_eq!(rejection(first, &old_credentials).await.as_deref(), Some("NODE_REMOVED"));
    assert!(cli::done(second, &["rename", "big2"]).await.contains("already named"));

    first.kill(None).await.unwrap();
    wait::votes_until(second, "the loss of quorum", |votes| !votes.quorate).await;
    cli::done(second, &["expected", "1"]).await;
    refused(second, &["rename", "big3"], "QUORUM_WOULD_BE_LOST").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_node_is_renamed_once_its_guests_are_stopped() {
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    furnish(node).await;
    if counter::has_qemu() {
        let qm = async |action| shell::run_program(node, "qm", &[action, "100"], "").await;
        let started = qm("start").await;
        assert_eq!(started.code, Some(0), "{started:?}");
        assert!(refused(node, &["rename", "big1"], "GUEST_RUNNING").await.contains("100"));
        assert_eq!(qm("stop").await.code, Some(0));
    } else {
        test_support::skip::not_tested("a running guest needs QEMU");
    }

    // The state in which a rename leaves the store if it fails before the restart.
    let (own, moved) = ("nodes/hp1/qemu-server/100.conf", "nodes/half/qemu-server/100.conf");
    cli::put(node, "nodes/half/renaming", "hp1\n").await;
    cli::done(node, &["cfg", "mkdir", "nodes/half/qemu-server"]).await;
    cli::done(node, &["cfg", "mv", own, moved]).await;
    assert!(cli::pvecm(node, &["doctor"]).await.out.contains("its rename to 'half' is incomplete"));
    assert!(
        refused(node, &["rename", "big1"], "NAME_DIFFERS").await.contains("'pvecm rename hp1' undoes it")
    );
    cli::done(node, &["rename", "hp1"]).await;
    is_renamed(node, "half", "hp1").await;

    cli::done(node, &["rename", "big1"]).await;

    is_renamed(node, "hp1", "big1").await;
    cli::done(node, &["create", "lab"]).await;
    assert!(cli::done(node, &["nodes"]).await.contains("big1"));
}

/// The node's local corosync.conf is outdated when it returns, and must not undo the removal.
#[tokio::test(flavor = "multi_thread")]
async fn a_rename_that_lost_power_completes_and_a_node_removed_meanwhile_stays_out() {
    let lab = Lab::cluster(4).await;
    let [first, second, third, fourth] = [1, 2, 3, 4].map(|number| lab.node(number));
    furnish(first).await;
    let cut_power = async {
        while !fs::read_to_string(first.root().corosync_conf()).unwrap().contains("big1") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        first.kill(None).await.unwrap();
    };
    tokio::select! {
        said = cli::pvecm(first, &["rename", "big1"]) => first.kill(None).await.unwrap_or_else(|_| panic!("{said:?}")),
        () = cut_power => {}
    }
    lab.settled(&[second, third, fourth]).await;
    cli::done(second, &["delnode", "hp4", "--force"]).await;
    fourth.kill(None).await.unwrap();

    first.start().await.unwrap();

    wait::until("the rename to complete by itself", async || {
        let listed = cli::pvecm(first, &["procedure", "list"]).await.out;
        if listed.contains("succeeded") { Ok(()) } else { Err(listed) }
    })
    .await;
    let conf = agreed(&lab, &[first, second, third]).await;
    assert!(conf.contains("name: big1") && !conf.contains("hp4"), "{conf}");
    is_renamed(first, "hp1", "big1").await;
    stays_out(&lab, fourth, &[first, second, third]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes several minutes"]
async fn long_a_rename_survives_a_fault_at_every_step() {
    let lab = Lab::cluster(3).await;
    let (first, second) = (lab.node(1), lab.node(2));
    furnish(second).await;
    let victims = [(second, None), (second, Some("clusterd")), (second, Some("configd")), (first, None)];
    let steps = ["step: moving", "step: restarting", "step: publishing"];
    let mut old = "hp2".to_owned();
    for (number, (step, (victim, daemon))) in
        steps.iter().flat_map(|step| victims.map(|it| (step, it))).enumerate()
    {
        let new = format!("big{number}x");
        interrupt(second, &["rename", &new], step, Fault { victim, daemon }).await;
        repeat(second, &["rename", &new]).await;
        assert!(agreed(&lab, &lab.all()).await.contains(&format!("name: {new}")));
        is_renamed(second, &old, &new).await;
        reaches(second, "hp1").await;
        old = new;
    }
}
