//! The status store: node status that is replicated in memory, with or without quorum.
//!
//! **Data.** Each node publishes key-value pairs that all nodes can read. The nodes also share the latest metrics
//! (`rrd/` keys) and one cluster log. pmxcfs calls this the kvstore. A [`StatusStore`] is one node's replica. It uses a
//! process group separate from the config store's, so status is replicated between connected nodes even in a
//! partition without quorum.
//!
//! **Resynchronisation.** Messages can be lost only at a membership change. After each one, every member resends all of
//! its values and its log checksum. If checksums differ, the lowest member with each checksum sends its log in
//! chunks. Every member applies these messages in the group's total order.
//!
//! **Contract.** Pass in one [`StatusInput`], then drain [`StatusStore::poll_output`]; the group's events in the
//! group's order, [`StatusInput::Transitional`] included. [`StatusOutput::Multicast`] goes out in order, once. There
//! is no timer: expired data is filtered out on read.
//!
//! Follows pmxcfs's status store and local IPC. Differs: own messages and group; equal logs are
//! not sent; a value that is only repeated does not count as changed; keys and bytes of a node are bounded.

mod entry;
mod error;
mod fnv;
mod log;
mod message;
mod rrd;
mod sender;
mod values;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Instant,
};

use bytes::Bytes;
use quorate_types::NodeId;

pub use entry::{LOG_ENTRY_MAX, LOG_FIELD_MAX, LogDraft, LogEntry};
pub use error::StatusError;
pub use log::{ClusterLog, LOG_BYTES_MAX};
pub use message::{SignedStatus, StatusMessage, ValueItem};
use rrd::RrdTable;
pub use rrd::{RRD_LIFETIME, RRD_VALUE_MAX};
use sender::Sender;
use values::Values;

/// Longest key in bytes, as in pmxcfs.
pub const KEY_MAX: usize = 255;
/// Largest value in bytes, as in pmxcfs.
pub const VALUE_MAX: usize = 32 * 1024;
/// Most keys of one node.
pub const NODE_KEYS_MAX: usize = 16_384;
/// Most bytes of all keys and values of one node.
pub const NODE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Prefix of metrics keys.
pub const RRD_PREFIX: &str = "rrd/";
/// The key under which each node publishes its address.
pub const NODE_IP: &str = "nodeip";
/// The key under which each node publishes its corosync.conf state: see [`crate::conf_change`].
pub const CONF_STATE_KEY: &str = "corosync.conf";
/// The key under which a node publishes an HA renewal that a merge has discarded. It does not count towards the node's
/// quota, because a guest could run twice if it were missing.
pub const DISCARDED_RENEWAL_KEY: &str = quorate_formats::ha::status::DISCARDED_RENEWAL;

/// An event from the process group.
#[derive(Debug, Clone)]
pub enum StatusInput {
    /// The group has these members, at this place in the order of its messages. Without this node: it is not in it.
    Members(Vec<NodeId>),
    /// The ring is changing: messages up to the next `Members` may have holes before them.
    Transitional,
    /// A message of the group, the store's own ones included.
    Message {
        /// The sender, as reported by the group.
        from: NodeId,
        /// Its bytes.
        payload: Bytes,
    },
    /// The membership service is gone, or this process is no longer in the group.
    Lost,
}

/// An action for the driver, to be executed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StatusOutput {
    /// Send to the group.
    Multicast(Bytes),
    /// The set of online nodes has changed.
    MembersChanged {
        /// The nodes that were online before.
        before: Vec<NodeId>,
        /// The nodes that are online now; empty while this node is not in the group.
        now: Vec<NodeId>,
    },
    /// A member, possibly this node, published its corosync.conf state at this point in the total order.
    ConfState {
        /// The publishing member.
        node: NodeId,
        /// The encoded state; `None` if the member removed it.
        value: Option<Bytes>,
    },
}

/// Counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StatusStats {
    /// Messages that could not be decoded.
    pub messages_malformed: u64,
}

/// One node's part of the status store.
#[derive(Debug)]
pub struct StatusStore {
    incarnation: u64,
    name: String,
    node: Option<NodeId>,
    own: Values,
    peers: BTreeMap<NodeId, Values>,
    metrics: RrdTable,
    log: ClusterLog,
    members: Vec<NodeId>,
    sender: Sender,
    /// The log checksums received from members since the last membership change.
    log_sums: BTreeMap<NodeId, u64>,
    changes: u64,
    revision: u64,
    outputs: VecDeque<StatusOutput>,
    stats: StatusStats,
}

