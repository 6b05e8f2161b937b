//! The verdict for a running guest through expiries, exemptions and restarts of the agent.

use quorate_formats::ha::disarm::{self, Disarm};

use super::*;
use crate::local_lease::Verdict;

/// hp1, on which guest 100 has run since epoch 7. Its lease ends at 108 s.
struct Host {
    agent: Agent,
    files: Files,
}

impl Host {
    fn new() -> Self {
        let lease = LocalLease { until: 108 * S, epoch: 7, guarded: [sid()].into(), ..LocalLease::default() };
        let mut files = files(State::Started);
        files.write("priv/lease/100", "node: hp1\nsince: 1\n");
        Self { agent: Agent::new("hp1", LEASE, lease), files }
    }

    fn round(&mut self, now: u32) -> Vec<Output> {
        self.agent.round(now * S, &self.files, &BTreeMap::from([(sid(), Process { guarded: true })]), 0)
    }

    fn renew(&mut self, now: u32) -> Verdict {
        let outputs = self.round(now);
        renewed(&mut self.agent, &mut self.files, &outputs).verdict(sid(), 7, now * S)
    }

    fn fail(&mut self, now: u32, result: WriteResult) -> Verdict {
        self.round(now);
        assert_eq!(self.agent.handle_write_result(result), []);
        self.agent.lease().verdict(sid(), 7, now * S)
    }

    fn restart(&mut self) {
        self.agent = Agent::new("hp1", LEASE, LocalLease::parse(&self.agent.lease().print()));
    }

    fn status(&self) -> &AgentStatus {
        self.files.agent("hp1").unwrap().0
    }
}

#[test]
fn a_guest_continues_after_each_expiry_also_across_restarts_of_the_agent() {
    let mut host = Host::new();
    for now in [120, 4000, 8000] {
        assert_eq!(host.fail(now - 1, WriteResult::Unknown), Verdict::Suspend);
        host.restart();
        assert_eq!([now, now + 2].map(|now| host.renew(now)), [Verdict::Run(LEASE); 2]);
        assert_eq!(
            Vec::from_iter(host.agent.take_events().into_keys()),
            [Fencing::Fenced, Fencing::Continued]
        );
    }
}

#[test]
fn a_guest_that_was_taken_over_is_killed_even_if_its_lease_returns() {
    let mut host = Host::new();
    host.files.set("priv/lease/100", None);
    assert_eq!(host.renew(120), Verdict::Kill);
    let kills = [120, 121, 122].map(|now| host.round(now).contains(&Output::Kill(sid())));
    assert_eq!(kills, [true, false, true], "a failed kill is not repeated at once");

    host.restart();
    host.files.write("priv/lease/100", "node: hp1\nsince: 2\n");
    assert_eq!(host.renew(200), Verdict::Kill);
}

#[test]
fn a_guest_stays_suspended_while_its_lease_is_unreadable_or_nodes_may_still_return() {
    let mut host = Host::new();
    host.round(118);
    assert_eq!(
        host.agent.handle_write_result(WriteResult::Acknowledged(0)),
        [Output::ReadLeases([sid()].into())]
    );
    assert_eq!(host.agent.handle_leases(None), []);
    host.agent.set_quorum(120 * S, Quorum::Partial);
    assert_eq!(
        [120, 128, 130].map(|now| host.renew(now)),
        [Verdict::Suspend, Verdict::Suspend, Verdict::Run(LEASE)]
    );
}

#[test]
fn a_guest_whose_guard_is_being_replaced_also_waits_for_absent_nodes() {
    let mut host = Host::new();
    let unguarded = BTreeMap::from([(sid(), Process { guarded: false })]);
    host.agent.set_quorum(120 * S, Quorum::Partial);
    let verdicts = [120_u32, 128, 130].map(|now| {
        let outputs = host.agent.round(now * S, &host.files, &unguarded, 0);
        renewed(&mut host.agent, &mut host.files, &outputs).verdict(sid(), 7, now * S)
    });
    assert_eq!(verdicts, [Verdict::Suspend, Verdict::Suspend, Verdict::Run(LEASE)]);
}

