//! The lease for a shutdown that takes longer than the guards accept at once.

use super::*;
use crate::local_lease::Verdict;

/// The lifetime for a guest with `down=3600`.
const LONG: Duration = Duration::from_secs(3640);

/// The status of the other node with `two_node`.
const PEER: &str = r#"{"state":"active","timestamp":130,"running":[],"listed_minute":2}"#;

fn running() -> BTreeMap<Sid, Process> {
    BTreeMap::from([(sid(), Process { guarded: true })])
}

/// An agent whose last acknowledged renewal announced the host's shutdown at 100 s.
/// `peer` is the status of the other node with `two_node`.
fn shutting_down(peer: Option<&str>) -> (Agent, Files) {
    shutting_down_with(peer, if peer.is_some() { Quorum::WholePair } else { Quorum::Other })
}

fn shutting_down_with(peer: Option<&str>, quorum: Quorum) -> (Agent, Files) {
    let lease = LocalLease { until: 108 * S, epoch: 7, guarded: [sid()].into(), ..LocalLease::default() };
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, lease), files(State::Started));
    agent.set_lifetime(LONG);
    if let Some(status) = peer {
        agent.set_peer(Some("hp2".to_owned()));
        files.write(&status::agent_path("hp2"), status);
    }
    agent.set_quorum(100 * S, quorum);
    agent.set_mode(Mode::Shutdown);
    let outputs = agent.round(100 * S, &files, &running(), 0);
    renewed(&mut agent, &mut files, &outputs);
    agent.set_quorum(101 * S, Quorum::None);
    (agent, files)
}

/// Fails all renewals from second `from` on. Returns the time at which a guard fences the guest.
fn fenced_at(agent: &mut Agent, files: &Files, from: u32) -> Moment {
    let mut file = agent.lease().clone();
    for now in (from..4000).step_by(10).map(|second| second * S) {
        if file.left(now).is_zero() {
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
fn the_guest_keeps_the_published_lifetime_if_the_agent_dies() {
    for peer in [None, Some(PEER)] {
        let (agent, files) = shutting_down(peer);
        assert_eq!(files.agent("hp1").unwrap().0.lifetime(), LONG);
        let (file, end) = (LocalLease::parse(&agent.lease().print()), 100 * S + LONG);
        assert_eq!(
            [end - S, end].map(|now| file.verdict(sid(), 7, now)),
            [Verdict::Run(S), Verdict::Suspend]
        );
    }
}

#[test]
fn renewals_cover_the_extension_until_one_is_acknowledged() {
    let (mut shortened, files) = shutting_down(None);
    shortened.set_lifetime(LEASE);
    let restarted = Agent::new("hp1", LEASE, shortened.lease().clone());
    for mut agent in [shortened, restarted] {
        let mut files = files.clone();
        let outputs = agent.round(110 * S, &files, &running(), 0);
        let lease = renewed(&mut agent, &mut files, &outputs);
        assert_eq!(
            files.agent("hp1").unwrap().0.lifetime(),
            LONG - 10 * S,
            "the write may go unacknowledged"
        );
        assert_eq!(lease.left(110 * S), LEASE);
    }
}

#[test]
fn a_fence_ends_the_extension() {
    let (mut agent, mut files) = shutting_down(None);
    let fenced = AgentStatus { state: AgentState::Fenced, ..files.agent("hp1").unwrap().0.clone() };
    files.write(&status::agent_path("hp1"), &status::print(&fenced));
    let outputs = agent.round(800 * S, &files, &running(), 0);
    assert!(
        matches!(&outputs[0], Output::PublishLease(lease) if lease.left(800 * S).is_zero()),
        "{outputs:?}"
    );
    assert!(agent.lease().left(800 * S).is_zero());
}

#[test]
fn a_renewal_is_not_stale_for_a_guard_that_has_sampled_its_clock_before_it() {
    for peer in [None, Some(PEER)] {
        let (agent, _) = shutting_down(peer);
        assert_eq!(agent.lease().left(99 * S), LONG + S);
    }
}

#[test]
fn no_round_revives_an_expired_lease() {
    let (mut agent, files) = shutting_down(None);
    agent.round(100 * S + LONG, &files, &running(), 0);
    assert_eq!(agent.lease().until, 690 * S);
    assert!(agent.lease().left(100 * S + LONG).is_zero());
}

#[test]
fn with_two_node_the_guest_runs_for_the_published_lifetime_too() {
    for quorum in
        [Quorum::WholePair, Quorum::Partial, Quorum::UnsyncedPair, Quorum::Overridden { may_be_stale: true }]
    {
        let (mut agent, files) = shutting_down_with(Some(PEER), quorum);
        assert_eq!(fenced_at(&mut agent, &files, 110), 100 * S + LONG, "{quorum:?}");
    }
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
