//! The QDevice: votes that a QNetd server outside the cluster grants to one partition.
//!
//! Each node is a separate client, and counts the votes only if they were granted to it for the current ring. A node
//! delays its sync messages until the server has decided, so that quorum does not flap during a ring change.
//! Differs: corosync blocks the ring for up to `sync_timeout` (30 s) and stays quorate meanwhile; here the ring
//! continues without the device's votes after [`DEVICE_VOTE_WAIT`], and adds them when they arrive.
//!
//! A node that needs those votes loses quorum as soon as the server denies them, even during the sync, because the server
//! may then grant them to another partition. Differs: corosync recalculates only after the sync.
//!
//! Source: votequorum(5); corosync `exec/votequorum.c`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use bytes::Bytes;
pub use quorate_types::corosync::DeviceVote;
use quorate_types::{NodeId, RingId};
use tracing::debug;

use crate::{
    NodeState, Output, Status, Votequorum,
    message::{NodeFlags, NodeInfo, QdeviceRegistration},
    recalculate::Recalculation,
    votequorum::Phase,
};

/// How long a node delays the ring's sync for the server's vote: well below membershipd's sync timeout, and several round
/// trips on a LAN.
pub const DEVICE_VOTE_WAIT: Duration = Duration::from_millis(350);

/// Name under which a device is registered. Source: corosync-qdevice(8), `votequorum_device_name`.
const NAME: &str = "Qdevice";

/// The local state of the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Device {
    pub(crate) vote: DeviceVote,
    /// The deadline until which this node's sync messages are delayed.
    held_until: Option<Instant>,
}

impl Status {
    /// The absent nodes without which this ring could not write even with the QDevice's vote; empty if the vote may help.
    ///
    /// `configured` are the votes of all nodes. `last_writers` are the nodes with which the local replica last wrote; an
    /// empty set stands for all. Whenever rule 10 of `services/config-store/core/README.md` lets a round proceed without a witness
    /// or an override, this is empty on the member with the newest epoch, and on the others once that one has the vote.
    #[must_use]
    pub fn awaited_writers(
        &self,
        configured: &BTreeMap<NodeId, u32>,
        last_writers: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let members = || self.nodes.iter().filter(|it| self.ring.is_some() && it.state == NodeState::Member);
        let is_absent = |node: NodeId| members().all(|member| member.node != node);
        let absent = || configured.iter().filter(|(node, votes)| **votes > 0 && is_absent(**node));
        let device = self.device.map_or(0, |device| u64::from(device.votes));
        let all = configured.values().copied().map(u64::from).sum::<u64>() + device;
        let is_contested = absent().map(|(_, votes)| u64::from(*votes)).sum::<u64>() + device > all / 2;
        let has_vote = members().any(|member| member.flags.has(NodeFlags::QDEVICE_CAST_VOTE));
        if self.quorate || has_vote || !is_contested {
            return Vec::new();
        }
        let may_have_written = |node: &NodeId| last_writers.is_empty() || last_writers.contains(node);
        absent().map(|(node, _)| *node).filter(may_have_written).collect()
    }
}

impl Votequorum {
    /// The device's votes if they are granted, else 0.
    pub(crate) fn device_votes(&self) -> u32 {
        match (self.config.device, self.device.vote) {
            (Some(device), DeviceVote::Granted) => device.votes,
            _ => 0,
        }
    }

    /// Updates the registration flags. The client runs in this process, so a registered device is always alive.
    pub(crate) fn register_device(&mut self) {
        let is_configured = self.config.device.is_some();
        self.set_own_flag(NodeFlags::QDEVICE_REGISTERED, is_configured);
        self.set_own_flag(NodeFlags::QDEVICE_ALIVE, is_configured);
        if !is_configured {
            self.device = Device::default();
        }
        self.flag_device_vote();
    }

    fn flag_device_vote(&mut self) {
        let is_cast = self.config.device.is_some() && self.device.vote == DeviceVote::Granted;
        self.set_own_flag(NodeFlags::QDEVICE_CAST_VOTE, is_cast);
    }

    /// Sends this node's sync messages, or delays them if the server's vote is pending.
    pub(crate) fn begin_sync_messages(&mut self, now: Instant, ring: RingId) {
        let is_connected = self.config.device.is_some() && self.device.vote != DeviceVote::Unreachable;
        if is_connected {
            self.device = Device { vote: DeviceVote::Undecided, held_until: Some(now + DEVICE_VOTE_WAIT) };
            self.flag_device_vote();
        } else {
            self.device.held_until = None;
            self.send_for_sync(ring);
        }
    }

    fn send_for_sync(&mut self, ring: RingId) {
        let messages = self.device_messages();
        let messages = [self.own_info().to_wire()].into_iter().chain(messages).collect();
        self.emit(Output::SyncMessages { ring, messages });
    }

    /// The deadline of the delayed sync messages.
    pub(crate) fn device_deadline(&self) -> Option<Instant> {
        matches!(self.phase, Phase::Syncing { .. }).then_some(self.device.held_until).flatten()
    }