#[test]
fn leases_that_were_read_before_the_last_node_returned_resume_no_guest() {
    for quorum in [Quorum::Partial, Quorum::None] {
        for (is_taken_over, verdict) in [(true, Verdict::Kill), (false, Verdict::Run(LEASE))] {
            let mut host = Host::new();
            host.agent.set_quorum(120 * S, quorum);
            let outputs = host.round(120);
            host.agent.set_quorum(120 * S, Quorum::Other);
            let lease = renewed(&mut host.agent, &mut host.files, &outputs);
            assert_eq!(lease.verdict(sid(), 7, 120 * S), Verdict::Suspend, "{quorum:?}");

            // The merge completes before the next renewal commits.
            if is_taken_over {
                host.files.write("priv/lease/100", "node: hp3\nsince: 2\n");
            }
            assert_eq!(host.renew(120), verdict, "{quorum:?}");
        }
    }
}

#[test]
fn under_an_override_a_guest_continues_only_if_the_absent_nodes_cannot_have_run_it() {
    for (since, may_be_stale, verdict) in
        [(200, true, Verdict::Kill), (200, false, Verdict::Run(LEASE)), (100, true, Verdict::Run(LEASE))]
    {
        let mut host = Host::new();
        host.agent.set_quorum(since * S, Quorum::Overridden { may_be_stale });
        assert_eq!([since, 300].map(|now| host.renew(now)), [verdict; 2]);
    }
}

#[test]
fn an_exemption_begins_after_its_write_and_ends_before_the_write_that_withdraws_it() {
    let causes: [fn(&mut Host); 3] = [
        |host| host.agent.set_pinned([100].into()),
        |host| host.agent.set_mode(Mode::Restart),
        |host| host.files.write(disarm::PATH, &Disarm::Freeze.print()),
    ];
    for exempt in causes {
        let mut host = Host::new();
        exempt(&mut host);
        assert_eq!(host.fail(100, WriteResult::Unknown), Verdict::Run(8 * S));
        assert_eq!(host.renew(101), Verdict::Exempt);
        assert!(host.status().guarded.is_empty(), "a manager of any release would take it over");

        host.restart();
        host.files.set(disarm::PATH, None);
        assert_eq!(host.fail(5000, WriteResult::Unknown), Verdict::Exempt);
        assert_eq!(host.renew(5001), Verdict::Exempt);
        assert_eq!(host.fail(5001, WriteResult::Unknown), Verdict::Run(LEASE));
    }
}

#[test]
fn a_restart_extends_the_lease_unless_a_merge_could_discard_the_extension() {
    for (quorum, verdict, is_guarded) in [
        (Quorum::Other, Verdict::Run(130 * S), true),
        (Quorum::Overridden { may_be_stale: true }, Verdict::Exempt, false),
    ] {
        let mut host = Host::new();
        host.agent.set_quorum(100 * S, quorum);
        host.agent.set_has_successor(true);
        host.agent.set_mode(Mode::Restart);
        assert!(!host.agent.is_drained());
        assert_eq!((host.renew(100), host.status().guarded.contains(&sid())), (verdict, is_guarded));
        assert!(host.agent.is_drained());

        host.restart();
        assert_eq!(host.fail(100, WriteResult::Unknown), verdict, "the successor has no quorum yet");
        host.renew(220);
        assert_eq!(host.renew(222), Verdict::Run(LEASE));
    }
}

#[test]
fn a_status_that_finds_no_room_shrinks_to_what_is_stored() {
    let mut host = Host::new();
    host.renew(100);
    let stored = host.status().clone();
    host.agent.record_result(sid(), "1", Err("ü".repeat(1 << 20)));
    assert_eq!(host.agent.results["1"].message.chars().count(), MESSAGE_MAX + 3);
    host.fail(101, WriteResult::NoRoom);
    host.fail(102, WriteResult::NoRoom);
    assert_eq!((host.renew(103), host.status()), (Verdict::Run(LEASE), &stored));
    host.renew(140);
    assert_eq!(host.status().results["1"].exit_code, 1);
}

#[test]
fn a_repeated_override_continues_a_guest_unless_other_nodes_had_returned() {
    let overridden = Quorum::Overridden { may_be_stale: true };
    for (at, quorum, verdict) in
        [(102, Quorum::None, Verdict::Run(LEASE)), (200, Quorum::Partial, Verdict::Kill)]
    {
        let mut host = Host::new();
        let verdicts = [(100, overridden), (at, quorum), (300, overridden)].map(|(now, quorum)| {
            host.agent.set_quorum(now * S, quorum);
            host.renew(now)
        });
        assert_eq!(verdicts[2], verdict, "{quorum:?}");
    }
}

