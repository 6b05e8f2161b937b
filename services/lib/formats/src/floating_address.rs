//! `floating-address.json`: the address of the cluster's API and web UI, which moves between the nodes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use quorate_state::Format;
use serde::{Deserialize, Serialize};

/// The file's path in the config store.
pub const PATH: &str = "floating-address.json";
/// Most DNS names.
const NAMES_MAX: usize = 16;

/// The setting as text, as it is stored and requested. An empty field is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fields {
    /// IPv4 address with prefix length.
    pub ipv4: String,
    /// IPv6 address with prefix length.
    pub ipv6: String,
    /// The interface on every node.
    pub interface: String,
    /// Further names for the certificates.
    pub dns_names: Vec<String>,
}

/// A valid setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FloatingAddress {
    /// One or two addresses, IPv4 first.
    pub addresses: Vec<Address>,
    /// The interface on every node; `None` selects it by subnet.
    pub interface: Option<String>,
    /// Further names for the certificates, in lower case.
    pub dns_names: Vec<String>,
}

/// A host's address with its prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub struct Address(IpNet);

/// An unusable setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A field is invalid, or the file is damaged.
    #[error("{0}")]
    Invalid(String),
    /// The file is from a newer release.
    #[error(transparent)]
    Newer(quorate_state::Newer),
}

impl Address {
    fn parse(text: &str, is_ipv4: bool) -> Result<Self, Error> {
        let (family, example) = if is_ipv4 { ("IPv4", "192.0.2.10/24") } else { ("IPv6", "2001:db8::10/64") };
        let invalid = |why: &str| Error::Invalid(format!("'{}' {why}", text.escape_debug()));
        // The standard parser rejects leading zeros, which other programs read as octal.
        let net = text
            .split_once('/')
            .and_then(|(ip, prefix)| IpNet::new(ip.parse().ok()?, prefix.parse().ok()?).ok());
        let Some(net) = net.filter(|net| net.addr().is_ipv4() == is_ipv4 && net.prefix_len() > 0) else {
            return Err(invalid(&format!(
                "is not an {family} address with a prefix length, such as {example}"
            )));
        };
        let is_special = match net.addr() {
            IpAddr::V4(ip) => is_special_v4(ip),
            IpAddr::V6(ip) => is_special_v6(ip),
        };
        let kind = match net.addr() {
            ip if ip.is_multicast() => "a multicast address",
            ip if ip.is_loopback() => "a loopback address",
            _ if is_special => "a link-local or reserved address",
            ip if is_edge(ip, net.prefix_len()) => "the network or broadcast address of its subnet",
            _ => return Ok(Self(net)),
        };
        Err(invalid(&format!("is {kind}; choose an unused host address in the nodes' subnet")))
    }

    /// The address without its prefix length.
    #[must_use]
    pub fn ip(self) -> IpAddr {
        self.0.addr()
    }

    /// Whether `other` is in this address's subnet.
    #[must_use]
    pub fn has_in_subnet(self, other: IpAddr) -> bool {
        self.0.contains(&other)
    }

    /// The subnet, such as `192.0.2.0/24`.
    #[must_use]
    pub fn subnet(self) -> String {
        self.0.trunc().to_string()
    }
}

fn is_special_v4(ip: Ipv4Addr) -> bool {
    ip.is_link_local() || matches!(ip.octets()[0], 0 | 240..)
}

fn is_special_v6(ip: Ipv6Addr) -> bool {
    ip.is_unicast_link_local() || ip.segments()[..5] == [0; 5]
}

/// Whether `ip` is the network or broadcast address of its subnet. Subnets of one or two addresses have neither.
#[must_use]
pub fn is_edge(ip: IpAddr, prefix: u8) -> bool {
    IpNet::new(ip, prefix).is_ok_and(|net| {
        net.max_prefix_len() - prefix > 1 && (ip == net.network() || ip.is_ipv4() && ip == net.broadcast())
    })
}

fn interface(name: &str) -> Result<String, Error> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if name.len() <= 15 && name.chars().all(is_allowed) && name.starts_with(char::is_alphanumeric) {
        return Ok(name.to_owned());
    }
    Err(Error::Invalid(format!("'{}' is not an interface name, such as vmbr0", name.escape_debug())))
}

pub(crate) fn dns_name(text: &str) -> Result<String, Error> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && label.trim_matches('-') == label
    };
    let is_numeric =
        name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    if name.len() <= 253 && name.split('.').all(is_label) && !is_numeric {
        return Ok(name);
    }
    Err(Error::Invalid(format!("'{}' is not a DNS name, such as pve.example.org", text.escape_debug())))
}

