//! Checks [`decide`] against the README's rules for every cluster of up to five nodes.
//!
//! The expectations use only sets of nodes as bit masks, and share no code with the verdict.

use super::*;
use crate::{
    checksum::Checksum,
    epoch::Epochs,
    quorum::{ChangingRule, DeviceView, TwoNodeView, tests::node},
};

const NODES_MAX: u32 = 5;
const RING: RingId = RingId { rep: 1, seq: 4 };

/// A set of nodes. Node 1 is the lowest bit.
type Set = u32;
type States = BTreeMap<NodeId, MemberState>;

fn all(size: u32) -> Set {
    (1 << size) - 1
}

/// All subsets, including the empty one.
fn subsets(set: Set) -> impl Iterator<Item = Set> {
    (0..=set).filter(move |subset| subset & !set == 0)
}

fn bit(node: NodeId) -> Set {
    1 << (node.get() - 1)
}

fn nodes(set: Set) -> impl Iterator<Item = NodeId> {
    (1..=NODES_MAX).map(node).filter(move |node| set & bit(*node) != 0)
}

fn one_vote_each(set: Set) -> BTreeMap<NodeId, u32> {
    nodes(set).map(|node| (node, 1)).collect()
}

fn epoch(seq: u64) -> Epoch {
    Epoch { seq, ..Epoch::LOCAL }
}

/// The state of a replica whose last epoch has this number; 0 is a blank one.
fn state(seq: u64) -> MemberState {
    MemberState {
        epoch: epoch(seq),
        promised: epoch(seq),
        version: EMPTY_VERSION + seq,
        chain: [seq as u8; 32],
        checksum: Checksum::default(),
        log_first: 2,
        epochs: Epochs::default(),
        electorates: Electorates::default(),
        report: Some(Box::default()),
    }
}

fn states(group: Set, seq_of: impl Fn(Set) -> u64) -> States {
    nodes(group).map(|node| (node, state(seq_of(bit(node))))).collect()
}

/// The view of a ring under a plain majority of the `configured` votes.
fn view(configured: &BTreeMap<NodeId, u32>, ring: Set) -> QuorumView {
    let (votes, absent): (BTreeMap<_, _>, BTreeMap<_, _>) =
        configured.iter().partition(|(node, _)| ring & bit(**node) != 0);
    let expected_votes: u32 = configured.values().sum();
    QuorumView {
        ring: RING,
        quorate: 2 * votes.values().sum::<u32>() > expected_votes,
        expected_votes,
        quorum: expected_votes / 2 + 1,
        votes,
        absent: absent.into_keys().collect(),
        changing_rule: None,
        is_overridden: false,
        device: None,
        two_node: None,
    }
}

