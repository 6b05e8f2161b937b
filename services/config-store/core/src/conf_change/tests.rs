//! State machines in a simulated group that delivers messages in total order.

use super::*;

const BOUND: Duration = Duration::from_secs(10);

fn id(node: u32) -> NodeId {
    NodeId::new(node).expect("not 0")
}

fn ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().map(|node| id(*node)).collect()
}

fn conf(version: u64) -> ConfId {
    ConfId::of(version, b"text")
}

/// Connected members. All receive each message, in the same order.
struct Group {
    now: Instant,
    members: Vec<(NodeId, ConfChange)>,
    /// Published, and not delivered yet.
    in_flight: VecDeque<(NodeId, MemberState)>,
    done: Vec<(u32, ConfOutput)>,
}

impl Group {
    /// These members use version 4.
    fn of(nodes: &[u32]) -> Self {
        let now = Instant::now();
        let member = |node: &u32| {
            let mut change = ConfChange::new(BOUND);
            change.set_node(Some(id(*node)));
            (id(*node), change)
        };
        let mut group = Self {
            now,
            members: nodes.iter().map(member).collect(),
            in_flight: VecDeque::new(),
            done: vec![],
        };
        group.all(&ConfInput::Local(Some(conf(4))));
        group.all(&ConfInput::Quorate(true));
        group.all(&ConfInput::Members(ids(nodes)));
        group.deliver();
        group
    }

    fn all(&mut self, input: &ConfInput) {
        for node in 0..self.members.len() {
            self.feed(node, input.clone());
        }
    }

    fn feed(&mut self, at: usize, input: ConfInput) {
        let (node, change) = &mut self.members[at];
        change.handle_input(self.now, input);
        while let Some(output) = change.poll_output() {
            match output {
                ConfOutput::Publish(state) => self.in_flight.push_back((*node, state)),
                output => self.done.push((node.get(), output)),
            }
        }
    }

    fn deliver(&mut self) {
        while let Some((node, state)) = self.in_flight.pop_front() {
            self.all(&ConfInput::Delivered { node, state });
        }
    }

    fn offer(&mut self, version: u64, nodes: &[u32], is_risky: bool) {
        let nodes = ids(nodes).into_iter().collect();
        self.all(&ConfInput::Offered { conf: conf(version), nodes, is_risky });
    }

    fn prepared(&mut self, at: usize, version: u64, result: Result<(), &str>) {
        let result = result.map_err(str::to_owned);
        self.feed(at, ConfInput::Prepared { conf: conf(version), result });
    }

    fn activated(&self, version: u64) -> Vec<u32> {
        let is_it = |(_, output): &&(u32, ConfOutput)| *output == ConfOutput::Activate(conf(version));
        self.done.iter().filter(is_it).map(|(node, _)| *node).collect()
    }

    fn take(&mut self, wanted: fn(&ConfOutput) -> bool) -> Vec<(u32, ConfOutput)> {
        self.done.iter().filter(|(_, output)| wanted(output)).cloned().collect()
    }

    fn pass_the_bound(&mut self) {
        self.now += BOUND;
        self.all(&ConfInput::Timer);
    }
}

#[test]
fn all_members_activate_the_file_when_the_last_vote_is_delivered() {
    let mut group = Group::of(&[1, 2, 3]);
    group.offer(5, &[1, 2, 3], true);
    group.prepared(0, 5, Ok(()));
    group.prepared(2, 5, Ok(()));
    group.deliver();
    assert!(group.activated(5).is_empty());
    assert_eq!(group.members[0].1.waits_for(), Some((conf(5), ids(&[2]))));

    group.prepared(1, 5, Ok(()));
    assert!(group.activated(5).is_empty(), "its vote is not delivered yet");
    let (node, state) = group.in_flight.pop_front().expect("published");
    group.all(&ConfInput::Delivered { node, state });
    assert_eq!(group.activated(5), [1, 2, 3], "with the delivery of one message");
}

#[test]
fn offline_and_unlisted_nodes_are_not_awaited() {
    let mut group = Group::of(&[1, 2, 3]);
    group.offer(5, &[1, 2, 9], false);
    group.prepared(0, 5, Ok(()));
    group.prepared(1, 5, Ok(()));
    group.deliver();
    assert_eq!(group.activated(5), [1, 2]);
}

