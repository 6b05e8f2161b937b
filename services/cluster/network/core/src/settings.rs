//! The settings that callers may change. Only values that [`Setting::parse`] has produced reach the file.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

use crate::{
    definition::{Definition, Kind},
    syntax::{Entry, Line},
    vlans::Vlans,
};

pub(crate) const BRIDGE_PORTS: &[&str] = &["bridge-ports"];
pub(crate) const BRIDGE_VIDS: &[&str] = &["bridge-vids", "bridge-trunk"];
pub(crate) const BOND_SLAVES: &[&str] = &["bond-slaves", "bond-ports", "slaves"];
/// In the order of the kernel's numbers, which files may use instead.
const BOND_MODES: &[&str] =
    &["balance-rr", "active-backup", "balance-xor", "broadcast", "802.3ad", "balance-tlb", "balance-alb"];
const HASH_POLICIES: &[&str] = &["layer2", "layer3+4", "layer2+3", "encap2+3", "encap3+4"];
const VALUE_BYTES_MAX: usize = 1024;
pub(crate) const NAME_RULE: &str = "a letter and up to 14 letters, digits, '_', '-' or '.', other than a keyword or the name of a guest's port";

/// An address family, with the keys of its settings.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Family {
    pub(crate) is_v6: bool,
    pub(crate) name: &'static str,
    pub(crate) method: &'static str,
    pub(crate) cidr: &'static str,
    pub(crate) gateway: &'static str,
}

pub(crate) const V4: Family =
    Family { is_v6: false, name: "inet", method: "method", cidr: "cidr", gateway: "gateway" };
pub(crate) const V6: Family =
    Family { is_v6: true, name: "inet6", method: "method6", cidr: "cidr6", gateway: "gateway6" };

#[derive(Debug, Clone, Copy)]
pub(crate) enum Syntax {
    Boolean,
    Method(Family),
    Cidr(Family),
    Gateway(Family),
    Number(u16, u16),
    Choice(&'static [&'static str]),
    Mac,
    Name,
    Names,
    Vlans,
    Text,
}

#[derive(Debug)]
pub(crate) struct Setting {
    pub(crate) key: &'static str,
    /// The only type of interface that has it.
    pub(crate) kind: Option<Kind>,
    /// Its option in the file, then the synonyms; empty if it is not simply one option.
    pub(crate) options: &'static [&'static str],
    pub(crate) syntax: Syntax,
}

const fn row(
    key: &'static str,
    kind: Option<Kind>,
    options: &'static [&'static str],
    syntax: Syntax,
) -> Setting {
    Setting { key, kind, options, syntax }
}

/// In the order in which new options are written.
pub(crate) const SETTINGS: &[Setting] = &[
    row("autostart", None, &[], Syntax::Boolean),
    row(V4.method, None, &[], Syntax::Method(V4)),
    row(V4.cidr, None, &[], Syntax::Cidr(V4)),
    row(V4.gateway, None, &[], Syntax::Gateway(V4)),
    row(V6.method, None, &[], Syntax::Method(V6)),
    row(V6.cidr, None, &[], Syntax::Cidr(V6)),
    row(V6.gateway, None, &[], Syntax::Gateway(V6)),
    row("hwaddress", None, &["hwaddress"], Syntax::Mac),
    row("mtu", None, &["mtu"], Syntax::Number(1280, 65520)),
    row("bridge_ports", Some(Kind::Bridge), BRIDGE_PORTS, Syntax::Names),
    row("bridge_vlan_aware", Some(Kind::Bridge), &["bridge-vlan-aware"], Syntax::Boolean),
    row("bridge_vids", Some(Kind::Bridge), BRIDGE_VIDS, Syntax::Vlans),
    row("slaves", Some(Kind::Bond), BOND_SLAVES, Syntax::Names),
    row("bond_mode", Some(Kind::Bond), &["bond-mode"], Syntax::Choice(BOND_MODES)),
    row("bond-primary", Some(Kind::Bond), &["bond-primary"], Syntax::Name),
    row("bond_xmit_hash_policy", Some(Kind::Bond), &["bond-xmit-hash-policy"], Syntax::Choice(HASH_POLICIES)),
    row("vlan-id", Some(Kind::Vlan), &["vlan-id"], Syntax::Number(1, 4094)),
    row("vlan-raw-device", Some(Kind::Vlan), &["vlan-raw-device"], Syntax::Name),
    row("comments", None, &[], Syntax::Text),
];