#[test]
fn a_guest_that_was_suspended_under_an_override_is_killed_if_the_returned_nodes_may_have_run_it() {
    for (may_be_stale, at, verdict) in
        [(true, 200, Verdict::Kill), (false, 200, Verdict::Run(LEASE)), (true, 102, Verdict::Run(LEASE))]
    {
        let mut host = Host::new();
        host.agent.set_quorum(100 * S, Quorum::Overridden { may_be_stale });
        host.renew(100);
        host.agent.set_quorum(at * S, Quorum::Other);
        assert_eq!([at, 300].map(|now| host.renew(now)), [verdict; 2], "{may_be_stale}, {at}");
    }
}

#[test]
fn a_fence_from_another_history_is_noticed_at_the_version_of_the_last_renewal() {
    let (mut host, path) = (Host::new(), status::agent_path("hp1"));
    host.renew(100);
    let text = status::print(&AgentStatus { state: AgentState::Fenced, ..host.status().clone() });
    let version = host.files.version(&path);
    host.files.set(&path, Some(crate::File { text: text.into(), version }));
    host.files.set("priv/lease/100", None);
    assert_eq!(host.renew(102), Verdict::Kill);
}

#[test]
fn a_suspended_guest_waits_for_an_absent_replica_and_resumes_as_soon_as_it_has_joined() {
    for (before, after) in [(Quorum::UnsyncedPair, Quorum::WholePair), (Quorum::Partial, Quorum::Other)] {
        let mut host = Host::new();
        host.agent.set_quorum(120 * S, before);
        assert_eq!(host.renew(120), Verdict::Suspend);
        host.agent.set_quorum(121 * S, after);
        assert_eq!(host.renew(121), Verdict::Run(LEASE));
    }
}

#[test]
fn a_guest_keeps_running_when_a_node_without_a_replica_ends_the_override() {
    for quorum in [Quorum::UnsyncedPair, Quorum::Partial] {
        let mut host = Host::new();
        host.agent.set_quorum(100 * S, Quorum::Overridden { may_be_stale: true });
        assert_eq!(host.renew(100), Verdict::Run(LEASE));
        host.agent.set_quorum(101 * S, quorum);
        assert_eq!([102, 110, 118].map(|now| host.renew(now)), [Verdict::Run(LEASE); 3]);
    }
}

/// hp3 has been in the ring since this second, and has no replica.
fn hp3_since(second: u32) -> BTreeMap<String, Moment> {
    BTreeMap::from([("hp3".to_owned(), second * S)])
}

#[test]
fn a_guest_stays_suspended_while_a_node_that_returned_after_the_expiry_has_no_replica() {
    for quorum in [Quorum::Partial, Quorum::UnsyncedPair, Quorum::Overridden { may_be_stale: false }] {
        for (is_taken_over, verdict) in [(true, Verdict::Kill), (false, Verdict::Run(LEASE))] {
            let mut host = Host::new();
            host.agent.set_quorum(200 * S, quorum);
            host.agent.set_unsynced(hp3_since(200));
            assert_eq!([200, 210, 4000].map(|now| host.renew(now)), [Verdict::Suspend; 3], "{quorum:?}");
            assert!(host.status().waiting["1"].contains("'hp3'"), "{:?}", host.status().waiting);

            if is_taken_over {
                host.files.write("priv/lease/100", "node: hp3\nsince: 2\n");
            }
            host.agent.set_quorum(4002 * S, Quorum::Other);
            host.agent.set_unsynced(BTreeMap::new());
            assert_eq!(host.renew(4002), verdict, "{quorum:?}");
            assert!(host.status().waiting.is_empty());
        }
    }
}

#[test]
fn an_awaited_node_holds_back_a_stopping_agent_and_counts_as_absent_once_it_has_left() {
    let mut host = Host::new();
    host.agent.set_quorum(200 * S, Quorum::Partial);
    host.agent.set_unsynced(hp3_since(200));
    host.agent.set_mode(Mode::Restart);
    assert_eq!(host.renew(200), Verdict::Suspend);
    host.agent.set_mode(Mode::Active);
    assert_eq!(host.renew(300), Verdict::Suspend);
    host.agent.set_unsynced(BTreeMap::new());
    assert_eq!([302, 310].map(|now| host.renew(now)), [Verdict::Suspend, Verdict::Run(LEASE)]);
}

#[test]
fn a_member_without_a_replica_that_entered_the_ring_before_the_expiry_counts_as_absent() {
    let mut host = Host::new();
    host.agent.set_quorum(200 * S, Quorum::Partial);
    host.agent.set_unsynced(hp3_since(107));
    assert_eq!([200, 210].map(|now| host.renew(now)), [Verdict::Suspend, Verdict::Run(LEASE)]);
}

