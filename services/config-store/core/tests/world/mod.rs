//! A deterministic simulation of replicas: a totally ordered group with rings, partitions, transitional
//! configurations with gaps, disks that lose unsynced writes, stopped processes and a clock, all from one seed.
//!
//! `checks.rs` checks the invariants after every input.

#![allow(dead_code, unreachable_pub, reason = "each test uses only some of the helpers")]
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod checks;
mod machine;
mod rng;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use bytes::Bytes;
use config_store_core::{
    Expect, Extensions, Input, Operation, OperationRequest, Output, QuorumView, Replica, RequestId, Space,
    State,
};
use quorate_types::{NodeId, RingId};

pub use self::{checks::Checks, machine::Machine, rng::Rng};

pub fn node(id: u32) -> NodeId {
    NodeId::new(id).unwrap()
}

/// An event that the group delivers to a member, in order.
#[derive(Debug, Clone)]
pub enum Event {
    Members { ring: RingId, members: Vec<NodeId> },
    Transitional,
    Message { from: NodeId, payload: Bytes },
    Hint { from: NodeId, payload: Bytes },
    Confirmed { ring: RingId, request: u64 },
}

/// A ring, its group and its totally ordered events.
#[derive(Debug, Default)]
pub struct Component {
    pub ring: RingId,
    pub machines: BTreeSet<NodeId>,
    pub group: BTreeSet<NodeId>,
    pub order: Vec<Event>,
    /// Pending confirmation requests: the node, the number of events ordered before it, and the request number.
    pub confirmations: Vec<(NodeId, usize, u64)>,
}

/// How hints are delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hints {
    /// The ring does not support hints: they are sent as ordered messages.
    Ordered,
    /// They overtake undelivered messages; `lost` is the loss rate in percent.
    Direct { lost: usize },
}

/// How point-to-point requests are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Calls {
    Served,
    Failing,
    /// They wait for [`World::fetch`].
    Held,
}

/// Edits a quorum view, as a quorum option does.
pub type Rule = fn(&mut QuorumView);

pub struct World {
    pub now: Instant,
    pub rng: Rng,
    pub machines: BTreeMap<NodeId, Machine>,
    pub components: Vec<Component>,
    pub checks: Checks,
    /// A ring that breaks delivers no further messages in its regular configuration.
    pub cut_off: bool,
    pub hints: Hints,
    pub calls: Calls,
    /// Turns the view of a plain majority into that of the cluster's quorum options.
    rule: Rule,
    next_seq: u64,
    next_handle: u64,
    next_incarnation: u64,
}

impl World {
    /// Creates `count` hosts in one ring, with running replicas and no events delivered yet.
    pub fn new(seed: u64, count: u32) -> Self {
        let ids: BTreeSet<NodeId> = (1..=count).map(node).collect();
        let machines = ids.iter().map(|id| (*id, Machine::default())).collect();
        let mut world = Self {
            now: Instant::now(),
            rng: Rng::new(seed),
            machines,
            components: Vec::new(),
            checks: Checks::default(),
            cut_off: false,
            hints: Hints::Ordered,
            calls: Calls::Served,
            rule: |_| {},
            next_seq: 4,
            next_handle: 1,
            next_incarnation: 1,
        };
        for id in &ids {
            world.start_process(*id);
        }
        world.partition(&[ids.into_iter().collect()]);
        world
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.machines.keys().copied().collect()
    }

    /// Counts the votes by `rule` from now on.
    pub fn set_rule(&mut self, rule: Rule) {
        self.rule = rule;
        self.announce_votes();
    }

    fn component_of(&mut self, id: NodeId) -> Option<&mut Component> {
        self.components.iter_mut().find(|component| component.machines.contains(&id))
    }

    // ---- faults ----

