//! A state before, one round, and the exact outputs after it.

mod deferral;
mod long_lease;
mod suspension;
mod touch;
mod two_node;

use std::{collections::BTreeMap, time::Duration};

use super::*;
use crate::{
    status::{AgentStatus, ManagerStatus},
    times::{LEASE, RESTART},
};

const S: Duration = Duration::from_secs(1);

fn sid() -> Sid {
    "vm:100".parse().unwrap()
}

fn write(files: &mut Files, path: &str, text: String) {
    files.write(path, &text);
}

/// A cluster in which hp1 has guest 100, and the manager wants something of it.
fn files(state: State) -> Files {
    let mut files = Files::default();
    write(&mut files, "ha/resources.cfg", "vm: 100\n\tmax_restart 1\n".to_owned());
    write(&mut files, "nodes/hp1/qemu-server/100.conf", "cores: 1\n".to_owned());
    let service = Service { node: "hp1".into(), state, uid: "1".into(), ..Service::default() };
    let status =
        ManagerStatus { service_status: BTreeMap::from([(sid(), service)]), ..ManagerStatus::default() };
    write(&mut files, status::MANAGER, status::print(&status));
    files
}

/// Commits the agent's renewal, and returns the lease that it publishes.
fn renewed(agent: &mut Agent, files: &mut Files, outputs: &[Output]) -> LocalLease {
    let edit = outputs.iter().find_map(|output| match output {
        Output::Write(Edit::Put { path, text, expected }) => Some((path.clone(), text.clone(), *expected)),
        _ => None,
    });
    let (path, text, expected) = edit.unwrap_or_else(|| panic!("a renewal, not {outputs:?}"));
    assert_eq!(expected, files.version(&path));
    write(files, &path, text);
    let mut emitted = agent.handle_write_result(WriteResult::Acknowledged(files.version(&path)));
    if let [Output::ReadLeases(sids)] = &emitted[..] {
        emitted = agent.handle_leases(Some(
            sids.iter().copied().filter(|sid| files.lease_holder(*sid) == Some("hp1")).collect(),
        ));
    }
    let [Output::PublishLease(lease)] = &emitted[..] else { panic!("{emitted:?}") };
    lease.clone()
}

#[test]
fn a_guest_is_started_after_the_lease_was_acknowledged_and_not_before() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let none = BTreeMap::new();
    let first = agent.round(100 * S, &files, &none, 0);
    let [Output::PublishLease(emitted), Output::Write(_)] = &first[..] else { panic!("{first:?}") };
    assert!(
        emitted.guarded.contains(&sid()) && emitted.until.is_zero(),
        "the guards learn of a guest before the manager"
    );
    assert_eq!(agent.round(101 * S, &files, &none, 0), [], "the answer is waited for");
    let lease = renewed(&mut agent, &mut files, &first);
    assert_eq!((lease.until, lease.epoch), (110 * S, 1), "from before the write was sent");
    assert_eq!(agent.round(101 * S, &files, &none, 0), [Output::Start(sid())]);
    assert_eq!(agent.round(101 * S, &files, &none, 0), [], "once");
}

#[test]
fn a_guest_that_was_handed_over_stays_guarded_until_its_lease_is_released() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let (runs, none) = (BTreeMap::from([(sid(), Process { guarded: true })]), BTreeMap::new());
    let first = agent.round(100 * S, &files, &runs, 0);
    renewed(&mut agent, &mut files, &first);
    write(&mut files, "priv/lease/100", "node: hp1\nsince: 1\n".to_owned());
    files.set("nodes/hp1/qemu-server/100.conf", None);
    write(&mut files, "nodes/hp2/qemu-server/100.conf", String::new());
    let moved = files.text(status::MANAGER).replace("hp1", "hp2");
    write(&mut files, status::MANAGER, moved);

    for (now, processes, is_held) in [(103, &runs, true), (106, &none, true), (109, &none, false)] {
        if !is_held {
            files.set("priv/lease/100", None);
        }
        let outputs = agent.round(now * S, &files, processes, 0);
        renewed(&mut agent, &mut files, &outputs);
        assert_eq!(files.agent("hp1").unwrap().0.guarded.contains(&sid()), is_held, "after {now} s");
    }
}

#[test]
fn a_renewal_is_due_at_an_even_second_of_the_wall_clock() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    agent.set_clock_offset(7 * S);
    let first = agent.round(100 * S, &files, &BTreeMap::new(), 0);
    renewed(&mut agent, &mut files, &first);
    assert_eq!(agent.next_deadline(100 * S), 101 * S);
    let second = agent.round(101 * S, &files, &BTreeMap::new(), 0);
    assert_eq!(renewed(&mut agent, &mut files, &second).until, 111 * S);
    assert_eq!(agent.next_deadline(101 * S), 103 * S);
}

