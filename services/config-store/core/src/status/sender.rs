//! The status store's send queue and its priorities.
//!
//! The queue holds keys, not values: updates that outpace the group are coalesced into one with the newest value. This
//! bounds the queue, and resending all values amounts to marking all keys as changed.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;

use super::{
    NODE_KEYS_MAX,
    entry::{LogEntry, LogKey},
    log::{ClusterLog, LOG_BYTES_MAX},
    message::{PIECE, SignedStatus, StatusMessage, ValueItem},
    rrd::RrdTable,
    values::Values,
};
use crate::outbox::Window;

/// Maximum number of bytes in flight.
const WINDOW_BYTES: usize = 256 * 1024;

/// Pending keys, served round-robin so that frequently updated keys cannot starve the others.
#[derive(Debug, Default)]
struct PendingKeys {
    keys: BTreeSet<String>,
    last: String,
}

impl PendingKeys {
    fn insert(&mut self, key: &str) {
        // The limit is reached only if keys keep being removed while sending is blocked.
        if self.keys.len() < 2 * NODE_KEYS_MAX && !self.keys.contains(key) {
            self.keys.insert(key.to_owned());
        }
    }

    fn take(&mut self) -> Option<String> {
        let after = (Excluded(self.last.as_str()), Unbounded);
        let next = self.keys.range::<str, _>(after).next().or_else(|| self.keys.first())?.clone();
        self.keys.remove(&next);
        self.last.clone_from(&next);
        Some(next)
    }
}

/// Progress of resending all values after a membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resync {
    /// `Begin` has not been sent yet.
    Due,
    /// `Begin` was sent, `End` was not.
    Begun,
    /// No resync is in progress.
    Done,
}

/// The pending updates and the flow control window.
#[derive(Debug)]
pub(super) struct Sender {
    incarnation: u64,
    serial: u64,
    window: Window,
    /// Whether messages may be sent: in the group, and the ring is not changing.
    open: bool,
    is_member: bool,
    resync: Resync,
    snapshot: u64,
    values: PendingKeys,
    metrics: PendingKeys,
    entries: VecDeque<LogEntry>,
    entry_bytes: usize,
    /// Cursor of the full log transfer: the last entry that was sent.
    log: Option<Option<LogKey>>,
    log_sent: bool,
}

impl Sender {
    pub(super) fn new(incarnation: u64) -> Self {
        Self {
            incarnation,
            serial: 0,
            window: Window::new(WINDOW_BYTES),
            open: false,
            is_member: false,
            resync: Resync::Done,
            snapshot: 0,
            values: PendingKeys::default(),
            metrics: PendingKeys::default(),
            entries: VecDeque::new(),
            entry_bytes: 0,
            log: None,
            log_sent: false,
        }
    }

    /// A value of this node changed.
    pub(super) fn value(&mut self, key: &str) {
        self.values.insert(key);
    }

    /// Queues updated metrics. Outside the group they are not queued, because they would be stale after a rejoin.
    pub(super) fn metrics(&mut self, key: &str) {
        if self.is_member {
            self.metrics.insert(key);
        }
    }

    /// Queues a new log entry. Members that join later receive it with the full log.
    pub(super) fn entry(&mut self, entry: LogEntry) {
        if !self.is_member {
            return;
        }
        self.entry_bytes += entry.accounted();
        self.entries.push_back(entry);
        while self.entry_bytes > LOG_BYTES_MAX {
            self.take_entry();
        }
    }

    fn take_entry(&mut self) -> Option<LogEntry> {
        let entry = self.entries.pop_front()?;
        self.entry_bytes -= entry.accounted();
        Some(entry)
    }

    /// The ring is changing: nothing is sent until the group is known again.
    pub(super) fn stop(&mut self) {
        self.open = false;
    }

    /// This node is no longer in the group.
    pub(super) fn leave(&mut self) {
        (self.open, self.is_member) = (false, false);
        self.entries.clear();
        self.entry_bytes = 0;
        self.metrics.keys.clear();
        (self.log, self.log_sent) = (None, false);
    }

