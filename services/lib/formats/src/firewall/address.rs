//! Sets of addresses, as intervals that neither overlap nor touch.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// IPv4 or IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Both.
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// The family of an address.
    #[must_use]
    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    const fn bits(self) -> u32 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }

    fn address(self, number: u128) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::from(u32::try_from(number).unwrap_or(u32::MAX)).into(),
            Self::V6 => Ipv6Addr::from(number).into(),
        }
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u32::from(v4).into(),
        IpAddr::V6(v6) => v6.into(),
    }
}

/// First and last address of an interval.
type Interval = (u128, u128);

/// Addresses of both families.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    v4: Vec<Interval>,
    v6: Vec<Interval>,
}

/// An invalid address, network or range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The syntax is invalid.
    #[error(
        "invalid address '{0}': expected 10.0.0.1, 10.0.0.0/24, 10.0.0.1-10.0.0.9 or the IPv6 equivalent"
    )]
    Form(String),
    /// The prefix length is invalid.
    #[error("invalid prefix length in '{text}': expected a number from 0 to {max}")]
    Prefix {
        /// The input.
        text: String,
        /// The longest prefix of the address family.
        max: u32,
    },
    /// The range is reversed or mixes address families.
    #[error("invalid address range '{0}': the end is before the start or in another address family")]
    Range(String),
}

impl Addresses {
    /// Parses an address, a network (`10.0.0.0/24`; host bits are ignored) or a range (`10.0.0.1-10.0.0.9`).
    ///
    /// # Errors
    /// [`AddressError`].
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let ip = |part: &str| part.trim().parse::<IpAddr>().map_err(|_| AddressError::Form(text.to_owned()));
        if let Some((first, last)) = text.split_once('-') {
            let (first, last) = (ip(first)?, ip(last)?);
            let fits = Family::of(first) == Family::of(last) && number(first) <= number(last);
            let range = || Self::interval(Family::of(first), (number(first), number(last)));
            return if fits { Ok(range()) } else { Err(AddressError::Range(text.to_owned())) };
        }
        // Not `IpNet::from_str`: it rejects blanks around the slash and accepts octets with leading zeros.
        let Some((address, prefix)) = text.split_once('/') else { return Ok(ip(text)?.into()) };
        let address = ip(address)?;
        let network = prefix.trim().parse().ok().and_then(|length| Self::network(address, length));
        network.ok_or_else(|| AddressError::Prefix { text: text.to_owned(), max: Family::of(address).bits() })
    }

    /// The network that contains an address; `None` if the prefix is too long for its family.
    #[must_use]
    pub fn network(address: IpAddr, prefix_length: u32) -> Option<Self> {
        IpNet::new(address, prefix_length.try_into().ok()?).ok().map(Self::from)
    }

    fn interval(family: Family, interval: Interval) -> Self {
        let mut new = Self::default();
        new.of_mut(family).push(interval);
        new
    }

    /// The addresses of one family.
    #[must_use]
    pub fn of(&self, family: Family) -> &[Interval] {
        match family {
            Family::V4 => &self.v4,
            Family::V6 => &self.v6,
        }
    }

    fn of_mut(&mut self, family: Family) -> &mut Vec<Interval> {
        match family {
            Family::V4 => &mut self.v4,
            Family::V6 => &mut self.v6,
        }
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.v4.is_empty() && self.v6.is_empty()
    }

    /// The number of intervals.
    #[must_use]
    pub fn ranges(&self) -> usize {
        self.v4.len() + self.v6.len()
    }

    /// Whether the set contains an address.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let intervals = self.of(Family::of(address));
        let number = number(address);
        let after = intervals.partition_point(|(first, _)| *first <= number);
        after.checked_sub(1).is_some_and(|at| number <= intervals[at].1)
    }

    /// One address of each interval: its second, or its only one.
    pub fn samples(&self) -> impl Iterator<Item = IpAddr> {
        let sample = |family: Family| {
            move |(first, last): &Interval| family.address(first.saturating_add(1).min(*last))
        };
        self.v4.iter().map(sample(Family::V4)).chain(self.v6.iter().map(sample(Family::V6)))
    }

    /// The set difference.
    #[must_use]
    pub fn without(&self, others: &Self) -> Self {
        let mut left = Self::default();
        for family in Family::BOTH {
            let holes = others.of(family);
            for &(mut first, last) in self.of(family) {
                let from = holes.partition_point(|(_, end)| *end < first);
                let mut rest = true;
                for &(begin, end) in holes[from..].iter().take_while(|(begin, _)| *begin <= last) {
                    if begin > first {
                        left.of_mut(family).push((first, begin - 1));
                    }
                    rest = end < last;
                    first = end.saturating_add(1);
                }
                if rest {
                    left.of_mut(family).push((first, last));
                }
            }
        }
        left
    }

    /// One family's intervals in nft syntax: addresses, networks and ranges.
    pub fn words(&self, family: Family) -> impl Iterator<Item = String> {
        self.of(family).iter().map(move |interval| word(family, *interval))
    }
}

