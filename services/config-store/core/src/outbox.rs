//! Outgoing messages to the group: control messages immediately, bulk within a window.
//!
//! The total order provides flow control: a message is in flight until it is delivered back to its
//! sender. Bulk (operations, pieces of a transfer) waits while more than the window is in flight.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{
    level::Announcement,
    message::{Message, Signed},
};

/// Maximum bytes of bulk in flight before more is held back.
pub(crate) const WINDOW_BYTES: usize = 1024 * 1024;

/// The send window: messages in flight, by serial.
#[derive(Debug)]
pub(crate) struct Window {
    max: usize,
    on_the_way: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl Window {
    /// A window that is closed while `max` bytes or more are in flight.
    pub(crate) fn new(max: usize) -> Self {
        Self { max, on_the_way: VecDeque::new(), bytes: 0 }
    }

    /// Whether more may be sent.
    pub(crate) fn has_room(&self) -> bool {
        self.bytes < self.max
    }

    /// Records a sent message; serials must increase.
    pub(crate) fn sent(&mut self, serial: u64, bytes: usize) {
        self.on_the_way.push_back((serial, bytes));
        self.bytes += bytes;
    }

    /// Records the delivery of a message, which implies that of all earlier ones.
    pub(crate) fn returned(&mut self, serial: u64) {
        while let Some((sent, bytes)) = self.on_the_way.front().copied()
            && sent <= serial
        {
            self.on_the_way.pop_front();
            self.bytes -= bytes;
        }
    }

    /// The group changed: messages in flight may never be delivered.
    pub(crate) fn reset(&mut self) {
        self.on_the_way.clear();
        self.bytes = 0;
    }
}

/// Numbers messages and tracks the bulk in flight.
#[derive(Debug)]
pub(crate) struct Outbox {
    incarnation: u64,
    serial: u64,
    window: Window,
}

impl Outbox {
    pub(crate) fn new(incarnation: u64) -> Self {
        Self { incarnation, serial: 0, window: Window::new(WINDOW_BYTES) }
    }

    /// Encodes a control message.
    pub(crate) fn control(&mut self, message: Message) -> Bytes {
        self.serial += 1;
        Signed { incarnation: self.incarnation, serial: self.serial, message }.encode()
    }

    /// Encodes a control message that carries this replica's levels.
    pub(crate) fn announcing(&mut self, announcement: Announcement, message: Message) -> Bytes {
        self.serial += 1;
        Signed { incarnation: self.incarnation, serial: self.serial | announcement.bits(), message }.encode()
    }

    /// Encodes a hint. It has no serial, as its delivery does not imply that of earlier messages.
    pub(crate) fn hint(&self, message: Message) -> Bytes {
        Signed { incarnation: self.incarnation, serial: 0, message }.encode()
    }

    /// Encodes a bulk message and counts it as in flight.
    pub(crate) fn bulk(&mut self, message: Message) -> Bytes {
        let bytes = self.control(message);
        self.window.sent(self.serial, bytes.len());
        bytes
    }

    /// The serial of the last message.
    pub(crate) fn serial(&self) -> u64 {
        self.serial
    }

    /// Whether any bulk up to this serial is still in flight.
    pub(crate) fn is_in_flight(&self, serial: u64) -> bool {
        self.window.on_the_way.front().is_some_and(|(oldest, _)| *oldest <= serial)
    }

    /// Whether bulk may be sent.
    pub(crate) fn has_room(&self) -> bool {
        self.window.has_room()
    }

    /// Records the delivery of one of this node's messages, which implies that of all earlier ones.
    pub(crate) fn returned(&mut self, incarnation: u64, serial: u64) {
        if incarnation == self.incarnation {
            self.window.returned(serial & Announcement::COUNTER);
        }
    }

    /// The group changed: messages in flight may never be delivered.
    pub(crate) fn reset(&mut self) {
        self.window.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{epoch::Epoch, operation::RequestId};

    fn part(size: usize) -> Message {
        Message::Part {
            epoch: Epoch::LOCAL,
            request: RequestId([0; 16]),
            index: 0,
            content: Bytes::from(vec![0; size]),
        }
    }

    #[test]
    fn the_window_closes_when_full_and_opens_when_messages_come_back() {
        let mut outbox = Outbox::new(1);
        outbox.bulk(part(WINDOW_BYTES / 2));
        assert!(outbox.has_room());
        outbox.bulk(part(WINDOW_BYTES / 2));
        assert!(!outbox.has_room());
        outbox.returned(9, 2);
        assert!(!outbox.has_room(), "another process's message is none of ours");
        outbox.returned(1, 2);
        assert!(outbox.has_room());
    }

    #[test]
    fn bulk_is_in_flight_until_it_has_come_back() {
        let mut outbox = Outbox::new(1);
        outbox.bulk(part(10));
        let first = outbox.serial();
        outbox.bulk(part(10));
        assert!(outbox.is_in_flight(first));
        outbox.returned(1, first);
        assert_eq!([first, outbox.serial()].map(|serial| outbox.is_in_flight(serial)), [false, true]);
    }

    #[test]
    fn a_change_of_the_group_opens_the_window() {
        let mut outbox = Outbox::new(1);
        outbox.bulk(part(WINDOW_BYTES));
        outbox.reset();
        assert!(outbox.has_room());
    }
}
