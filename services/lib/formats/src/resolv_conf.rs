//! A host's `/etc/resolv.conf`, from which guests inherit their DNS settings. Source: resolv.conf(5).

use std::net::IpAddr;

/// Its path below the root directory.
pub const PATH: &str = "etc/resolv.conf";
/// The resolver uses no more servers than this.
const NAMESERVERS_MAX: usize = 3;

/// DNS settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolver {
    /// The servers' addresses.
    pub nameservers: Vec<String>,
    /// The search domains.
    pub search: Vec<String>,
}

impl Resolver {
    /// Reads the file. Invalid entries are skipped, and of several `search` and `domain` lines the last applies.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut found = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
            match words.next() {
                Some("nameserver") if found.nameservers.len() < NAMESERVERS_MAX => {
                    found
                        .nameservers
                        .extend(words.next().filter(|word| is_nameserver(word)).map(str::to_owned));
                }
                Some("search" | "domain") => {
                    found.search = words.filter(|word| is_domain(word)).map(str::to_owned).collect();
                }
                _ => {}
            }
        }
        found
    }

    /// The same without the servers on the host's loopback interface, which a guest cannot reach.
    #[must_use]
    pub fn for_guests(&self) -> Self {
        let mut reachable = self.clone();
        reachable
            .nameservers
            .retain(|server| !server.parse().is_ok_and(|address: IpAddr| address.is_loopback()));
        reachable
    }
}

/// Whether this is an IP address; an IPv6 one may have a zone, as in `fe80::1%eth0`.
#[must_use]
pub fn is_nameserver(text: &str) -> bool {
    match text.split_once('%') {
        Some((address, zone)) => matches!(address.parse(), Ok(IpAddr::V6(_))) && is_domain(zone),
        None => text.parse::<IpAddr>().is_ok(),
    }
}

/// Whether this has the length and the characters of a domain name.
#[must_use]
pub fn is_domain(text: &str) -> bool {
    (1..=254).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_first_three_servers_and_the_last_search_list_apply() {
        let found = Resolver::parse(
            "# nameserver 192.0.2.9\ndomain old.example\nnameserver 192.0.2.1 # first\nnameserver x\n\
             nameserver fe80::1%eth0\nsearch a.example b.example ; c\nnameserver 192.0.2.3\nnameserver 192.0.2.4\n",
        );
        assert_eq!(found.nameservers, ["192.0.2.1", "fe80::1%eth0", "192.0.2.3"]);
        assert_eq!(found.search, ["a.example", "b.example"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(25), ..ProptestConfig::default() })]

        #[test]
        fn no_entry_has_a_quote_or_a_blank(text in "((nameserver|search|domain) (::1%|192.0.2.1)?[ -~]{0,8}\n){0,6}") {
            let found = Resolver::parse(&text);
            for entry in found.nameservers.iter().chain(&found.search) {
                prop_assert!(!entry.contains([' ', '\'', '"', '$', '\\']), "{}", entry);
            }
        }
    }
}
