//! Tracks whether this node has held the server's vote without a gap.
//!
//! A tenure begins with a grant and ends with a NACK, for any ring, or with the connection. It relies on the order of
//! the server's messages, not on a clock: a node that was paused reads the NACK before any later grant.
//!
//! With three or more nodes, `lms` may vote for another partition without sending this one a NACK. There, a tenure also ends after a
//! long wait for the vote, and a partition outlasts that wait. See `services/config-store/core/README.md`, "With a QDevice".

use std::time::{Duration, Instant};

use quorate_types::RingId;

use super::{Client, Phase};
use crate::{Algorithm, Vote, message::VoteResult};

/// Allowance for a late timer on the server.
const TIMER_MARGIN: Duration = Duration::from_millis(250);

/// An unbroken period in which the server has voted for this node's rings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tenure {
    /// Counts this client's tenures, from 1.
    pub number: u64,
    /// The current ring, once it has the vote and the server has rejected the other partitions.
    pub exclusive_in: Option<RingId>,
}

/// The current tenure of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Held {
    number: u64,
    /// The ring that has the vote, and the time after which the server must still respond for it to be exclusive.
    granted: Option<(RingId, Option<Instant>)>,
    /// Whether that ring must request the vote repeatedly until then.
    polls: bool,
    /// Since when another partition may have had the vote; `None` while this one has it.
    undecided_since: Option<Instant>,
}

impl Held {
    /// The time after which the server must still respond, unless it has acknowledged a request that was sent at `last_acked`.
    fn unconfirmed_until(&self, last_acked: Instant) -> Option<Instant> {
        self.granted?.1.filter(|after| last_acked < *after)
    }
}

impl Client {
    /// The current tenure, if any.
    #[must_use]
    pub fn tenure(&self) -> Option<Tenure> {
        let Phase::Joined(joined) = &self.phase else { return None };
        let Held { number, granted, .. } = joined.held?;
        let confirmed =
            granted.filter(|(_, after)| after.is_none_or(|after| joined.lease.last_acked() >= after));
        let exclusive_in = confirmed.map(|(ring, _)| ring).filter(|_| self.vote() == Vote::Granted);
        Some(Tenure { number, exclusive_in })
    }

    /// How long a tenure survives without the vote; `None` if the server always rejects the losers. The server needs up to 1.75
    /// heartbeats to drop a silent node and vote again.
    fn undecided_max(&self) -> Option<Duration> {
        let is_limited = self.config.algorithm != Algorithm::Ffsplit && self.config.nodes.len() > 2;
        is_limited.then(|| self.config.heartbeat * 2)
    }

    /// The number of configured nodes outside the ring.
    pub(super) fn absent(&self) -> usize {
        let is_member = |node| self.view.as_ref().is_some_and(|view| view.members.contains(node));
        self.config.nodes.iter().filter(|node| !is_member(node)).count()
    }

    /// How long the ring must keep the vote until the tenures outside it have ended.
    fn confirmation_time(&self) -> Option<Duration> {
        // `ffsplit` rejects the losers first. `lms` reconsiders a waiting client every quarter heartbeat, and rejects it unless
        // it disagrees about its ring with a second absent node.
        let follows_whole = self.view.as_ref().is_some_and(|view| view.follows_whole);
        let long = self.undecided_max().filter(|_| self.absent() > usize::from(follows_whole));
        (self.config.algorithm != Algorithm::Ffsplit)
            .then(|| long.unwrap_or(self.config.heartbeat / 4) + TIMER_MARGIN)
    }

    /// Whether the vote must be requested repeatedly until it is exclusive: `lms` never revokes one on its own.
    fn must_poll(&self) -> bool {
        self.undecided_max().is_some() && self.absent() > 0
    }

    /// Before an echo request: has the server decide again, so that the echo's reply confirms the vote.
    pub(super) fn poll_vote(&mut self, now: Instant) {
        let Phase::Joined(joined) = &mut self.phase else { return };
        let polling = joined.held.filter(|held| held.polls);
        let Some(until) = polling.and_then(|held| held.unconfirmed_until(joined.lease.last_acked())) else {
            return;
        };
        joined
            .lease
            .schedule_extra_request((now < until).then(|| until.min(now + self.config.heartbeat / 8)));
        self.send_quorum();
    }

    /// Updates the tenure after each message of the server and each new ring.
    pub(super) fn follow_tenure(&mut self, now: Instant, result: Option<VoteResult>) {
        let (undecided_max, confirmation_time) = (self.undecided_max(), self.confirmation_time());
        let must_poll = self.must_poll();
        let (Phase::Joined(joined), Some(view)) = (&mut self.phase, &self.view) else { return };
        let since = joined.held.and_then(|held| held.undecided_since);
        if result == Some(VoteResult::Nack)
            || since.zip(undecided_max).is_some_and(|(since, max)| now >= since + max)
        {
            joined.held = None;
        }
        if joined.verdict.vote() != Vote::Granted {
            if let Some(held) = &mut joined.held {
                let last_acked = joined.lease.last_acked();
                let was_polling = held.polls && held.unconfirmed_until(last_acked).is_some();
                held.undecided_since.get_or_insert(if was_polling { last_acked } else { now });
                held.granted = None;
            }
            return;
        }
        let held = joined.held.get_or_insert_with(|| {
            self.tenures += 1;
            Held { number: self.tenures, granted: None, polls: false, undecided_since: None }
        });
        if held.granted.is_none() {
            let after = confirmation_time.map(|time| now + time);
            joined.lease.schedule_extra_request(if must_poll { Some(now) } else { after });
            *held =
                Held { granted: Some((view.ring, after)), polls: must_poll, undecided_since: None, ..*held };
        }
    }
}