/// Canonical values by key. An empty one stands for an absent setting.
pub(crate) type Values = BTreeMap<&'static str, String>;

impl Setting {
    /// The canonical form of a value, or a description of the valid ones.
    pub(crate) fn parse(&self, text: &str) -> Result<String, String> {
        let text = text.trim();
        if text.len() > VALUE_BYTES_MAX {
            return Err(format!("at most {VALUE_BYTES_MAX} bytes"));
        }
        let same = |is_valid: bool| is_valid.then(|| text.to_owned());
        let example = |family: Family, v4, v6| if family.is_v6 { v6 } else { v4 };
        let (value, expected): (Option<String>, &str) = match self.syntax {
            _ if text.is_empty() => return Ok(String::new()),
            Syntax::Boolean => (boolean(text).map(|is_on| if is_on { "1" } else { "" }.to_owned()), "0 or 1"),
            Syntax::Method(_) => {
                (same(["static", "dhcp", "manual"].contains(&text)), "static, dhcp or manual")
            }
            Syntax::Cidr(family) => (
                cidr(text)
                    .filter(|net| is_unicast(net.addr(), family) && is_host(*net))
                    .map(|net| net.to_string()),
                &format!(
                    "a host's address with its prefix length, such as {}",
                    example(family, "192.0.2.11/24", "2001:db8::11/64")
                ),
            ),
            Syntax::Gateway(family) => (
                text.parse().ok().filter(|ip| is_unicast(*ip, family)).map(|ip| ip.to_string()),
                example(family, "an IPv4 address", "an IPv6 address"),
            ),
            Syntax::Number(min, max) => (
                text.parse::<u16>()
                    .ok()
                    .filter(|number| (min..=max).contains(number))
                    .map(|it| it.to_string()),
                &format!("a number from {min} to {max}"),
            ),
            Syntax::Choice(names) => (
                same(names.contains(&text))
                    .or_else(|| Some((*names.get(text.parse::<usize>().ok()?)?).to_owned())),
                &format!("one of {}", names.join(", ")),
            ),
            Syntax::Mac => (mac(text), "a unicast MAC address, as six hex pairs"),
            Syntax::Name => (same(is_name(text)), NAME_RULE),
            Syntax::Names if text == "none" => return Ok(String::new()),
            Syntax::Names => (
                items(text).all(is_name).then(|| items(text).collect::<Vec<_>>().join(" ")),
                &format!("names, each {NAME_RULE}"),
            ),
            Syntax::Vlans => (
                Vlans::parse(text).map(|it| it.to_string()),
                "IDs or ranges from 1 to 4094, such as '10 20-29'",
            ),
            Syntax::Text => (
                text.lines()
                    .all(is_inert)
                    .then(|| text.lines().map(str::trim).collect::<Vec<_>>().join("\n")),
                "text without '%', '${', '\\' and control characters, in which no line looks like a command or key option",
            ),
        };
        value.ok_or_else(|| expected.to_owned())
    }

