//! The lease for a shutdown that takes longer than the guards accept at once.

use super::*;

/// The lifetime for a guest with `down=3600`.
const LONG: Duration = Duration::from_secs(3640);

fn running() -> BTreeMap<Sid, Process> {
    BTreeMap::from([(sid(), Process { guarded: true })])
}

/// An agent whose last acknowledged renewal announced the host's shutdown at 100 s.
fn shutting_down(peer: Option<String>) -> (Agent, Files) {
    let lease = LocalLease { until: 108 * S, epoch: 7, guarded: [sid()].into(), ..LocalLease::default() };
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, lease), files(State::Started));
    agent.set_lifetime(LONG);
    agent.set_peer(peer);
    agent.set_mode(Mode::Shutdown);
    let outputs = agent.round(100 * S, &files, &running(), 0);
    renewed(&mut agent, &mut files, &outputs);
    agent.set_quorum(101 * S, Quorum::None);
    (agent, files)
}

/// Fails all renewals from second `from` on. Returns the time at which a guard of any release fences the guest.
fn fenced_at(agent: &mut Agent, files: &Files, from: u32) -> Moment {
    let mut file = agent.lease().clone();
    for now in (from..4000).step_by(10).map(|second| second * S) {
        if file.left_in(7, now).is_zero() {
            return now;
        }
        for output in agent.round(now, files, &running(), 0) {
            if let Output::PublishLease(lease) = output {
                assert!(!lease.left(now - S).is_zero(), "stale for a reader that has sampled its clock");
                file = lease;
            }
        }
        assert_eq!(agent.handle_write_result(WriteResult::Unknown), []);
    }
    panic!("the lease never ends");
}

#[test]
fn without_quorum_the_guest_runs_for_exactly_the_published_lifetime() {
    let (mut agent, files) = shutting_down(None);
    assert_eq!(files.agent("hp1").unwrap().0.lifetime(), LONG);
    assert_eq!(fenced_at(&mut agent, &files, 110), 100 * S + LONG);
}

#[test]
fn an_unacknowledged_shorter_renewal_limits_the_steps() {
    let (mut agent, files) = shutting_down(None);
    agent.set_lifetime(1000 * S);
    assert_eq!(fenced_at(&mut agent, &files, 110), 1110 * S, "the write may have been applied");
}

#[test]
fn a_renewal_is_not_stale_for_a_guard_that_has_sampled_its_clock_before_it() {
    for peer in [None, Some("hp2".to_owned())] {
        let (agent, _) = shutting_down(peer);
        assert_eq!(agent.lease().left_in(7, 99 * S), 591 * S);
    }
}

#[test]
fn no_step_revives_an_expired_lease() {
    let (mut agent, files) = shutting_down(None);
    agent.round(690 * S, &files, &running(), 0);
    assert_eq!(agent.lease().until, 690 * S);
}

#[test]
fn with_two_node_the_lease_ends_within_the_wait_after_a_merge() {
    let (mut agent, files) = shutting_down(Some("hp2".to_owned()));
    assert_eq!(fenced_at(&mut agent, &files, 110), 100 * S + RESTART);
}

#[test]
fn a_minority_under_an_override_keeps_the_usual_lifetime_until_it_has_renewed_without_it() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let minority = Quorum::Overridden { may_be_stale: true };
    assert_eq!(agent.extended_lifetime(LEASE, LONG, minority), LEASE);
    assert_eq!(agent.extended_lifetime(LEASE, LONG, Quorum::Overridden { may_be_stale: false }), LONG);
    for (second, quorum, expected) in [(100_u32, minority, LEASE), (102, Quorum::Other, LONG)] {
        agent.set_quorum(second * S, quorum);
        let outputs = agent.round(second * S, &files, &running(), 0);
        renewed(&mut agent, &mut files, &outputs);
        assert_eq!(agent.extended_lifetime(LEASE, LONG, Quorum::None), expected, "{quorum:?}");
    }
    agent.set_peer(Some("hp2".to_owned()));
    assert_eq!(agent.extended_lifetime(LEASE, LONG, minority), LONG);
}
