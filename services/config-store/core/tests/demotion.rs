//! Of two nodes, one returns far behind over a slow ring. It catches up without its vote, while the other writes.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use config_store_core::{Level, Message, RoundId, Signed, State};

use crate::{
    learners::{synced, write_files},
    reduced::{
        EITHER_NODE, assert_nothing_lost, majority, overridden, pair, qdevice, stays_read_only, tie_breaker,
        two_node, write,
    },
    touches::touched,
    world::{Calls, Rng, Rule, World, node},
};

const TICK: Duration = Duration::from_millis(100);
/// The bandwidth of 2 Mbit/s, in bytes per tick.
const TICK_BYTES: usize = 25_000;
/// 5 MB, which take 20 s.
const FILES: usize = 50;

/// A world whose ring and point-to-point calls are slow.
struct SlowRing {
    world: World,
    /// The bytes that each node may still send.
    credit: [usize; 2],
    ticks: u32,
    /// The tick at which the learner's next call returns.
    next_fetch: u32,
}

impl SlowRing {
    /// Node 1 has written [`FILES`] alone, and node 2 has just returned.
    fn new(rule: Rule, is_wiped: bool) -> Self {
        let mut world = pair(rule);
        write(&mut world, 1, "status");
        world.power_off(node(2));
        write(&mut world, 1, "alone");
        write_files(&mut world, FILES, 1);
        if is_wiped {
            world.machines.get_mut(&node(2)).unwrap().disk.clear();
        }
        world.partition(&[world.ids()]);
        world.drain();
        Self::with_returning_node(world)
    }

    fn with_returning_node(mut world: World) -> Self {
        world.calls = Calls::Held;
        world.start_process(node(2));
        Self { world, credit: [0; 2], ticks: 0, next_fetch: 0 }
    }

    fn tick(&mut self) {
        let world = &mut self.world;
        world.pass(TICK);
        self.ticks += 1;
        if self.ticks >= self.next_fetch {
            let received = |world: &World| {
                world.machines[&node(2)].replica.as_ref().map_or(0, |it| it.stats().transfer_bytes_received)
            };
            let before = received(world);
            world.fetch(node(2));
            self.next_fetch = self.ticks + ((received(world) - before) / TICK_BYTES as u64) as u32;
        }
        self.credit = self.credit.map(|credit| credit + TICK_BYTES);
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            for (id, credit) in world.ids().into_iter().zip(&mut self.credit) {
                is_busy |= world.vote(id);
                if let Some(length) = world.machines[&id].outgoing.front().map(|message| message.len())
                    && length <= *credit
                {
                    *credit -= length;
                    is_busy |= world.send(id);
                }
                is_busy |= world.deliver(id, 100) | world.consume(id, 100) | world.store(id);
            }
        }
        for (id, credit) in world.ids().into_iter().zip(&mut self.credit) {
            if world.machines[&id].outgoing.is_empty() {
                *credit = 0;
            }
        }
    }

    fn run_until(&mut self, what: &str, done: impl Fn(&World) -> bool) {
        let end = self.ticks + 900;
        while !done(&self.world) {
            let replicas = self.world.machines.values().filter_map(|machine| machine.replica.as_ref());
            let states = || replicas.map(|it| (it.state(), it.shortfall(), it.stats())).collect::<Vec<_>>();
            assert!(self.ticks < end, "not reached: {what}; {:?}", states());
            self.tick();
        }
    }

    fn until_learning(&mut self) {
        self.run_until("a learner", |world| world.replica(node(2)).catch_up_progress().is_some());
    }

    /// Writes through node 1 until both replicas are in sync. Returns the longest time without an acknowledgement.
    fn longest_stall(&mut self) -> Duration {
        let (end, mut last, mut longest) = (self.ticks + 900, self.world.now, Duration::ZERO);
        loop {
            let handle = self.world.put(node(1), "renewal", b"x");
            self.tick();
            self.run_until("a reply", |world| world.checks.reply_of(handle).is_some());
            if self.world.checks.reply_of(handle).unwrap().is_ok() {
                longest = longest.max(self.world.now - std::mem::replace(&mut last, self.world.now));
                if self.world.all_synced() {
                    return longest;
                }
            }
            assert!(self.ticks < end, "node 2 does not catch up");
        }
    }

    fn demotions(&self) -> u64 {
        self.world.replica(node(2)).stats().demotions
    }

    fn assert_nothing_lost(mut self) {
        self.tick();
        self.run_until("all in sync", World::all_synced);
        self.world.calls = Calls::Served;
        assert_nothing_lost(&mut self.world);
    }
}

