//! Two nodes that both stay quorate when they lose each other.

use super::*;

/// Guest 100 belongs to hp2, which has just left the ring.
fn split(absent: Absent, runs: bool) -> Lab {
    let mut lab = Lab::new("vm: 100\n");
    lab.round();
    if runs {
        lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    }
    lab.cluster.members = ["hp1".to_owned()].into();
    lab.cluster.absent = absent;
    lab
}

/// Lets time pass in which only hp1 renews.
fn wait(lab: &mut Lab, time: Duration) {
    lab.round();
    lab.now += time;
    lab.agent("hp1", |_| ());
    (0..3).for_each(|_| lab.round());
}

fn heal(lab: &mut Lab) {
    lab.cluster.members.insert("hp2".to_owned());
    lab.cluster.absent = Absent::Inquorate;
}

#[test]
fn nothing_is_taken_from_an_absent_node_before_an_override() {
    for runs in [true, false] {
        let mut lab = split(Absent::QuorateUntilReboot, runs);
        wait(&mut lab, 2 * RESTART);
        assert_eq!(lab.is(), on(State::Fence, "hp2"));
        assert!(lab.service().reason.contains("pvecm expected 1"), "{}", lab.service().reason);
        assert_eq!(lab.files.agent("hp2").unwrap().0.state, AgentState::Active);

        lab.cluster.absent = Absent::Inquorate;
        wait(&mut lab, Duration::ZERO);
        assert_eq!(lab.is(), on(State::Started, "hp1"));
    }
}

#[test]
fn a_shutdown_needs_no_override_once_its_guests_have_stopped_unless_the_node_could_boot_alone() {
    for (absent, mode, state, node) in [
        (Absent::QuorateUntilReboot, Mode::Shutdown, AgentState::WaitForAgentLock, "hp1"),
        (Absent::QuorateUntilReboot, Mode::Reboot, AgentState::WaitForAgentLock, "hp1"),
        (Absent::QuorateUntilReboot, Mode::Shutdown, AgentState::Active, "hp2"),
        (Absent::QuorateUntilReboot, Mode::Restart, AgentState::WaitForAgentLock, "hp2"),
        (Absent::Quorate, Mode::Shutdown, AgentState::WaitForAgentLock, "hp2"),
    ] {
        let mut lab = split(absent, false);
        lab.agent("hp2", |agent| (agent.mode, agent.state) = (mode, state));
        wait(&mut lab, 2 * RESTART);
        assert_eq!(lab.service().node, node, "{absent:?}, {mode:?}, {state:?}");
    }
}

#[test]
fn a_node_whose_renewals_were_lost_in_the_merge_keeps_its_guest() {
    let mut lab = split(Absent::QuorateUntilReboot, true);
    wait(&mut lab, 2 * RESTART);
    heal(&mut lab);
    wait(&mut lab, RESTART);
    assert_eq!(lab.is(), on(State::Fence, "hp2"), "it may have the lease of an upgrade");
    lab.agents_renew();
    wait(&mut lab, S);
    assert_eq!(lab.is(), on(State::Started, "hp2"));

    wait(&mut lab, LEASE + MARGIN);
    assert_eq!(lab.is(), on(State::Started, "hp1"), "a member's lease expires as usual");
}

#[test]
fn a_node_that_returns_without_its_agent_keeps_its_guest_until_it_is_confirmed_dead() {
    let mut lab = split(Absent::QuorateUntilReboot, true);
    wait(&mut lab, LEASE);
    heal(&mut lab);
    wait(&mut lab, 2 * RESTART);
    assert_eq!(lab.is(), on(State::Fence, "hp2"), "the merge may have discarded an exemption");
    lab.cluster.members.remove("hp2");
    wait(&mut lab, S);
    assert_eq!(lab.is(), on(State::Started, "hp1"));
}

#[test]
fn a_relocation_that_the_absent_target_may_have_completed_is_not_rolled_back() {
    let mut lab = Lab::new("vm: 100\n");
    lab.write("nodes/hp2/qemu-server/100.conf", "cores: 1\n");
    lab.round();
    lab.write(COMMANDS, "relocate vm:100 hp3\n");
    lab.round();
    lab.result(0);
    lab.cluster.members.remove("hp3");
    lab.cluster.absent = Absent::QuorateUntilReboot;
    lab.round();
    assert_eq!(lab.is(), on(State::Relocate, "hp2"));
    lab.cluster.absent = Absent::Inquorate;
    lab.round();
    assert_eq!(lab.is(), on(State::Stopped, "hp2"));
}