impl StatusStore {
    /// An empty store of the node called `name`; `incarnation` differs for every start of the process.
    #[must_use]
    pub fn new(name: &str, incarnation: u64) -> Self {
        Self {
            incarnation,
            name: name.to_owned(),
            node: None,
            own: Values::default(),
            peers: BTreeMap::new(),
            metrics: RrdTable::default(),
            log: ClusterLog::default(),
            members: Vec::new(),
            sender: Sender::new(incarnation),
            log_sums: BTreeMap::new(),
            changes: 0,
            revision: 0,
            outputs: VecDeque::new(),
            stats: StatusStats::default(),
        }
    }

    /// Sets the local node ID; `None` outside a cluster.
    pub fn set_node(&mut self, node: Option<NodeId>) {
        self.node = node;
        if let Some(node) = node {
            self.peers.remove(&node);
        }
    }

    /// Drops the values of nodes that were removed from the cluster.
    pub fn keep_only(&mut self, nodes: &[NodeId]) {
        self.peers.retain(|node, _| nodes.contains(node) || self.members.contains(node));
    }

    /// Handles one input.
    pub fn handle_input(&mut self, now: Instant, input: StatusInput) {
        match input {
            StatusInput::Members(members) => self.members_changed(members),
            StatusInput::Transitional => self.sender.stop(),
            StatusInput::Message { from, payload } => self.message(now, from, payload),
            StatusInput::Lost => self.members_changed(Vec::new()),
        }
        self.send();
    }

    /// Returns the next pending output, if any.
    pub fn poll_output(&mut self) -> Option<StatusOutput> {
        self.outputs.pop_front()
    }

    /// Sets a value of this node, or metrics; an empty value removes the key.
    ///
    /// # Errors
    /// [`StatusError`] if the key or value is invalid, or the node's quota is exhausted.
    pub fn publish(&mut self, now: Instant, key: &str, value: Bytes) -> Result<(), StatusError> {
        check_key(key)?;
        // A slice of the request would keep its whole receive buffer alive.
        let value = Bytes::copy_from_slice(&value);
        if let Some(metrics_key) = key.strip_prefix(RRD_PREFIX) {
            let metrics = rrd::check(key, value)?;
            self.metrics.insert(now, metrics_key, metrics);
            self.sender.metrics(metrics_key);
        } else {
            self.set_own(key, value)?;
        }
        self.send();
        Ok(())
    }

    fn set_own(&mut self, key: &str, value: Bytes) -> Result<(), StatusError> {
        if value.len() > VALUE_MAX {
            return Err(StatusError::ValueTooLarge { key: key.to_owned(), size: value.len() });
        }
        if !self.own.has_room(key, value.len()) {
            return Err(StatusError::Full);
        }
        let moved = key == NODE_IP && self.own.get(key) != Some(&value);
        self.changes += u64::from(moved);
        self.revision += 1;
        self.own.set(
            self.incarnation,
            ValueItem { key: key.to_owned(), revision: self.revision, value: Some(value) },
        );
        self.sender.value(key);
        Ok(())
    }

    /// Appends an entry to the cluster log, at a time in whole UTC seconds.
    ///
    /// # Errors
    /// [`StatusError`] when a field is invalid.
    pub fn append(&mut self, time: u32, draft: LogDraft) -> Result<(), StatusError> {
        let entry = self.log.append(&self.name, time, draft)?;
        self.sender.entry(entry);
        self.send();
        Ok(())
    }

    /// The value of a node's key: of this node itself for `None`.
    #[must_use]
    pub fn value(&self, node: Option<NodeId>, key: &str) -> Option<&Bytes> {
        self.values(node)?.get(key)
    }

    /// A node's keys with their change counts, sorted by key, without the address and the state of
    /// corosync.conf.
    pub fn versions(&self, node: Option<NodeId>) -> impl Iterator<Item = (&str, u64)> {
        let versions = self.values(node).into_iter().flat_map(Values::versions);
        versions.filter(|(key, _)| ![NODE_IP, CONF_STATE_KEY].contains(key))
    }

