//! The API that the other daemons of a node use: the config store, process groups, quorum and the clock. See [`crate::services`].

use std::time::Duration;

use config_store_core::{Operation, Reply, RequestError, State, Tree};
use membership_core::stack::{ClientId, GroupEvent, Input};
use quorate_types::NodeId;
use quorum_core::Status;

use super::Cluster;
use crate::{
    daemon::{Core, DaemonInput},
    fault::Daemon,
};

/// A request to the configd of a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticket {
    node: NodeId,
    life: u32,
    id: u64,
}

impl Cluster {
    fn responsive(&self, node: NodeId, daemon: Daemon) -> Option<&Core> {
        let process = self.process(node, daemon);
        process.core().filter(|_| !process.is_paused())
    }

    /// The committed tree as readers on this node see it; `None` while configd does not respond.
    pub(crate) fn view(&self, node: NodeId) -> Option<&Tree> {
        let Core::Config(daemon) = self.responsive(node, Daemon::Config)? else { return None };
        daemon.view()
    }

    /// Whether the node's replica is in sync and accepts writes.
    pub(crate) fn is_writable(&self, node: NodeId) -> bool {
        let core = self.responsive(node, Daemon::Config);
        matches!(core, Some(Core::Config(daemon)) if daemon.replica().state() == State::Synced)
    }

    /// The nodes in the group of the node's replica, if that is in sync.
    pub(crate) fn store_group(&self, node: NodeId) -> Option<&[NodeId]> {
        let Core::Config(daemon) = self.responsive(node, Daemon::Config)? else { return None };
        (daemon.replica().state() == State::Synced).then_some(daemon.replica().members())
    }

    /// The status of the node's quorumd. Watchers of a paused one keep its last status.
    pub(crate) fn quorum(&self, node: NodeId) -> Option<&Status> {
        let Core::Quorum(daemon) = self.process(node, Daemon::Quorum).core()? else { return None };
        daemon.status()
    }

    /// The node's monotonic clock, which may run fast or slow.
    pub(crate) fn clock(&self, node: NodeId) -> Duration {
        self.instant(node) - self.base
    }

    /// Submits an operation, or a read barrier for `None`. `id` must be unique in the run.
    pub(crate) fn submit(
        &mut self,
        node: NodeId,
        id: u64,
        operation: Option<Operation>,
        timeout: Duration,
        sync_timeout: Option<Duration>,
    ) -> Ticket {
        self.input(node, Daemon::Config, DaemonInput::Client { id, operation, timeout, sync_timeout });
        Ticket { node, life: self.process(node, Daemon::Config).life(), id }
    }

    /// Takes the reply to a request, once there is one.
    pub(crate) fn take_reply(&mut self, ticket: Ticket) -> Option<Reply> {
        let process = self.process_mut(ticket.node, Daemon::Config);
        let is_same_process = process.life() == ticket.life;
        match process.core_mut() {
            Some(Core::Config(daemon)) if is_same_process => daemon.take_reply(ticket.id),
            _ => Some(Err(RequestError::OutcomeUnknown)),
        }
    }

    /// Touches a file if the node's replica is a learner. `id` must be unique in the run.
    pub(crate) fn touch(
        &mut self,
        node: NodeId,
        id: u64,
        path: config_store_core::ConfigPath,
        timeout: Duration,
    ) -> Ticket {
        self.input(node, Daemon::Config, DaemonInput::Touch { id, path, timeout });
        Ticket { node, life: self.process(node, Daemon::Config).life(), id }
    }

    /// Takes the result of a touch, once there is one.
    pub(crate) fn take_touched(&mut self, ticket: Ticket) -> Option<Option<bytes::Bytes>> {
        let process = self.process_mut(ticket.node, Daemon::Config);
        let is_same_process = process.life() == ticket.life;
        match process.core_mut() {
            Some(Core::Config(daemon)) if is_same_process => daemon.take_touched(ticket.id),
            _ => Some(None),
        }
    }

    /// Passes a request about a process group to membershipd.
    pub(crate) fn group_request(&mut self, node: NodeId, input: Input) {
        self.input(node, Daemon::Membership, DaemonInput::Group(Box::new(input)));
    }

    /// Takes the events for a member of a process group; `None` if its connection has ended.
    pub(crate) fn group_events(&mut self, node: NodeId, client: ClientId) -> Option<Vec<GroupEvent>> {
        let Core::Membership(daemon) = self.process_mut(node, Daemon::Membership).core_mut()? else {
            return None;
        };
        daemon.take_events(client)
    }

    /// Whether the daemon's process exists, paused or not.
    pub(crate) fn is_running(&self, node: NodeId, daemon: Daemon) -> bool {
        self.process(node, daemon).is_running()
    }

    /// Whether the network lets two nodes call each other.
    pub(crate) fn connects(&self, one: NodeId, other: NodeId) -> bool {
        self.network.connects(one, other)
    }

    /// Adds a line to the trace.
    pub(crate) fn note(&mut self, node: Option<NodeId>, line: &str) {
        let at = self.now();
        self.trace.note(at, node, &line);
    }
}