#[test]
fn a_lease_that_is_about_to_end_starts_nothing() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let first = agent.round(100 * S, &files, &BTreeMap::new(), 0);
    renewed(&mut agent, &mut files, &first);
    let late = agent.round(108 * S, &files, &BTreeMap::new(), 0);
    assert!(!late.contains(&Output::Start(sid())), "{late:?}");
}

#[test]
fn only_the_stop_for_a_move_can_be_rejected_and_it_is_not_repeated() {
    let (runs, stop) = (BTreeMap::from([(sid(), Process { guarded: true })]), Output::Stop(sid()));
    let stopping = |state: State, mode: Mode| {
        let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(state));
        let first = agent.round(100 * S, &files, &BTreeMap::new(), 0);
        renewed(&mut agent, &mut files, &first);
        write(&mut files, "priv/lease/100", "node: hp1\nsince: 1\n".to_owned());
        agent.set_mode(mode);
        assert!(agent.round(101 * S, &files, &runs, 0).contains(&stop));
        (agent, files)
    };
    for (state, mode) in [(State::RequestStop, Mode::Active), (State::Relocate, Mode::Shutdown)] {
        let (agent, files) = stopping(state, mode);
        assert!(!agent.is_stop_for_move(&stop, &files), "{state:?}");
    }

    let (mut agent, files) = stopping(State::Relocate, Mode::Active);
    assert!(agent.is_stop_for_move(&stop, &files));
    agent.reject_move(sid(), "busy".to_owned());
    agent.handle_command_result(sid(), &stop, Ok(()), 1);
    assert_eq!((agent.results["1"].exit_code, agent.results["1"].message.as_str()), (1, "busy"));
    assert!(!agent.round(101 * S, &files, &runs, 0).contains(&stop));
}

#[test]
fn a_kill_does_not_end_the_command_in_flight() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let none = BTreeMap::new();
    let first = agent.round(100 * S, &files, &none, 0);
    renewed(&mut agent, &mut files, &first);
    agent.in_flight.insert(sid(), "0".to_owned());

    agent.handle_command_result(sid(), &Output::Kill(sid()), Ok(()), 1);
    assert_eq!(agent.round(101 * S, &files, &none, 0), [], "the migration has not ended");
    agent.handle_command_result(sid(), &Output::Migrate(sid(), "hp2".into()), Err("killed".into()), 1);
    assert_eq!(agent.round(101 * S, &files, &none, 0), [Output::Start(sid())]);
    assert!(agent.results.is_empty(), "the start has not failed");
}

#[test]
fn a_guest_that_runs_without_a_guard_is_not_listed_as_guarded() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    write(&mut files, "priv/lease/100", "node: hp1\nsince: 1\n".to_owned());
    let runs = |guarded| BTreeMap::from([(sid(), Process { guarded })]);
    let first = agent.round(100 * S, &files, &runs(false), 0);
    assert!(renewed(&mut agent, &mut files, &first).guarded.is_empty());
    let second = agent.round(101 * S, &files, &runs(true), 0);
    assert!(renewed(&mut agent, &mut files, &second).guarded.contains(&sid()));
}

#[test]
fn the_lease_of_an_upgrade_is_shortened_only_after_a_renewal_has_succeeded() {
    let long = LocalLease { until: 700 * S, epoch: 7, guarded: [sid()].into(), ..LocalLease::default() };
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, long.clone()), files(State::Started));
    let runs = BTreeMap::from([(sid(), Process { guarded: true })]);
    for (now, result) in [(101, WriteResult::Unknown), (130, WriteResult::Conflict)] {
        let outputs = agent.round(now * S, &files, &runs, 0);
        let [Output::Write(Edit::Put { text, .. })] = &outputs[..] else { panic!("{outputs:?}") };
        let published = status::parse::<AgentStatus>(text).unwrap().lifetime();
        assert_eq!(now * S + published, long.until, "the write may have been applied");
        assert_eq!(agent.handle_write_result(result), []);
        assert_eq!(*agent.lease(), long);
    }

    let outputs = agent.round(200 * S, &files, &runs, 0);
    assert_eq!(renewed(&mut agent, &mut files, &outputs), LocalLease { until: 210 * S, ..long });

    let outputs = agent.round(200 * S, &files, &runs, 0);
    renewed(&mut agent, &mut files, &outputs);
    assert_eq!(files.agent("hp1").unwrap().0.lifetime(), LEASE, "the manager is notified at once");
}