#[test]
fn a_shutdown_counts_only_until_the_node_has_returned() {
    let mut lab = split(Absent::QuorateUntilReboot, false);
    lab.agent("hp2", |agent| (agent.mode, agent.state) = (Mode::Reboot, AgentState::WaitForAgentLock));
    wait(&mut lab, LEASE);
    heal(&mut lab);
    lab.round();
    lab.cluster.members.remove("hp2");
    lab.cluster.absent = Absent::QuorateUntilReboot;
    wait(&mut lab, 2 * RESTART);
    assert_eq!(lab.is(), on(State::Fence, "hp2"));
}

#[test]
fn a_manager_that_starts_after_a_merge_takes_nothing_from_a_member_that_has_not_renewed() {
    let mut lab = split(Absent::QuorateUntilReboot, true);
    heal(&mut lab);
    lab.manager = Manager::new("hp1");
    lab.manager.set_quorum(lab.now, crate::agent::Quorum::WholePair, Timing { recovery: S, lease: LEASE });
    wait(&mut lab, 2 * RESTART);
    assert_eq!(lab.is(), on(State::Fence, "hp2"), "the merge may have discarded an exemption");

    lab.agents_renew();
    wait(&mut lab, LEASE + MARGIN);
    assert_eq!(lab.is(), on(State::Started, "hp1"));
}

#[test]
fn a_guest_whose_lease_was_lost_in_the_merge_is_recovered_only_after_the_margin() {
    let mut lab = split(Absent::QuorateUntilReboot, false);
    wait(&mut lab, LEASE);
    heal(&mut lab);
    lab.manager.set_quorum(lab.now, crate::agent::Quorum::WholePair, Timing { recovery: S, lease: LEASE });
    wait(&mut lab, 2 * LEASE);
    // The last renewal of hp2.
    lab.agents_renew();
    wait(&mut lab, S);
    assert_eq!(lab.is(), on(State::Started, "hp2"));

    wait(&mut lab, LEASE + S);
    assert_eq!(lab.is(), on(State::Fence, "hp2"), "its guard may not have acted yet");
    wait(&mut lab, S);
    assert_eq!(lab.is(), on(State::Started, "hp1"));
}

#[test]
fn nothing_is_taken_from_a_member_whose_replica_is_absent() {
    for has_split in [true, false] {
        let mut lab = split(Absent::QuorateUntilReboot, true);
        if has_split {
            wait(&mut lab, LEASE);
        }
        heal(&mut lab);
        lab.cluster.unsynced_peer = Some("hp2".to_owned());
        // A write of its file by another node.
        lab.agent("hp2", |_| ());
        wait(&mut lab, 2 * RESTART);
        assert_eq!(lab.is(), on(State::Fence, "hp2"));
        assert!(lab.service().reason.contains("start its configd"), "{}", lab.service().reason);

        lab.cluster.unsynced_peer = None;
        wait(&mut lab, 2 * RESTART);
        assert_eq!(lab.is(), on(State::Fence, "hp2"), "it has not renewed since the replicas met");
        lab.agents_renew();
        wait(&mut lab, S);
        assert_eq!(lab.is(), on(State::Started, "hp2"));
    }
}

#[test]
fn a_shutdown_needs_no_override_although_the_replica_leaves_first() {
    let mut lab = split(Absent::QuorateUntilReboot, false);
    heal(&mut lab);
    lab.agent("hp2", |agent| (agent.mode, agent.state) = (Mode::Reboot, AgentState::WaitForAgentLock));
    lab.cluster.unsynced_peer = Some("hp2".to_owned());
    lab.round();
    lab.cluster.members.remove("hp2");
    (lab.cluster.absent, lab.cluster.unsynced_peer) = (Absent::QuorateUntilReboot, None);
    wait(&mut lab, 2 * RESTART);
    assert_eq!(lab.service().node, "hp1");
}
