//! With `auto_tie_breaker` or `last_man_standing` fewer than a majority go on writing, but only if they can know what was acknowledged before.

use cluster_tests::{Lab, cli, wait};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Nodes with these lines in the section `quorum`, each of which shows the flag.
async fn lab(nodes: u8, lines: &str, flag: &str) -> Lab {
    let lab = Lab::cluster(nodes).await;
    let conf = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
    let version =
        conf.lines().find(|line| line.contains("config_version")).expect("every file has a version");
    let conf =
        conf.replace(version, "  config_version: 100").replace("quorum {", &format!("quorum {{\n{lines}"));
    cli::put(lab.node(1), "corosync.conf", &conf).await;
    for node in lab.all() {
        wait::votes_until(node, flag, |status| status.flags.iter().any(|it| it == flag)).await;
    }
    lab.settled(&lab.all()).await;
    lab
}

#[tokio::test(flavor = "multi_thread")]
async fn the_half_with_the_lowest_node_goes_on_writing() {
    let lab = lab(4, "auto_tie_breaker: 1", "AutoTieBreaker").await;

    for last in [4, 3] {
        lab.node(last).kill(None).await.expect("the node runs");
        let rest = &lab.all()[..last - 1];
        lab.settled(rest).await;
        cli::put(lab.node(1), "file", &format!("without {last}\n")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_that_was_never_in_sync_under_its_lowest_node_names_whom_it_needs_and_the_way_out() {
    let lab = lab(4, "auto_tie_breaker: 1", "AutoTieBreaker").await;
    let [first, second, third, fourth] = [1, 2, 3, 4].map(|number| lab.node(number));
    kill(Pid::from_raw(fourth.pid("configd").expect("it runs")), Signal::SIGSTOP).expect("it runs");
    first.kill(None).await.expect("the node runs");
    wait::quorate_with(&[second, third], &[2, 3, 4]).await;

    fourth.kill(None).await.expect("the node runs");

    wait::quorate_with(&[second, third], &[2, 3]).await;
    let refusal = wait::until("a refusal that names hp1 and hp4", async || {
        let said = cli::pipe(second, "too early\n", &["cfg", "put", "file"]).await;
        if said.err.contains("may exist only on hp1, hp4") { Ok(said.err) } else { Err(said.err) }
    })
    .await;
    assert!(refusal.contains("'pvecm expected 2'"), "{refusal}");
    cli::done(second, &["expected", "2"]).await;
    lab.settled(&[second, third]).await;
    cli::put(third, "file", "on the operator's word\n").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_that_comes_back_waits_for_the_last_men_standing() {
    let lab = lab(5, "last_man_standing: 1\nlast_man_standing_window: 1000", "LastManStanding").await;
    let all = lab.all();
    let kill = async |numbers: &[usize]| {
        for number in numbers {
            lab.node(*number).kill(None).await.expect("the node runs");
        }
    };
    kill(&[4, 5]).await;
    wait::votes_until(all[0], "three expected votes", |status| status.expected_votes == 3).await;
    lab.settled(&all[..3]).await;
    cli::put(all[0], "file", "of the last three\n").await;
    kill(&[3]).await;
    lab.settled(&all[..2]).await;
    cli::put(all[0], "file", "of the last two\n").await;
    kill(&[1, 2]).await;

    for node in &all[2..] {
        node.start().await.expect("the node starts");
    }

    wait::quorate_with(&all[2..], &[3, 4, 5]).await;
    wait::until("a refusal that names hp1 and hp2", async || {
        let said = cli::pipe(all[2], "too early\n", &["cfg", "put", "file"]).await;
        assert!(!said.err.is_empty(), "the write was acknowledged");
        if said.err.contains("may exist only on hp1, hp2") { Ok(()) } else { Err(said.err) }
    })
    .await;
    for node in &all[..2] {
        node.start().await.expect("the node starts");
    }
    lab.settled(&all).await;
    assert_eq!(cli::done(all[4], &["cfg", "get", "file"]).await, "of the last two\n");
}
