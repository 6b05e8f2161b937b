//! Nodes that missed writes return first, or together, and undo nothing.

use cluster_tests::{
    Lab, cli, floating, networks, pair,
    qdevice::{assert_stale, start_stale, until, until_witness},
    replicas, wait,
};
use nix::{
    sys::signal::{self, Signal},
    unistd::Pid,
};
use playground::{Node, shell};
use quorate_proto::{config::v1::get_status_response::State, quorum::v1::quorum_device::Vote};

use crate::qdevice::{
    qnetd::{self, Qnetd},
    set_up,
};

async fn kill(nodes: &[&Node]) {
    for node in nodes {
        node.kill(None).await.expect("the node runs");
    }
}

/// Starts nodes, and waits until they are in sync with the running ones.
async fn start(lab: &Lab, nodes: &[&Node], running: &[&Node]) {
    for node in nodes {
        node.start().await.expect("the node starts");
    }
    let mut all = [running, nodes].concat();
    all.sort_by_key(|node| node.name());
    lab.settled(&all).await;
}

/// Waits until the QNetd server votes for both nodes. It crashes if one disconnects while both are still registering.
async fn until_both_vote(lab: &Lab) {
    for node in lab.all() {
        until(node, &[1, 2], Vote::Granted).await;
    }
}

