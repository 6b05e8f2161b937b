//! The longer lease of a guest that an expiry would harm.

use super::*;
use crate::{local_lease::Verdict, times::DEFERRED_LEASE};

fn running() -> BTreeMap<Sid, Process> {
    BTreeMap::from([(sid(), Process { guarded: true })])
}

fn deferral(vmids: &[u32], watched: &[u32]) -> Deferral {
    let [vmids, watched] = [vmids, watched].map(|list| list.iter().copied().collect());
    Deferral { vmids, watched, lifetime: DEFERRED_LEASE, reset_delay: 20 * S }
}

/// An agent whose guest runs under the usual lease from 100 s, and has just been found to need a longer one.
fn lab(reset_delay: Duration) -> (Agent, Files) {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    files.write("priv/lease/100", "node: hp1\nsince: 1\n");
    agent.set_quorum(100 * S, Quorum::Other);
    let outputs = agent.round(100 * S, &files, &running(), 0);
    renewed(&mut agent, &mut files, &outputs);
    agent.set_deferral(Deferral { reset_delay, ..deferral(&[100], &[100]) });
    (agent, files)
}

fn published(files: &Files) -> [u64; 2] {
    let (status, _) = files.agent("hp1").unwrap();
    [status.base_lifetime(), status.lifetime()].map(|time| time.as_secs())
}

#[test]
fn the_grace_and_the_watchdog_apply_once_the_managers_know_of_them() {
    let (mut agent, mut files) = lab(20 * S);
    let outputs = agent.round(101 * S, &files, &running(), 0);
    assert!(agent.lease().deferred.is_empty() && agent.lease().watched.is_empty());
    let lease = renewed(&mut agent, &mut files, &outputs);
    assert_eq!(
        (lease.verdict(sid(), 1, 101 * S), published(&files)),
        (Verdict::Run(DEFERRED_LEASE), [10, 80])
    );
    assert!(lease.watched.contains(&sid()));

    // guestd has relied on the watchdog, and its report may be late.
    agent.set_deferral(deferral(&[], &[]));
    let outputs = agent.round(104 * S, &files, &running(), 0);
    assert!(renewed(&mut agent, &mut files, &outputs).watched.contains(&sid()));
}

#[test]
fn the_takeover_of_a_container_that_is_mounting_without_a_lock_waits_for_the_watchdog_and_for_no_lock() {
    use status::MountProtection::{Deferred, Enabled, Unchecked};

    let container: Sid = "ct:100".parse().unwrap();
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), Files::default());
    let service =
        Service { node: "hp1".into(), state: State::Started, uid: "1".into(), ..Service::default() };
    let manager = ManagerStatus { service_status: [(container, service)].into(), ..ManagerStatus::default() };
    files.write(status::MANAGER, &status::print(&manager));
    files.write("ha/resources.cfg", "ct: 100\n");
    files.write("nodes/hp1/lxc/100.conf", "cores: 1\n");
    let protection = |files: &Files| Vec::from_iter(files.agent("hp1").unwrap().0.protection.keys().copied());
    agent.set_quorum(100 * S, Quorum::Other);
    let outputs = agent.round(100 * S, &files, &BTreeMap::new(), 0);
    renewed(&mut agent, &mut files, &outputs);
    assert_eq!(protection(&files), [Enabled], "a start that reports no risk relies on its locks");

    agent.set_deferral(deferral(&[100], &[100]));
    agent.set_protection([(Unchecked, [100].into())].into());
    let outputs = agent.round(101 * S, &files, &BTreeMap::new(), 0);
    let lease = renewed(&mut agent, &mut files, &outputs);
    assert!(lease.watched.contains(&container) && lease.exempt.is_empty(), "{lease:?}");
    assert!(files.agent("hp1").unwrap().0.guarded.contains(&container));
    assert_eq!((protection(&files), published(&files)), (vec![Deferred, Unchecked], [10, 80]));
}

#[test]
fn the_watchdog_ignores_a_guest_only_while_no_manager_can_rely_on_its_reset() {
    let (mut agent, mut files) = lab(20 * S);
    agent.set_deferral(deferral(&[], &[]));
    let outputs = agent.round(103 * S, &files, &running(), 0);
    assert!(renewed(&mut agent, &mut files, &outputs).unwatched.contains(&sid()));
    assert_eq!(published(&files), [10, 10]);

    agent.set_deferral(deferral(&[100], &[100]));
    let outputs = agent.round(104 * S, &files, &running(), 0);
    let [Output::PublishLease(lease), Output::Write(_)] = &outputs[..] else { panic!("{outputs:?}") };
    assert!(lease.unwatched.is_empty() && lease.watched.is_empty(), "{lease:?}");
}

#[test]
fn a_guest_that_only_cannot_be_suspended_has_the_grace_and_never_causes_a_reset() {
    let (mut agent, mut files) = lab(20 * S);
    agent.set_deferral(deferral(&[100], &[]));
    let outputs = agent.round(101 * S, &files, &running(), 0);
    let lease = renewed(&mut agent, &mut files, &outputs);
    assert_eq!(lease.verdict(sid(), 1, 101 * S), Verdict::Run(DEFERRED_LEASE));
    assert!(lease.watched.is_empty() && lease.unwatched.contains(&sid()), "{lease:?}");
}

