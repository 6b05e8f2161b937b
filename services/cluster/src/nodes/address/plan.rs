//! Plans an address change: the next corosync.conf, and the address of this node's gateway. No I/O.

use std::{fmt, net::IpAddr};

use corosync_conf::{ClusterConf, Node, Tree};
use serde::{Deserialize, Serialize};

/// A node's new address on one link. Stored in the journal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Move {
    pub(super) node: String,
    pub(super) link: u8,
    pub(super) address: IpAddr,
}

impl Move {
    pub(super) fn is_in(&self, conf: &ClusterConf) -> bool {
        conf.node_named(&self.node).and_then(|node| address_on(node, self.link)) == Some(self.address)
    }
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} on link {}", self.node, self.address, self.link)
    }
}

/// One node's corosync.conf.
#[derive(Debug, Clone)]
pub(super) struct ConfCopy {
    pub(super) node: String,
    pub(super) text: String,
    pub(super) conf: ClusterConf,
    /// Whether it comes from a writable config store, and is therefore the cluster's.
    pub(super) writable: bool,
}

fn address_on(node: &Node, link: u8) -> Option<IpAddr> {
    node.addresses.get(&link)?.parse().ok()
}

/// The file that all nodes must use, or all problems.
///
/// It is based on a writable store's file, or else on the newest one. If it differs from any copy that is not older, its
/// version exceeds all of theirs. Nodes that have the same file and cannot reach each other therefore arrive at the same result.
pub(super) fn target(copies: &[ConfCopy], moves: &[Move]) -> Result<(String, ClusterConf), Vec<String>> {
    let version = |copy: &ConfCopy| copy.conf.totem.config_version;
    let base = copies.iter().max_by_key(|copy| (copy.writable, version(copy), &copy.text));
    let base = base.expect("this node's copy is always present");
    let problems: Vec<String> = moves.iter().filter_map(|one| problem(&base.conf, one)).collect();
    if !problems.is_empty() {
        return Err(problems);
    }
    let is_contested = copies.iter().any(|copy| version(copy) >= version(base) && copy.text != base.text);
    if !is_contested && moves.iter().all(|one| one.is_in(&base.conf)) {
        return Ok((base.text.clone(), base.conf.clone()));
    }
    let invalid = |error: corosync_conf::ConfError| vec![error.to_string()];
    let mut tree = Tree::parse(&base.text).map_err(invalid)?;
    for Move { node, link, address } in moves {
        tree.set_address(node, *link, &address.to_string()).map_err(invalid)?;
        tree.replace_in_interface(*link, "bindnetaddr", &address.to_string()).map_err(invalid)?;
    }
    let next = copies.iter().map(version).max().unwrap_or(0).saturating_add(1);
    tree.set("totem.config_version", &next.to_string()).map_err(invalid)?;
    let conf = ClusterConf::from_tree(&tree);
    let conf = conf.map_err(|all| all.0.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    Ok((tree.print(), conf))
}

fn problem(conf: &ClusterConf, Move { node, link, .. }: &Move) -> Option<String> {
    let Some(known) = conf.node_named(node) else {
        let names: Vec<&str> = conf.nodes.iter().map(|node| node.name.as_str()).collect();
        return Some(format!("{node}: unknown node; cluster nodes: {}", names.join(", ")));
    };
    let is_missing = !known.addresses.contains_key(link);
    is_missing.then(|| format!("{node}: link {link} does not exist; 'pvecm link add' adds one"))
}

/// The gateway's next address: it follows the link whose address it has. If its address is gone, it takes that of a moved link,
/// or else of the first link. `own` is this node's entry before the change.
pub(super) fn gateway(current: IpAddr, is_gone: bool, own: &Node, moves: &[Move]) -> IpAddr {
    let mut own_moves = moves.iter().filter(|one| one.node == own.name.as_str());
    if let Some(followed) = own_moves.clone().find(|one| address_on(own, one.link) == Some(current)) {
        return followed.address;
    }
    let first_link = || own.addresses.keys().find_map(|link| address_on(own, *link));
    own_moves.next().map(|one| one.address).or_else(first_link).filter(|_| is_gone).unwrap_or(current)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(version: u64, second: &str, writable: bool) -> ConfCopy {
        let text = format!(
            "totem {{\n version: 2\n cluster_name: lab\n config_version: {version}\n}}\nnodelist {{\n \
             node {{\n name: n1\n nodeid: 1\n ring0_addr: 10.0.0.1\n }}\n \
             node {{\n name: n2\n nodeid: 2\n ring0_addr: {second}\n }}\n}}\n\
             quorum {{\n provider: corosync_votequorum\n}}\n"
        );
        ConfCopy { node: String::new(), conf: ClusterConf::parse(&text).unwrap(), text, writable }
    }

    fn to(node: &str, link: u8, address: &str) -> Move {
        Move { node: node.to_owned(), link, address: address.parse().unwrap() }
    }

    /// The version and n2's address after moving n1.
    fn planned(copies: &[ConfCopy], first: &str) -> (u64, String) {
        let (_, conf) = target(copies, &[to("n1", 0, first)]).unwrap();
        assert_eq!(conf.nodes[0].addresses[&0], first);
        (conf.totem.config_version, conf.nodes[1].addresses[&0].clone())
    }

    #[test]
    fn a_writable_store_is_the_base_and_otherwise_the_newest_copy() {
        let (older, newer) = (|writable| copy(4, "10.0.0.2", writable), copy(7, "10.0.0.7", false));
        assert_eq!(planned(&[older(false), newer.clone()], "10.5.0.1"), (8, "10.0.0.7".into()));
        assert_eq!(planned(&[older(true), newer], "10.5.0.1"), (8, "10.0.0.2".into()));
    }

    #[test]
    fn a_repeated_change_keeps_the_version_unless_another_copy_contests_it() {
        let done = copy(5, "10.0.0.2", true);
        assert_eq!(planned(&[done.clone(), copy(4, "10.0.0.9", false)], "10.0.0.1").0, 5);
        assert_eq!(planned(&[done, copy(5, "10.0.0.9", false)], "10.0.0.1"), (6, "10.0.0.2".into()));
    }

    #[test]
    fn unknown_nodes_and_links_and_taken_addresses_are_rejected() {
        let problems = |moves: &[Move]| target(&[copy(4, "10.0.0.2", true)], moves).unwrap_err().join("; ");
        let both = problems(&[to("n9", 0, "10.0.0.9"), to("n1", 1, "10.1.0.1")]);
        assert!(both.contains("n9: unknown node") && both.contains("link 1 does not exist"), "{both}");
        assert!(problems(&[to("n1", 0, "10.0.0.2")]).contains("10.0.0.2"));
    }

    #[test]
    fn the_gateway_follows_its_link_and_leaves_another_network_only_if_its_address_is_gone() {
        let own = copy(4, "10.0.0.2", true).conf.nodes.remove(0);
        let next = |current: &str, is_gone, node| {
            gateway(current.parse().unwrap(), is_gone, &own, &[to(node, 0, "10.5.0.1")]).to_string()
        };
        assert_eq!(next("10.0.0.1", false, "n1"), "10.5.0.1");
        assert_eq!(next("10.0.0.1", false, "n2"), "10.0.0.1");
        assert_eq!(next("192.168.0.1", false, "n1"), "192.168.0.1");
        assert_eq!(next("192.168.0.1", true, "n1"), "10.5.0.1");
        assert_eq!(next("192.168.0.1", true, "n2"), "10.0.0.1");
    }
}
