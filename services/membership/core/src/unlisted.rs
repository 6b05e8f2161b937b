//! Tracks senders whose packets are dropped because their address is not configured, such as a removed node that still runs.

use std::{collections::BTreeMap, net::IpAddr, time::Instant};

/// Maximum number of tracked senders. A new one evicts the least recently seen.
pub const SENDERS_MAX: usize = 16;

/// A sender that is not configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnlistedSender {
    /// Datagrams that were dropped.
    pub packets: u64,
    /// Arrival time of the last one.
    pub last: Instant,
}

/// The most recently seen unlisted senders.
#[derive(Debug, Clone, Default)]
pub struct UnlistedSenders {
    by_address: BTreeMap<IpAddr, UnlistedSender>,
}

impl UnlistedSenders {
    /// Records a datagram from an address that is not configured.
    pub fn record(&mut self, now: Instant, from: IpAddr) {
        let from = from.to_canonical();
        if !self.by_address.contains_key(&from) && self.by_address.len() == SENDERS_MAX {
            let oldest = self.by_address.iter().min_by_key(|(_, it)| it.last).map(|(&address, _)| address);
            oldest.and_then(|address| self.by_address.remove(&address));
        }
        let sender = self.by_address.entry(from).or_insert(UnlistedSender { packets: 0, last: now });
        sender.packets += 1;
        sender.last = now;
    }

    /// Removes an address that is now configured.
    pub fn forget(&mut self, address: IpAddr) {
        self.by_address.remove(&address.to_canonical());
    }

    /// The tracked senders, sorted by address.
    pub fn iter(&self) -> impl Iterator<Item = (IpAddr, UnlistedSender)> {
        self.by_address.iter().map(|(&address, &sender)| (address, sender))
    }
}

#[cfg(test)]
mod tests {
    use std::{net::Ipv4Addr, time::Duration};

    use super::*;

    fn address(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    #[test]
    fn a_sender_is_counted_whichever_way_its_address_is_written() {
        let (mut senders, now) = (UnlistedSenders::default(), Instant::now());
        senders.record(now, address(4));
        let later = now + Duration::from_secs(1);
        senders.record(later, IpAddr::V6(Ipv4Addr::new(10, 0, 0, 4).to_ipv6_mapped()));
        let tracked: Vec<_> = senders.iter().collect();
        assert_eq!(tracked, [(address(4), UnlistedSender { packets: 2, last: later })]);
        senders.forget(address(4));
        assert_eq!(senders.iter().count(), 0);
    }

    #[test]
    fn a_flood_of_addresses_evicts_the_least_recently_seen() {
        let (mut senders, start) = (UnlistedSenders::default(), Instant::now());
        for number in 0..SENDERS_MAX as u8 {
            senders.record(start + Duration::from_millis(number.into()), address(number));
        }
        senders.record(start + Duration::from_secs(1), address(0));
        senders.record(start + Duration::from_secs(2), address(200));
        let addresses: Vec<_> = senders.iter().map(|(address, _)| address).collect();
        assert_eq!(addresses.len(), SENDERS_MAX);
        assert!(addresses.contains(&address(0)) && addresses.contains(&address(200)));
        assert!(!addresses.contains(&address(1)), "it was silent for longest");
    }
}