#[test]
fn a_far_behind_node_stalls_the_other_for_less_than_a_third_of_a_lease() {
    for rule in [qdevice as Rule, two_node, tie_breaker, overridden] {
        for is_wiped in [false, true] {
            let mut ring = SlowRing::new(rule, is_wiped);
            let stall = ring.longest_stall();
            assert!(stall < Duration::from_millis(3300), "{stall:?}");
            assert_eq!((ring.demotions(), ring.world.replica(node(1)).members().len()), (1, 2));
            ring.assert_nothing_lost();
        }
    }
}

#[test]
fn a_promoted_node_stores_each_write_and_can_continue_alone() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, true);
        ring.longest_stall();
        let world = &mut ring.world;
        world.machines.get_mut(&node(2)).unwrap().disk_hangs = true;
        let handle = world.put(node(1), "both", b"x");
        world.drain();
        assert_eq!(world.checks.reply_of(handle), None);
        world.machines.get_mut(&node(2)).unwrap().disk_hangs = false;
        world.drain();

        world.power_off(node(1));
        write(world, 2, "survivor");
        world.checks.nothing_lost(world.replica(node(2)));
    }
}

#[test]
fn a_node_that_has_caught_up_does_not_continue_alone_before_its_promotion() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, false);
        ring.run_until("the snapshot", |world| world.replica(node(2)).stats().snapshots_adopted == 1);
        write(&mut ring.world, 1, "after-the-snapshot");
        assert_eq!(ring.world.content(node(2), "after-the-snapshot"), None);

        ring.world.power_off(node(1));
        assert_eq!(stays_read_only(&mut ring.world, 2).awaited_nodes, [node(1)]);
        ring.world.start_process(node(1));
        ring.world.partition(&[ring.world.ids()]);
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_wiped_node_starts_no_empty_history_if_its_source_fails() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, true);
        ring.until_learning();
        ring.world.power_off(node(1));
        assert_eq!(stays_read_only(&mut ring.world, 2).wiped_nodes, [node(2)]);
        ring.world.start_process(node(1));
        ring.world.partition(&[ring.world.ids()]);
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_demoted_node_keeps_its_lease_by_touches() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, true);
        ring.until_learning();
        assert_eq!(touched(&mut ring.world, 2, "status").unwrap(), "x");
        assert_eq!(ring.world.replica(node(1)).members(), [node(1)]);
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_node_is_not_demoted_if_the_other_could_not_continue_or_does_not_support_it() {
    for (rule, level) in [(majority as Rule, None), (two_node, Level::new(2))] {
        let mut world = pair(rule);
        write_files(&mut world, 10, 1);
        world.kill_process(node(1));
        world.machines.get_mut(&node(1)).unwrap().level = level;
        world.start_process(node(1));
        world.run_until("all in sync", 5, World::all_synced);
        world.kill_process(node(2));
        world.machines.get_mut(&node(2)).unwrap().disk.clear();
        let mut ring = SlowRing::with_returning_node(world);
        ring.tick();
        ring.run_until("all in sync", World::all_synced);
        assert!(ring.ticks > 30 && ring.demotions() == 0, "{} ticks", ring.ticks);
    }
}