    /// The address that a node published.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&str> {
        let text = std::str::from_utf8(self.value(Some(node), NODE_IP)?).ok()?;
        Some(text.trim_end_matches('\0'))
    }

    /// Unexpired metrics, by key (without `rrd/`).
    pub fn metrics(&self, now: Instant) -> impl Iterator<Item = (&str, &Bytes)> {
        self.metrics.live(now)
    }

    /// The cluster log.
    #[must_use]
    pub fn log(&self) -> &ClusterLog {
        &self.log
    }

    /// The online nodes, which are the group's members. Empty while this node is not in it.
    #[must_use]
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// Rises when members or addresses change.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Counters.
    #[must_use]
    pub fn stats(&self) -> StatusStats {
        self.stats
    }

    fn values(&self, node: Option<NodeId>) -> Option<&Values> {
        match node {
            None => Some(&self.own),
            node if node == self.node => Some(&self.own),
            Some(node) => self.peers.get(&node),
        }
    }

    fn members_changed(&mut self, members: Vec<NodeId>) {
        let is_member = self.node.is_some_and(|node| members.contains(&node));
        let now = if is_member { members } else { Vec::new() };
        self.log_sums.clear();
        if is_member {
            self.sender.restart(self.own.keys());
        } else {
            self.sender.leave();
        }
        let before = std::mem::replace(&mut self.members, now.clone());
        if before != now {
            self.changes += 1;
            self.outputs.push_back(StatusOutput::MembersChanged { before, now });
        }
    }

    fn message(&mut self, now: Instant, from: NodeId, payload: Bytes) {
        let SignedStatus { incarnation, serial, message } = match SignedStatus::decode(payload) {
            Ok(Some(signed)) => signed,
            // The message is of a later version.
            Ok(None) => return,
            Err(error) => {
                self.stats.messages_malformed += 1;
                tracing::warn!(%from, %error, "cannot decode a status message");
                return;
            }
        };
        if Some(from) != self.node {
            self.apply(now, from, incarnation, message);
        } else if incarnation == self.incarnation {
            self.sender.returned(serial);
            match message {
                StatusMessage::Begin { log_sum, .. } => self.log_sum(from, log_sum),
                StatusMessage::Values(items) => {
                    items.into_iter().for_each(|item| self.forward_conf_state(from, &item))
                }
                _ => {}
            }
        }
    }

    fn apply(&mut self, now: Instant, from: NodeId, incarnation: u64, message: StatusMessage) {
        match message {
            StatusMessage::Begin { snapshot, log_sum } => {
                self.peers.entry(from).or_default().begin(incarnation, snapshot);
                self.log_sum(from, log_sum);
            }
            StatusMessage::Values(items) => self.peer_values(from, incarnation, items),
            StatusMessage::End { snapshot } => {
                self.peers.entry(from).or_default().end(incarnation, snapshot);
            }
            StatusMessage::Metrics(items) => {
                items.into_iter().for_each(|(key, text)| self.metrics.insert(now, &key, text));
            }
            StatusMessage::Log(entries) => {
                entries.into_iter().for_each(|entry| _ = self.log.receive(entry));
            }
            StatusMessage::LogState(entries) => {
                entries.into_iter().for_each(|entry| _ = self.log.merge(entry));
            }
        }
    }

    fn peer_values(&mut self, from: NodeId, incarnation: u64, items: Vec<ValueItem>) {
        for item in items {
            self.forward_conf_state(from, &item);
            let peer = self.peers.entry(from).or_default();
            let moved = item.key == NODE_IP && peer.get(NODE_IP) != item.value.as_ref();
            self.changes += u64::from(moved);
            peer.set(incarnation, item);
        }
    }

    fn forward_conf_state(&mut self, node: NodeId, item: &ValueItem) {
        if item.key == CONF_STATE_KEY {
            let value = item.value.clone().filter(|value| !value.is_empty());
            self.outputs.push_back(StatusOutput::ConfState { node, value });
        }
    }

    /// Records a member's log checksum. If all are known and they differ, the lowest member with each one sends its log.
    fn log_sum(&mut self, from: NodeId, sum: u64) {
        if self.members.contains(&from) {
            self.log_sums.insert(from, sum);
        }
        let Some(own) = self.node.and_then(|node| self.log_sums.get(&node)) else { return };
        if self.log_sums.len() < self.members.len() || self.log_sums.values().all(|sum| sum == own) {
            return;
        }
        let lowest = self.log_sums.iter().find(|(_, sum)| *sum == own).map(|(node, _)| *node);
        if lowest == self.node {
            self.sender.send_log();
        }
    }

    /// Sends pending messages while the window has room.
    fn send(&mut self) {
        while let Some(message) = self.sender.next(&self.own, &self.metrics, &self.log) {
            self.outputs.push_back(StatusOutput::Multicast(message));
        }
    }
}

/// Validates a key.
pub(crate) fn check_key(key: &str) -> Result<(), StatusError> {
    match key {
        "" | RRD_PREFIX => Err(StatusError::KeyInvalid { length: key.len() }),
        key if key.len() > KEY_MAX || key.contains(char::is_control) => {
            Err(StatusError::KeyInvalid { length: key.len() })
        }
        _ => Ok(()),
    }
}
