//! The `grpc-timeout` header: parsing, formatting, and the margin for responding before the caller's deadline.
//!
//! A proxy between a caller and another daemon must time out first: it can report which daemon did not respond, whereas
//! the caller only sees an expired deadline.
//!
//! Source: gRPC over HTTP/2, "Timeout": up to 8 digits and a unit.

use std::time::Duration;

/// Name of the metadata entry.
pub const GRPC_TIMEOUT: &str = "grpc-timeout";

/// Maximum margin between the response and the caller's deadline.
const MARGIN_MAX: Duration = Duration::from_millis(500);

/// Parses a header value; `None` if it is invalid.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let is_valid = digits.len() <= 8 && digits.bytes().all(|byte| byte.is_ascii_digit());
    let value: u64 = digits.parse().ok().filter(|_| is_valid)?;
    match unit {
        "H" => value.checked_mul(3600).map(Duration::from_secs),
        "M" => value.checked_mul(60).map(Duration::from_secs),
        "S" => Some(Duration::from_secs(value)),
        "m" => Some(Duration::from_millis(value)),
        "u" => Some(Duration::from_micros(value)),
        "n" => Some(Duration::from_nanos(value)),
        _ => None,
    }
}

/// The timeout of a request, if it has a valid one.
pub(crate) fn of_headers(headers: &http::HeaderMap) -> Option<Duration> {
    parse(headers.get(GRPC_TIMEOUT)?.to_str().ok()?)
}

/// Runs `work` with an optional timeout; `None` if it expires.
pub(crate) async fn within<T>(limit: Option<Duration>, work: impl Future<Output = T>) -> Option<T> {
    match limit {
        Some(limit) => tokio::time::timeout(limit, work).await.ok(),
        None => Some(work.await),
    }
}

/// Formats a timeout in the smallest unit that fits in 8 digits. It saturates at about three years.
#[must_use]
pub fn print(timeout: Duration) -> String {
    const MAX: u128 = 99_999_999;
    let units = [(timeout.as_micros(), "u"), (timeout.as_millis(), "m"), (timeout.as_secs().into(), "S")];
    let fitting = units.into_iter().find(|(value, _)| *value <= MAX).unwrap_or((MAX, "S"));
    format!("{}{}", fitting.0, fitting.1)
}

/// The time budget for a call with this timeout: 10% less, but at most 500 ms less.
#[must_use]
pub fn ahead_of(timeout: Duration) -> Duration {
    timeout.saturating_sub((timeout / 10).min(MARGIN_MAX))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn units_are_parsed_and_invalid_values_are_rejected() {
        assert_eq!(parse("5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse("1H"), Some(Duration::from_secs(3600)));
        for bad in ["", "S", "5", "5x", "123456789S", "-1S", "+1S", "ä"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_budget_ends_before_the_callers_deadline() {
        assert_eq!(ahead_of(Duration::from_secs(2)), Duration::from_millis(1800));
        assert_eq!(ahead_of(Duration::from_secs(60)), Duration::from_millis(59_500));
        assert_eq!(ahead_of(Duration::ZERO), Duration::ZERO);
    }

    proptest! {
        #[test]
        fn a_timeout_round_trips_and_is_never_rounded_up(seconds in 0u64..=99_999_999, nanos in 0u32..1_000_000_000) {
            let timeout = Duration::new(seconds, nanos);
            let read = parse(&print(timeout)).unwrap();
            prop_assert!(read <= timeout && timeout - read <= timeout / 1000 + Duration::from_secs(1), "{:?}", read);
        }
    }
}
