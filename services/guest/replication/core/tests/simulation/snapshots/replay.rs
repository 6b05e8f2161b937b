//! The part of a resync that sends the snapshots that the replica lacks, one call or batch of blocks in each step.

use std::{collections::VecDeque, ops::Range, rc::Rc};

use replication_core::{
    primary::Outcome,
    replica::{self, ExportId},
    snapshots::{self, Part, Request},
};

use super::index;
use crate::{
    calls::Call,
    disk::{BLOCKS, Link},
    mutations::Mutation,
    qemu::Io,
    world::World,
};

#[derive(Debug, Clone)]
pub(crate) struct Replay {
    generation: u64,
    steps: VecDeque<Step>,
    export: Option<ExportId>,
}

#[derive(Debug, Clone)]
enum Step {
    Call(Call),
    Open,
    /// Makes these blocks of the replica equal to those of a snapshot.
    Write(usize, Range<usize>),
    Store(Part),
}

impl Replay {
    pub(crate) fn is_finished(&self) -> bool {
        self.steps.is_empty()
    }
}

impl World {
    /// The parts that the replica lacks; `None` if it cannot be asked.
    pub(crate) fn survey(&mut self, node: usize, generation: u64) -> Option<Vec<Part>> {
        let listed = self.listed(node);
        if listed.is_empty() || self.is(Mutation::SkipReplay) {
            return Some(Vec::new());
        }
        let (mut offered, volumes) = (self.existing(node, &listed), self.identity(node));
        let ledger = Rc::make_mut(&mut self.nodes[node].ledger);
        ledger.adopt(&offered, &volumes);
        let ledger = ledger.clone().about(&volumes);
        offered.retain(|part| !ledger.contradicts(part));
        Some(snapshots::due(&offered, &self.reconcile(node, generation)?))
    }

    pub(crate) fn plan_replay(&mut self, node: usize, generation: u64) -> Option<Replay> {
        let due = self.survey(node, generation)?;
        let call = |part: &Part, request| Step::Call(Call::Snapshot(index(&part.name), request));
        let inside = due.iter().filter(|part| !part.is_whole);
        let mut steps = VecDeque::from_iter(inside.rev().map(|part| call(part, Request::Delete)));
        for part in due {
            if part.is_whole {
                steps.push_back(Step::Call(Call::Memory(part)));
                continue;
            }
            let write = |blocks| Step::Write(index(&part.name), blocks);
            steps.extend([call(&part, Request::Prepare), Step::Open]);
            steps.extend([write(0..BLOCKS / 2), write(BLOCKS / 2..BLOCKS), Step::Store(part)]);
        }
        Some(Replay { generation, steps, export: None })
    }

    /// Returns whether the step has succeeded. The comparison that follows fails if the replay has ended its export.
    pub(crate) fn step_replay(&mut self, node: usize, replay: &mut Replay) -> bool {
        let generation = replay.generation;
        match replay.steps.pop_front().unwrap() {
            Step::Call(call) => self.send(node, generation, call),
            Step::Open => {
                let opened = self.call(node, replica::Request::Open { generation });
                let Some(Outcome::Opened(offer)) = opened else { return false };
                replay.export = Some(offer.export);
                true
            }
            Step::Write(name, mut blocks) => {
                let Some(content) = self.nodes[node].volume.snapshot(name) else { return false };
                self.link(node, replay.export.unwrap()) == Link::Up
                    && blocks.all(|block| self.execute_remote(1 - node, Io::Write(block, content[block])))
            }
            Step::Store(part) => self.send(node, generation, Call::Store(part, replay.export.unwrap())),
        }
    }
}