/// Calls `ask` with the situation of the lowest of these replicas, which form the group. A blank one knows that it was wiped.
fn ask<T>(view: &QuorumView, states: &States, ask: impl FnOnce(Situation<'_>) -> T) -> T {
    let (members, own) = (Vec::from_iter(states.keys().copied()), states.values().next().unwrap());
    let mut votes = Votes::default();
    votes.set_view(Some(view.clone()), false);
    votes.recount(Some(RING), &members);
    ask(Situation {
        votes: &votes,
        ring: Some(RING),
        members: &members,
        standing: Standing::None,
        last_electorate: own.electorates.newest(),
        is_blank: own.is_blank(),
        store_was_lost: own.is_blank(),
        has_seen_history: false,
    })
}

/// Whether the group starts a round and continues it.
fn begins_epoch(situation: Situation<'_>, states: &States) -> bool {
    matches!(decide(&situation, Round::Group), Verdict::Proceed | Verdict::ProceedReduced)
        && decide(&situation, Round::Started(states, None)) == Verdict::Proceed
}

fn proceeds(view: &QuorumView, states: &States) -> bool {
    ask(view, states, |situation| begins_epoch(situation, states))
}

/// Calls `check` with the votes, the ring, the group and its blank replicas of every cluster under a plain majority. The first node
/// has no vote, one or two.
fn for_each_plain_cluster(check: impl Fn(&BTreeMap<NodeId, u32>, Set, Set, Set)) {
    for (size, first) in (1..=NODES_MAX).flat_map(|size| [0, 1, 2].map(|first| (size, first))) {
        let mut configured = one_vote_each(all(size));
        configured.insert(node(1), first);
        for ring in subsets(all(size)) {
            for group in subsets(ring).skip(1) {
                subsets(group).for_each(|blank| check(&configured, ring, group, blank));
            }
        }
    }
}

#[test]
fn a_plain_cluster_proceeds_with_a_majority_unless_an_acknowledged_write_could_exist_only_on_absent_nodes() {
    for_each_plain_cluster(|configured, ring, group, blank| {
        let everyone = all(configured.len() as u32);
        let votes = |set: Set| nodes(set).map(|node| configured[&node]).sum::<u32>();
        let is_majority = |set: Set| 2 * votes(set) > votes(everyone);
        let (intact, absent) = (group & !blank, everyone & !group);
        let may_miss_write =
            absent != 0 && subsets(everyone).any(|writers| is_majority(writers) && writers & intact == 0);
        let states = states(group, |node| u64::from(node & blank == 0));
        assert_eq!(
            proceeds(&view(configured, ring), &states),
            is_majority(group) && intact != 0 && !may_miss_write,
            "{configured:?}, ring {ring:b}, group {group:b}, blank {blank:b}"
        );
    });
}

#[test]
fn a_round_is_narrowed_only_to_participants_that_would_proceed() {
    for_each_plain_cluster(|configured, ring, group, blank| {
        let (view, seq_of) = (view(configured, ring), |node| u64::from(node & blank == 0));
        let whole = states(group, seq_of);
        ask(&view, &whole, |situation| {
            for rest in subsets(group).skip(1) {
                if decide(&situation, Round::Narrowed(&whole, &nodes(rest).collect())) == Verdict::Proceed {
                    assert!(proceeds(&view, &states(rest, seq_of)), "{view:?}, {rest:b}, blank {blank:b}");
                }
            }
        });
    });
}

#[test]
fn lowering_the_expected_votes_unblocks_a_ring_in_which_blank_replicas_are_no_majority() {
    for_each_plain_cluster(|configured, ring, group, blank| {
        let mut view = view(configured, ring);
        let present: u32 = view.votes.values().sum();
        let blank_votes = view.votes_of(&Vec::from_iter(nodes(blank)));
        if group == ring && 2 * blank_votes <= present && present > 0 {
            (view.quorate, view.expected_votes, view.is_overridden) = (true, present, true);
            assert!(proceeds(&view, &states(group, |node| u64::from(node & blank == 0))), "{view:?}");
        }
    });
}

#[test]
fn blank_replicas_begin_a_history_only_if_nothing_suggests_an_earlier_one() {
    let configured = one_vote_each(all(2));
    let two_node = Some(TwoNodeView { configured: configured.clone(), has_met: false });
    for (ring, store_was_lost, has_seen_history, expected) in [
        (0b11, false, false, true),
        (0b11, true, false, false),
        (0b11, false, true, false),
        (0b01, false, false, false),
    ] {
        let view = QuorumView { quorate: true, two_node: two_node.clone(), ..view(&configured, ring) };
        let states = states(ring, |_| 0);
        let begins =
            |it: Situation<'_>| begins_epoch(Situation { store_was_lost, has_seen_history, ..it }, &states);
        assert_eq!(ask(&view, &states, begins), expected, "{ring:b} {store_was_lost} {has_seen_history}");
    }
}

#[test]
fn a_minority_that_joins_an_overriding_group_proceeds_only_if_that_groups_history_wins() {
    for size in 1..=NODES_MAX {
        let view = view(&one_vote_each(all(size)), all(size));
        for group in subsets(all(size)).filter(|group| 2 * group.count_ones() <= size) {
            for overriding in subsets(group).filter(|overriding| ![0, group].contains(overriding)) {
                for (own, others) in [(2, 1), (1, 2)] {
                    let mut states = states(group, |node| if node & overriding == 0 { others } else { own });
                    for node in nodes(overriding) {
                        states.get_mut(&node).unwrap().report.as_mut().unwrap().is_overriding = true;
                    }
                    let begins = |it: Situation<'_>| {
                        begins_epoch(Situation { standing: Standing::Joined, ..it }, &states)
                    };
                    assert_eq!(ask(&view, &states, begins), own > others, "{group:b} {overriding:b}");
                    assert!(!proceeds(&view, &states));
                }
            }
        }
    }
}