    /// Forms one ring per part; machines in no part are powered off.
    pub fn partition(&mut self, parts: &[Vec<NodeId>]) {
        let old = std::mem::take(&mut self.components);
        for component in &old {
            for part in parts {
                let together: Vec<NodeId> =
                    part.iter().copied().filter(|id| component.group.contains(id)).collect();
                self.finish_ring(component, &together);
            }
        }
        for part in parts {
            let machines: BTreeSet<NodeId> = part.iter().copied().collect();
            let ring = RingId::new(*machines.first().unwrap(), self.next_seq);
            self.next_seq += 4;
            let group = machines.iter().copied().filter(|id| self.machines[id].is_running()).collect();
            self.components.push(Component { ring, machines, group, ..Component::default() });
            let last = self.components.len() - 1;
            self.announce_group(last);
        }
        self.announce_votes();
    }

    /// Extended virtual synchrony: members that stay together deliver the same events, first without gaps, then,
    /// in the transitional configuration, their own remaining messages.
    fn finish_ring(&mut self, component: &Component, together: &[NodeId]) {
        let Some(reached) = together.iter().map(|id| self.machines[id].cursor).max() else { return };
        let more = if self.cut_off { 0 } else { self.rng.below(component.order.len() - reached + 1) };
        let regular = reached + more;
        for id in together {
            let machine = self.machines.get_mut(id).unwrap();
            machine.inbox.extend(component.order[machine.cursor..regular].iter().cloned());
            machine.inbox.push_back(Event::Transitional);
            let rest = component.order[regular..].iter();
            let ours =
                rest.filter(|event| matches!(event, Event::Message { from, .. } if together.contains(from)));
            machine.inbox.extend(ours.cloned());
            machine.cursor = 0;
        }
    }

    fn announce_group(&mut self, index: usize) {
        let component = &mut self.components[index];
        let members: Vec<NodeId> = component.group.iter().copied().collect();
        component.order.push(Event::Members { ring: component.ring, members });
        let group = component.group.clone();
        if component.order.len() == 1 {
            for id in group {
                self.machines.get_mut(&id).unwrap().cursor = 0;
            }
        }
    }

    fn announce_votes(&mut self) {
        let total = self.machines.len() as u32;
        for component in &self.components {
            let votes: BTreeMap<NodeId, u32> = component.machines.iter().map(|id| (*id, 1)).collect();
            let absent =
                self.machines.keys().copied().filter(|id| !component.machines.contains(id)).collect();
            let quorum = total / 2 + 1;
            let mut view = QuorumView {
                ring: component.ring,
                quorate: votes.len() as u32 >= quorum,
                expected_votes: total,
                quorum,
                votes,
                absent,
                changing_rule: None,
                is_overridden: false,
                device: None,
                two_node: None,
            };
            (self.rule)(&mut view);
            for id in &component.machines {
                self.machines.get_mut(id).unwrap().view = Some(view.clone());
            }
        }
    }

    /// Kills the process. The machine stays up, so its unsynced writes may survive.
    pub fn kill_process(&mut self, id: NodeId) {
        let keep = self.rng.below(2) == 0;
        self.machines.get_mut(&id).unwrap().stop(keep);
        self.leave_group(id);
    }

    fn leave_group(&mut self, id: NodeId) {
        let Some(index) = self.components.iter().position(|component| component.group.contains(&id)) else {
            return;
        };
        self.components[index].group.remove(&id);
        self.announce_group(index);
    }

    /// Removes the process from the group; it keeps running.
    pub fn drop_from_group(&mut self, id: NodeId) {
        self.leave_group(id);
        self.machines.get_mut(&id).unwrap().inbox.clear();
        self.input(id, Input::GroupLost);
    }

    /// Each running process joins or leaves the group according to `Replica::wants_group`, as the driver does.
    pub fn follow_wants_group(&mut self) {
        for id in self.ids() {
            let is_member = self.components.iter().any(|component| component.group.contains(&id));
            match self.machines[&id].replica.as_ref().map(Replica::wants_group) {
                Some(true) if !is_member => self.join_group(id),
                Some(false) if is_member => self.drop_from_group(id),
                _ => {}
            }
        }
    }

