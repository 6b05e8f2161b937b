//! Protocols, ports and ICMP types, by number and by name.

use std::fmt;

use crate::firewall::address::Family;

/// ICMP.
pub const ICMP: u8 = 1;
/// IGMP.
pub const IGMP: u8 = 2;
/// TCP.
pub const TCP: u8 = 6;
/// UDP.
pub const UDP: u8 = 17;
/// ICMP for IPv6.
pub const ICMPV6: u8 = 58;

/// Protocols by name. Source: IANA, Assigned Internet Protocol Numbers.
const PROTOCOLS: [(&str, u8); 22] = [
    ("icmp", ICMP),
    ("igmp", IGMP),
    ("ipencap", 4),
    ("ipip", 4),
    ("tcp", TCP),
    ("egp", 8),
    ("udp", UDP),
    ("dccp", 33),
    ("ipv6", 41),
    ("gre", 47),
    ("esp", 50),
    ("ah", 51),
    ("icmpv6", ICMPV6),
    ("ipv6-icmp", ICMPV6),
    ("eigrp", 88),
    ("ospf", 89),
    ("pim", 103),
    ("vrrp", 112),
    ("l2tp", 115),
    ("sctp", 132),
    ("udplite", 136),
    ("mpls-in-ip", 137),
];
/// Protocols with ports.
const WITH_PORTS: [u8; 5] = [TCP, UDP, 33, 132, 136];

/// Common service names. Source: IANA, Service Name and Port Number Registry.
const PORTS: [(&str, u16); 42] = [
    ("ftp-data", 20),
    ("ftp", 21),
    ("ssh", 22),
    ("telnet", 23),
    ("smtp", 25),
    ("domain", 53),
    ("bootps", 67),
    ("bootpc", 68),
    ("tftp", 69),
    ("http", 80),
    ("kerberos", 88),
    ("pop3", 110),
    ("sunrpc", 111),
    ("nntp", 119),
    ("ntp", 123),
    ("netbios-ns", 137),
    ("netbios-dgm", 138),
    ("netbios-ssn", 139),
    ("imap", 143),
    ("imap2", 143),
    ("snmp", 161),
    ("snmp-trap", 162),
    ("bgp", 179),
    ("ldap", 389),
    ("https", 443),
    ("microsoft-ds", 445),
    ("submissions", 465),
    ("isakmp", 500),
    ("syslog", 514),
    ("submission", 587),
    ("ldaps", 636),
    ("domain-s", 853),
    ("rsync", 873),
    ("imaps", 993),
    ("pop3s", 995),
    ("openvpn", 1194),
    ("nfs", 2049),
    ("iscsi-target", 3260),
    ("mysql", 3306),
    ("ms-wbt-server", 3389),
    ("postgresql", 5432),
    ("http-alt", 8080),
];

/// ICMP types: name, type, code. Source: RFC 792.
const ICMP_TYPES: [(&str, u8, Option<u8>); 21] = [
    ("echo-reply", 0, None),
    ("pong", 0, None),
    ("destination-unreachable", 3, None),
    ("network-unreachable", 3, Some(0)),
    ("host-unreachable", 3, Some(1)),
    ("protocol-unreachable", 3, Some(2)),
    ("port-unreachable", 3, Some(3)),
    ("fragmentation-needed", 3, Some(4)),
    ("source-quench", 4, None),
    ("redirect", 5, None),
    ("echo-request", 8, None),
    ("ping", 8, None),
    ("router-advertisement", 9, None),
    ("router-solicitation", 10, None),
    ("time-exceeded", 11, None),
    ("ttl-exceeded", 11, None),
    ("parameter-problem", 12, None),
    ("timestamp-request", 13, None),
    ("timestamp-reply", 14, None),
    ("address-mask-request", 17, None),
    ("address-mask-reply", 18, None),
];
/// The same for IPv6. Source: RFC 4443, RFC 4861.
const ICMPV6_TYPES: [(&str, u8, Option<u8>); 17] = [
    ("destination-unreachable", 1, None),
    ("no-route", 1, Some(0)),
    ("communication-prohibited", 1, Some(1)),
    ("address-unreachable", 1, Some(3)),
    ("port-unreachable", 1, Some(4)),
    ("packet-too-big", 2, None),
    ("time-exceeded", 3, None),
    ("ttl-exceeded", 3, None),
    ("parameter-problem", 4, None),
    ("echo-request", 128, None),
    ("echo-reply", 129, None),
    ("router-solicitation", 133, None),
    ("router-advertisement", 134, None),
    ("neighbor-solicitation", 135, None),
    ("neighbour-solicitation", 135, None),
    ("neighbor-advertisement", 136, None),
    ("neighbour-advertisement", 136, None),
];

/// An invalid protocol, port or ICMP type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// A protocol.
    #[error(
        "invalid protocol '{0}': expected a name such as tcp, udp, icmp, icmpv6, sctp, gre or esp, or a number up to 255"
    )]
    Protocol(String),
    /// A port.
    #[error(
        "invalid port '{0}': expected a number up to 65535, a range such as 8000:8100, a name such as https, or a comma-separated list"
    )]
    Port(String),
    /// An ICMP type.
    #[error("invalid ICMP type '{0}': expected a name such as echo-request, or a number such as 3 or 3/4")]
    Icmp(String),
}

/// The number of a protocol.
///
/// # Errors
/// [`ServiceError::Protocol`].
pub fn protocol(text: &str) -> Result<u8, ServiceError> {
    let lower = text.to_ascii_lowercase();
    let named = PROTOCOLS.iter().find(|(name, _)| *name == lower).map(|(_, number)| *number);
    named.or_else(|| text.parse().ok()).ok_or_else(|| ServiceError::Protocol(text.to_owned()))
}

