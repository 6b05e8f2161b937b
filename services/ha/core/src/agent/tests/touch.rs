//! A learner's touch in place of a renewal.

use super::*;

fn stored(change: impl FnOnce(&mut AgentStatus)) -> AgentStatus {
    let mut status = AgentStatus {
        state: AgentState::Active,
        lifetime_ms: 10_000,
        guarded: [sid()].into(),
        ..AgentStatus::default()
    };
    change(&mut status);
    status
}

fn lease() -> LocalLease {
    let exempt = ["vm:101".parse().unwrap()].into();
    LocalLease { until: 108 * S, epoch: 7, guarded: [sid()].into(), exempt, ..LocalLease::default() }
}

/// The lease after an agent with an empty store has sent a renewal at `now`, and a touch has returned `stored`.
fn touched(now: u32, fence_delay: Duration, stored: &AgentStatus) -> LocalLease {
    let mut agent = Agent::new("hp1", LEASE, lease());
    agent.set_fence_delay(fence_delay);
    let runs = BTreeMap::from([(sid(), Process { guarded: true })]);
    let renews = |agent: &mut Agent| {
        matches!(agent.round(now * S, &Files::default(), &runs, 0).last(), Some(Output::Write(_)))
    };
    assert!(renews(&mut agent));
    assert_eq!(agent.may_touch(), now < 108);
    let outputs = agent.handle_touch(&status::print(stored));
    assert_eq!(outputs.is_empty(), *agent.lease() == lease(), "{outputs:?}");
    let after = agent.lease().clone();
    assert!(renews(&mut agent), "the renewal is repeated at once");
    after
}

#[test]
fn a_touch_extends_only_the_time_and_by_no_more_than_a_manager_waits() {
    for (lifetime_ms, fence_delay, until) in [(10_000, 0, 115), (600_000, 0, 115), (14_000, 6, 113)] {
        let stored = stored(|status| status.lifetime_ms = lifetime_ms);
        assert_eq!(touched(105, fence_delay * S, &stored), LocalLease { until: until * S, ..lease() });
    }
}

#[test]
fn a_touch_neither_revives_an_expired_lease_nor_extends_one_that_the_file_does_not_show() {
    assert_eq!(touched(108, Duration::ZERO, &stored(|_| ())), lease());
    let idle = stored(|status| status.state = AgentState::WaitForAgentLock);
    for status in [idle, stored(|status| status.guarded.clear())] {
        assert_eq!(touched(105, Duration::ZERO, &status), lease(), "{status:?}");
    }
}

#[test]
fn a_touch_that_finds_a_fence_ends_the_lease() {
    let fenced = stored(|status| status.state = AgentState::Fenced);
    assert_eq!(touched(105, Duration::ZERO, &fenced).until, Duration::ZERO);
}

#[test]
fn a_guest_that_no_acknowledged_renewal_lists_does_not_cost_the_others_their_lease() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let runs = BTreeMap::from([(sid(), Process { guarded: true })]);
    let resources = files.text("ha/resources.cfg").to_owned();
    files.write("ha/resources.cfg", "vm: 101\n");
    let first = agent.round(100 * S, &files, &runs, 0);
    assert!(renewed(&mut agent, &mut files, &first).guarded.is_empty());

    files.write("ha/resources.cfg", &resources);
    agent.round(102 * S, &files, &runs, 0);
    let outputs = agent.handle_touch(files.text(&status::agent_path("hp1")));
    assert!(matches!(&outputs[..], [Output::PublishLease(lease)] if lease.until == 112 * S), "{outputs:?}");
}

#[test]
fn a_renewal_from_the_files_of_a_wiped_store_cannot_replace_the_file() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, lease()), files(State::Started));
    let runs = BTreeMap::from([(sid(), Process { guarded: true })]);
    let first = agent.round(100 * S, &files, &runs, 0);
    renewed(&mut agent, &mut files, &first);
    agent.compare_snapshots(101 * S, &files, &Files::default());
    let outputs = agent.round(101 * S, &Files::default(), &runs, 0);
    assert!(matches!(outputs.last(), Some(Output::Write(Edit::Put { expected: 0, .. }))), "{outputs:?}");
}
