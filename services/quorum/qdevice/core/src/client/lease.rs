//! The validity of the QNetd server's vote, which echo requests renew.
//!
//! The server drops a client 1.5 heartbeats after its last message, and may then vote for another partition. The client
//! must release the vote before that, so the vote expires 1.25 heartbeats after the last acknowledged request was sent.
//! Differs: `corosync-qdevice` sends one request per heartbeat and waits for the reply until the next one is due, which
//! is half a heartbeat longer than the server waits.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// The expiry of the vote, and the schedule of echo requests.
#[derive(Debug, Clone)]
pub(crate) struct Lease {
    heartbeat: Duration,
    /// Unacknowledged requests and their send times; at most those of one lease.
    pending: VecDeque<(u32, Instant)>,
    next: Instant,
    /// The time of one additional request.
    extra: Option<Instant>,
    last_acked: Instant,
}

impl Lease {
    /// Starts a lease. `last_acked` is the send time of the last acknowledged request.
    pub(crate) fn new(heartbeat: Duration, last_acked: Instant, now: Instant) -> Self {
        let pending = VecDeque::new();
        Self { heartbeat, pending, next: now + heartbeat / 2, extra: None, last_acked }
    }

    /// When the last acknowledged request was sent.
    pub(crate) fn last_acked(&self) -> Instant {
        self.last_acked
    }

    /// Schedules one additional request.
    pub(crate) fn schedule_extra_request(&mut self, at: Option<Instant>) {
        self.extra = at;
    }

    fn ends(&self) -> Instant {
        self.last_acked + self.heartbeat + self.heartbeat / 4
    }

    fn due(&self) -> Instant {
        self.extra.map_or(self.next, |extra| extra.min(self.next))
    }

    /// When [`Self::is_due`] or [`Self::is_over`] changes.
    pub(crate) fn deadline(&self) -> Instant {
        self.due().min(self.ends())
    }

    /// Whether the vote has expired.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        now >= self.ends()
    }

    /// Whether an echo request is due.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.due()
    }

    /// Records an echo request.
    pub(crate) fn record_request(&mut self, seq: u32, now: Instant) {
        self.pending.push_back((seq, now));
        self.extra.take_if(|extra| *extra <= now);
        self.next = now + self.heartbeat / 2;
    }

    /// Records a reply. Replies arrive in the order of the requests.
    pub(crate) fn record_reply(&mut self, seq: u32) {
        let Some(place) = self.pending.iter().position(|(request, _)| *request == seq) else { return };
        if let Some((_, sent)) = self.pending.drain(..=place).next_back() {
            self.last_acked = sent;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_secs(8);

    #[test]
    fn the_lease_expires_before_the_server_times_out_the_client() {
        let start = Instant::now();
        let mut lease = Lease::new(HEARTBEAT, start, start);
        let second = |seconds| start + Duration::from_secs(seconds);
        lease.record_request(1, second(4));
        lease.record_reply(1);
        lease.record_request(2, second(8));

        // The server received request 1 at second 4 or later, so it waits until second 16 or longer.
        assert!(!lease.is_over(second(13)));
        assert!(lease.is_over(second(14)));
    }

    #[test]
    fn only_an_acknowledged_request_renews_the_lease() {
        let start = Instant::now();
        let mut lease = Lease::new(HEARTBEAT, start, start);
        lease.record_request(1, start + Duration::from_secs(4));
        lease.record_request(2, start + Duration::from_secs(8));
        lease.record_reply(1);
        assert!(lease.is_over(start + Duration::from_secs(14)));
        lease.record_reply(7);
        assert!(lease.is_over(start + Duration::from_secs(14)));
        lease.record_reply(2);
        assert!(!lease.is_over(start + Duration::from_secs(17)));
    }

    #[test]
    fn echo_requests_are_sent_twice_per_heartbeat() {
        let start = Instant::now();
        let mut lease = Lease::new(HEARTBEAT, start, start);
        assert_eq!(lease.deadline(), start + Duration::from_secs(4));
        lease.record_request(1, start + Duration::from_secs(4));
        assert_eq!(lease.deadline(), start + Duration::from_secs(8));
    }
}
