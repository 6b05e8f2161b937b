//! Link counters and drop reasons.

use std::time::Duration;

use strum::VariantArray;

/// Why a packet was dropped. None of these is an error: bad input is normal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Drop {
    /// Its source address is not in the access list of the link.
    UnlistedAddress,
    /// Its HMAC or AEAD tag matches no accepted key.
    NotAuthentic,
    /// It is authentic but does not decrypt.
    BadCiphertext,
    /// Too short for its type.
    TooShort,
    /// An unsupported wire format version.
    BadVersion,
    /// An unknown packet type.
    UnknownType,
    /// Its sender is not configured, or is this node.
    NoSuchHost,
    /// It names a link that its sender does not have, or arrived on another one.
    WrongLink,
    /// Its source address is not that of its sender.
    WrongAddress,
    /// Data from a host that has no usable link.
    UnreachableSource,
    /// Data to a host that has no usable link, or without recipients.
    UnreachableTarget,
    /// A data packet that was delivered already.
    Duplicate,
    /// A duplicate fragment, or one of an abandoned packet.
    DuplicateFragment,
    /// A fragment that is inconsistent with the others.
    BadFragment,
    /// A channel other than 0.
    BadChannel,
    /// It is compressed.
    Compressed,
    /// Its payload is not a Totem packet.
    NotTotem,
    /// It is for another node.
    ForeignTarget,
    /// A pong whose timestamp this node did not issue, or is too old.
    BadTime,
    /// A path MTU reply without a pending probe.
    UnexpectedReply,
    /// An outgoing packet that needs too many fragments.
    TooLong,
    /// An AEAD datagram of another session or key. Normal for a moment after a restart.
    UnknownSession,
    /// An authentic AEAD datagram that was received before, or is too old.
    Replayed,
    /// Data in knet's format from a host with an AEAD session.
    LegacyFormat,
}

impl Drop {
    /// The name used as a metric label.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Counters of all links together, from the start of the process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stats {
    /// Ring packets sent; a broadcast counts once, fragments do not count.
    pub sent: u64,
    /// Ring packets delivered.
    pub delivered: u64,
    /// Packets abandoned with fragments missing. A high value means loss.
    pub incomplete: u64,
    /// Bytes currently buffered for reassembly. Bounded: 32 packets per host.
    pub reassembly_bytes: usize,
    pub(super) dropped: [u64; Drop::VARIANTS.len()],
}

impl Stats {
    /// Packets dropped for this reason.
    #[must_use]
    pub fn dropped(&self, reason: Drop) -> u64 {
        self.dropped[reason as usize]
    }

    /// Packets dropped for any reason.
    #[must_use]
    pub fn dropped_total(&self) -> u64 {
        self.dropped.iter().sum()
    }

    pub(super) fn count_drop(&mut self, reason: Drop) {
        self.dropped[reason as usize] += 1;
    }
}

/// Datagrams of one kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of datagrams.
    pub packets: u64,
    /// Their length in bytes, without IP and UDP headers.
    pub bytes: u64,
}

impl Traffic {
    pub(super) fn count(&mut self, length: usize) {
        self.packets += 1;
        self.bytes += length as u64;
    }
}

/// Datagrams of a link in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Direction {
    /// Data packets and fragments.
    pub data: Traffic,
    /// Pings.
    pub ping: Traffic,
    /// Pongs.
    pub pong: Traffic,
    /// Path MTU probes and replies.
    pub pmtud: Traffic,
}

/// Upper bounds of the histogram buckets of [`Latency`], in microseconds; one more bucket counts longer times.
pub const LATENCY_BOUNDS_US: [u32; 12] =
    [50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 1_000_000];

/// Smoothing divisor of the jitter estimate.
const JITTER_SAMPLES: u32 = 16;