    pub(crate) fn stop_waiting_for_device(&mut self, now: Instant) {
        let Phase::Syncing { ring, .. } = self.phase else { return };
        if self.device.held_until.is_some_and(|until| until <= now) {
            debug!(%ring, "continuing without the quorum device's decision");
            self.device.held_until = None;
            self.send_for_sync(ring);
        }
    }

    /// Applies the server's vote for a ring.
    pub(crate) fn handle_device_vote(&mut self, about: RingId, vote: DeviceVote) {
        let ring = match self.phase {
            Phase::Syncing { ring, .. } | Phase::Active(ring) => ring,
            Phase::NoRing => return,
        };
        if self.config.device.is_none() || about != ring || vote == self.device.vote {
            return;
        }
        self.device.vote = vote;
        self.flag_device_vote();
        match self.phase {
            Phase::Syncing { .. } => self.handle_device_vote_in_sync(ring),
            Phase::Active(_) | Phase::NoRing => {
                self.multicast_infos();
                self.recalculate(Recalculation::Rise);
            }
        }
    }

    fn handle_device_vote_in_sync(&mut self, ring: RingId) {
        let is_denied = matches!(self.device.vote, DeviceVote::Refused | DeviceVote::Unreachable);
        if is_denied && self.quorate && self.nodes.votes_of(&self.members) < self.quorum {
            self.set_quorate(false);
            self.publish();
        }
        if self.device.held_until.is_some() && self.device.vote != DeviceVote::Undecided {
            self.device.held_until = None;
            self.send_for_sync(ring);
        } else if self.device.held_until.is_none() {
            self.multicast_infos();
        }
    }

    /// The device's messages that accompany each of this node's own.
    pub(crate) fn device_messages(&self) -> Vec<Bytes> {
        let votes = self.config.device.map_or(0, |device| device.votes);
        let info = NodeInfo { node: 0, votes, expected_votes: 0, flags: NodeFlags::default() };
        let registration = self
            .config
            .device
            .map(|_| QdeviceRegistration { register: true, name: NAME.to_owned() }.to_wire());
        [info.to_wire()].into_iter().chain(registration).collect()
    }

    /// Whether a member with `master_wins` has the device's vote, which makes its whole ring quorate.
    pub(crate) fn master_wins(&self) -> bool {
        let master = NodeFlags::QDEVICE_MASTER_WINS.with(NodeFlags::QDEVICE_CAST_VOTE, true);
        self.config.device.is_some() && self.nodes.members().any(|(_, record)| record.flags.has(master))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeviceStatus, NodeVotes, QuorumConfig};

    fn ids(nodes: &[u32]) -> impl Iterator<Item = NodeId> {
        nodes.iter().map(|node| NodeId::new(*node).unwrap())
    }

    /// The awaited writers of a ring without quorum, whose members in `voting` have the device's vote.
    fn awaited(nodes: u32, votes: u32, members: &[u32], voting: &[u32], last_writers: &[u32]) -> Vec<u32> {
        let member = |node: NodeId| {
            let flags = NodeFlags::default().with(NodeFlags::QDEVICE_CAST_VOTE, voting.contains(&node.get()));
            NodeVotes { node, votes: 1, state: NodeState::Member, expected_votes: nodes + votes, flags }
        };
        let me = ids(members).next().unwrap();
        let status = Status {
            ring: Some(RingId::new(me, 4)),
            nodes: ids(members).map(member).collect(),
            device: Some(DeviceStatus { votes, vote: DeviceVote::Unreachable }),
            ..Votequorum::new(me, QuorumConfig::majority(1, nodes + votes, 2), None).status()
        };
        let configured = ids(&Vec::from_iter(1..=nodes)).map(|node| (node, 1)).collect();
        let awaited = status.awaited_writers(&configured, &ids(last_writers).collect());
        awaited.iter().map(|node| node.get()).collect()
    }

    #[test]
    fn a_ring_that_needs_the_vote_awaits_the_absent_last_writers() {
        assert_eq!(awaited(2, 1, &[2], &[], &[1, 2]), [1]);
        assert_eq!(awaited(4, 1, &[3, 4], &[], &[2, 3, 4]), [2]);
        assert_eq!(awaited(3, 2, &[3], &[], &[]), [1, 2], "unknown writers stand for all nodes");
    }

    #[test]
    fn a_ring_that_may_write_with_the_vote_awaits_no_node() {
        assert!(awaited(2, 1, &[2], &[], &[2]).is_empty(), "a survivor after its reboot");
        assert!(awaited(2, 1, &[2], &[], &[2, 9]).is_empty(), "the other writer was removed");
        assert!(awaited(3, 2, &[2, 3], &[3], &[1, 2, 3]).is_empty(), "a stale node has joined a survivor");
        assert!(awaited(3, 1, &[2, 3], &[], &[1, 2, 3]).is_empty(), "node 1 cannot be quorate");
    }
}
