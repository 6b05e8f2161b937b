//! A node that is reinstalled, renamed or moved: the procedures of docs/guide/recovery.md, also interrupted at each step.
//! Afterwards all members agree on one configuration.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

mod address;
mod credentials;
mod reinstall;
mod rename;

use std::{fs, path::Path, process::Stdio, time::SystemTime};

use cluster_tests::{Lab, PATIENCE, cli, wait};
use playground::Node;
use quorate_daemon::status;
use quorate_pki::{ca::Subject, identity::IdentityStore, peer, tls};
use quorate_proto::{
    gateway::v1::{GetClusterRequest, cluster_service_client::ClusterServiceClient},
    membership::v1::{GetStatusRequest, membership_service_client::MembershipServiceClient},
};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};

use crate::handbook::{Walk, recovery_steps};

/// Types the commands of a section of the recovery guide.
async fn follow_guide(lab: &Lab, section: &str) {
    let mut walk = Walk::new(lab);
    for step in recovery_steps(section) {
        walk.take(&step).await;
    }
}

/// Waits until exactly these nodes are the ring, and their files and rings have the store's corosync.conf, which it returns.
async fn agreed(lab: &Lab, nodes: &[&Node]) -> String {
    lab.settled(nodes).await;
    wait::until("one corosync.conf on all members", async || {
        let stored = cli::pvecm(nodes[0], &["cfg", "get", "corosync.conf"]).await.out;
        for node in nodes {
            let local = fs::read_to_string(node.root().corosync_conf()).unwrap_or_default();
            let ring = MembershipServiceClient::new(node.gateway()).get_status(GetStatusRequest {}).await;
            let version = ring.map_err(|status| status.to_string())?.into_inner().config_version;
            if local != stored || !stored.contains(&format!("config_version: {version}\n")) {
                return Err(format!(
                    "{} runs version {version} and has\n{local}\nstored:\n{stored}",
                    node.name()
                ));
            }
        }
        Ok(stored)
    })
    .await
}

/// A crash of one daemon, or with `None` a power failure of the node.
#[derive(Clone, Copy)]
struct Fault<'a> {
    victim: &'a Node,
    daemon: Option<&'a str>,
}

/// Runs `pvecm`, and causes the fault as soon as it prints `step`. A node that lost power is started again.
async fn interrupt(node: &Node, arguments: &[&str], step: &str, Fault { victim, daemon }: Fault<'_>) {
    println!("'{step}': {daemon:?} of {} is killed", victim.name());
    let mut command = Command::from(node.command("sh"));
    command.args(["-c", r#"exec pvecm "$@" 2>&1"#, "sh"]).args(arguments);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut has_struck = false;
    while let Some(line) = lines.next_line().await.unwrap() {
        println!("    {line}");
        if line.contains(step) && !has_struck {
            has_struck = true;
            wait::until("the victim to run", async || victim.kill(daemon).await).await;
            victim.start().await.unwrap();
        }
    }
    assert!(has_struck, "pvecm {arguments:?} never printed '{step}'");
}

/// Repeats a command until it succeeds, as the operator does after an interruption.
async fn repeat(node: &Node, arguments: &[&str]) {
    wait::until(&format!("pvecm {arguments:?} to succeed"), async || {
        let said = cli::pvecm(node, arguments).await;
        if said.code == Some(0) { Ok(()) } else { Err(said.err) }
    })
    .await;
}

async fn refused(node: &Node, arguments: &[&str], reason: &str) -> String {
    let said = cli::pvecm(node, arguments).await;
    assert!(
        said.code == Some(255) && said.err.contains(&format!("error[{reason}]")),
        "{arguments:?}: {said:?}"
    );
    said.err
}

/// Waits until `from` reaches the node called `name` through the gateways, which needs both certificates and its address.
async fn reaches(from: &Node, name: &str) {
    repeat(from, &["--at", name, "cfg", "status"]).await;
}

/// A copy of a node's key and certificate as they are now.
fn credentials_of(node: &Node, directory: &Path) -> IdentityStore {
    for file in ["node.key", "node.pem"] {
        fs::copy(node.root().state_dir(gatewayd::NAME).join(file), directory.join(file)).unwrap();
    }
    let subject = Subject { name: node.name().parse().unwrap(), addresses: Vec::new() };
    IdentityStore::open(directory.to_owned(), &subject, SystemTime::now()).unwrap()
}

/// The reason with which `member` rejects a call with these credentials; `None` if it accepts them.
async fn rejection(member: &Node, credentials: &IdentityStore) -> Option<String> {
    let identity = credentials.current();
    let config = tls::client_config(identity.ca_fingerprint().unwrap(), Some(&identity)).unwrap();
    let channel = peer::connect(&peer::with_port(&member.address().to_string()), config, PATIENCE).await;
    let response = ClusterServiceClient::new(channel.unwrap()).get_cluster(GetClusterRequest {}).await;
    response.err().map(|error| status::reason(&error).unwrap().reason)
}

/// Starts a node that the cluster has shut out, and checks that it neither enters the ring nor sees a later write.
async fn stays_out(lab: &Lab, outsider: &Node, members: &[&Node]) {
    outsider.start().await.unwrap();
    wait::until("the outsider's ring to have formed", async || {
        let ring = MembershipServiceClient::new(outsider.gateway()).get_status(GetStatusRequest {}).await;
        let ring = ring.map_err(|status| status.to_string())?.into_inner();
        if ring.synchronised { Ok(()) } else { Err(format!("{ring:?}")) }
    })
    .await;
    cli::put(members[0], "priv/later", "secret").await;
    agreed(lab, members).await;
    assert_ne!(cli::pvecm(outsider, &["cfg", "get", "priv/later"]).await.out, "secret");
    assert_ne!(cli::pvecm(outsider, &["status"]).await.code, Some(0));
}
