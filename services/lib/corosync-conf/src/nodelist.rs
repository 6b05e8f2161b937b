//! The `nodelist` section: who belongs to the cluster, with which votes and addresses.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use quorate_types::{NodeId, NodeName};

use crate::{
    Reason, Totem, Transport, Tree,
    read::{Mistakes, Scope},
    totem::LINKS_MAX,
};

/// A `node` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The first label of `name`, or without one of the host name in `ring0_addr`; else `unnamed-ID`.
    pub name: NodeName,
    /// Whether the name comes from the key `name`.
    pub has_name: bool,
    /// `nodeid`, or on udpu and udp the IPv4 address in `ring0_addr` as a number.
    pub id: NodeId,
    /// `quorum_votes`, default 1. A node that is being added may have 0.
    pub votes: u32,
    /// `ring0_addr` to `ring7_addr`: IP address or host name per link.
    pub addresses: BTreeMap<u8, String>,
    /// Line of the section, for later messages about this node.
    pub line: u32,
}

impl Node {
    /// Whether the file tells nothing about the node's name.
    pub(crate) fn is_unnamed(&self) -> bool {
        !self.has_name && self.name == placeholder(self.id)
    }
}

fn placeholder(id: NodeId) -> NodeName {
    format!("unnamed-{id}").parse().expect("letters, a hyphen and digits are a name")
}

/// Where each value was first seen, to find those that are there twice.
#[derive(Default)]
struct Seen(BTreeMap<String, u32>);

impl Seen {
    fn check(&mut self, mistakes: &mut Mistakes, scope: &Scope<'_>, key: &str, value: String) {
        let line = scope.line_of(key);
        match self.0.get(&value) {
            Some(&first_line) => mistakes.add(line, scope.path(key), Reason::Duplicate { value, first_line }),
            None => _ = self.0.insert(value, line),
        }
    }
}

/// The nodes by id. Those with mistakes are left out.
pub(crate) fn read(tree: &Tree, totem: Option<&Totem>, mistakes: &mut Mistakes) -> Vec<Node> {
    let sections = Scope::each(tree, "nodelist.node");
    if sections.is_empty() {
        let nodelist = Scope::all(tree, "nodelist");
        mistakes.add(nodelist.line(), "nodelist.node", Reason::Missing);
    }
    let (mut names, mut ids, mut addresses) = <(Seen, Seen, Seen)>::default();
    let mut nodes = Vec::new();
    for scope in sections {
        let name = read_name(&scope, mistakes);
        let id = read_id(&scope, totem, mistakes);
        let votes = scope.u32(mistakes, "quorum_votes").unwrap_or(1);
        let links = read_addresses(&scope, mistakes);
        if let Some(name) = &name {
            names.check(mistakes, &scope, "name", name.to_string());
        }
        if let Some(id) = id {
            ids.check(mistakes, &scope, "nodeid", id.to_string());
        }
        // A node may have the same address on two links, as it has while one of them moves.
        let own: BTreeMap<String, &u8> =
            links.iter().rev().map(|(link, address)| (comparable(address), link)).collect();
        for (address, link) in own {
            addresses.check(mistakes, &scope, &format!("ring{link}_addr"), address);
        }
        if let Some(id) = id {
            let has_name = name.is_some() && scope.text("name").is_some();
            let name = name.unwrap_or_else(|| placeholder(id));
            nodes.push(Node { name, has_name, id, votes, addresses: links, line: scope.line() });
        }
    }
    nodes.sort_by_key(|node| node.id);
    nodes
}

/// The name of a node with these values of `name` and `ring0_addr`: the first label of a host name.
pub(crate) fn name_of(name: Option<&str>, ring0_addr: Option<&str>) -> Option<NodeName> {
    let host = name.filter(|name| !name.is_empty()).or(ring0_addr)?;
    let (label, domain) = host.split_once('.').unwrap_or((host, ""));
    // The resolver takes more forms of an IPv4 address than `Ipv4Addr`, such as 10.1 or 010.0.0.1.
    let is_numeric = !domain.is_empty() && domain.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    label.parse().ok().filter(|_| !is_numeric)
}

