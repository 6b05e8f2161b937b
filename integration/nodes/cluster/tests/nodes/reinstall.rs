//! `pvecm add --force` on a reinstalled node.

use std::{fs, path::PathBuf};

use cluster_tests::{Lab, cli, wait};
use playground::Node;

use super::{Fault, agreed, credentials_of, follow_guide, interrupt, reaches, refused, rejection, stays_out};

const GUEST: &str = "nodes/hp2/qemu-server/100.conf";

/// Powers a node off and takes its disk out; returns where that is now.
async fn take_disk(node: &Node, label: &str) -> PathBuf {
    node.kill(None).await.unwrap();
    let disk = node.root().as_path().with_extension(label);
    fs::rename(node.root().as_path(), &disk).unwrap();
    disk
}

async fn reinstall(node: &Node) {
    fs::remove_dir_all(take_disk(node, "old").await).unwrap();
    node.start().await.unwrap();
}

async fn has_its_guest(node: &Node) {
    assert!(cli::done(node, &["guests"]).await.contains("100   hp2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reinstalled_node_takes_its_old_place_and_the_old_installation_is_out() {
    let lab = Lab::nodes(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    let member = first.address().to_string();
    cli::done(first, &["create", "lab", "--votes", "2"]).await;
    cli::done(second, &["add", &member, "--token", &cli::token(first).await, "--votes", "2"]).await;
    lab.join(third).await;
    cli::put(first, GUEST, "memory: 64\n").await;
    let before = agreed(&lab, &lab.all()).await;
    let directory = tempfile::tempdir().unwrap();
    let old_credentials = credentials_of(second, directory.path());
    assert_eq!(rejection(first, &old_credentials).await, None);
    let old_disk = take_disk(second, "old").await;
    second.start().await.unwrap();
    lab.settled(&[first, third]).await;

    let token = cli::token(first).await;
    assert!(
        refused(second, &["add", &member, "--token", &token], "NODE_NAME_TAKEN").await.contains("--force")
    );
    refused(second, &["add", &member, "--token", &token, "--force", "--nodeid", "9"], "NODE_ID_DIFFERS")
        .await;
    follow_guide(&lab, "a-node-was-reinstalled").await;

    let but_version =
        |conf: &str| conf.lines().filter(|line| !line.contains("config_version")).collect::<String>();
    assert_eq!(but_version(&agreed(&lab, &lab.all()).await), but_version(&before));
    has_its_guest(second).await;
    reaches(second, "hp3").await;
    assert_eq!(rejection(first, &old_credentials).await.as_deref(), Some("CERTIFICATE_SUPERSEDED"));

    for node in [first, third] {
        wait::until("the old ring key to be rejected", async || {
            let log = fs::read_to_string(node.log("membershipd")).unwrap();
            log.contains("packets with the old key are rejected").then_some(()).ok_or("not yet")
        })
        .await;
    }
    fs::remove_dir_all(take_disk(second, "new").await).unwrap();
    fs::rename(old_disk, second.root().as_path()).unwrap();
    lab.settled(&[first, third]).await;
    stays_out(&lab, second, &[first, third]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_returns_at_another_address_under_an_override_and_the_key_is_rotated_later() {
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    cli::put(first, GUEST, "memory: 64\n").await;
    let old_key = fs::read(first.root().authkey()).unwrap();
    third.kill(None).await.unwrap();
    let old_disk = take_disk(second, "old").await;
    second.start().await.unwrap();
    super::repeat(first, &["expected", "1", "--yes"]).await;

    let (member, own) = (first.address().to_string(), second.address_in(1).to_string());
    let token = cli::token(first).await;
    let said = cli::pvecm(second, &["add", &member, "--token", &token, "--force", "--link0", &own]).await;

    assert!(said.code == Some(0) && said.err.contains("not rotated while hp3 is offline"), "{said:?}");
    assert!(agreed(&lab, &[first, second]).await.contains(&own));
    has_its_guest(second).await;
    let certificate = cli::done(first, &["cfg", "get", "nodes/hp2/pve-ssl.pem"]).await;

    // The old installation still has the key. It must neither get its certificate back nor receive the next key.
    let new_disk = take_disk(second, "new").await;
    fs::rename(old_disk, second.root().as_path()).unwrap();
    fs::copy(first.root().corosync_conf(), second.root().corosync_conf()).unwrap();
    third.start().await.unwrap();
    second.start().await.unwrap();
    wait::until("the old installation to leave the ring", async || {
        let log = fs::read_to_string(second.log("clusterd")).unwrap();
        log.contains("this node was replaced").then_some(()).ok_or("not yet")
    })
    .await;
    lab.settled(&[first, third]).await;
    assert_eq!(cli::done(first, &["cfg", "get", "nodes/hp2/pve-ssl.pem"]).await, certificate);
    assert_eq!(fs::read(first.root().authkey()).unwrap(), old_key);

    fs::remove_dir_all(take_disk(second, "old").await).unwrap();
    fs::rename(new_disk, second.root().as_path()).unwrap();
    second.start().await.unwrap();
    lab.settled(&lab.all()).await;
    wait::until("the deferred key rotation", async || {
        let keys: Vec<_> = lab.all().iter().map(|node| fs::read(node.root().authkey()).unwrap()).collect();
        keys.iter().all(|key| *key != old_key && *key == keys[0]).then_some(()).ok_or("an old key")
    })
    .await;
    agreed(&lab, &lab.all()).await;
}

/// After each fault the node is a member, or becomes one with the next `pvecm add --force`.
async fn survives(faults: &[(&str, usize, Option<&str>)]) {
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    cli::put(first, GUEST, "memory: 64\n").await;
    let member = first.address().to_string();
    for &(step, victim, daemon) in faults {
        reinstall(second).await;
        lab.settled(&[first, third]).await;
        let token = cli::token(first).await;
        let fault = Fault { victim: lab.node(victim), daemon };
        interrupt(second, &["add", &member, "--token", &token, "--force"], step, fault).await;
        let journal = second.root().state_dir("gatewayd").join("joining.json");
        wait::until("the node to be a member", async || {
            if second.root().corosync_conf().exists() {
                return if journal.exists() { Err("the join is resuming".to_owned()) } else { Ok(()) };
            }
            let token = cli::pvecm(first, &["token", "create"]).await.out;
            Err(cli::pvecm(second, &["add", &member, "--token", token.trim(), "--force"]).await.err)
        })
        .await;
        assert_eq!(agreed(&lab, &lab.all()).await.matches("quorum_votes: 1").count(), 3);
        has_its_guest(second).await;
        reaches(second, "hp1").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_return_survives_a_power_failure() {
    survives(&[("admitted as", 2, None)]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes several minutes"]
async fn long_a_return_survives_a_fault_at_every_step() {
    let steps = [
        "connecting to",
        "admitted as",
        "starting the ring",
        "waiting for quorum",
        "waiting for the config",
        "requesting",
    ];
    let victims = [(2, None), (2, Some("clusterd")), (2, Some("configd")), (1, None), (1, Some("clusterd"))];
    let faults = steps.iter().flat_map(|step| victims.map(|(victim, daemon)| (*step, victim, daemon)));
    survives(&faults.collect::<Vec<_>>()).await;
}
