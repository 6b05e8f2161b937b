//! Local clients of process groups: routes events to them, and holds events back for safe delivery.
//!
//! A client is *joining* until its own join is delivered, then a *member*, and *leaving* until its
//! own leave is delivered. A node's own messages are delivered in FIFO order, so a queue maps each
//! join or leave to its client, even if a pid is reused.
//!
//! Clients with safe delivery: an event is held back until every member of the ring has all
//! messages up to it. At most the ring's window of messages is ever held.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_types::{NodeId, RingId};

use super::io::{ClientId, ConfigurationKind, GroupEvent, LeaveReason, Output, RejectReason};
use crate::{
    cpg::{self, ChangeReason, GroupName, Member, Membership, ProcessTable},
    srp::{Guarantee, seq_le},
};

/// The maximum number of local clients.
pub const CLIENTS_MAX: usize = 1024;

/// A position in the total order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) ring: RingId,
    pub(super) seq: u32,
}

/// All local clients.
#[derive(Debug)]
pub(super) struct Clients {
    me: NodeId,
    clients: BTreeMap<ClientId, Client>,
    by_group: BTreeMap<GroupName, BTreeSet<ClientId>>,
    /// Joins and leaves that were sent and are not yet delivered.
    joins: VecDeque<(Process, ClientId)>,
    leaves: VecDeque<(Process, ClientId)>,
    /// All members have received every message up to this position.
    safe: Option<Position>,
    /// Between a transitional and the next regular configuration nothing is held back.
    in_transition: bool,
    /// The number of confirmation requests passed to the ring.
    confirm_requests: u64,
}

type Process = (u32, GroupName);

#[derive(Debug)]
struct Client {
    process: Process,
    delivery: Guarantee,
    /// Its own join was delivered.
    is_member: bool,
    /// Its leave was sent.
    is_leaving: bool,
    held: VecDeque<(Position, GroupEvent)>,
    requests: PendingRequests,
}

impl Client {
    #[inline]
    fn notify(
        &mut self,
        client: ClientId,
        at: Position,
        is_safe: bool,
        event: GroupEvent,
        out: &mut VecDeque<Output>,
    ) {
        if self.delivery == Guarantee::Agreed || (is_safe && self.held.is_empty()) {
            out.push_back(Output::Group { client, event });
        } else {
            self.held.push_back((at, event));
        }
    }
}

/// A client's pending confirmation requests. There are at most two, because a new one subsumes all but the first. Memory
/// is therefore bounded, and a client that sends requests continuously still gets a response in every token rotation.
#[derive(Debug, Default)]
struct PendingRequests {
    first: Option<ConfirmRequest>,
    last: Option<ConfirmRequest>,
}

#[derive(Debug, Clone, Copy)]
struct ConfirmRequest {
    /// The ring's sequence number for it.
    number: u64,
    /// The client's ID for it.
    id: u64,
}

impl PendingRequests {
    fn add(&mut self, request: ConfirmRequest) {
        let slot = if self.first.is_none() { &mut self.first } else { &mut self.last };
        *slot = Some(request);
    }

    /// The client's latest ID that is confirmed by the ring's requests up to `number`.
    fn take(&mut self, number: u64) -> Option<u64> {
        let is_confirmed = |request: &mut ConfirmRequest| request.number <= number;
        let first = self.first.take_if(is_confirmed)?;
        let last = self.last.take_if(is_confirmed);
        self.first = self.last.take();
        Some(last.unwrap_or(first).id)
    }
}