    /// The power fails: unsynced writes are lost, and the machine is in no ring.
    pub fn power_off(&mut self, id: NodeId) {
        self.machines.get_mut(&id).unwrap().stop(false);
        let parts: Vec<Vec<NodeId>> = self
            .components
            .iter()
            .map(|component| {
                component.machines.iter().copied().filter(|other| *other != id).collect::<Vec<_>>()
            })
            .filter(|part| !part.is_empty())
            .collect();
        self.partition(&parts);
    }

    /// The process starts from its disk; it joins the group of its ring if it is in one.
    pub fn start_process(&mut self, id: NodeId) {
        self.next_incarnation += 1;
        self.machines.get_mut(&id).unwrap().start(id, self.next_incarnation);
        self.checks.restarted(id);
        self.join_group(id);
    }

    /// The running process joins the group of its ring, if it is in one.
    pub fn join_group(&mut self, id: NodeId) {
        let Some(index) = self.components.iter().position(|component| component.machines.contains(&id))
        else {
            return;
        };
        let component = &mut self.components[index];
        component.group.insert(id);
        let position = component.order.len();
        self.announce_group(index);
        self.machines.get_mut(&id).unwrap().cursor = position;
        self.announce_votes();
    }

    // ---- steps ----

    /// Feeds an input to a replica and executes its outputs.
    pub fn input(&mut self, id: NodeId, input: Input) {
        let now = self.now;
        let machine = self.machines.get_mut(&id).unwrap();
        let Some(replica) = &mut machine.replica else { return };
        replica.handle_input(now, input);
        let mut outputs = Vec::new();
        while let Some(output) = replica.poll_output() {
            outputs.push(output);
        }
        for output in outputs {
            self.checks.output(id, &output);
            let machine = self.machines.get_mut(&id).unwrap();
            match output {
                Output::Multicast(payload) => machine.outgoing.push_back(payload),
                Output::Hint(payload) => self.hint(id, payload),
                Output::Fetch { peer, transfer, request, .. } => {
                    machine.fetches.push_back((peer, transfer, request))
                }
                Output::Store(batch) => machine.storing.push_back(batch),
                Output::Confirm { request } => machine.confirmations.push_back(request),
                _ => {}
            }
        }
        let machine = &self.machines[&id];
        self.checks.observe(id, machine.replica.as_ref().unwrap());
    }

    fn hint(&mut self, from: NodeId, payload: Bytes) {
        let Hints::Direct { lost } = self.hints else {
            return self.machines.get_mut(&from).unwrap().outgoing.push_back(payload);
        };
        let group = self.component_of(from).map(|component| component.group.clone()).unwrap_or_default();
        for id in group {
            if id != from && self.rng.below(100) >= lost {
                let payload = payload.clone();
                self.machines.get_mut(&id).unwrap().inbox.push_back(Event::Hint { from, payload });
            }
        }
    }

    /// A point-to-point request of this member reaches its peer, and the response comes back.
    pub fn fetch(&mut self, id: NodeId) -> bool {
        let machine = self.machines.get_mut(&id).unwrap();
        if machine.stopped {
            return false;
        }
        let Some((peer, transfer, request)) = machine.fetches.pop_front() else { return false };
        let is_reachable = self.calls != Calls::Failing
            && self.component_of(id).is_some_and(|component| component.machines.contains(&peer));
        let peer = self.machines.get_mut(&peer).filter(|peer| is_reachable && !peer.stopped);
        let response = peer.and_then(|peer| peer.replica.as_mut()).map(|peer| peer.serve(request).unwrap());
        self.input(id, Input::Fetched { transfer, response });
        true
    }

    /// Orders one message of this member, or processes one of its requests.
    pub fn send(&mut self, id: NodeId) -> bool {
        if self.calls != Calls::Held && self.fetch(id) {
            return true;
        }
        if let Some(request) = self.machines.get_mut(&id).unwrap().confirmations.pop_front() {
            if let Some(component) = self.component_of(id)
                && component.group.contains(&id)
            {
                component.confirmations.push((id, component.order.len(), request));
            }
            return true;
        }
        let Some(payload) = self.machines.get_mut(&id).unwrap().outgoing.pop_front() else { return false };
        if let Some(component) = self.component_of(id)
            && component.group.contains(&id)
        {
            component.order.push(Event::Message { from: id, payload });
        }
        true
    }

