//! Plans an address change: the next corosync.conf, and the address of this node's gateway. No I/O.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use corosync_conf::{ClusterConf, Node, Tree};
use quorate_daemon::scoped;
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
    /// The file in the node's config store, if it has a valid one.
    pub(super) stored: Option<(String, ClusterConf)>,
}

fn names(conf: &ClusterConf) -> BTreeSet<&str> {
    conf.nodes.iter().map(|node| node.name.as_str()).collect()
}

/// The newest stored file, if a majority of its votes responded: then it has the cluster's current members.
fn current_stored(copies: &[ConfCopy]) -> Option<&(String, ClusterConf)> {
    let stored = copies.iter().filter_map(|copy| copy.stored.as_ref());
    let newest = stored.max_by_key(|(text, conf)| (conf.totem.config_version, text))?;
    let has_responded =
        |node: &&Node| copies.iter().any(|copy| copy.stored.is_some() && copy.node == node.name.as_str());
    let votes = |node: &Node| u64::from(node.votes);
    let present: u64 = newest.1.nodes.iter().filter(has_responded).map(votes).sum();
    (2 * present > newest.1.nodes.iter().map(votes).sum::<u64>()).then_some(newest)
}

/// A writable store's file, or else the newest one that configd would not overrule for its members.
fn base(copies: &[ConfCopy]) -> (&String, &ClusterConf) {
    let stored = current_stored(copies);
    let fits =
        |copy: &&ConfCopy| copy.writable || stored.is_none_or(|(_, conf)| names(conf) == names(&copy.conf));
    let candidates = copies.iter().filter(fits).map(|copy| (copy.writable, &copy.text, &copy.conf));
    let candidates = candidates.chain(stored.map(|(text, conf)| (false, text, conf)));
    let newest = candidates.max_by_key(|&(writable, text, conf)| (writable, conf.totem.config_version, text));
    let (_, text, conf) = newest.expect("this node's copy is always present");
    (text, conf)
}

fn address_on(node: &Node, link: u8) -> Option<IpAddr> {
    scoped::ip_of(node.addresses.get(&link)?)
}

/// The file that all nodes must use, or all problems.
///
/// It derives from [`base`]. If it differs from any copy that is not older, its
/// version exceeds all of theirs. Nodes that have the same file and cannot reach each other therefore arrive at the same result.
pub(super) fn target(copies: &[ConfCopy], moves: &[Move]) -> Result<(String, ClusterConf), Vec<String>> {
    let version = |copy: &ConfCopy| copy.conf.totem.config_version;
    let (base_text, base) = base(copies);
    let problems: Vec<String> = moves.iter().filter_map(|one| problem(base, one)).collect();
    if !problems.is_empty() {
        return Err(problems);
    }
    let is_contested =
        copies.iter().any(|copy| version(copy) >= base.totem.config_version && copy.text != *base_text);
    if !is_contested && moves.iter().all(|one| one.is_in(base)) {
        return Ok((base_text.clone(), base.clone()));
    }
    let invalid = |error: corosync_conf::ConfError| vec![error.to_string()];
    let mut tree = Tree::parse(base_text).map_err(invalid)?;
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
        ConfCopy {
            node: String::new(),
            conf: ClusterConf::parse(&text).unwrap(),
            text,
            writable,
            stored: None,
        }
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
    fn a_stale_file_with_other_members_is_not_the_base_once_a_majority_has_responded() {
        let current = copy(4, "10.0.0.2", false);
        let stored = Some((current.text.clone(), current.conf.clone()));
        let on =
            |node: &str, copy: ConfCopy| ConfCopy { node: node.to_owned(), stored: stored.clone(), ..copy };
        let removed = "nodelist {\n node {\n name: n3\n nodeid: 3\n ring0_addr: 10.0.0.3\n }";
        let text = copy(20, "10.0.0.2", false).text.replace("nodelist {", removed);
        let stale = ConfCopy { conf: ClusterConf::parse(&text).unwrap(), text, ..current.clone() };
        let members = |copies: &[ConfCopy]| {
            let (_, conf) = target(copies, &[to("n1", 0, "10.5.0.1")]).unwrap();
            (conf.totem.config_version, conf.nodes.len())
        };
        assert_eq!(members(&[on("n1", stale.clone()), on("n2", current)]), (21, 2));
        assert_eq!(members(&[on("n1", stale.clone()), on("n2", stale.clone())]), (21, 2));
        assert_eq!(members(&[on("n1", stale)]), (21, 3), "this store may have missed a join");
        let edited = [on("n1", copy(7, "10.0.0.7", false)), on("n2", copy(4, "10.0.0.2", false))];
        assert_eq!(planned(&edited, "10.5.0.1"), (8, "10.0.0.7".into()));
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