#[test]
fn a_node_that_cannot_catch_up_as_a_learner_does_so_in_a_round() {
    let mut ring = SlowRing::new(two_node, true);
    ring.until_learning();
    // No response reaches it, by either route.
    while ring.world.replica(node(1)).members().len() == 1 {
        let world = &mut ring.world;
        world.pass(Duration::from_secs(10));
        world.machines.get_mut(&node(2)).unwrap().fetches.clear();
        world.drain_alone(node(2));
        while world.deliver(node(1), 100) | world.consume(node(1), 100) {}
        if world.replica(node(1)).members().len() == 1 {
            world.machines.get_mut(&node(1)).unwrap().outgoing.clear();
        }
        ring.ticks += 1;
        assert!(ring.ticks < 500, "it requests no promotion");
    }
    ring.run_until("all in sync", World::all_synced);
    assert_eq!((ring.demotions(), ring.world.replica(node(2)).stats().snapshots_adopted), (1, 0));
    ring.assert_nothing_lost();
}

#[test]
fn a_node_is_not_demoted_for_one_that_is_no_witness() {
    for rule in EITHER_NODE {
        let mut ring = SlowRing::new(rule, false);
        ring.until_learning();
        ring.world.kill_process(node(1));
        ring.world.start_process(node(1));
        ring.tick();
        ring.run_until("all in sync", World::all_synced);
        assert_eq!(ring.demotions(), 1);
        ring.assert_nothing_lost();
    }
}

#[test]
fn a_demoted_node_returns_if_the_others_rounds_keep_failing() {
    let mut ring = SlowRing::new(qdevice, false);
    ring.run_until("a transfer", |world| world.replica(node(2)).stats().transfer_bytes_received > 0);
    // Node 1 is no witness by the time of the demotion.
    ring.world.set_rule(|view| {
        qdevice(view);
        view.device.as_mut().unwrap().tenure = Some(2);
    });
    ring.run_until("a demotion", |world| world.replica(node(1)).members().len() == 1);
    let demoted = ring.world.now;
    ring.run_until("a promotion", |world| world.replica(node(1)).members().len() == 2);
    assert!(ring.world.now - demoted < Duration::from_secs(6));
    ring.run_until("all in sync", World::all_synced);
    assert_eq!((ring.demotions(), ring.world.replica(node(2)).stats().snapshots_adopted), (1, 0));
    ring.assert_nothing_lost();
}

/// Both nodes have written during a split under `two_node`. Node 2 has lost, and is a learner.
fn after_a_split() -> SlowRing {
    let mut world = pair(two_node);
    write(&mut world, 1, "shared");
    world.checks.skip_invariants = true;
    world.partition(&[vec![node(1)], vec![node(2)]]);
    world.drain();
    world.put(node(2), "undone", b"x");
    write_files(&mut world, FILES, 1);
    world.calls = Calls::Held;
    world.partition(&[world.ids()]);
    let mut ring = SlowRing { world, credit: [0; 2], ticks: 0, next_fetch: 0 };
    ring.until_learning();
    ring
}

#[test]
fn the_loser_of_a_split_is_demoted_and_keeps_a_conflict_copy() {
    let mut ring = after_a_split();
    assert!(ring.ticks < 33 && ring.world.replica(node(1)).state() == State::Synced, "{} ticks", ring.ticks);
    ring.run_until("all in sync", World::all_synced);
    assert_eq!((ring.demotions(), ring.world.checks.conflicts), (1, 1));
    assert_eq!(ring.world.content(node(2), "undone"), None);
    assert!(ring.world.conflict_keys(node(2)) > 0);
}

#[test]
fn the_demoted_loser_of_a_split_does_not_continue_its_own_history() {
    for restarts in [false, true] {
        let world = &mut after_a_split().world;
        world.checks.skip_invariants = false;
        world.checks.skip_history_checks = true;
        world.power_off(node(1));
        if restarts {
            world.kill_process(node(2));
            world.start_process(node(2));
        }
        assert_eq!(stays_read_only(world, 2).awaited_nodes, [node(1)]);
    }
}