/// The rule by which quorumd grants quorum.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Rule {
    Majority,
    /// A QDevice with these votes. It votes for every ring that asks, as it may do one after the other.
    Device(u32),
    TwoNode,
    /// `last_man_standing` or `auto_tie_breaker`. Earlier rings may have lowered the expected votes to any ring's own.
    Changing,
}

/// A cluster after some rounds, with one vote for each node.
#[derive(Debug, Clone)]
struct World {
    size: u32,
    rule: Rule,
    states: States,
    /// The nodes that may have kept the QDevice's vote since a round that they completed.
    witnesses: Set,
    /// For each write that may have been acknowledged, the nodes that have it.
    writes: BTreeSet<Set>,
}

impl World {
    /// A cluster in which all nodes share an epoch, which has no electorate.
    fn new(size: u32, rule: Rule) -> Self {
        let everyone = all(size);
        let witnesses = if matches!(rule, Rule::Device(_) | Rule::TwoNode) { everyone } else { 0 };
        Self { size, rule, states: states(everyone, |_| 1), witnesses, writes: [everyone].into() }
    }

    /// The views that quorumd may give a group, whose ring has either no other nodes or all of them.
    fn views(&self, group: Set) -> Vec<QuorumView> {
        let configured = one_vote_each(all(self.size));
        let mut views = Vec::new();
        for ring in BTreeSet::from([group, all(self.size)]) {
            let (plain, configured) = (view(&configured, ring), configured.clone());
            match self.rule {
                Rule::Majority => views.push(plain),
                Rule::Device(votes) => views.push(QuorumView {
                    quorate: 2 * (ring.count_ones() + votes) > self.size + votes,
                    expected_votes: self.size + votes,
                    device: Some(DeviceView { configured, votes, tenure: Some(1), is_exclusive: true }),
                    ..plain
                }),
                Rule::TwoNode => {
                    let two_node = Some(TwoNodeView { configured, has_met: true });
                    views.push(QuorumView { quorate: true, two_node, ..plain });
                }
                Rule::Changing => {
                    for expected_votes in BTreeSet::from([self.size, ring.count_ones()]) {
                        for tie_breaker in [None, nodes(ring).next()] {
                            let rule = ChangingRule {
                                configured: configured.clone(),
                                tie_breaker,
                                is_forced: false,
                            };
                            let changing_rule = Some(rule);
                            views.push(QuorumView {
                                quorate: true,
                                expected_votes,
                                changing_rule,
                                ..plain.clone()
                            });
                        }
                    }
                }
            }
        }
        views
    }

    fn states_of(&self, group: Set, witnesses: Set) -> States {
        let mut states: States = nodes(group).map(|node| (node, self.states[&node].clone())).collect();
        for (node, state) in &mut states {
            state.report.as_mut().unwrap().is_witness = witnesses & bit(*node) != 0;
        }
        states
    }

    /// Checks every group under every view, and then each world that can follow, until `rounds` rounds have been judged.
    fn explore(&self, rounds: u64) {
        let mut without_witness: Vec<Set> = Vec::new();
        for group in subsets(all(self.size)).skip(1) {
            let (states, views) = (self.states_of(group, self.witnesses), self.views(group));
            // In the last round, the other views would lead to no further world.
            let wanted = if rounds > 1 || self.witnesses & group != 0 { views.len() } else { 1 };
            let admitting = Vec::from_iter(views.iter().filter(|view| proceeds(view, &states)).take(wanted));
            assert!(group != all(self.size) || !admitting.is_empty(), "the whole cluster waits: {self:?}");
            if admitting.is_empty() {
                continue;
            }
            assert!(
                self.writes.iter().all(|holders| holders & group != 0),
                "{group:b} misses a write: {self:?}"
            );
            // Only one partition can have a witness (A5), so the others must tell without one.
            let after_reboot = |view: &&QuorumView| proceeds(view, &self.states_of(group, 0));
            if self.witnesses & group == 0 || admitting.iter().any(after_reboot) {
                assert!(
                    without_witness.iter().all(|other| other & group != 0),
                    "two partitions proceed: {self:?}"
                );
                without_witness.push(group);
            }
            if rounds > 1 {
                let outcome = |view: &&QuorumView| (self.electorate(view, &states), view.expected_votes);
                for (electorate, expected_votes) in BTreeSet::from_iter(admitting.iter().map(outcome)) {
                    for stored in subsets(group) {
                        self.after(group, stored, electorate.as_ref(), expected_votes).explore(rounds - 1);
                    }
                }
            }
        }
    }