fn read_name(scope: &Scope<'_>, mistakes: &mut Mistakes) -> Option<NodeName> {
    let (written, address) = (scope.text("name"), scope.text("ring0_addr"));
    let (line, path) = (scope.line_of("name"), scope.path("name"));
    let name = name_of(written, address);
    if name.is_none() {
        mistakes.tolerate(line, path, Reason::Unnamed);
    }
    name
}

/// The id that corosync gives a node without `nodeid` on udpu and udp. Source: corosync.conf(5), `nodeid`.
pub(crate) fn id_of_address(ring0_addr: &str, clear_high_bit: bool) -> Option<NodeId> {
    let bits = ring0_addr.parse::<Ipv4Addr>().ok()?.to_bits();
    NodeId::new(if clear_high_bit { bits & (u32::MAX >> 1) } else { bits }).ok()
}

fn read_id(scope: &Scope<'_>, totem: Option<&Totem>, mistakes: &mut Mistakes) -> Option<NodeId> {
    const KEY: &str = "nodeid";
    if scope.has(KEY) {
        return NodeId::new(scope.number(mistakes, KEY, (1, u32::MAX.into()))?).ok();
    }
    // corosync would also derive the id from a host name, so that the resolver could change it.
    let without_knet = totem.filter(|totem| totem.transport != Transport::Knet);
    let derived =
        without_knet.and_then(|totem| id_of_address(scope.text("ring0_addr")?, totem.clear_node_high_bit));
    if derived.is_none() {
        mistakes.add(
            scope.line(),
            scope.path(KEY),
            Reason::Omitted { remedy: "give each node its own number" },
        );
    }
    derived
}

fn read_addresses(scope: &Scope<'_>, mistakes: &mut Mistakes) -> BTreeMap<u8, String> {
    if !scope.keys().any(|key| link_of(&key.key).is_some()) {
        let remedy = "the node has no address on any link; add one, or remove the node";
        mistakes.add(scope.line(), scope.path("ring0_addr"), Reason::Omitted { remedy });
    }
    let mut addresses = BTreeMap::new();
    for key in scope.keys() {
        let Some(link) = link_of(&key.key) else { continue };
        if !is_address(&key.value) {
            mistakes.add(key.line, scope.path(&key.key), Reason::Address { value: key.value.clone() });
            continue;
        }
        addresses.insert(link, key.value.clone());
    }
    addresses
}

/// The number in `ring3_addr`.
fn link_of(key: &str) -> Option<u8> {
    let number = key.strip_prefix("ring")?.strip_suffix("_addr")?;
    (0..LINKS_MAX).find(|link| link.to_string() == number)
}

/// An IP address or what a resolver may know. Not more is checked: the resolver has the last word.
pub(crate) fn is_address(value: &str) -> bool {
    let host_name = |label: &str| {
        !label.is_empty()
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
            && !label.starts_with('-')
    };
    is_ip(value) || value.strip_suffix('.').unwrap_or(value).split('.').all(host_name)
}

/// An IP address; an IPv6 address may carry its zone (`fe80::1%eth0`).
pub(crate) fn is_ip(value: &str) -> bool {
    let zoned =
        || value.split_once('%').is_some_and(|(ip, zone)| !zone.is_empty() && ip.parse::<Ipv6Addr>().is_ok());
    value.parse::<IpAddr>().is_ok() || zoned()
}

/// One spelling for each address.
pub(crate) fn comparable(address: &str) -> String {
    address
        .parse::<IpAddr>()
        .map_or_else(|_| address.trim_end_matches('.').to_ascii_lowercase(), |ip| ip.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_ip_addresses_or_host_names() {
        for good in ["10.0.0.1", "fe80::1", "fe80::1%eth0", "node1", "node1.example.com.", "my_host"] {
            assert!(is_address(good), "{good}");
        }
        for bad in ["a b", "a..b", "-a", "%eth0", "10.0.0.1/24", ":", "ä"] {
            assert!(!is_address(bad), "{bad}");
        }
    }

    #[test]
    fn link_numbers_run_from_0_to_7() {
        assert_eq!(link_of("ring0_addr"), Some(0));
        assert_eq!(link_of("ring7_addr"), Some(7));
        for other in ["ring8_addr", "ring_addr", "ring07_addr", "ring0", "name"] {
            assert_eq!(link_of(other), None, "{other}");
        }
    }
}