impl Clients {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            clients: BTreeMap::new(),
            by_group: BTreeMap::new(),
            joins: VecDeque::new(),
            leaves: VecDeque::new(),
            safe: None,
            in_transition: false,
            confirm_requests: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.clients.len()
    }

    /// Registers a joining client. On success, the caller must send its join.
    pub(super) fn join(
        &mut self,
        client: ClientId,
        pid: u32,
        group: GroupName,
        delivery: Guarantee,
    ) -> Result<(), RejectReason> {
        let process = (pid, group.clone());
        let is_taken = |other: &Client| other.process == process && !other.is_leaving;
        let same_group = self.by_group.get(&group).into_iter().flatten();
        let mut same_group = same_group.filter_map(|id| self.clients.get(id));
        if self.clients.contains_key(&client) || same_group.any(is_taken) {
            return Err(RejectReason::AlreadyJoined);
        }
        if self.clients.len() >= CLIENTS_MAX {
            return Err(RejectReason::TooManyClients);
        }
        self.joins.push_back((process.clone(), client));
        self.by_group.entry(group).or_default().insert(client);
        let (held, requests) = (VecDeque::new(), PendingRequests::default());
        let entry = Client { process, delivery, is_member: false, is_leaving: false, held, requests };
        self.clients.insert(client, entry);
        Ok(())
    }

    /// Handles a client's leave or disconnect; returns the process whose leave the caller must send.
    pub(super) fn leave(&mut self, client: ClientId, reason: LeaveReason) -> Option<Process> {
        let entry = self.clients.get_mut(&client)?;
        let process = entry.process.clone();
        let is_sent = std::mem::replace(&mut entry.is_leaving, true);
        if reason == LeaveReason::ProcessDown {
            self.forget(client);
        }
        if is_sent {
            return None;
        }
        self.leaves.push_back((process.clone(), client));
        Some(process)
    }

    /// The process of a client that may send, and its delivery.
    pub(super) fn sender(&self, client: ClientId) -> Result<(&Process, Guarantee), RejectReason> {
        self.clients
            .get(&client)
            .filter(|entry| !entry.is_leaving)
            .map(|entry| (&entry.process, entry.delivery))
            .ok_or(RejectReason::NotJoined)
    }

    /// A client requests confirmation that the ring is intact; true if the request must be passed to the ring.
    pub(super) fn request_confirmation(&mut self, client: ClientId, id: u64) -> bool {
        let Some(entry) = self.clients.get_mut(&client) else { return false };
        self.confirm_requests += 1;
        entry.requests.add(ConfirmRequest { number: self.confirm_requests, id });
        true
    }

    /// The ring has confirmed all requests up to a number, at this position in the order.
    pub(super) fn confirmed(&mut self, at: Position, number: u64, out: &mut VecDeque<Output>) {
        let confirmed = self.clients.iter_mut().filter_map(|(client, entry)| {
            let request = entry.requests.take(number)?;
            entry.is_member.then_some((*client, request))
        });
        for (client, request) in confirmed.collect::<Vec<_>>() {
            self.notify(client, at, GroupEvent::Confirmed { ring: at.ring, request }, out);
        }
    }

    /// Delivers an event to the clients of a group.
    #[inline]
    pub(super) fn deliver(&mut self, at: Position, event: cpg::Event, out: &mut VecDeque<Output>) {
        match event {
            cpg::Event::Message { group, from, payload, spans_change } => {
                let Position { ring, seq } = at;
                let (origin, pid) = (from.node, from.pid);
                let event = GroupEvent::Message { ring, seq, origin, pid, payload, spans_change };
                self.notify_group(&group, at, event, out);
            }
            cpg::Event::Membership(change) => self.deliver_membership(at, change, out),
        }
    }

    /// Delivers an unordered event to the clients of a group. It is never held back.
    pub(super) fn notify_unordered(&self, group: &GroupName, event: &GroupEvent, out: &mut VecDeque<Output>) {
        let clients = self.by_group.get(group).into_iter().flatten();
        let members = clients.filter(|client| self.clients.get(client).is_some_and(|entry| entry.is_member));
        out.extend(members.map(|&client| Output::Group { client, event: event.clone() }));
    }

    fn deliver_membership(&mut self, at: Position, change: Membership, out: &mut VecDeque<Output>) {
        let Position { ring, seq } = at;
        for process in own(self.me, &change.joined, &change.group) {
            if let Some(client) = take_first(&mut self.joins, &process) {
                self.joined(client, at, out);
            }
        }
        let leaving: Vec<_> = own(self.me, &change.left, &change.group)
            .filter_map(|process| take_first(&mut self.leaves, &process))
            .collect();
        let Membership { group, members, joined, left } = change;
        self.notify_group(&group, at, GroupEvent::Members { ring, seq, members, joined, left }, out);
        for client in leaving {
            self.release_all(client, out);
            self.forget(client);
        }
    }

    /// A configuration is synchronised. Clients whose group is unchanged are notified too, so that every
    /// client learns the position in the order from which the membership is confirmed again.
    pub(super) fn confirm_members(
        &mut self,
        at: Position,
        changed: &BTreeSet<GroupName>,
        table: &ProcessTable,
        out: &mut VecDeque<Output>,
    ) {
        let unchanged: Vec<_> =
            self.by_group.keys().filter(|group| !changed.contains(group)).cloned().collect();
        for group in unchanged {
            let members = table.members(&group);
            let (joined, left) = (Vec::new(), Vec::new());
            let event = GroupEvent::Members { ring: at.ring, seq: at.seq, members, joined, left };
            self.notify_group(&group, at, event, out);
        }
    }

    fn joined(&mut self, client: ClientId, at: Position, out: &mut VecDeque<Output>) {
        if let Some(entry) = self.clients.get_mut(&client) {
            entry.is_member = true;
            let event = GroupEvent::Joined { ring: at.ring, seq: at.seq };
            self.notify(client, at, event, out);
        }
    }

    /// Notifies clients of a transitional configuration, then releases the events that were held back.
    pub(super) fn transitional(&mut self, ring: RingId, members: &[NodeId], out: &mut VecDeque<Output>) {
        self.in_transition = true;
        for client in self.notify_configuration(ring, ConfigurationKind::Transitional, members, out) {
            self.release_all(client, out);
        }
    }

    /// Notifies clients of a regular configuration.
    pub(super) fn regular(&mut self, ring: RingId, members: &[NodeId], out: &mut VecDeque<Output>) {
        self.in_transition = false;
        self.safe = None;
        self.notify_configuration(ring, ConfigurationKind::Regular, members, out);
    }

    /// Every member has received all messages up to this position.
    pub(super) fn safe_up_to(&mut self, safe: Position, out: &mut VecDeque<Output>) {
        self.safe = Some(safe);
        for (client, entry) in &mut self.clients {
            while entry.held.front().is_some_and(|(at, _)| covers(safe, *at)) {
                let event = entry.held.pop_front().map(|(_, event)| event);
                out.extend(event.map(|event| Output::Group { client: *client, event }));
            }
        }
    }

    fn notify_configuration(
        &mut self,
        ring: RingId,
        kind: ConfigurationKind,
        members: &[NodeId],
        out: &mut VecDeque<Output>,
    ) -> Vec<ClientId> {
        let notified: Vec<_> =
            self.clients.iter().filter(|(_, entry)| entry.is_member).map(|(client, _)| *client).collect();
        for &client in &notified {
            let event = GroupEvent::Configuration { ring, kind, members: members.to_vec() };
            out.push_back(Output::Group { client, event });
        }
        notified
    }

    #[inline]
    fn notify_group(
        &mut self,
        group: &GroupName,
        at: Position,
        event: GroupEvent,
        out: &mut VecDeque<Output>,
    ) {
        let is_safe = self.is_safe(at);
        let Some(clients) = self.by_group.get(group) else { return };
        let mut notify = |client: &ClientId, event| {
            if let Some(entry) = self.clients.get_mut(client).filter(|entry| entry.is_member) {
                entry.notify(*client, at, is_safe, event, out);
            }
        };
        // The last client, usually the only one, gets the event without a copy.
        let Some(last) = clients.last() else { return };
        clients.iter().take(clients.len() - 1).for_each(|client| notify(client, event.clone()));
        notify(last, event);
    }

    fn notify(&mut self, client: ClientId, at: Position, event: GroupEvent, out: &mut VecDeque<Output>) {
        let is_safe = self.is_safe(at);
        if let Some(entry) = self.clients.get_mut(&client) {
            entry.notify(client, at, is_safe, event, out);
        }
    }

    fn is_safe(&self, at: Position) -> bool {
        self.in_transition || self.safe.is_some_and(|safe| covers(safe, at))
    }

    fn release_all(&mut self, client: ClientId, out: &mut VecDeque<Output>) {
        if let Some(entry) = self.clients.get_mut(&client) {
            let held = entry.held.drain(..);
            out.extend(held.map(|(_, event)| Output::Group { client, event }));
        }
    }

    fn forget(&mut self, client: ClientId) {
        let Some(entry) = self.clients.remove(&client) else {
            return;
        };
        let group = &entry.process.1;
        if let Some(clients) = self.by_group.get_mut(group) {
            clients.remove(&client);
            if clients.is_empty() {
                self.by_group.remove(group);
            }
        }
    }
}

/// The processes of this node in a list of changes.
fn own<'a>(
    me: NodeId,
    changes: &'a [(Member, ChangeReason)],
    group: &'a GroupName,
) -> impl Iterator<Item = Process> + 'a {
    changes.iter().filter(move |(member, _)| member.node == me).map(|(member, _)| (member.pid, group.clone()))
}

fn take_first(queue: &mut VecDeque<(Process, ClientId)>, process: &Process) -> Option<ClientId> {
    let index = queue.iter().position(|(queued, _)| queued == process)?;
    queue.remove(index).map(|(_, client)| client)
}

/// Whether `at` is on the same ring as `safe`, and not after it.
fn covers(safe: Position, at: Position) -> bool {
    at.ring == safe.ring && seq_le(at.seq, safe.seq)
}

#[cfg(test)]
mod tests;
