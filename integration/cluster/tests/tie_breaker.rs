//! With `auto_tie_breaker` half of the nodes go on writing, but only if they can know what was acknowledged before.

use cluster_tests::{Lab, cli, wait};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Four nodes, each of which has the option in force.
async fn lab() -> Lab {
    let lab = Lab::cluster(4).await;
    let conf = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
    let version =
        conf.lines().find(|line| line.contains("config_version")).expect("every file has a version");
    let conf =
        conf.replace(version, "  config_version: 100").replace("quorum {", "quorum {\n  auto_tie_breaker: 1");
    cli::put(lab.node(1), "corosync.conf", &conf).await;
    for node in lab.all() {
        wait::votes_until(node, "a tie breaker", |status| {
            status.flags.iter().any(|it| it == "AutoTieBreaker")
        })
        .await;
    }
    lab.settled(&lab.all()).await;
    lab
}

#[tokio::test(flavor = "multi_thread")]
async fn the_half_with_the_lowest_node_goes_on_writing() {
    let lab = lab().await;

    for last in [4, 3] {
        lab.node(last).kill(None).await.expect("the node runs");
        let rest = &lab.all()[..last - 1];
        lab.settled(rest).await;
        cli::put(lab.node(1), "file", &format!("without {last}\n")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_that_was_never_in_sync_under_its_lowest_node_names_whom_it_needs_and_the_way_out() {
    let lab = lab().await;
    let [first, second, third, fourth] = [1, 2, 3, 4].map(|number| lab.node(number));
    kill(Pid::from_raw(fourth.pid("configd").expect("it runs")), Signal::SIGSTOP).expect("it runs");
    first.kill(None).await.expect("the node runs");
    wait::quorate_with(&[second, third], &[2, 3, 4]).await;

    fourth.kill(None).await.expect("the node runs");

    wait::quorate_with(&[second, third], &[2, 3]).await;
    let refusal = wait::until("a refusal that names hp1 and hp4", async || {
        let said = cli::pipe(second, "too early\n", &["cfg", "put", "file"]).await;
        if said.err.contains("nowhere else but on hp1, hp4") { Ok(said.err) } else { Err(said.err) }
    })
    .await;
    assert!(refusal.contains("'pvecm expected 2'"), "{refusal}");
    cli::done(second, &["expected", "2"]).await;
    lab.settled(&[second, third]).await;
    cli::put(third, "file", "on the operator's word\n").await;
}