    fn electorate(&self, view: &QuorumView, states: &States) -> Option<Electorate> {
        let members = Vec::from_iter(states.keys().copied());
        match self.rule {
            Rule::Majority => None,
            Rule::Changing => {
                Some(Proposal::new(view, states[&members[0]].electorates.newest(), &members)?.next)
            }
            Rule::Device(_) | Rule::TwoNode => {
                Some(Electorate { votes: members.iter().map(|node| (*node, 1)).collect(), tie_breaker: None })
            }
        }
    }

    /// The world after a round in which all of `group` have promised an epoch, and only `stored` have it on disk.
    fn after(&self, group: Set, stored: Set, electorate: Option<&Electorate>, expected_votes: u32) -> Self {
        let mut next = self.clone();
        let begun = epoch(1 + self.states.values().map(|state| state.promised.seq).max().unwrap());
        let winner = nodes(group).map(|node| self.states[&node].epoch).max().unwrap();
        for node in nodes(group) {
            let (state, has_stored) = (next.states.get_mut(&node).unwrap(), stored & bit(node) != 0);
            (state.epoch, state.promised) = (if has_stored { begun } else { winner }, begun);
            match electorate.cloned() {
                Some(electorate) if has_stored => state.electorates.0 = vec![(begun, electorate)],
                Some(electorate) => {
                    let known = nodes(group).map(|node| &self.states[&node].electorates);
                    state.electorates.promise(known, winner, (begun, electorate));
                }
                None => {}
            }
        }
        if matches!(self.rule, Rule::Device(_) | Rule::TwoNode) {
            next.witnesses = stored | (self.witnesses & group);
        }
        // A write is committed with a majority of the expected votes or all of the group, and with a quorum of the electorate.
        let commits = |writers: &Set| {
            let has_electorate = electorate.is_none_or(|electorate| {
                let voters: Set = electorate.votes.keys().copied().map(bit).sum();
                let (yes, no) = ((voters & writers).count_ones(), (voters & !writers).count_ones());
                yes > no || (yes == no && electorate.tie_breaker.is_some_and(|node| bit(node) & writers != 0))
            });
            (*writers == group || 2 * writers.count_ones() > expected_votes) && has_electorate
        };
        next.writes = self.writes.iter().map(|holders| holders | group).collect();
        next.writes.extend(subsets(stored).filter(commits));
        next
    }
}

/// Explores every sequence of three rounds; of two rounds with five nodes.
fn explore(size: u32, rule: Rule) {
    World::new(size, rule).explore(if size < NODES_MAX { 3 } else { 2 });
}

#[test]
fn under_a_majority_no_round_misses_a_write_and_no_two_partitions_proceed() {
    (1..=NODES_MAX).for_each(|size| explore(size, Rule::Majority));
}

#[test]
fn with_a_qdevice_no_round_misses_a_write_and_no_two_partitions_proceed() {
    for size in 2..=NODES_MAX {
        // The device has one vote under `ffsplit`, and one less than the nodes under `lms`.
        BTreeSet::from([1, size - 1]).into_iter().for_each(|votes| explore(size, Rule::Device(votes)));
    }
}

#[test]
fn under_a_changing_rule_no_round_misses_a_write_and_no_two_partitions_proceed() {
    (1..=NODES_MAX).for_each(|size| explore(size, Rule::Changing));
}

#[test]
fn under_two_node_no_round_misses_a_write_unless_the_nodes_are_split() {
    // The first epoch gives both nodes an electorate. Without one, either starts alone.
    let both = Electorate { votes: one_vote_each(0b11), tie_breaker: None };
    World::new(2, Rule::TwoNode).after(0b11, 0b11, Some(&both), 2).explore(4);
}

#[test]
fn a_survivor_continues_as_a_witness_and_after_its_reboot_but_the_other_node_waits() {
    let world = World::new(2, Rule::Device(1));
    let alone = |world: &World, node: Set, witnesses: Set| {
        world.views(node).iter().all(|view| proceeds(view, &world.states_of(node, witnesses)))
    };
    assert!(alone(&world, 0b01, 0b01) && !alone(&world, 0b01, 0));
    let survived =
        world.after(0b01, 0b01, Some(&Electorate { votes: one_vote_each(0b01), tie_breaker: None }), 3);
    assert!(alone(&survived, 0b01, 0) && !alone(&survived, 0b10, 0));
}