    /// The ring delivers up to `limit` events to this member's process.
    pub fn deliver(&mut self, id: NodeId, limit: usize) -> bool {
        let Some(index) = self.components.iter().position(|component| component.group.contains(&id)) else {
            return false;
        };
        let component = &mut self.components[index];
        let machine = self.machines.get_mut(&id).unwrap();
        let end = component.order.len().min(machine.cursor + limit);
        let events = component.order[machine.cursor..end].to_vec();
        machine.cursor = end;
        let ring = component.ring;
        let ready = component.confirmations.extract_if(.., |(from, after, _)| *from == id && *after <= end);
        let confirmed: Vec<_> = ready.map(|(_, _, request)| Event::Confirmed { ring, request }).collect();
        let any = !events.is_empty() || !confirmed.is_empty();
        machine.inbox.extend(events);
        machine.inbox.extend(confirmed);
        any
    }

    /// The process takes up to `limit` events from its inbox, as one batch.
    pub fn consume(&mut self, id: NodeId, limit: usize) -> bool {
        let machine = self.machines.get_mut(&id).unwrap();
        if machine.stopped || !machine.is_running() {
            return false;
        }
        let count = machine.inbox.len().min(limit);
        let events: Vec<Event> = machine.inbox.drain(..count).collect();
        for event in events {
            let input = match event {
                Event::Members { ring, members } => Input::Members { ring, members },
                Event::Transitional => Input::Transitional,
                Event::Message { from, payload } => {
                    Input::Message { from, payload: self.payload_for(id, from, payload) }
                }
                Event::Hint { from, payload } => Input::Hint { from, payload },
                Event::Confirmed { ring, request } => Input::Confirmed { ring, request },
            };
            self.input(id, input);
        }
        if count > 0 {
            self.input(id, Input::EndOfBatch);
        }
        count > 0
    }

    /// Programs of different versions see an unknown format in each other's messages.
    fn payload_for(&self, id: NodeId, from: NodeId, payload: Bytes) -> Bytes {
        if self.machines[&id].upgraded == self.machines[&from].upgraded {
            return payload;
        }
        [&[99], &payload[1..]].concat().into()
    }

    /// Completes the batch in flight.
    pub fn store(&mut self, id: NodeId) -> bool {
        let machine = self.machines.get_mut(&id).unwrap();
        let Some(batch) = machine.storing.pop_front() else { return false };
        machine.write(&batch);
        self.input(id, Input::Stored { batch: batch.id });
        true
    }

    /// Delivers the quorum service's pending view.
    pub fn vote(&mut self, id: NodeId) -> bool {
        let machine = self.machines.get_mut(&id).unwrap();
        if machine.stopped || !machine.is_running() {
            return false;
        }
        let Some(view) = machine.view.take() else { return false };
        self.input(id, Input::Quorum(view));
        true
    }

    /// Advances the clock and fires expired timers.
    pub fn pass(&mut self, time: Duration) {
        self.now += time;
        for id in self.ids() {
            let machine = &self.machines[&id];
            let due = machine.replica.as_ref().and_then(|replica| replica.next_deadline());
            if !machine.stopped && due.is_some_and(|due| due <= self.now) {
                self.input(id, Input::Timer);
            }
        }
    }

    /// Submits an operation from a local caller.
    pub fn request(&mut self, id: NodeId, request: [u8; 16], operation: Operation, timeout: Duration) -> u64 {
        let handle = self.next_handle;
        self.next_handle += 1;
        if self.machines[&id].stopped || !self.machines[&id].is_running() {
            return handle;
        }
        self.checks.submitted(handle, Some(RequestId(request)));
        let request = OperationRequest {
            sync_deadline: None,
            id: RequestId(request),
            mtime: 1_700_000_000,
            trace: None,
            extensions: Extensions::default(),
            operation,
        };
        let deadline = self.now + timeout;
        self.input(id, Input::Request { handle, request, deadline });
        handle
    }