impl FloatingAddress {
    /// Validates the fields.
    ///
    /// # Errors
    /// [`Error::Invalid`], for the first invalid value.
    pub fn new(fields: &Fields) -> Result<Self, Error> {
        let given =
            [(&fields.ipv4, true), (&fields.ipv6, false)].into_iter().filter(|(text, _)| !text.is_empty());
        let addresses =
            given.map(|(text, is_ipv4)| Address::parse(text, is_ipv4)).collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            return Err(Error::Invalid("an IPv4 or IPv6 address is required".to_owned()));
        }
        if fields.dns_names.len() > NAMES_MAX {
            let count = fields.dns_names.len();
            return Err(Error::Invalid(format!("{count} DNS names were given; the limit is {NAMES_MAX}")));
        }
        let mut dns_names = Vec::new();
        for name in &fields.dns_names {
            let name = dns_name(name)?;
            if !dns_names.contains(&name) {
                dns_names.push(name);
            }
        }
        let interface =
            Some(&*fields.interface).filter(|name| !name.is_empty()).map(interface).transpose()?;
        Ok(Self { addresses, interface, dns_names })
    }

    /// Reads the file.
    ///
    /// # Errors
    /// [`Error`], which names the file.
    pub fn parse(content: &[u8]) -> Result<Self, Error> {
        let damaged = |why: String| Error::Invalid(format!("{PATH} is invalid: {why}"));
        match Format::V1.parse::<Fields>(PATH, content) {
            Ok(fields) => Self::new(&fields).map_err(|error| damaged(error.to_string())),
            Err(quorate_state::Error::Newer(newer)) => Err(Error::Newer(newer)),
            Err(quorate_state::Error::Invalid(error)) => Err(damaged(error.to_string())),
        }
    }

    /// The fields in canonical form.
    #[must_use]
    pub fn fields(&self) -> Fields {
        let of = |is_ipv4| self.addresses.iter().find(|address| address.ip().is_ipv4() == is_ipv4);
        let text = |is_ipv4| of(is_ipv4).map(ToString::to_string).unwrap_or_default();
        let interface = self.interface.clone().unwrap_or_default();
        Fields { ipv4: text(true), ipv6: text(false), interface, dns_names: self.dns_names.clone() }
    }

    /// The content of the file.
    #[must_use]
    pub fn print(&self) -> String {
        serde_json::to_string_pretty(&Format::V1.marked(&self.fields())).unwrap_or_default() + "\n"
    }

    /// The addresses without prefix lengths.
    #[must_use]
    pub fn ips(&self) -> Vec<IpAddr> {
        self.addresses.iter().map(|address| address.ip()).collect()
    }
}

impl std::fmt::Display for FloatingAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn new(ipv4: &str, ipv6: &str, interface: &str, name: &str) -> Result<FloatingAddress, Error> {
        let dns_names = name.split_terminator(',').map(str::to_owned).collect();
        FloatingAddress::new(&Fields {
            ipv4: ipv4.into(),
            ipv6: ipv6.into(),
            interface: interface.into(),
            dns_names,
        })
    }

    #[test]
    fn version_1_is_read_and_written() {
        let fixture = include_str!("../tests/data/floating-address-v1.json");
        let setting =
            new("192.0.2.10/24", "2001:DB8:0::10/64", "vmbr0", "PVE.example.org.,pve.example.org").unwrap();
        assert_eq!(FloatingAddress::parse(fixture.as_bytes()).as_ref(), Ok(&setting));
        assert_eq!(setting.print(), fixture);
        assert!(matches!(FloatingAddress::parse(br#"{"format_version":2}"#), Err(Error::Newer(_))));
        assert!(matches!(FloatingAddress::parse(b"{"), Err(Error::Invalid(why)) if why.contains(PATH)));
    }

    #[test]
    fn each_unusable_value_is_named() {
        for (ipv4, ipv6, interface, name, why) in [
            ("", "", "", "", "is required"),
            ("192.0.2.10", "", "", "", "with a prefix length"),
            ("192.0.2.10/33", "", "", "", "with a prefix length"),
            ("192.0.2.010/24", "", "", "", "with a prefix length"),
            ("2001:db8::10/64", "", "", "", "not an IPv4"),
            ("192.0.2.0/24", "", "", "", "network or broadcast"),
            ("192.0.2.255/24", "", "", "", "network or broadcast"),
            ("", "2001:db8::/64", "", "", "network or broadcast"),
            ("224.0.0.18/24", "", "", "", "multicast"),
            ("", "ff02::12/64", "", "", "multicast"),
            ("127.0.0.9/8", "", "", "", "loopback"),
            ("255.255.255.255/32", "", "", "", "reserved"),
            ("", "fe80::1/64", "", "", "link-local"),
            ("", "::ffff:192.0.2.10/120", "", "", "reserved"),
            ("192.0.2.10/24", "", "../lo", "", "not an interface name"),
            ("192.0.2.10/24", "", "", "*.example.org", "not a DNS name"),
            ("192.0.2.10/24", "", "", "192.0.2.10", "not a DNS name"),
            ("192.0.2.10/24", "", "", &"a,".repeat(17), "the limit is 16"),
        ] {
            let error = new(ipv4, ipv6, interface, name).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
        assert!(new("192.0.2.0/31", "2001:db8::/128", "", "").is_ok());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn what_is_accepted_is_read_back(
            ipv4 in "(([0-9]{1,2}\\.){3}[0-9]{1,2}/[0-9]{1,2})?",
            ipv6 in "([0-9a-f]{1,4}::[0-9a-f]{0,4}/[0-9]{1,3})?",
            interface in "[a-z0-9\"/]{0,4}",
            name in "[a-zA-Z0-9.,é-]{0,8}",
        ) {
            if let Ok(setting) = new(&ipv4, &ipv6, &interface, &name) {
                prop_assert_eq!(FloatingAddress::parse(setting.print().as_bytes()), Ok(setting));
            }
        }
    }
}
