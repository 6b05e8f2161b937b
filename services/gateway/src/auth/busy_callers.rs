//! Limits how often the certificate of a busy caller is checked against the config store.
//!
//! A check takes two reads and costs more than most calls. A certificate that has passed [`CHECKS`] checks within [`WINDOW`]
//! is accepted without one for the rest of that window. A revocation therefore reaches a busy caller at most that much later,
//! and any other caller with its next call.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use quorate_types::NodeName;

const WINDOW: Duration = Duration::from_millis(100);
const CHECKS: u32 = 4;

/// The certificates that were accepted within the last [`WINDOW`], by their DER encoding.
#[derive(Debug, Default)]
pub(super) struct BusyCallers(HashMap<Vec<u8>, Accepted>);

#[derive(Debug)]
struct Accepted {
    name: NodeName,
    until: Instant,
    checks: u32,
}

impl BusyCallers {
    /// The node of a certificate that needs no check now.
    pub(super) fn get(&self, certificate: &[u8], now: Instant) -> Option<NodeName> {
        let accepted = self.0.get(certificate)?;
        (accepted.checks >= CHECKS && now < accepted.until).then(|| accepted.name.clone())
    }

    /// Counts a successful check that began at `began`.
    pub(super) fn accepted(&mut self, certificate: &[u8], name: &NodeName, began: Instant) {
        self.0.retain(|_, accepted| began < accepted.until);
        let first = || Accepted { name: name.clone(), until: began + WINDOW, checks: 0 };
        let accepted = self.0.entry(certificate.to_vec()).or_insert_with(first);
        // A slow check must not vouch for a window that began long after it.
        if accepted.until <= began + WINDOW {
            accepted.checks += 1;
        }
    }

    /// Forgets a certificate that has failed a check.
    pub(super) fn rejected(&mut self, certificate: &[u8]) {
        self.0.remove(certificate);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy_since(start: Instant) -> BusyCallers {
        let mut callers = BusyCallers::default();
        for _ in 0..CHECKS {
            assert_eq!(callers.get(b"a", start), None);
            callers.accepted(b"a", &"hp2".parse().unwrap(), start);
        }
        callers
    }

    #[test]
    fn only_a_busy_certificate_skips_the_check_and_only_until_its_window_ends() {
        let start = Instant::now();
        let mut callers = busy_since(start);
        assert_eq!(callers.get(b"a", start + WINDOW / 2), Some("hp2".parse().unwrap()));
        assert_eq!(callers.get(b"b", start), None);
        assert_eq!(callers.get(b"a", start + WINDOW), None);

        callers.accepted(b"a", &"hp2".parse().unwrap(), start + WINDOW);
        assert_eq!(callers.get(b"a", start + WINDOW), None, "the count starts again");
    }

    #[test]
    fn a_rejection_ends_the_window() {
        let start = Instant::now();
        let mut callers = busy_since(start);
        callers.rejected(b"a");
        assert_eq!(callers.get(b"a", start), None);
    }

    #[test]
    fn checks_that_began_before_a_window_do_not_count_for_it() {
        let (start, name) = (Instant::now(), "hp2".parse().unwrap());
        let mut callers = BusyCallers::default();
        callers.accepted(b"a", &name, start + WINDOW);
        for _ in 0..CHECKS {
            callers.accepted(b"a", &name, start);
        }
        assert_eq!(callers.get(b"a", start + WINDOW), None);
    }
}
