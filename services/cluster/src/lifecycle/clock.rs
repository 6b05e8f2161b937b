//! Warns of clock skew between a joining node and the member that admits it.
//!
//! A timestamp that lies in its receiver's past may merely have been delayed; one in the future proves a skew of at least that
//! much. The member therefore checks the request's timestamp, and the joining node the response's. Together they report what
//! remains of NTP's offset after subtracting half the round trip, and at most one of them warns.

use std::time::{Duration, SystemTime};

use prost_types::Timestamp;

/// Clock skew above which the join returns a warning.
const TOLERANCE: Duration = Duration::from_millis(500);

/// The member's warning, from the timestamp of a request.
pub(super) fn warn_if_ahead(node_clock: Option<Timestamp>, received: SystemTime) -> Option<String> {
    warning("ahead of", node_clock, received)
}

/// The joining node's warning, from the timestamp of a response.
pub(super) fn warn_if_behind(member_clock: Option<Timestamp>, received: SystemTime) -> Option<String> {
    warning("behind", member_clock, received)
}

fn warning(direction: &str, sent: Option<Timestamp>, received: SystemTime) -> Option<String> {
    let skew = SystemTime::try_from(sent?).ok()?.duration_since(received).ok()?;
    (skew > TOLERANCE).then(|| {
        format!(
            "the node's clock is at least {:.1} s {direction} the member's (tolerance {:.1} s); synchronize both with an \
             NTP server",
            skew.as_secs_f64(),
            TOLERANCE.as_secs_f64()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The warnings of both sides if the node's clock is `ahead` and each message takes `delay`, in milliseconds.
    fn warnings(ahead: i64, delay: i64) -> Vec<String> {
        let at = |ms: i64| SystemTime::UNIX_EPOCH + Duration::from_millis((100_000 + ms).unsigned_abs());
        let of_member = warn_if_ahead(Some(at(ahead).into()), at(delay));
        let of_node = warn_if_behind(Some(at(delay).into()), at(2 * delay + ahead));
        of_member.into_iter().chain(of_node).collect()
    }

    #[test]
    fn a_slow_call_is_not_clock_skew() {
        for (ahead, delay) in
            [(0, 0), (0, 1000), (0, 20_000), (500, 0), (-500, 0), (1400, 1000), (-1400, 1000)]
        {
            assert_eq!(warnings(ahead, delay), [""; 0], "{ahead} ms ahead, {delay} ms delay");
        }
    }

    #[test]
    fn skew_beyond_the_delay_is_reported_once_in_either_direction() {
        let expected = |skew| {
            [format!(
                "the node's clock is at least {skew} the member's (tolerance 0.5 s); synchronize both with an NTP server"
            )]
        };
        assert_eq!(warnings(3000, 1000), expected("2.0 s ahead of"));
        assert_eq!(warnings(-700, 100), expected("0.6 s behind"));
    }

    #[test]
    fn a_member_that_sends_no_timestamp_causes_no_warning() {
        assert_eq!(warn_if_behind(None, SystemTime::UNIX_EPOCH), None);
    }
}
