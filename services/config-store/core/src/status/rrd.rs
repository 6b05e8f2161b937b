//! The latest metrics of nodes, guests and storages from any publisher, as in pmxcfs's `.rrd`.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::StatusError;

/// Maximum size of one key's metrics in bytes, without the zero byte that pmxcfs counts.
pub const RRD_VALUE_MAX: usize = 4094;
/// Time after receipt at which metrics expire.
pub const RRD_LIFETIME: Duration = Duration::from_secs(300);
/// Maximum number of keys; metrics of further keys are dropped.
const KEYS_MAX: usize = 65_536;
/// Interval between sweeps for expired metrics.
const SWEEP: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Record {
    received: Instant,
    text: Bytes,
}

/// The unexpired metrics.
#[derive(Debug, Default)]
pub(super) struct RrdTable {
    keys: BTreeMap<String, Record>,
    swept: Option<Instant>,
}

/// Validates metrics and strips the zero byte that clients of pmxcfs send with them.
pub(super) fn check(key: &str, mut metrics: Bytes) -> Result<Bytes, StatusError> {
    if metrics.last() == Some(&0) {
        metrics.truncate(metrics.len() - 1);
    }
    if metrics.len() > RRD_VALUE_MAX {
        return Err(StatusError::MetricsTooLarge { key: key.to_owned(), size: metrics.len() });
    }
    match std::str::from_utf8(&metrics) {
        Ok(text) if !text.contains(char::is_control) => Ok(metrics),
        _ => Err(StatusError::MetricsInvalid { key: key.to_owned() }),
    }
}

impl RrdTable {
    /// Stores metrics; an empty value removes the key.
    pub(super) fn insert(&mut self, now: Instant, key: &str, text: Bytes) {
        self.sweep(now);
        if text.is_empty() {
            self.keys.remove(key);
        } else if let Some(known) = self.keys.get_mut(key) {
            *known = Record { received: now, text };
        } else if self.keys.len() < KEYS_MAX {
            self.keys.insert(key.to_owned(), Record { received: now, text });
        }
    }

    fn sweep(&mut self, now: Instant) {
        if self.swept.is_none_or(|swept| now.saturating_duration_since(swept) >= SWEEP) {
            self.keys.retain(|_, record| record.is_live(now));
            self.swept = Some(now);
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Bytes> {
        self.keys.get(key).map(|record| &record.text)
    }

    /// The live ones, by key.
    pub(super) fn live(&self, now: Instant) -> impl Iterator<Item = (&str, &Bytes)> {
        let live = self.keys.iter().filter(move |(_, record)| record.is_live(now));
        live.map(|(key, record)| (key.as_str(), &record.text))
    }
}

impl Record {
    fn is_live(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.received) < RRD_LIFETIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_expire_after_five_minutes() {
        let start = Instant::now();
        let mut table = RrdTable::default();
        table.insert(start, "pve2-node/a", Bytes::from_static(b"1:2"));
        table.insert(start + Duration::from_secs(200), "pve2-node/b", Bytes::from_static(b"3"));
        let live = |now| table.live(now).map(|(key, _)| key.to_owned()).collect::<Vec<_>>();
        assert_eq!(live(start + Duration::from_secs(299)), ["pve2-node/a", "pve2-node/b"]);
        assert_eq!(live(start + Duration::from_secs(300)), ["pve2-node/b"]);
    }

    #[test]
    fn expired_metrics_are_evicted() {
        let start = Instant::now();
        let mut table = RrdTable::default();
        table.insert(start, "a", Bytes::from_static(b"1"));
        table.insert(start + RRD_LIFETIME, "b", Bytes::from_static(b"1"));
        assert_eq!(table.keys.len(), 1);
    }

    #[test]
    fn metrics_are_one_line_with_or_without_a_zero_byte() {
        assert_eq!(check("k", Bytes::from_static(b"1:U\0")), Ok(Bytes::from_static(b"1:U")));
        let invalid = Err(StatusError::MetricsInvalid { key: "k".into() });
        assert_eq!(check("k", Bytes::from_static(b"1\n2")), invalid);
        assert_eq!(check("k", Bytes::from_static(b"1\0\0")), invalid);
        let long = Bytes::from(vec![b'1'; RRD_VALUE_MAX + 1]);
        assert!(matches!(check("k", long), Err(StatusError::MetricsTooLarge { size: 4095, .. })));
    }
}