#[test]
fn a_learner_is_promoted_if_a_later_round_needs_it() {
    let mut ring = SlowRing::new(overridden, false);
    ring.until_learning();
    ring.world.set_rule(tie_breaker);
    let changed = ring.world.now;
    ring.run_until("a promotion", |world| world.replica(node(1)).members().len() == 2);
    assert!(ring.world.now - changed < Duration::from_secs(6));
    ring.assert_nothing_lost();
}

#[test]
fn a_request_for_an_earlier_round_demotes_nobody() {
    let mut world = pair(two_node);
    let round = RoundId { starter: node(1), incarnation: 0, count: 1 };
    let request = Signed { incarnation: 0, serial: 0, message: Message::Demote { round } };
    world.machines.get_mut(&node(2)).unwrap().outgoing.push_back(request.encode());
    write(&mut world, 1, "both");
    assert!(world.all_synced() && world.replica(node(1)).members().len() == 2);
}

/// Nodes 2 and 3 could continue the history of node 1's override, and undo its later writes.
#[test]
fn a_node_is_not_demoted_for_an_override_by_a_minority() {
    let mut world = synced(3);
    world.power_off(node(2));
    world.power_off(node(3));
    // An override rises with each returning node, and ends with the last.
    world.set_rule(|view| {
        let votes = view.votes.len() as u32;
        (view.quorate, view.expected_votes, view.quorum) = (true, votes, votes / 2 + 1);
        view.is_overridden = !view.absent.is_empty();
    });
    write(&mut world, 1, "alone");
    write_files(&mut world, 10, 1);
    world.partition(&[vec![node(1), node(2)]]);
    world.drain();
    let mut ring = SlowRing::with_returning_node(world);
    ring.run_until("node 2 in sync", |world| world.replica(node(2)).state() == State::Synced);
    assert!(ring.ticks > 30 && ring.demotions() == 0, "{} ticks", ring.ticks);
}

/// Node 1 fails or either process restarts at a random point. Both nodes write throughout, and no acknowledged write is lost.
#[test]
fn no_failure_during_a_demotion_loses_an_acknowledged_write() {
    let mut outcomes = [0; 2];
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut ring = SlowRing::new(rng.pick(&[qdevice as Rule, two_node, tie_breaker]), rng.below(2) == 0);
        let write_for = |ring: &mut SlowRing, ticks: usize| {
            for _ in 0..ticks {
                for id in [1, 2]
                    .map(node)
                    .into_iter()
                    .filter(|id| ring.world.machines[id].is_running())
                    .collect::<Vec<_>>()
                {
                    ring.world.put(id, &format!("{id}-{}", ring.ticks), b"x");
                }
                ring.tick();
            }
        };
        // Around the demotion, or around the promotion.
        if seed % 2 == 1 {
            ring.run_until("the snapshot", |world| world.replica(node(2)).stats().snapshots_adopted == 1);
        }
        write_for(&mut ring, rng.below(20));
        let failed = node(1 + u32::from(rng.below(4) == 0));
        if rng.below(2) == 0 {
            ring.world.kill_process(failed)
        } else {
            ring.world.power_off(failed)
        }
        write_for(&mut ring, 40);
        if failed == node(1) {
            outcomes[usize::from(ring.world.replica(node(2)).state() == State::Synced)] += 1;
        }

        ring.world.start_process(failed);
        ring.world.partition(&[ring.world.ids()]);
        ring.tick();
        ring.run_until("all in sync", |world| world.all_synced() && world.same_trees());
        let world = &ring.world;
        world.ids().into_iter().for_each(|id| world.checks.nothing_lost(world.replica(id)));
    }
    assert!(outcomes.iter().all(|count| *count > 0), "node 2 waited and continued: {outcomes:?}");
}