/// Ping round-trip times.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Latency {
    /// The minimum.
    pub min: Duration,
    /// The average of the recent samples, up to the configured precision.
    pub average: Duration,
    /// The maximum.
    pub max: Duration,
    /// Mean difference of consecutive samples, with a gain of 1/16. Source: RFC 3550, 6.4.1.
    pub jitter: Duration,
    /// The latest sample.
    pub last: Duration,
    /// The last eight, newest first.
    pub recent: [Duration; 8],
    /// The number of samples in the average.
    pub samples: u32,
    /// The sum of all samples.
    pub total: Duration,
    /// Sample count per bucket of [`LATENCY_BOUNDS_US`].
    pub ranges: [u64; LATENCY_BOUNDS_US.len() + 1],
}

impl Latency {
    /// The minimum of the recent samples. Unlike the average, it ignores scheduling delays and follows a change within seconds.
    #[must_use]
    pub fn recent_min(&self) -> Duration {
        self.recent.into_iter().min().unwrap_or_default()
    }

    pub(super) fn add(&mut self, latency: Duration, precision: u32) {
        if self.samples > 0 {
            self.jitter =
                self.jitter - self.jitter / JITTER_SAMPLES + latency.abs_diff(self.last) / JITTER_SAMPLES;
        }
        self.last = latency;
        self.recent.rotate_right(1);
        self.recent[0] = latency;
        self.total += latency;
        let bounds = LATENCY_BOUNDS_US.map(|bound| Duration::from_micros(bound.into()));
        self.ranges[bounds.partition_point(|bound| *bound < latency)] += 1;
        self.min = if self.samples == 0 { latency } else { self.min.min(latency) };
        self.max = self.max.max(latency);
        self.samples = self.samples.saturating_add(1).min(precision.max(1));
        let old = self.average - self.average / self.samples;
        self.average = if self.samples == 1 { latency } else { old + latency / self.samples };
    }
}

/// Counters of one link to one host, since it was configured.
///
/// Source: the `stats.knet` keys of corosync's cmap_keys(7).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// Sent datagrams.
    pub tx: Direction,
    /// Received datagrams, after authentication.
    pub rx: Direction,
    /// Datagrams that the kernel rejected.
    pub tx_errors: u64,
    /// How often the link went up.
    pub up_count: u64,
    /// How often it went down.
    pub down_count: u64,
    /// Round trip times.
    pub latency: Latency,
    /// The MTU in bytes, IP and UDP headers included.
    pub mtu: u16,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_a_counter_for_each_reason() {
        for (index, reason) in Drop::VARIANTS.iter().copied().enumerate() {
            assert_eq!(reason as usize, index);
        }
    }

    #[test]
    fn jitter_is_the_mean_difference_of_consecutive_samples() {
        let millis = Duration::from_millis;
        let mut steady = Latency::default();
        let mut shaky = Latency::default();
        for index in 0..1000 {
            steady.add(millis(20), 100);
            shaky.add(millis(20 + index % 2 * 3), 100);
        }
        assert_eq!(steady.jitter, Duration::ZERO);
        assert!(shaky.jitter > millis(2) && shaky.jitter <= millis(3), "{:?}", shaky.jitter);
    }

    #[test]
    fn the_average_follows_the_last_samples() {
        let millis = Duration::from_millis;
        let mut latency = Latency::default();
        for sample in [10, 20, 30] {
            latency.add(millis(sample), 100);
        }
        assert_eq!((latency.min, latency.average, latency.max), (millis(10), millis(20), millis(30)));
        assert_eq!((latency.ranges[7], latency.ranges[8], latency.ranges[9]), (1, 1, 1));
        assert_eq!((latency.total, latency.ranges.iter().sum()), (millis(60), 3));
        for _ in 0..1000 {
            latency.add(millis(50), 10);
        }
        assert_eq!(latency.samples, 10);
        assert!(latency.average > millis(49) && latency.average <= millis(50));
    }

    #[test]
    fn the_recent_minimum_rises_after_eight_slow_pings_and_falls_after_one_fast_one() {
        let mut latency = Latency::default();
        let seen = [1, 9, 9, 9, 9, 9, 9, 9, 9, 2].map(|millis| {
            latency.add(Duration::from_millis(millis), 2048);
            latency.recent_min().as_millis()
        });
        assert_eq!(seen[7..], [1, 9, 2]);
    }
}