#[test]
fn a_member_that_leaves_is_not_waited_for_any_more() {
    let mut group = Group::of(&[1, 2, 3]);
    group.offer(5, &[1, 2, 3], false);
    group.prepared(0, 5, Ok(()));
    group.prepared(1, 5, Ok(()));
    group.deliver();
    group.members.pop();
    group.all(&ConfInput::Members(ids(&[1, 2])));
    assert_eq!(group.activated(5), [1, 2]);
}

#[test]
fn one_rejection_makes_the_lowest_member_abort_the_change_once() {
    let mut group = Group::of(&[1, 2, 3]);
    group.offer(5, &[1, 2, 3], true);
    group.prepared(0, 5, Ok(()));
    group.prepared(1, 5, Err("no such host"));
    group.prepared(2, 5, Ok(()));
    group.deliver();

    assert!(group.activated(5).is_empty());
    let reason = "node 2: no such host".to_owned();
    let aborts = group.take(|output| matches!(output, ConfOutput::Abort { .. }));
    assert_eq!(aborts, [(1, ConfOutput::Abort { conf: conf(5), reason })]);

    group.offer(6, &[1, 2, 3], false);
    (0..3).for_each(|at| group.prepared(at, 6, Ok(())));
    group.deliver();
    assert_eq!(group.activated(6), [1, 2, 3], "the next one goes its way");
}

#[test]
fn a_member_that_joins_after_the_decision_activates_the_file_alone() {
    let mut group = Group::of(&[1, 2]);
    group.offer(5, &[1, 2, 3], false);
    (0..2).for_each(|at| group.prepared(at, 5, Ok(())));
    group.deliver();
    let mut late = ConfChange::new(BOUND);
    late.set_node(Some(id(3)));
    late.handle_input(group.now, ConfInput::Local(Some(conf(4))));
    group.members.push((id(3), late));
    group.all(&ConfInput::Members(ids(&[1, 2, 3])));
    let active = MemberState { conf: conf(5), phase: Phase::Active };
    group.feed(2, ConfInput::Delivered { node: id(1), state: active });
    let nodes = ids(&[1, 2, 3]).into_iter().collect();
    group.feed(2, ConfInput::Offered { conf: conf(5), nodes, is_risky: false });
    group.prepared(2, 5, Ok(()));
    assert_eq!(group.activated(5), [1, 2, 3]);
}

#[test]
fn all_partitions_roll_back_if_the_ring_does_not_re_form() {
    let mut group = Group::of(&[1, 2, 3]);
    group.offer(5, &[1, 2, 3], true);
    (0..3).for_each(|at| group.prepared(at, 5, Ok(())));
    group.deliver();
    group.feed(0, ConfInput::Members(ids(&[1, 2])));
    group.feed(1, ConfInput::Members(ids(&[1, 2])));
    group.feed(2, ConfInput::Members(ids(&[3])));
    assert_eq!(group.members[0].1.next_deadline(), Some(group.now + BOUND));
    group.pass_the_bound();

    let back = group.take(|output| matches!(output, ConfOutput::RollBack { .. }));
    assert_eq!(back.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [1, 2, 3]);
    assert!(matches!(&back[0].1, ConfOutput::RollBack { reason, .. } if reason.ends_with("missing: node 3")));
}

#[test]
fn a_trial_rolls_back_without_quorum_and_is_confirmed_with_it() {
    for (nodes, quorate) in [(&[1, 2][..], false), (&[1, 2], true), (&[1], false), (&[1], true)] {
        let mut group = Group::of(nodes);
        group.offer(5, nodes, true);
        (0..nodes.len()).for_each(|at| group.prepared(at, 5, Ok(())));
        group.deliver();
        group.all(&ConfInput::Quorate(quorate));
        group.pass_the_bound();
        assert_eq!(group.take(|output| matches!(output, ConfOutput::RollBack { .. })).is_empty(), quorate);
        assert_eq!(group.take(|output| matches!(output, ConfOutput::Confirmed(_))).is_empty(), !quorate);
    }
}

#[test]
fn an_old_file_changes_nothing_and_one_of_the_same_version_with_other_bytes_does() {
    let mut group = Group::of(&[1]);
    group.offer(3, &[1], false);
    group.offer(4, &[1], false);
    assert!(group.done.is_empty());
    let other = ConfId::of(4, b"other");
    group.all(&ConfInput::Offered { conf: other, nodes: ids(&[1]).into_iter().collect(), is_risky: false });
    assert_eq!(group.done, [(1, ConfOutput::Prepare(other))]);
}