    /// The group changed: all values are resent.
    pub(super) fn restart<'a>(&mut self, keys: impl Iterator<Item = &'a String>) {
        (self.open, self.is_member) = (true, true);
        self.window.reset();
        self.resync = Resync::Due;
        keys.for_each(|key| self.values.insert(key));
        (self.log, self.log_sent) = (None, false);
    }

    /// Sends the whole log, once for each change of the group.
    pub(super) fn send_log(&mut self) {
        if !self.log_sent {
            (self.log, self.log_sent) = (Some(None), true);
        }
    }

    /// Handles the delivery of one of this node's messages, which frees window space.
    pub(super) fn returned(&mut self, serial: u64) {
        self.window.returned(serial);
    }

    /// The next message, if there is one and room for it.
    pub(super) fn next(&mut self, own: &Values, metrics: &RrdTable, log: &ClusterLog) -> Option<Bytes> {
        if !self.open || !self.window.has_room() {
            return None;
        }
        let message = self.message(own, metrics, log)?;
        self.serial += 1;
        let bytes = SignedStatus { incarnation: self.incarnation, serial: self.serial, message }.encode();
        self.window.sent(self.serial, bytes.len());
        Some(bytes)
    }

    fn message(&mut self, own: &Values, metrics: &RrdTable, log: &ClusterLog) -> Option<StatusMessage> {
        if self.resync == Resync::Due {
            self.resync = Resync::Begun;
            self.snapshot += 1;
            return Some(StatusMessage::Begin { snapshot: self.snapshot, log_sum: log.sum() });
        }
        let entries = self.new_entries();
        if !entries.is_empty() {
            return Some(StatusMessage::Log(entries));
        }
        let items = self.changed_values(own);
        if !items.is_empty() {
            return Some(StatusMessage::Values(items));
        }
        if self.resync == Resync::Begun {
            self.resync = Resync::Done;
            return Some(StatusMessage::End { snapshot: self.snapshot });
        }
        let entries = self.log_piece(log);
        if !entries.is_empty() {
            return Some(StatusMessage::LogState(entries));
        }
        let items = self.new_metrics(metrics);
        (!items.is_empty()).then_some(StatusMessage::Metrics(items))
    }

    fn new_entries(&mut self) -> Vec<LogEntry> {
        let mut piece = Vec::new();
        let mut bytes = 0;
        while bytes < PIECE
            && let Some(entry) = self.take_entry()
        {
            bytes += entry.accounted();
            piece.push(entry);
        }
        piece
    }

    fn changed_values(&mut self, own: &Values) -> Vec<ValueItem> {
        let mut piece = Vec::new();
        let mut bytes = 0;
        while bytes < PIECE
            && let Some(key) = self.values.take()
        {
            let value = own.get(&key).cloned();
            bytes += key.len() + value.as_ref().map_or(0, Bytes::len) + 16;
            piece.push(ValueItem { revision: own.revision(&key).unwrap_or_default(), key, value });
        }
        piece
    }

    fn log_piece(&mut self, log: &ClusterLog) -> Vec<LogEntry> {
        let Some(cursor) = self.log else { return Vec::new() };
        let mut bytes = 0;
        let piece: Vec<LogEntry> = log
            .after(cursor)
            .take_while(|entry| {
                let room = bytes < PIECE;
                bytes += entry.accounted();
                room
            })
            .cloned()
            .collect();
        self.log = piece.last().map(|entry| Some(entry.key()));
        piece
    }

    fn new_metrics(&mut self, metrics: &RrdTable) -> Vec<(String, Bytes)> {
        let mut piece = Vec::new();
        let mut bytes = 0;
        while bytes < PIECE
            && let Some(key) = self.metrics.take()
        {
            let text = metrics.get(&key).cloned().unwrap_or_default();
            bytes += key.len() + text.len() + 6;
            piece.push((key, text));
        }
        piece
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_changes_all_the_time_does_not_keep_others_waiting() {
        let mut waiting = PendingKeys::default();
        waiting.insert("a");
        waiting.insert("b");
        assert_eq!(waiting.take().as_deref(), Some("a"));
        waiting.insert("a");
        assert_eq!(waiting.take().as_deref(), Some("b"));
        assert_eq!(waiting.take().as_deref(), Some("a"));
        assert_eq!(waiting.take(), None);
    }
}
