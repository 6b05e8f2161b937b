//! Each event is one message, for any timing of the nodes.

use proptest::{prelude::*, test_runner::RngSeed};

use super::world::{World, world};
use crate::{
    Board, Finding, FindingState, State,
    ledger::{ENTRIES_MAX, Entry, Level},
    message::digest,
};

fn finding(node: &str, state: FindingState) -> Finding {
    let (id, node) = ("FULL".to_owned(), node.to_owned());
    Finding {
        id,
        node,
        object: String::new(),
        state,
        text: "free some space".to_owned(),
        follows_absence: false,
    }
}

/// Takes 18 s to move a guest from `n0` to `n1`.
fn recover(world: &mut World) {
    world.place("vm:100", "n0", Some("fence"));
    world.run(13);
    world.ha.fenced.insert("n0".to_owned());
    world.place("vm:100", "n1", Some("starting"));
    world.run(5);
    world.place("vm:100", "n1", None);
}

const RECOVERED: &str = "Node n0 is down; vm:100 now runs on n1";

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_dead_node_is_one_message_even_if_a_daemon_crashes(mut world in world(), victim in 1..5usize, at in 0..5u64) {
        world.power_off(0);
        let capacity = Finding { follows_absence: true, ..finding("n2", FindingState::Warning) };
        world.findings = vec![finding("n0", FindingState::Error), capacity];
        recover(&mut world);
        world.run(at);
        world.crash_daemon(victim);
        let sent = world.expect(25, &[RECOVERED]);
        assert_eq!((&*sent[0].fields["type"], &*sent[0].fields["hostname"]), ("fencing", "n0"));
        (1..5).for_each(|index| world.start(index));
        world.expect(200, &[]);
        assert!(world.is_idle());
        world.start(0);
        world.run(20);
        world.findings.clear();
        world.ha.fenced.clear();
        world.expect(200, &["Node n0 is back"]);
    }

    #[test]
    fn a_late_recovery_is_a_second_message(mut world in world()) {
        world.power_off(0);
        world.place("vm:100", "n0", Some("no node has enough memory"));
        world.findings = vec![Finding { object: "guest:100".to_owned(), ..finding("", FindingState::Error) }];
        let sent = world.expect(46, &["Node n0 is down; 1 of 1 HA guests not recovered"]);
        assert!(sent[0].body.contains("vm:100 is not recovered: no node has enough memory"));
        (1..5).for_each(|index| world.start(index));
        world.expect(100, &[]);
        recover(&mut world);
        world.findings.clear();
        world.expect(100, &[RECOVERED]);
    }

    #[test]
    fn every_recovery_is_reported_even_before_the_return_is(mut world in world()) {
        for _ in 0..3 {
            world.power_off(0);
            recover(&mut world);
            world.expect(10, &[RECOVERED]);
            world.start(0);
            world.ha.fenced.clear();
            world.run(20);
        }
    }

    #[test]
    fn a_member_that_is_fenced_is_reported(mut world in world()) {
        recover(&mut world);
        world.expect(200, &["Node n0 was fenced; vm:100 now runs on n1"]);
    }

    #[test]
    fn a_recovery_is_reported_if_the_node_returns_before_the_guest_runs(mut world in world()) {
        world.place("vm:100", "n0", None);
        world.power_off(0);
        world.run(13);
        world.place("vm:100", "n1", Some("starting"));
        world.start(0);
        world.run(10);
        world.place("vm:100", "n1", None);
        world.expect(20, &["Node n0 was fenced; vm:100 now runs on n1"]);
    }

    #[test]
    fn each_side_of_a_partition_reports_it_unless_it_is_short(mut world in world()) {
        let split = ["No quorum on n0, n1", "Node n0 is down", "Node n1 is down"];
        for (seconds, during, after) in [(15, &[][..], &[][..]), (100, &split[..], &["Nodes n0, n1 are back"][..])] {
            (world.nodes[0].partition, world.nodes[1].partition) = (1, 1);
            world.expect(seconds, during);
            (world.nodes[0].partition, world.nodes[1].partition) = (0, 0);
            world.expect(200, after);
        }
    }

    #[test]
    fn a_reboot_is_reported_only_if_the_node_stays_away(mut world in world()) {
        world.place("vm:100", "n0", None);
        world.shut_down(0);
        world.run(10);
        world.place("vm:100", "n1", None);
        world.run(300);
        world.start(0);
        world.expect(100, &[]);
        world.shut_down(0);
        world.expect(1000, &["Node n0 is down"]);
    }

    #[test]
    fn a_shutdown_and_a_slow_boot_of_the_cluster_are_silent(mut world in world()) {
        for index in 0..5 {
            world.shut_down(index);
            world.run(30);
        }
        world.is_booting = true;
        for index in 0..5 {
            world.start(index);
            world.findings = vec![finding(&format!("n{index}"), FindingState::Error)];
            world.run(30);
            world.findings.clear();
            world.expect(60, &[]);
        }
    }

    #[test]
    fn a_finding_is_reported_once_per_change_while_daemons_come_and_go(
        mut world in world(),
        faults in prop::collection::vec((0..4usize, any::<bool>(), 1..30u64), 8),
    ) {
        for (state, expected) in [
            (Some(FindingState::Warning), &["Warning: FULL on n2"][..]),
            (Some(FindingState::Error), &["Error: FULL on n2"]),
            (Some(FindingState::Unverified), &[]),
            (Some(FindingState::Warning), &[]),
            (None, &["Cleared: FULL on n2"]),
        ] {
            world.findings = state.map(|state| finding("n2", state)).into_iter().collect();
            for (index, starts, seconds) in faults.iter().copied() {
                if starts { world.start(index) } else { world.crash_daemon(index) }
                world.run(seconds);
            }
            world.expect(120, expected);
        }
    }

    #[test]
    fn failed_replication_jobs_are_an_error_of_their_own_type(mut world in world()) {
        let job = |id: &str| Finding {
            id: quorate_types::Reason::ReplicationJobFailed.as_str().to_owned(),
            object: format!("job:{id}"),
            ..finding("n2", FindingState::Warning)
        };
        world.findings = vec![job("100-0"), finding("n2", FindingState::Warning), job("101-0")];
        let titles = ["Error: REPLICATION_JOB_FAILED for job:100-0 on n2, and 1 more", "Warning: FULL on n2"];
        let sent = world.expect(120, &titles);
        prop_assert_eq!(sent[0].severity, crate::Severity::Error);
        let fields: Vec<_> = sent[0].fields.values().map(String::as_str).collect();
        prop_assert_eq!(fields, ["n2", "100-0,101-0", "replication"]);
        prop_assert_eq!(&sent[1].fields["type"], "health");
    }

    #[test]
    fn neither_a_muted_finding_nor_its_end_is_reported(mut world in world()) {
        for (state, expected) in
            [(FindingState::Muted, &[][..]), (FindingState::Error, &["Error: FULL"]), (FindingState::Muted, &[])]
        {
            world.findings = vec![finding("", state)];
            world.expect(100, expected);
        }
        world.findings.clear();
        world.expect(200, &[]);
    }

    #[test]
    fn flapping_takes_three_messages_and_one_at_its_end(mut world in world(), period in 100..150u64) {
        for _ in 0..5 {
            world.findings = vec![finding("", FindingState::Error)];
            world.run(period);
            world.findings.clear();
            world.run(period);
        }
        world.expect(0, &["Cleared: FULL", "Error: FULL", "Error: FULL"]);
        world.expect(3600, &["Cleared: FULL"]);
    }

    #[test]
    fn a_loss_of_quorum_is_reported_even_before_the_return_is(mut world in world()) {
        world.nodes[0].partition = 1;
        world.expect(40, &["No quorum on n0", "Node n0 is down"]);
        world.nodes[0].partition = 0;
        world.run(20);
        (1..5).for_each(|index| world.power_off(index));
        world.expect(200, &["No quorum on n0"]);
    }

    #[test]
    fn a_node_with_a_failing_target_sends_late(mut world in world()) {
        let id = "NOTIFICATION_TARGET_FAILED".to_owned();
        world.findings = vec![Finding { id, ..finding("n1", FindingState::Muted) }];
        (2..5).for_each(|index| world.crash_daemon(index));
        world.run(20);
        world.power_off(0);
        world.expect(30, &[]);
        world.expect(10, &["Node n0 is down"]);
    }

    #[test]
    fn an_intermittent_finding_is_reported(mut world in world()) {
        for _ in 0..5 {
            world.findings = vec![finding("", FindingState::Error)];
            world.run(20);
            world.findings.clear();
            world.run(10);
        }
        world.expect(0, &["Error: FULL"]);
    }

    #[test]
    fn findings_that_appear_together_share_a_message(mut world in world()) {
        for node in ["n1", "n2", "n3"] {
            world.findings.push(finding(node, FindingState::Error));
            world.run(5);
        }
        world.expect(200, &["Error: FULL on n1, and 2 more"]);
    }
}

#[test]
fn a_full_ledger_keeps_its_open_entries_and_fits_into_the_status_store() {
    let mut state = State::default();
    for index in 0..1000 {
        let level = if index < 350 { Level::Warning } else { Level::Clear };
        state.record(
            &digest(&index.to_string()),
            Entry { time: 1_800_000_000 + index, level, flapping: true, waiting: None },
        );
    }
    let open = state.ledger.values().filter(|entry| entry.is_open()).count();
    assert_eq!((state.ledger.len(), open), (ENTRIES_MAX, 350));
    assert!(serde_json::to_vec(&Board { ledger: state.ledger, ..Board::default() }).unwrap().len() < 30_000);
}