#[test]
fn managers_wait_for_the_watchdog_but_guards_do_not() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Stopped));
    agent.set_fence_delay(15 * S);
    for (mode, lifetime) in [(Mode::Active, LEASE), (Mode::Restart, RESTART)] {
        agent.set_mode(mode);
        let outputs = agent.round(100 * S, &files, &BTreeMap::new(), 0);
        assert_eq!(renewed(&mut agent, &mut files, &outputs).until, 100 * S + lifetime);
        assert_eq!(files.agent("hp1").unwrap().0.lifetime(), lifetime + 15 * S);
    }
}

#[test]
fn a_result_is_published_in_the_round_that_records_it() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let first = agent.round(100 * S, &files, &BTreeMap::new(), 0);
    renewed(&mut agent, &mut files, &first);
    assert_eq!(agent.next_deadline(101 * S), 102 * S);

    let outputs = agent.round(101 * S, &files, &BTreeMap::from([(sid(), Process { guarded: true })]), 0);

    renewed(&mut agent, &mut files, &outputs);
    assert_eq!(files.agent("hp1").unwrap().0.results["1"].exit_code, 0);
}

#[test]
fn the_lease_lasts_while_a_guest_that_is_no_longer_managed_has_a_guard() {
    let lease = LocalLease { until: 108 * S, epoch: 7, guarded: [sid()].into(), ..LocalLease::default() };
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, lease), files(State::Ignored));
    for (now, guarded, until) in [(100, true, 110), (102, true, 112), (103, false, 103)] {
        let outputs = agent.round(now * S, &files, &BTreeMap::from([(sid(), Process { guarded })]), 0);
        assert_eq!(renewed(&mut agent, &mut files, &outputs).until, until * S);
    }
}

#[test]
fn the_lease_lasts_while_a_guard_outlives_the_last_resource() {
    let lease = LocalLease { until: 108 * S, epoch: 7, guarded: [sid()].into(), ..LocalLease::default() };
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, lease), Files::default());
    let runs = |guarded| BTreeMap::from([(sid(), Process { guarded })]);
    for now in [100_u32, 102, 104] {
        let outputs = agent.round(now * S, &files, &runs(true), 0);
        assert_eq!(renewed(&mut agent, &mut files, &outputs).until, now * S + LEASE);
    }
    assert_eq!(agent.round(106 * S, &files, &runs(false), 0), []);
}

#[test]
fn a_start_that_fails_is_tried_again_and_then_told() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let first = agent.round(100 * S, &files, &BTreeMap::new(), 0);
    renewed(&mut agent, &mut files, &first);
    for _ in 0..2 {
        assert_eq!(agent.round(101 * S, &files, &BTreeMap::new(), 0), [Output::Start(sid())]);
        agent.handle_command_result(sid(), &Output::Start(sid()), Err("no disk".to_owned()), 1);
    }
    let emitted = agent.round(101 * S, &files, &BTreeMap::new(), 0);
    renewed(&mut agent, &mut files, &emitted);
    let (status, _) = files.agent("hp1").unwrap();
    assert_eq!((status.results["1"].exit_code, status.results["1"].message.as_str()), (1, "no disk"));
}

#[test]
fn the_published_causes_of_retries_are_bounded_and_stay_current() {
    let mut agent = Agent::new("hp1", LEASE, LocalLease::default());
    for vmid in 100_u32..1000 {
        let guest: Sid = format!("vm:{vmid}").parse().unwrap();
        agent.in_flight.insert(guest, vmid.to_string());
        agent.report_waiting(guest, "locked".to_owned());
    }
    agent.report_waiting(sid(), "no quorum".to_owned());
    assert_eq!((agent.waiting.len(), agent.waiting["100"].as_str()), (WAITING_MAX, "no quorum"));
}

#[test]
fn a_node_without_high_availability_writes_nothing() {
    let mut agent = Agent::new("hp1", LEASE, LocalLease::default());
    assert_eq!(agent.round(100 * S, &Files::default(), &BTreeMap::new(), 0), []);
    assert!(agent.is_drained());
}

#[test]
fn guests_are_switched_off_before_the_machine_is() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let runs = BTreeMap::from([(sid(), Process { guarded: true })]);
    let first = agent.round(100 * S, &files, &BTreeMap::new(), 0);
    renewed(&mut agent, &mut files, &first);
    agent.set_mode(Mode::Shutdown);
    let leaving = agent.round(101 * S, &files, &runs, 0);
    assert_eq!(leaving[0], Output::Stop(sid()));
    renewed(&mut agent, &mut files, &leaving);
    assert!(!agent.is_drained());
    for _ in 0..2 {
        let emitted = agent.round(102 * S, &files, &BTreeMap::new(), 0);
        renewed(&mut agent, &mut files, &emitted);
    }
    assert!(agent.is_drained(), "{:?}", files.agent("hp1"));
}