/// The shortest notation of an interval.
fn word(family: Family, (first, last): Interval) -> String {
    let free = first ^ last;
    let begin = family.address(first);
    let is_network = first & free == 0 && free & free.wrapping_add(1) == 0;
    match free.count_ones() {
        0 => begin.to_string(),
        hosts if is_network => format!("{begin}/{}", family.bits() - hosts),
        _ => format!("{begin}-{}", family.address(last)),
    }
}

impl From<IpNet> for Addresses {
    fn from(network: IpNet) -> Self {
        Self::interval(Family::of(network.addr()), (number(network.network()), number(network.broadcast())))
    }
}

impl From<IpAddr> for Addresses {
    fn from(address: IpAddr) -> Self {
        Self::interval(Family::of(address), (number(address), number(address)))
    }
}

impl FromIterator<Self> for Addresses {
    fn from_iter<T: IntoIterator<Item = Self>>(all: T) -> Self {
        let mut union = Self::default();
        for one in all {
            union.v4.extend(one.v4);
            union.v6.extend(one.v6);
        }
        for family in Family::BOTH {
            merge(union.of_mut(family));
        }
        union
    }
}

impl FromIterator<IpAddr> for Addresses {
    fn from_iter<T: IntoIterator<Item = IpAddr>>(all: T) -> Self {
        all.into_iter().map(Self::from).collect()
    }
}

/// Sorts inclusive intervals, and joins those that overlap or touch.
pub(super) fn merge<T: Copy + Ord + Into<u128>>(intervals: &mut Vec<(T, T)>) {
    intervals.sort_unstable();
    intervals.dedup_by(|next, last| {
        let joins = next.0.into() <= last.1.into().saturating_add(1);
        if joins {
            last.1 = last.1.max(next.1);
        }
        joins
    });
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<String> = Family::BOTH.into_iter().flat_map(|family| self.words(family)).collect();
        f.write_str(&words.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn set(words: &[&str]) -> Addresses {
        words.iter().map(|word| Addresses::parse(word).unwrap()).collect()
    }

    #[test]
    fn intervals_that_touch_become_one_and_have_the_shortest_name() {
        let all =
            set(&["10.0.0.128/25", "10.0.0.0-10.0.0.127", "fe80::1/10", "10.1.0.1", "10.1.0.3-10.1.0.5"]);
        assert_eq!(all.to_string(), "10.0.0.0/24, 10.1.0.1, 10.1.0.3-10.1.0.5, fe80::/10");
        assert_eq!(set(&["0.0.0.0/0", "::/0"]).to_string(), "0.0.0.0/0, ::/0");
    }

    #[test]
    fn a_network_may_have_host_bits_and_blanks_but_no_octal_octets() {
        for text in ["10.0.0.9/24", "10.0.0.0 / 24", "10.0.0.0/024"] {
            assert_eq!(set(&[text]).to_string(), "10.0.0.0/24");
        }
        assert_eq!(set(&["10.0.0.9/32", "fd00::9/128"]).to_string(), "10.0.0.9, fd00::9");
        for text in ["010.0.0.0/8", "10.0.0.0/", "10.0.0.0/264", "::/129"] {
            assert!(Addresses::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_exception_leaves_a_hole() {
        let left = set(&["10.0.0.0/24"]).without(&set(&["10.0.0.7", "10.0.0.255", "::1"]));
        assert_eq!(left.to_string(), "10.0.0.0-10.0.0.6, 10.0.0.8-10.0.0.254");
        assert!(set(&["10.0.0.0/24"]).without(&set(&["0.0.0.0/0"])).is_empty());
    }

    #[test]
    fn an_invalid_address_is_rejected_with_the_cause() {
        for (text, why) in [
            ("10.0.0", "invalid address '"),
            ("10.0.0.1/33", "a number from 0 to 32"),
            ("10.0.0.9-10.0.0.1", "invalid address range"),
            ("10.0.0.1-::1", "invalid address range"),
        ] {
            let error = Addresses::parse(text).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    fn addresses() -> impl Strategy<Value = Addresses> {
        let interval = (0u32..64, 0u32..16)
            .prop_map(|(first, more)| Addresses::interval(Family::V4, (first.into(), (first + more).into())));
        prop::collection::vec(interval, 0..6).prop_map(Addresses::from_iter)
    }

    proptest! {
        #[test]
        fn union_and_difference_are_those_of_sets(one in addresses(), two in addresses(), at in 0u32..90) {
            let at = IpAddr::from(Ipv4Addr::from(at));
            let (in_one, in_two) = (one.contains(at), two.contains(at));
            prop_assert_eq!(one.without(&two).contains(at), in_one && !in_two);
            prop_assert_eq!([one, two].into_iter().collect::<Addresses>().contains(at), in_one || in_two);
        }

        #[test]
        fn what_is_printed_is_read_as_the_same(one in addresses()) {
            let words = one.words(Family::V4);
            let again: Addresses = words.map(|word| Addresses::parse(&word).unwrap()).collect();
            prop_assert_eq!(again, one);
        }

        #[test]
        fn no_text_makes_the_parser_panic(text in "[0-9a-f.:/-]{0,40}|.{0,30}") {
            let _ = Addresses::parse(&text);
        }
    }
}