async fn assert_note(lab: &Lab, expected: &str) {
    for node in lab.all() {
        assert_eq!(cli::done(node, &["cfg", "get", "note"]).await, expected, "{}", node.name());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_qdevice_a_stale_node_waits_and_the_survivor_continues_after_a_reboot() {
    if !qnetd::is_installed() {
        return;
    }
    let mut server = Qnetd::start("req");
    let lab = Lab::cluster(2).await;
    let (survivor, stale) = (lab.node(1), lab.node(2));
    set_up(&lab, &lab.all(), &server, &[]).await;
    until_witness(survivor).await;
    kill(&[stale]).await;
    lab.settled(&[survivor]).await;
    cli::put(survivor, "note", "alone\n").await;
    kill(&[survivor]).await;
    start(&lab, &[survivor], &[]).await;
    cli::put(survivor, "note", "after a reboot\n").await;
    kill(&[survivor]).await;

    start_stale(stale).await;
    start(&lab, &[survivor], &[stale]).await;
    assert_note(&lab, "after a reboot\n").await;
    until_both_vote(&lab).await;

    // The command in the message lets the stale node continue.
    kill(&[stale, survivor]).await;
    start_stale(stale).await;
    cli::done(stale, &["expected", "2"]).await;
    until(stale, &[2], Vote::Granted).await;
    lab.settled(&[stale]).await;
    let audit = cli::done(stale, &["cfg", "get", "priv/quorate/overrides.log"]).await;
    assert!(audit.contains("expected votes set to 2 on 'hp2'"), "{audit}");
    cli::put(stale, "note", "under the override\n").await;
    start(&lab, &[survivor], &[stale]).await;
    assert_note(&lab, "under the override\n").await;
    until_both_vote(&lab).await;

    // While the server is down, the command succeeds without quorum. It is audited when the vote arrives.
    server.kill();
    kill(&[stale, survivor]).await;
    start_stale(stale).await;
    let said = cli::pvecm(stale, &["expected", "2"]).await;
    assert!(said.code == Some(0) && said.err.contains("still has no quorum"), "{said:?}");
    let said = cli::pvecm(stale, &["token", "create"]).await;
    assert!(said.err.contains("run 'pvecm expected 1'"), "the override that needs no server: {said:?}");
    server.restart();
    wait::until("the second audit entry", async || {
        let audit = cli::pvecm(stale, &["cfg", "get", "priv/quorate/overrides.log"]).await.out;
        (audit.matches("expected votes set to 2 on 'hp2'").count() == 2).then_some(()).ok_or(audit)
    })
    .await;
}

/// Asserts that a node rejects a write and the start of its VM 100.
async fn assert_read_only(node: &Node) {
    for (program, arguments) in [("pvecm", &["cfg", "put", "note"][..]), ("qm", &["start", "100"])] {
        wait::until("a rejection for lack of quorum", async || {
            let said = shell::run_program(node, program, arguments, "").await;
            assert_ne!(said.code, Some(0), "{said:?}");
            if said.err.contains("NOT_QUORATE") { Ok(()) } else { Err(said.err) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_that_reaches_only_the_qdevice_neither_writes_nor_costs_the_members_the_vote() {
    if !networks::possible() || !qnetd::is_installed() {
        return;
    }
    let (lab, _qnetd) = pair::with_qdevice().await;
    let (member, removed) = (lab.node(1), lab.node(2));
    cli::put(removed, "nodes/hp2/qemu-server/100.conf", "memory: 32\n").await;
    until_witness(member).await;
    kill(&[removed]).await;
    lab.settled(&[member]).await;
    cli::done(member, &["delnode", "hp2"]).await;
    until(member, &[1], Vote::Granted).await;

    // A wrong MAC address cuts it off from the member, but not from the server in the same network.
    let cut = format!("neigh replace {} lladdr 02:00:00:00:00:01 dev eth0 nud permanent", member.address());
    floating::output(removed.command("ip").args(cut.split(' ')));
    removed.start().await.expect("the node starts");
    wait::votes_until(removed, "hp2 is in standby, or has connected", |status| {
        status
            .device
            .as_ref()
            .is_some_and(|it| it.error.contains("only on hp1") || it.vote() != Vote::Unreachable)
    })
    .await;
    assert_read_only(removed).await;
    cli::put(member, "note", "after the removal\n").await;

    // The member needs a new decision, and `ffsplit` makes none while its clients have different node lists.
    kill(&[member]).await;
    start(&lab, &[member], &[]).await;
    until(member, &[1], Vote::Granted).await;
    assert_eq!(cli::done(member, &["cfg", "get", "note"]).await, "after the removal\n");
    assert_stale(removed).await;
    assert_read_only(removed).await;
}

fn send(node: &Node, daemon: &str, signal: Signal) {
    signal::kill(Pid::from_raw(node.pid(daemon).expect("it runs")), signal).expect("it runs");
}

/// hp2 stays in the ring while `fault` stops or kills its configd. hp1 writes and loses power. Back in service, the configd of
/// hp2 must reject writes until hp1 returns. `votes` are those of hp2's ring without hp1.
async fn write_without_a_replica(lab: &Lab, fault: Signal, votes: u32) {
    let (writer, stale) = (lab.node(1), lab.node(2));
    cli::put(writer, "note", "together\n").await;
    // The supervisor would replace configd.
    send(stale, quorate_node::NAME, Signal::SIGSTOP);
    send(stale, "configd", fault);
    wait::until("the replica of hp1 continues alone", async || {
        let status = replicas::status(writer).await?;
        let is_alone = status.state() == State::Synchronised && status.members == [1];
        if is_alone { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    wait::quorate_with(&[writer], &[1, 2]).await;
    cli::put(writer, "note", "alone\n").await;
    kill(&[writer]).await;

    if fault == Signal::SIGSTOP {
        send(stale, "configd", Signal::SIGCONT);
    }
    send(stale, quorate_node::NAME, Signal::SIGCONT);
    wait::quorate_with(&[stale], &[2]).await;
    replicas::is(stale, State::ReadOnly).await;
    let remedy = format!("'pvecm expected {votes}'");
    wait::until("a rejection that names hp1 and the override", async || {
        let said = cli::pipe(stale, "stale\n", &["cfg", "put", "note"]).await;
        assert!(said.err.starts_with("error["), "{said:?}");
        let is_helpful = said.err.contains("may exist only on hp1") && said.err.contains(&remedy);
        if is_helpful { Ok(()) } else { Err(said.err) }
    })
    .await;

    start(lab, &[writer], &[stale]).await;
    assert_note(lab, "alone\n").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_qdevice_a_hung_configd_blocks_no_write_and_waits_for_the_writer_when_it_resumes() {
    if !qnetd::is_installed() {
        return;
    }
    let server = Qnetd::start("req");
    let lab = Lab::cluster(2).await;
    set_up(&lab, &lab.all(), &server, &[]).await;
    for node in lab.all() {
        until_witness(node).await;
    }
    write_without_a_replica(&lab, Signal::SIGSTOP, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_two_node_a_dead_configd_blocks_no_write_and_waits_for_the_writer_when_it_restarts() {
    if networks::possible() {
        write_without_a_replica(&pair::with_two_node().await, Signal::SIGKILL, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_changes_and_then_the_override_decide_against_nodes_that_booted_together() {
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    for (overriding, stale, expected) in
        [(Some("a\n"), Some("b\n"), "a\n"), (None, Some("c\n"), "c\n"), (None, None, "c\n")]
    {
        kill(&[second, third]).await;
        wait::votes_until(first, "hp1 alone", |status| status.total_votes == 1).await;
        cli::done(first, &["expected", "1"]).await;
        lab.settled(&[first]).await;
        if let Some(note) = overriding {
            cli::put(first, "note", note).await;
        }
        let audit = cli::done(first, &["cfg", "get", "priv/quorate/overrides.log"]).await;
        kill(&[first]).await;

        // Their restart gives them the higher ring sequence.
        start(&lab, &[second, third], &[]).await;
        if let Some(note) = stale {
            cli::put(second, "note", note).await;
            cli::put(third, "more", note).await;
        }
        start(&lab, &[first], &[second, third]).await;

        assert_note(&lab, expected).await;
        // In the last case, this shows that nothing that the daemons write at boot counts as a user's change.
        let merged = cli::done(third, &["cfg", "get", "priv/quorate/overrides.log"]).await;
        assert_eq!(merged.starts_with(&audit), stale != Some(expected), "{audit}\n{merged}");
    }
}