    /// Submits a barrier from a local caller.
    pub fn barrier(&mut self, id: NodeId, timeout: Duration) -> u64 {
        let handle = self.next_handle;
        self.next_handle += 1;
        if self.machines[&id].stopped || !self.machines[&id].is_running() {
            return handle;
        }
        self.checks.submitted(handle, None);
        let mut unique = [0xbb; 16];
        unique[..8].copy_from_slice(&handle.to_le_bytes());
        let deadline = self.now + timeout;
        self.input(id, Input::Barrier { handle, id: RequestId(unique), deadline });
        handle
    }

    /// Returns an unused request id.
    pub fn fresh_id(&self) -> [u8; 16] {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.next_handle.to_le_bytes());
        id
    }

    pub fn put(&mut self, id: NodeId, path: &str, content: &[u8]) -> u64 {
        let content = Bytes::copy_from_slice(content);
        let operation = Operation::Put { path: path.parse().unwrap(), expect: Expect::Any, content };
        let request = self.fresh_id();
        self.request(id, request, operation, Duration::from_secs(20))
    }

    /// Runs all steps that are possible without advancing the clock.
    pub fn drain(&mut self) {
        self.drain_but(|_, _| false);
    }

    /// Like `drain`, but disks for which `held` returns true complete no batch.
    pub fn drain_but(&mut self, held: impl Fn(&Self, NodeId) -> bool) {
        loop {
            let mut busy = false;
            for id in self.ids() {
                busy |= self.vote(id);
                while self.send(id) {
                    busy = true;
                }
                busy |= self.deliver(id, usize::MAX / 2);
                busy |= self.consume(id, usize::MAX);
                let machine = &self.machines[&id];
                busy |= !machine.stopped && !machine.disk_hangs && !held(self, id) && self.store(id);
            }
            if !busy {
                return;
            }
        }
    }

    /// Like `drain`, but only this member sends, receives and stores.
    pub fn drain_alone(&mut self, id: NodeId) {
        while self.send(id) | self.deliver(id, usize::MAX / 2) | self.consume(id, usize::MAX) | self.store(id)
        {
        }
    }

    pub fn replica(&self, id: NodeId) -> &Replica {
        self.machines[&id].replica.as_ref().unwrap()
    }

    pub fn content(&self, id: NodeId, path: &str) -> Option<Bytes> {
        let path = path.parse().unwrap();
        self.replica(id).tree().get(&path).map(|entry| entry.content().clone())
    }

    /// Drains and advances the clock until `done`; panics after `seconds` of virtual time.
    pub fn run_until(&mut self, what: &str, seconds: u64, done: impl Fn(&Self) -> bool) {
        for _ in 0..seconds * 10 {
            self.drain();
            if done(self) {
                return;
            }
            self.pass(Duration::from_millis(100));
        }
        let states: Vec<_> = self.machines.values().map(Machine::state).collect();
        panic!("not reached within {seconds} s: {what}; states {states:?}");
    }

    pub fn all_synced(&self) -> bool {
        self.machines.values().all(|machine| machine.state() == Some(State::Synced))
    }

    pub fn same_trees(&self) -> bool {
        let sums = self.machines.values().filter_map(|machine| machine.replica.as_ref());
        let sums: BTreeSet<_> =
            sums.map(|replica| (replica.tree().version(), replica.tree().checksum())).collect();
        sums.len() == 1
    }

    pub fn conflict_keys(&self, id: NodeId) -> usize {
        self.machines[&id].disk.keys().filter(|(space, _)| *space == Space::Conflict).count()
    }
}

/// Modifies the messages in a machine's inbox.
pub fn modify_inbox(world: &mut World, id: NodeId, change: impl Fn(&mut Vec<u8>)) {
    for event in &mut world.machines.get_mut(&id).unwrap().inbox {
        if let Event::Message { payload, .. } = event {
            let mut bytes = payload.to_vec();
            change(&mut bytes);
            *payload = Bytes::from(bytes);
        }
    }
}