    /// The options that hold its value.
    pub(crate) fn entries<'a>(&self, of: &Definition<'a>) -> Vec<Entry<'a>> {
        let mut entries = match self.syntax {
            _ if self.kind.is_some_and(|kind| kind != of.kind()) => Vec::new(),
            Syntax::Cidr(family) => of.of_family("address", family),
            Syntax::Gateway(family) => of.of_family("gateway", family),
            Syntax::Names | Syntax::Vlans => return of.entries(self.options),
            _ => of.entries(self.options),
        };
        entries.truncate(1);
        entries
    }

    /// Its value: canonical if it is valid, otherwise as written.
    pub(crate) fn read(&self, of: &Definition<'_>) -> String {
        let entries = self.entries(of);
        let derived = match (self.key, self.syntax) {
            ("autostart", _) => Some(of.autostart().to_string()),
            ("vlan-id", _) => of.vlan().map(|it| it.1.to_string()),
            ("vlan-raw-device", _) => of.vlan().map(|it| it.0.to_owned()),
            (_, Syntax::Method(family)) => of.method(family).map(str::to_owned),
            (_, Syntax::Cidr(_)) => {
                entries.first().and_then(|entry| entry.address()).map(|it| it.to_string())
            }
            (_, Syntax::Text) => {
                let lines = of.stanzas.iter().flat_map(|stanza| &stanza.file.lines[stanza.comments()]);
                Some(lines.map(|line| &*line.value).collect::<Vec<_>>().join("\n"))
            }
            _ => None,
        };
        let text =
            derived.unwrap_or_else(|| entries.iter().map(|it| &*it.line.value).collect::<Vec<_>>().join(" "));
        self.parse(&text).unwrap_or(text)
    }
}

/// The value of every setting.
pub(crate) fn read(of: &Definition<'_>) -> Values {
    SETTINGS.iter().map(|setting| (setting.key, setting.read(of))).collect()
}

pub(crate) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split([' ', '\t', ',', ';']).filter(|item| !item.is_empty())
}

pub(crate) fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "yes" | "on" | "true" => Some(true),
        "0" | "no" | "off" | "false" => Some(false),
        _ => None,
    }
}

/// `ADDRESS/LENGTH` or `ADDRESS/NETMASK`.
pub(crate) fn cidr(text: &str) -> Option<IpNet> {
    let (address, mask) = text.split_once('/')?;
    let length = mask.parse().ok().or_else(|| ipnet::ip_mask_to_prefix(mask.parse().ok()?).ok())?;
    IpNet::new(address.parse().ok()?, length).ok()
}

fn is_unicast(ip: IpAddr, family: Family) -> bool {
    ip.is_ipv6() == family.is_v6 && !ip.is_unspecified() && !ip.is_multicast() && !ip.is_loopback()
}

fn is_host(net: IpNet) -> bool {
    let is_edge = net.addr().is_ipv4()
        && net.prefix_len() < 31
        && [net.network(), net.broadcast()].contains(&net.addr());
    net.prefix_len() > 0 && !is_edge
}

pub(crate) fn mac(text: &str) -> Option<String> {
    let pairs = text.strip_prefix("ether ").unwrap_or(text).split([':', '-']);
    let byte = |pair: &str| u8::from_str_radix(pair, 16).ok().filter(|_| pair.len() == 2);
    let bytes: [u8; 6] = pairs.map(byte).collect::<Option<Vec<_>>>()?.try_into().ok()?;
    (bytes[0] & 1 == 0 && bytes != [0; 6]).then(|| bytes.map(|byte| format!("{byte:02x}")).join(":"))
}

/// Names reach root's shell through `$IFACE`, and paths in `/proc/sys`.
pub(crate) fn is_name(name: &str) -> bool {
    const RESERVED: [&str; 9] =
        ["all", "default", "glob", "inherits", "lo", "noglob", "none", "noregex", "regex"];
    let is_of_guest = ["tap", "veth", "fwbr", "fwpr", "fwln"]
        .iter()
        .filter_map(|prefix| name.strip_prefix(prefix)?.split_once(['i', 'p']))
        .any(|(vmid, _)| vmid.parse::<u32>().is_ok());
    name.len() <= 15
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
        && !RESERVED.contains(&name)
        && !is_of_guest
}

/// Mako also expands comments, a percent sign anywhere makes the file a template, and a backslash hides the next line.
fn is_inert(comment: &str) -> bool {
    !comment.contains(|c: char| c.is_control() || "%\\\u{2028}\u{2029}\u{feff}".contains(c))
        && !comment.contains("${")
        && Line::new(format!("#{comment}"), 0).masked().is_none()
}