#[test]
fn a_host_shutdown_does_not_stop_a_guest_that_has_migrated() {
    let (mut agent, mut files) = (Agent::new("hp2", LEASE, LocalLease::default()), files(State::Started));
    write(&mut files, "priv/lease/100", "node: hp1\nsince: 1\n".to_owned());
    agent.set_mode(Mode::Shutdown);
    let outputs = agent.round(100 * S, &files, &BTreeMap::from([(sid(), Process { guarded: true })]), 0);
    assert!(!outputs.contains(&Output::Stop(sid())), "{outputs:?}");
}

#[test]
fn an_offline_migration_waits_until_the_vm_has_stopped_and_released_its_lease() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Migrate));
    let mut manager = files.manager().clone();
    let service = manager.service_status.get_mut(&sid()).unwrap();
    (service.target, service.offline_uid) = (Some("hp2".into()), Some("1".into()));
    write(&mut files, status::MANAGER, status::print(&manager));
    let target = AgentStatus { guarded: [sid()].into(), ..AgentStatus::default() };
    write(&mut files, &status::agent_path("hp2"), status::print(&target));
    write(&mut files, "priv/lease/100", "node: hp1\nsince: 1\n".to_owned());
    let (runs, none) = (BTreeMap::from([(sid(), Process { guarded: true })]), BTreeMap::new());
    let first = agent.round(100 * S, &files, &none, 0);
    renewed(&mut agent, &mut files, &first);
    let second = agent.round(100 * S, &files, &runs, 0);
    renewed(&mut agent, &mut files, &second);

    assert_eq!(agent.round(100 * S, &files, &runs, 0), [Output::Stop(sid())]);
    agent.handle_command_result(sid(), &Output::Stop(sid()), Ok(()), 1);
    assert_eq!(agent.round(100 * S, &files, &none, 0), []);
    files.set("priv/lease/100", None);
    assert_eq!(agent.round(100 * S, &files, &none, 0), [Output::Migrate(sid(), "hp2".into())]);
}

#[test]
fn nothing_starts_without_quorum_or_until_the_other_node_has_had_time_to_see_a_merge() {
    let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    let (none, mut starts) = (BTreeMap::new(), Vec::new());
    for second in (100..=120).step_by(2) {
        let now = second * S;
        agent.set_quorum(now, if second < 104 { Quorum::None } else { Quorum::WholePair });
        let outputs = agent.round(now, &files, &none, 0);
        renewed(&mut agent, &mut files, &outputs);
        starts.extend(outputs.contains(&Output::Start(sid())).then_some(second));
    }
    assert_eq!(starts, [118], "the first round after 104 s and the takeover time");
}

#[test]
fn only_a_guest_that_a_discarded_history_gave_to_this_node_is_revoked_and_before_any_renewal() {
    let path = status::agent_path("hp1");
    // The owners before and after, and by how much the version of the agent's file falls.
    for (owners, fall, is_killed) in [
        (["hp1", "hp2"], 1, true),
        (["hp1", "hp1"], 1, false),
        (["hp2", "hp2"], 1, false), // an incoming migration
        (["hp1", "hp2"], 0, false), // an outgoing one has committed
    ] {
        let (mut agent, mut files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
        let first = agent.round(100 * S, &files, &BTreeMap::new(), 0);
        renewed(&mut agent, &mut files, &first);
        files.set("nodes/hp1/qemu-server/100.conf", None);
        let [before, mut after] = owners.map(|owner| {
            let mut files = files.clone();
            write(&mut files, &format!("nodes/{owner}/qemu-server/100.conf"), "cores: 1\n".to_owned());
            files
        });
        let own = before.get(&path).unwrap().clone();
        after.set(&path, Some(crate::File { version: own.version - fall, ..own }));
        agent.set_quorum(102 * S, Quorum::WholePair);
        agent.compare_snapshots(102 * S, &before, &after);
        let outputs = agent.round(102 * S, &after, &BTreeMap::from([(sid(), Process { guarded: true })]), 0);
        assert_eq!(outputs.contains(&Output::Kill(sid())), is_killed, "{owners:?}, {fall}: {outputs:?}");
        assert_eq!(
            matches!(&outputs[0], Output::PublishLease(lease) if lease.revoked.contains(&sid())),
            is_killed
        );
        assert!(
            outputs.iter().any(|output| matches!(output, Output::Write(_))),
            "the other guests keep their lease"
        );
    }
}
