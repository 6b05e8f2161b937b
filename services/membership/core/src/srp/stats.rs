//! The ring's counters and packet drop reasons.

use std::time::{Duration, Instant};

use strum::VariantArray;

/// Why a packet was dropped. None of these is an error: bad input is normal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Drop {
    /// Too short, or a field that cannot be (node id 0, an index beyond the list).
    Malformed,
    /// The first two bytes are not the magic number.
    BadMagic,
    /// The sender is big endian. Not supported, as in mixed corosync clusters.
    BigEndian,
    /// Another protocol version.
    BadVersion,
    /// A packet type above 5.
    UnknownType,
    /// A list longer than its limit.
    TooLong,
    /// A token, commit token or cancel of another ring.
    ForeignRing,
    /// A message of another ring, in a state that ignores it, or a late copy from an earlier ring; or of this ring,
    /// from a node that is no member of it.
    ForeignMessage,
    /// A copy of a token that was handled already.
    DuplicateToken,
    /// A copy of a message that was received already.
    DuplicateMessage,
    /// A message outside of the window of sequence numbers.
    OutOfWindow,
    /// A packet that the present state ignores.
    WrongState,
    /// A commit token that is not for this node or this set of members.
    UnexpectedCommitToken,
    /// A join of an earlier configuration, one that excludes this node, one that accuses a healthier node, or one from
    /// a node whose readmission is delayed.
    StaleJoin,
    /// A join that waited while this process was not scheduled.
    JoinAfterPause,
    /// A message from above while the send queue was full.
    QueueFull,
    /// A recovered message that does not decode or is of another ring.
    BadRecovered,
}

impl Drop {
    /// The name used as a metric label.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Packets of one kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Sent; "to all" counts once.
    pub tx: u64,
    /// Received and decoded, own copies included.
    pub rx: u64,
}

/// One membership state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StateCount {
    /// How often it was entered; for gather also each new attempt.
    pub entered: u64,
    /// How often the token timeout passed in it.
    pub token_lost: u64,
}

/// Counters of the ring, from the start of the process.
///
/// Source: the `srp` statistics of corosync's cmap_keys(7), one to one, except for times spent in
/// sending, which only the driver can measure.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stats {
    /// ORF tokens.
    pub orf_token: Traffic,
    /// Merge detect messages.
    pub memb_merge_detect: Traffic,
    /// Join and leave messages.
    pub memb_join: Traffic,
    /// Messages, without retransmissions.
    pub mcast: Traffic,
    /// Messages retransmitted because the token requested them.
    pub mcast_retx: u64,
    /// Commit tokens.
    pub memb_commit_token: Traffic,
    /// Token hold cancels.
    pub token_hold_cancel: Traffic,
    /// Tokens sent again because no later one came in time.
    pub token_retx: u64,
    /// Tokens that left before the last messages of their visit.
    pub token_accelerated: u64,
    /// Messages that an adaptive window allowed beyond `max_messages` and `window_size`.
    pub mcast_extra: u64,
    /// How often a loss or a long rotation made that window smaller.
    pub window_shrunk: u64,
    /// Operational state.
    pub operational: StateCount,
    /// Gather state.
    pub gather: StateCount,
    /// Commit state.
    pub commit: StateCount,
    /// Recovery state.
    pub recovery: StateCount,
    /// Gatherings in which consensus was not reached in time.
    pub consensus_timeouts: u64,
    /// Gatherings since the ring was last operational. A high value on a node that reaches its
    /// peers means that they do not receive its packets (firewall, wrong address).
    pub continuous_gather: u64,
    /// Messages delivered upward.
    pub delivered: u64,
    /// Packets sent in recovery: messages of an old ring, and statements of obligations.
    pub recovered_tx: u64,
    /// Token visits, without duplicates.
    pub token_visits: u64,
    /// When the last token was accepted.
    pub token_last_received: Option<Instant>,
    /// Time between the last two tokens.
    pub token_rotation_last: Duration,
    /// The longest time between two tokens of one ring.
    pub token_rotation_max: Duration,
    /// Sum of the times between two tokens of one ring; the mean is this over `token_rotations`.
    pub token_rotation_total: Duration,
    /// How many times were summed.
    pub token_rotations: u64,
    /// Backlog of all members as reported by the last token, in messages.
    pub backlog: u32,
    /// Pauses of this process longer than half the token timeout.
    pub pauses: u64,
    dropped: [u64; Drop::VARIANTS.len()],
}

impl Stats {
    /// Packets dropped for this reason.
    #[must_use]
    pub fn dropped(&self, reason: Drop) -> u64 {
        self.dropped[reason as usize]
    }

    /// Packets dropped for any reason (corosync's `rx_msg_dropped`).
    #[must_use]
    pub fn rx_msg_dropped(&self) -> u64 {
        self.dropped.iter().sum()
    }

    pub(super) fn count_drop(&mut self, reason: Drop) {
        self.dropped[reason as usize] += 1;
    }

    /// Notes an accepted token; `same_ring` is false for the first token of a ring.
    pub(super) fn count_token(&mut self, now: Instant, same_ring: bool) {
        self.token_visits += 1;
        if let Some(last) = self.token_last_received.replace(now)
            && same_ring
        {
            let rotation = now.saturating_duration_since(last);
            self.token_rotation_last = rotation;
            self.token_rotation_max = self.token_rotation_max.max(rotation);
            self.token_rotation_total += rotation;
            self.token_rotations += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_drop_reason_has_its_own_counter_and_name() {
        let mut stats = Stats::default();

        for &reason in Drop::VARIANTS {
            stats.count_drop(reason);
        }

        for (index, reason) in Drop::VARIANTS.iter().copied().enumerate() {
            assert_eq!(reason as usize, index);
            assert_eq!(stats.dropped(reason), 1, "{}", reason.name());
        }
        assert_eq!(stats.rx_msg_dropped(), Drop::VARIANTS.len() as u64);
    }

    #[test]
    fn rotation_times_are_not_measured_across_rings() {
        let start = Instant::now();
        let mut stats = Stats::default();

        stats.count_token(start, false);
        stats.count_token(start + Duration::from_millis(3), true);
        stats.count_token(start + Duration::from_secs(9), false);

        assert_eq!(stats.token_visits, 3);
        assert_eq!(stats.token_rotations, 1);
        assert_eq!(stats.token_rotation_max, Duration::from_millis(3));
    }
}
