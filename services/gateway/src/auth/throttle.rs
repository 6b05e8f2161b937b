//! Login throttling: failed password logins per address and per user, within a time window.
//!
//! An address is blocked after a few failures, a user only after many from all addresses together, so guessing from one
//! address cannot lock a user out. Login links are not throttled.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

/// Length of the window, counted from its first failure.
const WINDOW: Duration = Duration::from_secs(300);
/// Failures from one address.
const ADDRESS_MAX: u32 = 10;
/// Failures for one user.
const USER_MAX: u32 = 100;
/// Addresses and users that are tracked; the oldest is evicted first.
const TRACKED_MAX: usize = 4096;

/// The key of a failure counter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Address(IpAddr),
    User(String),
}

/// Recent login failures.
#[derive(Debug, Default)]
pub struct LoginThrottle(BTreeMap<Subject, Failures>);

#[derive(Debug, Clone, Copy)]
struct Failures {
    count: u32,
    since: Instant,
}

/// Maps an IPv6 address to its /64, within which a host can choose addresses freely.
pub(crate) fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) & !u128::from(u64::MAX)).into()),
        address @ IpAddr::V4(_) => address,
    }
}

fn counters(address: Option<IpAddr>, user: &str) -> impl Iterator<Item = (Subject, u32)> {
    let address = address.map(|address| (Subject::Address(network(address)), ADDRESS_MAX));
    // An OpenID login has no user until it succeeds.
    address.into_iter().chain((!user.is_empty()).then(|| (Subject::User(user.to_owned()), USER_MAX)))
}

impl LoginThrottle {
    /// Counts an attempt as failed before it is verified, so concurrent attempts cannot exceed the limit.
    ///
    /// # Errors
    /// The time to wait, if the limit is reached.
    pub fn begin(&mut self, address: Option<IpAddr>, user: &str, now: Instant) -> Result<(), Duration> {
        self.0.retain(|_, failures| now < failures.since + WINDOW);
        for (subject, max) in counters(address, user) {
            if let Some(failures) = self.0.get(&subject).filter(|failures| failures.count >= max) {
                return Err(failures.since + WINDOW - now);
            }
        }
        for (subject, _) in counters(address, user) {
            self.0.entry(subject).or_insert(Failures { count: 0, since: now }).count += 1;
        }
        while self.0.len() > TRACKED_MAX {
            let oldest = self.0.iter().min_by_key(|(_, f)| f.since).map(|(subject, _)| subject.clone());
            if let Some(oldest) = oldest {
                self.0.remove(&oldest);
            }
        }
        Ok(())
    }

    /// Removes the failure that [`Self::begin`] counted for a successful login.
    pub fn succeeded(&mut self, address: Option<IpAddr>, user: &str) {
        for (subject, _) in counters(address, user) {
            if let Some(failures) = self.0.get_mut(&subject) {
                failures.count = failures.count.saturating_sub(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> Option<IpAddr> {
        Some(text.parse().unwrap())
    }

    #[test]
    fn only_the_failing_address_is_throttled() {
        let (mut attempts, now) = (LoginThrottle::default(), Instant::now());
        for _ in 0..ADDRESS_MAX {
            attempts.begin(address("10.0.0.1"), "alice@pve", now).unwrap();
        }
        let wait = attempts.begin(address("10.0.0.1"), "bob@pve", now + WINDOW / 2).unwrap_err();
        assert_eq!(wait, WINDOW / 2);
        attempts.begin(address("10.0.0.2"), "alice@pve", now).unwrap();
        attempts.begin(address("10.0.0.1"), "alice@pve", now + WINDOW).unwrap();
    }

    #[test]
    fn a_user_is_guarded_from_many_addresses_at_once() {
        let (mut attempts, now) = (LoginThrottle::default(), Instant::now());
        for last in 0..USER_MAX {
            attempts.begin(address(&format!("10.0.1.{last}")), "alice@pve", now).unwrap();
        }
        assert!(attempts.begin(address("10.0.2.1"), "alice@pve", now).is_err());
        assert!(attempts.begin(address("10.0.2.1"), "bob@pve", now).is_ok());
    }

    #[test]
    fn successful_logins_are_not_counted() {
        let (mut attempts, now) = (LoginThrottle::default(), Instant::now());
        for _ in 0..10 * USER_MAX {
            attempts.begin(address("10.0.0.1"), "alice@pve", now).unwrap();
            attempts.succeeded(address("10.0.0.1"), "alice@pve");
        }
    }

    #[test]
    fn the_addresses_of_one_ipv6_network_are_one() {
        assert_eq!(network("fd00::1:2:3:4".parse().unwrap()), network("fd00::9".parse().unwrap()));
        assert_ne!(network("fd00:0:0:1::1".parse().unwrap()), network("fd00::1".parse().unwrap()));
        assert_eq!(network("::ffff:10.0.0.1".parse().unwrap()), "10.0.0.1".parse::<IpAddr>().unwrap());
    }

    #[test]
    fn memory_is_bounded_for_any_number_of_users() {
        let (mut attempts, now) = (LoginThrottle::default(), Instant::now());
        for user in 0..TRACKED_MAX + 10 {
            attempts.begin(None, &format!("{user}@pve"), now).unwrap();
        }
        assert_eq!(attempts.0.len(), TRACKED_MAX);
    }
}
