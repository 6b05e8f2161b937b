//! Snapshot transfers between this release and 0.2.0, the first with learners.

use std::fs;

use cluster_tests::{cli, replicas, wait};
use compat_tests::{
    nodes,
    release::{Release, current_programs},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use quorate_client::ConfigStore;
use quorate_proto::config::v1::get_status_response::State;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of release 0.2.0"]
async fn a_learner_of_either_release_catches_up_from_sources_of_the_other() {
    if !nodes::can_isolate() {
        return;
    }
    let lab = nodes::isolated(&Release { commit: "4a7987d".into() }.programs()).await;
    nodes::start(&lab).await;
    lab.form().await;
    let upgraded = [1, 2].map(|number| lab.node(number).with_bin_dir(&current_programs()));

    // The first node returns to two old ones. The third returns to two upgraded ones.
    for (round, learner) in [&upgraded[0], &upgraded[1], lab.node(3)].into_iter().enumerate() {
        let others = Vec::from_iter(lab.all().into_iter().filter(|node| node.name() != learner.name()));
        learner.stop().await.expect("the daemons stop");
        lab.settled(&others).await;
        let (path, content) = (format!("missed-{round}"), round.to_string().repeat(600_000));
        cli::put(others[0], &path, &content).await;
        let logged = fs::read_to_string(learner.log("configd")).expect("a log").len();

        learner.start().await.expect("the daemons start");
        replicas::is(learner, State::Synchronised).await;

        assert!(cli::done(learner, &["cfg", "get", &path]).await == content, "{path} differs");
        let log = &fs::read_to_string(learner.log("configd")).expect("a log")[logged..];
        assert!(log.contains("catching up as a learner") && !log.contains("no member serves"), "{log}");
        lab.settled(&lab.all()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of release 0.2.0"]
async fn a_member_of_the_old_release_applies_a_learners_touch() {
    if !nodes::can_isolate() {
        return;
    }
    let lab = nodes::isolated(&Release { commit: "4a7987d".into() }.programs()).await;
    nodes::start(&lab).await;
    lab.form().await;
    let [source, learner] = [1, 2].map(|number| lab.node(number).with_bin_dir(&current_programs()));
    let old = lab.node(3);
    source.stop().await.expect("the daemons stop");
    source.start().await.expect("the daemons start");
    lab.settled(&lab.all()).await;
    learner.stop().await.expect("the daemons stop");
    lab.settled(&[&source, old]).await;
    cli::put(old, "missed", &"x".repeat(600_000)).await;
    cli::put(old, "status", "active").await;
    let file = async || {
        ConfigStore::local(old.root()).get_linearizable("status").await.expect("a read").expect("a file")
    };
    let before = file().await;

    // Hung gateways prolong the catch-up.
    let gateways = [&source, old].map(|node| Pid::from_raw(node.pid("gatewayd").expect("it runs")));
    gateways.iter().for_each(|pid| kill(*pid, Signal::SIGSTOP).expect("it runs"));
    let store = ConfigStore::local(learner.root());
    let touched = wait::until("a confirmed touch", async || {
        store.touch_as_learner("status").await.map_err(|error| error.to_string())?.ok_or("none".to_owned())
    });
    let (started, content) = tokio::join!(learner.start(), touched);
    gateways.iter().for_each(|pid| _ = kill(*pid, Signal::SIGCONT));
    started.expect("the daemons start");

    let after = file().await;
    assert!(content == "active" && after.content == content && after.version > before.version, "{after:?}");
    lab.settled(&lab.all()).await;
    let log = fs::read_to_string(old.log("configd")).expect("a log");
    assert!(!log.contains("cannot decode") && !log.contains("diverged"), "{log}");
}