#[test]
fn members_with_another_file_are_named() {
    let mut group = Group::of(&[1, 2]);
    let other = ConfId::of(4, b"edited by hand");
    group.feed(1, ConfInput::Local(Some(other)));
    group.deliver();
    assert_eq!(group.members[0].1.differing().collect::<Vec<_>>(), [(id(2), other)]);
}

#[test]
fn a_returning_member_that_rejects_the_active_file_does_not_abort_it() {
    let mut group = Group::of(&[1, 2]);
    group.feed(1, ConfInput::Local(Some(conf(5))));
    group.deliver();
    group.offer(5, &[1, 2], false);
    group.prepared(0, 5, Err("no such host"));
    group.deliver();
    assert_eq!(group.take(|output| matches!(output, ConfOutput::Abort { .. })), []);
    assert_eq!(group.members[0].1.rejection(), None);
}

#[test]
fn the_end_of_an_override_does_not_roll_a_file_back_but_a_split_does() {
    for (nodes, remaining, rollbacks) in [(&[1][..], &[1][..], 0), (&[1, 2], &[1, 2], 0), (&[1, 2], &[1], 2)]
    {
        let mut group = Group::of(nodes);
        group.members.iter_mut().for_each(|(_, change)| change.set_overridden(true));
        group.offer(5, &[1, 2, 3, 4], true);
        (0..nodes.len()).for_each(|at| group.prepared(at, 5, Ok(())));
        group.deliver();
        group.all(&ConfInput::Quorate(false));
        group.all(&ConfInput::Members(ids(remaining)));
        group.pass_the_bound();
        assert_eq!(group.activated(5), nodes);
        assert_eq!(group.take(|output| matches!(output, ConfOutput::RollBack { .. })).len(), rollbacks);
    }
}

#[test]
fn a_trial_is_repeated_once_if_the_ring_restarts_at_its_end() {
    for (at_first_end, at_second_end, rollbacks) in
        [(&[][..], &[1, 2][..], 0), (&[2], &[1, 2], 0), (&[2], &[2], 1)]
    {
        let mut group = Group::of(&[1, 2]);
        group.offer(5, &[1, 2], true);
        (0..2).for_each(|at| group.prepared(at, 5, Ok(())));
        group.deliver();
        // Node 1 has not noticed the restart of node 2 when its trial ends.
        for members in [at_first_end, at_second_end] {
            group.feed(1, ConfInput::Members(Vec::new()));
            group.feed(1, ConfInput::Members(ids(members)));
            assert!(group.take(|output| matches!(output, ConfOutput::RollBack { .. })).is_empty());
            group.pass_the_bound();
        }
        assert_eq!(group.take(|output| matches!(output, ConfOutput::RollBack { .. })).len(), rollbacks);
        assert_eq!(group.take(|output| matches!(output, ConfOutput::Confirmed(_))).len(), 2 - rollbacks);
    }
}

#[test]
fn a_trial_that_is_resumed_after_a_restart_rolls_back_unless_another_file_is_in_use() {
    for (local, rollbacks) in [(5, 1), (6, 0)] {
        let mut group = Group::of(&[1]);
        let together = ids(&[1, 2]).into_iter().collect();
        let trial = Trial { conf: conf(5), together, was_quorate: true, bound: BOUND };
        group.members[0].1.begin_trial(group.now, trial);
        group.all(&ConfInput::Local(Some(conf(local))));
        group.pass_the_bound();
        assert_eq!(group.take(|output| matches!(output, ConfOutput::RollBack { .. })).len(), rollbacks);
    }
}

#[test]
fn a_member_that_can_store_the_file_after_all_lets_the_change_proceed() {
    let mut group = Group::of(&[1, 2]);
    group.offer(5, &[1, 2], false);
    group.prepared(0, 5, Ok(()));
    group.prepared(1, 5, Err("the disk is full"));
    group.deliver();
    assert_eq!([0, 1].map(|at| group.members[at].1.rejected_here()), [None, Some(conf(5))]);

    group.prepared(1, 5, Ok(()));
    group.deliver();
    assert_eq!((group.activated(5), group.members[1].1.rejected_here()), (vec![1, 2], None));
}