#[test]
fn a_guest_runs_through_an_outage_and_a_fence_of_the_other_guests() {
    let (mut agent, mut files) = lab(Duration::ZERO);
    let outputs = agent.round(101 * S, &files, &running(), 0);
    renewed(&mut agent, &mut files, &outputs);
    // Those of the first round, which had no lease yet.
    agent.take_events();
    let stored = files.agent("hp1").unwrap().0.clone();
    let fence =
        AgentStatus { state: AgentState::Fenced, guarded: [].into(), unfenced: [sid()].into(), ..stored };
    for now in [105, 115, 125].map(|seconds| seconds * S) {
        agent.round(now, &files, &running(), 0);
        assert_eq!(agent.handle_write_result(WriteResult::Unknown), []);
        assert_eq!(agent.lease().verdict(sid(), 1, now), Verdict::Run(161 * S - now));
        if now == 115 * S {
            files.write("nodes/hp1/lrm_status", &status::print(&fence));
        }
    }
    let outputs = agent.round(130 * S, &files, &running(), 0);
    let lease = renewed(&mut agent, &mut files, &outputs);
    assert_eq!((lease.epoch, lease.verdict(sid(), 1, 130 * S)), (2, Verdict::Run(DEFERRED_LEASE)));
    agent.round(131 * S, &files, &running(), 0);
    assert_eq!(agent.take_events(), BTreeMap::new());
}

#[test]
fn a_grace_ends_with_its_cause_but_not_during_an_outage() {
    let (mut agent, mut files) = lab(Duration::ZERO);
    let outputs = agent.round(101 * S, &files, &running(), 0);
    renewed(&mut agent, &mut files, &outputs);
    agent.round(104 * S, &files, &running(), 0);
    assert_eq!(agent.handle_write_result(WriteResult::Unknown), []);
    agent.set_deferral(Deferral { lifetime: DEFERRED_LEASE, ..Deferral::default() });
    for (now, expected) in [(105, [10, 60]), (106, [10, 10])] {
        let outputs = agent.round(now * S, &files, &running(), 0);
        renewed(&mut agent, &mut files, &outputs);
        assert_eq!(published(&files), expected);
    }
}

#[test]
fn a_grace_is_withdrawn_before_a_renewal_under_an_override() {
    let (mut agent, mut files) = lab(Duration::ZERO);
    let outputs = agent.round(101 * S, &files, &running(), 0);
    renewed(&mut agent, &mut files, &outputs);
    agent.set_quorum(102 * S, Quorum::Overridden { may_be_stale: true });
    let outputs = agent.round(102 * S, &files, &running(), 0);
    assert_eq!(agent.lease().verdict(sid(), 1, 102 * S), Verdict::Run(9 * S));
    renewed(&mut agent, &mut files, &outputs);
    assert_eq!(published(&files), [10, 10]);
}

#[test]
fn with_two_node_all_guests_wait_for_the_watchdog() {
    let (mut agent, mut files) = lab(20 * S);
    agent.set_peer(Some("hp2".to_owned()));
    let outputs = agent.round(101 * S, &files, &running(), 0);
    let lease = renewed(&mut agent, &mut files, &outputs);
    assert_eq!((lease.grace, lease.watched.len(), published(&files)), (Duration::ZERO, 1, [30, 30]));
}

#[test]
fn a_guest_migrates_to_a_node_that_exempts_it() {
    let (mut agent, mut files) = lab(Duration::ZERO);
    let mut manager = files.manager().clone();
    let service = manager.service_status.get_mut(&sid()).unwrap();
    (service.state, service.uid, service.target) = (State::Migrate, "2".into(), Some("hp2".into()));
    files.write(status::MANAGER, &status::print(&manager));
    files.write("nodes/hp2/lrm_status", r#"{"state":"active","exempt":["vm:100"]}"#);
    assert!(agent.round(101 * S, &files, &running(), 0).contains(&Output::Migrate(sid(), "hp2".into())));
}

#[test]
fn a_restart_keeps_the_grace_without_quorum_and_the_watchdog_with_it() {
    let (mut agent, mut files) = lab(20 * S);
    let outputs = agent.round(101 * S, &files, &running(), 0);
    renewed(&mut agent, &mut files, &outputs);
    agent.set_has_successor(true);
    agent.set_mode(Mode::Restart);

    agent.round(102 * S, &files, &running(), 0);
    assert_eq!(agent.handle_write_result(WriteResult::Unknown), []);
    assert_eq!(agent.lease().verdict(sid(), 1, 102 * S), Verdict::Run(59 * S));

    let outputs = agent.round(103 * S, &files, &running(), 0);
    let lease = renewed(&mut agent, &mut files, &outputs);
    assert_eq!((lease.verdict(sid(), 1, 103 * S), published(&files)), (Verdict::Run(130 * S), [130, 150]));
    assert!(lease.watched.contains(&sid()));
}