#[test]
fn no_guest_starts_while_a_node_that_returned_after_the_expiry_has_no_replica() {
    // The first renewal can be acknowledged before the agent has learned of the new ring.
    for (entered, is_known, waits) in [(107, true, false), (200, true, true), (200, false, true)] {
        let (mut host, none) = (Host::new(), BTreeMap::new());
        let meet = |agent: &mut Agent| {
            agent.set_quorum(200 * S, Quorum::Partial);
            agent.set_unsynced(hp3_since(entered));
        };
        host.files.set("priv/lease/100", None);
        host.agent.set_quorum(200 * S, Quorum::None);
        if is_known {
            meet(&mut host.agent);
        }
        let outputs = host.agent.round(200 * S, &host.files, &none, 0);
        renewed(&mut host.agent, &mut host.files, &outputs);
        meet(&mut host.agent);
        let outputs = host.agent.round(202 * S, &host.files, &none, 0);
        assert_eq!(outputs.contains(&Output::Start(sid())), !waits, "{entered}, {is_known}");
        if !waits {
            continue;
        }
        renewed(&mut host.agent, &mut host.files, &outputs);
        assert!(host.status().waiting["1"].ends_with(REPLICA_REMEDY));

        host.restart();
        meet(&mut host.agent);
        let outputs = host.agent.round(203 * S, &host.files, &none, 0);
        renewed(&mut host.agent, &mut host.files, &outputs);
        let outputs = host.agent.round(205 * S, &host.files, &none, 0);
        assert!(!outputs.contains(&Output::Start(sid())), "a restarted agent continues the wait");
        host.agent.set_unsynced(BTreeMap::new());
        assert!(host.agent.round(205 * S, &host.files, &none, 0).contains(&Output::Start(sid())));
    }
}

#[test]
fn after_a_boot_a_guest_starts_once_a_member_without_a_replica_has_had_the_takeover_time() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    agent.set_quorum(100 * S, Quorum::Partial);
    agent.set_unsynced(hp3_since(100));
    // The round at 102 s sees the first acknowledgement, and the renewal at 116 s is the first after the 13 s.
    let start = (100_u32..130).step_by(2).find(|now| {
        let outputs = agent.round(*now * S, &files, &BTreeMap::new(), 0);
        renewed(&mut agent, &mut files, &outputs);
        outputs.contains(&Output::Start(sid()))
    });
    assert_eq!((start, agent.replica_objection()), (Some(118), None));
}

#[test]
fn stopping_the_suspended_guest_ends_the_wait_for_a_replica() {
    let (mut host, stop) = (Host::new(), Output::Stop(sid()));
    host.agent.set_quorum(200 * S, Quorum::Partial);
    host.agent.set_unsynced(hp3_since(200));
    host.files.write(status::MANAGER, files(State::RequestStop).text(status::MANAGER));
    let stops = [200, 202, 214, 216, 218].map(|now| {
        let outputs = host.round(now);
        let lease = renewed(&mut host.agent, &mut host.files, &outputs);
        assert_eq!(lease.verdict(sid(), 7, now * S), Verdict::Suspend);
        outputs.contains(&stop)
    });
    assert_eq!(stops, [false, false, false, true, false]);

    host.agent.handle_command_result(sid(), &stop, Ok(()), 1);
    host.files.set("priv/lease/100", None);
    host.files.write(status::MANAGER, files(State::Started).text(status::MANAGER));
    let outputs = host.agent.round(220 * S, &host.files, &BTreeMap::new(), 0);
    renewed(&mut host.agent, &mut host.files, &outputs);
    assert!(host.agent.round(221 * S, &host.files, &BTreeMap::new(), 0).contains(&Output::Start(sid())));
}

#[test]
fn an_idle_agent_awaits_only_a_node_that_returned_after_its_heartbeats_had_stopped() {
    for (entered, waits) in [(115, false), (200, true)] {
        let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), Files::default());
        files.write("ha/resources.cfg", "vm: 100\n");
        for now in [100, entered] {
            agent.set_unsynced(if now == entered { hp3_since(entered) } else { BTreeMap::new() });
            let outputs = agent.round(now * S, &files, &BTreeMap::new(), 0);
            renewed(&mut agent, &mut files, &outputs);
        }
        assert_eq!(agent.replica_objection().is_some(), waits, "{entered}");
    }
}
