//! Five planners with their own phases, clocks and delayed findings. A board takes a second to reach the other members.

use std::collections::VecDeque;

use proptest::prelude::*;

use crate::{Board, Boards, Finding, Guest, Ha, Message, Observation, Planner, Presence, State};

#[derive(Debug, Default)]
pub(super) struct Node {
    /// `None` while its daemon is down.
    planner: Option<Planner>,
    stored: State,
    started: u64,
    pub(super) board: Board,
    received: Boards,
    /// Nodes with the same number are connected.
    pub(super) partition: usize,
    /// Determines its phase, the error of its clock and the age of its findings.
    skew: u64,
}

#[derive(Debug, Default)]
pub(super) struct World {
    now: u64,
    pub(super) nodes: Vec<Node>,
    pub(super) ha: Ha,
    pub(super) findings: Vec<Finding>,
    /// Absent nodes have never been seen.
    pub(super) is_booting: bool,
    history: VecDeque<Vec<Finding>>,
    pub(super) sent: Vec<Message>,
}

/// A healthy cluster of the nodes `n0` to `n4`.
pub(super) fn world() -> impl Strategy<Value = World> {
    prop::collection::vec(0..20u64, 5).prop_map(|skews| {
        let nodes = skews.into_iter().map(|skew| Node { skew, ..Node::default() }).collect();
        let mut world = World { nodes, ..World::default() };
        (0..5).for_each(|index| world.start(index));
        world.expect(40, &[]);
        world
    })
}

impl World {
    /// Starts or restarts a daemon, and connects its node.
    pub(super) fn start(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.planner = Some(Planner::new(&format!("n{index}"), node.stored.clone()));
        (node.started, node.partition) = (self.now, 0);
    }

    pub(super) fn crash_daemon(&mut self, index: usize) {
        self.nodes[index].planner = None;
    }

    pub(super) fn power_off(&mut self, index: usize) {
        self.crash_daemon(index);
        self.nodes[index].partition = 10 + index;
    }

    pub(super) fn shut_down(&mut self, index: usize) {
        self.nodes[index].board.stopped = true;
        self.exchange();
        self.power_off(index);
    }

    pub(super) fn place(&mut self, id: &str, node: &str, obstacle: Option<&str>) {
        self.ha
            .guests
            .insert(id.to_owned(), Guest { node: node.to_owned(), obstacle: obstacle.map(str::to_owned) });
    }

    pub(super) fn is_idle(&self) -> bool {
        self.nodes.iter().filter_map(|node| node.planner.as_ref()).all(Planner::is_idle)
    }

    /// Runs, and compares the sorted titles of the messages since the last call.
    #[track_caller]
    pub(super) fn expect(&mut self, seconds: u64, expected: &[&str]) -> Vec<Message> {
        self.run(seconds);
        self.sent.sort_by_key(|message| message.title.clone());
        assert_eq!(self.sent.iter().map(|message| message.title.as_str()).collect::<Vec<_>>(), expected);
        std::mem::take(&mut self.sent)
    }

    pub(super) fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += 1;
            self.history.push_front(self.findings.clone());
            self.history.truncate(20);
            for index in 0..self.nodes.len() {
                if (self.now + self.nodes[index].skew) % 2 == 1 {
                    self.step(index);
                }
            }
            self.exchange();
        }
    }

    fn exchange(&mut self) {
        for from in 0..self.nodes.len() {
            let (board, partition) = (self.nodes[from].board.clone(), self.nodes[from].partition);
            for (to, node) in self.nodes.iter_mut().enumerate() {
                if to != from && node.partition == partition {
                    node.received.insert(format!("n{from}"), board.clone());
                }
            }
        }
    }

    fn step(&mut self, index: usize) {
        let Node { partition, skew, started, .. } = self.nodes[index];
        let absent = if self.is_booting { Presence::Unseen } else { Presence::Lost };
        let presence = |node: &Node| if node.partition == partition { Presence::Member } else { absent };
        let quorate = self.nodes.iter().filter(|node| node.partition == partition).count() >= 3;
        let seen = Observation {
            uptime: self.now - started,
            time: 1_800_000_000 + self.now + skew,
            quorate,
            nodes: self
                .nodes
                .iter()
                .enumerate()
                .map(|(index, node)| (format!("n{index}"), presence(node)))
                .collect(),
            ha: quorate.then(|| self.ha.clone()),
            findings: self.history.get(skew as usize).filter(|_| self.now - started >= 10).cloned(),
        };
        let node = &mut self.nodes[index];
        let Some(planner) = &mut node.planner else { return };
        let boards = if planner.is_idle() { &Boards::new() } else { &node.received };
        self.sent.extend(planner.step(&seen, boards));
        (node.board, node.stored) = (planner.board(), planner.state().clone());
    }
}