/// The name of a protocol that nft knows; its number if it has none.
#[must_use]
pub fn protocol_name(number: u8) -> String {
    match number {
        ICMP => "icmp".to_owned(),
        IGMP => "igmp".to_owned(),
        TCP => "tcp".to_owned(),
        UDP => "udp".to_owned(),
        ICMPV6 => "icmpv6".to_owned(),
        other => other.to_string(),
    }
}

/// Whether packets of a protocol have ports.
#[must_use]
pub fn has_ports(protocol: u8) -> bool {
    WITH_PORTS.contains(&protocol)
}

/// Ports, as ranges: first and last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ports(Vec<(u16, u16)>);

impl Ports {
    /// These ranges, in any order; they may overlap.
    #[must_use]
    pub fn new(ranges: &[(u16, u16)]) -> Self {
        let mut ranges = ranges.to_vec();
        // nft rejects a set whose elements overlap.
        super::address::merge(&mut ranges);
        Self(ranges)
    }

    /// Reads `22`, `ssh`, `80,443`, `8000:8100`.
    ///
    /// # Errors
    /// [`ServiceError::Port`].
    pub fn parse(text: &str) -> Result<Self, ServiceError> {
        let wrong = |part: &str| ServiceError::Port(part.to_owned());
        let port = |part: &str| {
            let lower = part.to_ascii_lowercase();
            let named = PORTS.iter().find(|(name, _)| *name == lower).map(|(_, port)| *port);
            named.or_else(|| part.parse().ok())
        };
        let range = |part: &str| {
            let (first, last) = part.split_once(':').unwrap_or((part, part));
            let range = (port(first).ok_or_else(|| wrong(part))?, port(last).ok_or_else(|| wrong(part))?);
            if range.0 <= range.1 { Ok(range) } else { Err(wrong(part)) }
        };
        let ranges = text.split(',').map(|part| range(part.trim())).collect::<Result<Vec<_>, _>>()?;
        Ok(Self::new(&ranges))
    }

    /// The number of ranges.
    #[must_use]
    pub fn ranges(&self) -> usize {
        self.0.len()
    }

    /// Whether the set contains a port.
    #[must_use]
    pub fn contains(&self, port: u16) -> bool {
        let after = self.0.partition_point(|(first, _)| *first <= port);
        after.checked_sub(1).is_some_and(|at| port <= self.0[at].1)
    }
}

/// As nft writes them: `22` or `{ 80, 8000-8100 }`.
impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = |(first, last): &(u16, u16)| {
            if first == last { first.to_string() } else { format!("{first}-{last}") }
        };
        match self.0.as_slice() {
            [one] => f.write_str(&word(one)),
            more => write!(f, "{{ {} }}", more.iter().map(word).collect::<Vec<_>>().join(", ")),
        }
    }
}

/// An ICMP type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IcmpType {
    /// The address family.
    pub family: Family,
    /// Its number.
    pub number: u8,
    /// The code, if it matters.
    pub code: Option<u8>,
}

impl IcmpType {
    /// Reads `echo-request`, `3` or `3/4`; `None` stands for `any`.
    ///
    /// # Errors
    /// [`ServiceError::Icmp`].
    pub fn parse(family: Family, text: &str) -> Result<Option<Self>, ServiceError> {
        let lower = text.to_ascii_lowercase();
        if lower == "any" {
            return Ok(None);
        }
        let names: &[(&str, u8, Option<u8>)] = match family {
            Family::V4 => &ICMP_TYPES,
            Family::V6 => &ICMPV6_TYPES,
        };
        if let Some((_, number, code)) = names.iter().find(|(name, ..)| *name == lower) {
            return Ok(Some(Self { family, number: *number, code: *code }));
        }
        let (number, code) = text.split_once('/').map_or((text, None), |(number, code)| (number, Some(code)));
        let wrong = |_| ServiceError::Icmp(text.to_owned());
        let code = code.map(str::parse).transpose().map_err(wrong)?;
        Ok(Some(Self { family, number: number.parse().map_err(wrong)?, code }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ports_are_numbers_names_ranges_and_lists_of_them() {
        let ports = Ports::parse("https, 80,8000:8100,8050:8200").unwrap();
        assert_eq!(ports.to_string(), "{ 80, 443, 8000-8200 }");
        assert!(ports.contains(443) && !ports.contains(81));
        assert_eq!(Ports::parse("ssh").unwrap().to_string(), "22");
        for bad in ["", "70000", "90:80", "htps", "80,,90"] {
            assert!(Ports::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn protocols_and_types_of_icmp_have_names_and_numbers() {
        assert_eq!((protocol("TCP"), protocol("132")), (Ok(TCP), Ok(132)));
        assert!(protocol("tpc").is_err());
        let too_big = IcmpType { family: Family::V4, number: 3, code: Some(4) };
        assert_eq!(IcmpType::parse(Family::V4, "fragmentation-needed"), Ok(Some(too_big)));
        assert_eq!(IcmpType::parse(Family::V4, "3/4"), Ok(Some(too_big)));
        assert_eq!(IcmpType::parse(Family::V6, "any"), Ok(None));
        assert!(IcmpType::parse(Family::V6, "fragmentation-needed").is_err());
    }

    proptest! {
        #[test]
        fn no_text_makes_a_parser_panic(text in ".{0,40}") {
            let _ = (protocol(&text), Ports::parse(&text), IcmpType::parse(Family::V4, &text));
        }
    }
}
