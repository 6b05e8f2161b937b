//! The procedures "No quorum" and "A broken corosync.conf" of the recovery guide work as written, also if a daemon or the node
//! is killed after any step: afterwards all members use one configuration.

use std::fs;

use checklist::Step;
use cluster_tests::{Lab, cli, replicas, wait};
use playground::Node;

use crate::{
    conf_change::all_use,
    handbook::{Walk, recovery_steps},
};

/// What can be killed: a daemon, or (`None`) the whole node.
const VICTIMS: [Option<&str>; 5] =
    [Some("configd"), None, Some("quorumd"), Some("membershipd"), Some("clusterd")];

/// Kills something on the node of a step, and waits until it runs again.
async fn interrupt<'a>(lab: &'a Lab, step: &Step, victim: Option<&str>) -> &'a Node {
    let node = lab.playground().node(&step.prompt).expect("a node of the playground");
    println!("killing {} of {}", victim.unwrap_or("all"), node.name());
    node.kill(victim).await.expect("it runs");
    node.start().await.expect("it starts");
    node
}

/// Two of three nodes are off. The guide says to begin again after an interruption.
async fn no_quorum(victim: impl Fn(usize) -> Option<&'static str>) {
    let (lab, steps) = (Lab::cluster(3).await, recovery_steps("no-quorum"));
    for node in &lab.all()[1..] {
        node.kill(None).await.expect("it runs");
    }
    let mut walk = Walk::new(&lab);
    let is_ready = async |node: &Node| {
        wait::votes_until(node, "it is alone", |votes| votes.ring_present && votes.total_votes == 1).await;
        wait::until("configd", async || replicas::status(node).await).await;
    };
    is_ready(lab.node(1)).await;
    for (last, step) in steps.iter().enumerate() {
        for step in &steps[..=last] {
            walk.take(step).await;
        }
        is_ready(interrupt(&lab, step, victim(last)).await).await;
    }
    for step in &steps {
        walk.take(step).await;
    }
    let edited = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
    assert!(edited.contains("token: 3000"), "{edited}");

    for count in [2, 3] {
        lab.node(count).start().await.expect("it starts");
        lab.settled(&lab.all()[..count]).await;
    }
    let version = edited.lines().find_map(|line| line.trim().strip_prefix("config_version: ")?.parse().ok());
    all_use(&lab, version.expect("it has a version")).await;
}

/// The local files of both nodes give hp2 a name that does not resolve.
async fn broken_conf(victim: impl Fn(usize) -> Option<&'static str>) {
    let (lab, steps) = (Lab::cluster(2).await, recovery_steps("a-broken-corosyncconf"));
    for node in lab.all() {
        node.kill(None).await.expect("it runs");
    }
    for node in lab.all() {
        let path = node.root().corosync_conf();
        let text = fs::read_to_string(&path).expect("a member has one");
        fs::write(path, text.replace(&format!("{}\n", lab.node(2).address()), "hp2.invalid\n"))
            .expect("writable");
        node.start().await.expect("it starts");
    }
    let mut walk = Walk::new(&lab);
    for (number, step) in steps.iter().enumerate() {
        walk.take(step).await;
        interrupt(&lab, step, victim(number)).await;
    }
    all_use(&lab, 20).await;
    lab.settled(&lab.all()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_without_quorum_survives_a_crash_after_every_step() {
    no_quorum(|step| VICTIMS[(step + 2) % VICTIMS.len()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_repair_of_a_broken_corosync_conf_survives_a_crash_after_every_step() {
    broken_conf(|step| VICTIMS[step % VICTIMS.len()]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_both_procedures_survive_every_kind_of_crash_after_every_step() {
    for victim in VICTIMS {
        tokio::join!(no_quorum(|_| victim), broken_conf(|_| victim));
    }
}
