//! Plans a link change as a sequence of edits of `corosync.conf`. No I/O.
//!
//! A readdressed link is down until pongs arrive over its new addresses, and the ring needs another link in the meantime.
//! So the plan first adds a spare link with the new addresses, then moves the link, then removes the spare.

use std::{collections::BTreeMap, fmt};

use corosync_conf::{ClusterConf, Transport, Tree};
use serde::{Deserialize, Serialize};

/// Maximum number of links. Source: corosync.conf(5).
const LINKS_MAX: u8 = 8;

/// Address of each node, by its name.
pub(super) type Addresses = BTreeMap<String, String>;

/// One edit of `corosync.conf`. Stored in the journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Edit {
    /// Adds a link.
    Add { link: u8, addresses: Addresses, priority: Option<u8> },
    /// Changes the addresses of a link.
    Move { link: u8, addresses: Addresses },
    /// Removes a link.
    Remove { link: u8 },
}

impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listed = |addresses: &Addresses| {
            addresses.iter().map(|(node, address)| format!("{node} {address}")).collect::<Vec<_>>().join(", ")
        };
        match self {
            Self::Add { link, addresses, .. } => write!(f, "link {link} is added: {}", listed(addresses)),
            Self::Move { link, addresses } => write!(f, "link {link} moves: {}", listed(addresses)),
            Self::Remove { link } => write!(f, "link {link} is removed"),
        }
    }
}

impl Edit {
    /// The link that must be up after it.
    pub(super) const fn link(&self) -> Option<u8> {
        match self {
            Self::Add { link, .. } | Self::Move { link, .. } => Some(*link),
            Self::Remove { .. } => None,
        }
    }

    /// The edit that rolls this one back, given the configuration before it.
    pub(super) fn inverse(&self, conf: &ClusterConf) -> Option<Self> {
        match self {
            Self::Add { link, .. } => Some(Self::Remove { link: *link }),
            Self::Move { link, .. } => Some(Self::Move { link: *link, addresses: on_link(conf, *link) }),
            Self::Remove { .. } => None,
        }
    }

    /// Returns the edited configuration and its incremented `config_version`, or all validation errors.
    pub(super) fn apply(&self, mut tree: Tree) -> Result<(Tree, u64), Vec<String>> {
        let invalid = |error: corosync_conf::ConfError| vec![error.to_string()];
        match self {
            Self::Add { link, addresses, priority } => {
                // Without interface sections the addresses alone define the links.
                if priority.is_some() || !tree.sections("totem.interface").is_empty() {
                    tree.add_interface(*link, *priority).map_err(invalid)?;
                }
                set(&mut tree, *link, addresses).map_err(invalid)?;
            }
            Self::Move { link, addresses } => {
                set(&mut tree, *link, addresses).map_err(invalid)?;
                if let Some(first) = addresses.values().next() {
                    tree.replace_in_interface(*link, "bindnetaddr", first).map_err(invalid)?;
                }
            }
            Self::Remove { link } => tree.remove_link(*link),
        }
        let version = tree.bump_version().map_err(invalid)?;
        let errors =
            |all: corosync_conf::ConfErrors| all.0.iter().map(ToString::to_string).collect::<Vec<_>>();
        ClusterConf::from_tree(&tree).map_err(errors)?;
        Ok((tree, version))
    }
}

fn set(tree: &mut Tree, link: u8, addresses: &Addresses) -> Result<(), corosync_conf::ConfError> {
    addresses.iter().try_for_each(|(node, address)| tree.set_address(node, link, address))
}

/// Addresses that the nodes have on a link.
pub(super) fn on_link(conf: &ClusterConf, link: u8) -> Addresses {
    let address =
        |node: &corosync_conf::Node| Some((node.name.to_string(), node.addresses.get(&link)?.clone()));
    conf.nodes.iter().filter_map(address).collect()
}

/// The links that any node has.
pub(super) fn links(conf: &ClusterConf) -> Vec<u8> {
    (0..LINKS_MAX).filter(|link| conf.nodes.iter().any(|node| node.addresses.contains_key(link))).collect()
}

/// Plans a new link. The plan is empty if a link with these addresses exists.
pub(super) fn add(
    conf: &ClusterConf,
    wanted: &Addresses,
    priority: Option<u8>,
) -> Result<Vec<Edit>, Vec<String>> {
    let mut problems = unknown(conf, wanted);
    if conf.totem.transport != Transport::Knet {
        problems.push(format!(
            "transport {} supports only one link; multiple links require knet",
            conf.totem.transport
        ));
    }
    let without = conf.nodes.iter().filter(|node| !wanted.contains_key(node.name.as_str()));
    problems
        .extend(without.map(|node| format!("{}: no address; every node needs one on every link", node.name)));
    if links(conf).into_iter().any(|link| on_link(conf, link) == *wanted) {
        return if problems.is_empty() { Ok(Vec::new()) } else { Err(problems) };
    }
    match free(conf) {
        Some(link) if problems.is_empty() => {
            Ok(vec![Edit::Add { link, addresses: wanted.clone(), priority }])
        }
        Some(_) => Err(problems),
        None => Err([problems, vec![all_in_use()]].concat()),
    }
}

/// Plans new addresses for a link; unnamed nodes keep theirs. Reuses a spare link that an interrupted attempt left behind.
pub(super) fn set_addresses(
    conf: &ClusterConf,
    link: u8,
    changed: &Addresses,
) -> Result<Vec<Edit>, Vec<String>> {
    let current = on_link(conf, link);
    let mut problems = unknown(conf, changed);
    if current.is_empty() {
        problems.push(no_such_link(conf, link));
    }
    if !problems.is_empty() {
        return Err(problems);
    }
    let mut wanted = current.clone();
    wanted.extend(changed.clone());
    let spare = links(conf).into_iter().find(|other| *other != link && on_link(conf, *other) == wanted);
    let moves = (wanted != current).then(|| Edit::Move { link, addresses: wanted.clone() });
    if conf.totem.transport != Transport::Knet {
        return Ok(moves.into_iter().collect());
    }
    let (before, spare) = match (spare, free(conf)) {
        (Some(spare), _) => (None, spare),
        (None, _) if moves.is_none() => return Ok(Vec::new()),
        (None, Some(spare)) => (Some(Edit::Add { link: spare, addresses: wanted, priority: None }), spare),
        (None, None) => return Err(vec![all_in_use()]),
    };
    Ok(before.into_iter().chain(moves).chain([Edit::Remove { link: spare }]).collect())
}

/// Plans the removal of a link.
pub(super) fn remove(conf: &ClusterConf, link: u8) -> Result<Vec<Edit>, Vec<String>> {
    if !links(conf).contains(&link) {
        return Err(vec![no_such_link(conf, link)]);
    }
    if links(conf).len() == 1 {
        let why = format!(
            "link {link} cannot be removed because it is the only one; change its addresses with 'pvecm link set {link}'"
        );
        return Err(vec![why]);
    }
    Ok(vec![Edit::Remove { link }])
}

fn free(conf: &ClusterConf) -> Option<u8> {
    let used = links(conf);
    (0..LINKS_MAX).find(|link| !used.contains(link))
}

fn all_in_use() -> String {
    format!("all {LINKS_MAX} links are in use; remove one first")
}

fn no_such_link(conf: &ClusterConf, link: u8) -> String {
    let known: Vec<String> = links(conf).iter().map(ToString::to_string).collect();
    format!("link {link} does not exist; configured links: {}", known.join(", "))
}

fn unknown(conf: &ClusterConf, addresses: &Addresses) -> Vec<String> {
    let names: Vec<&str> = conf.nodes.iter().map(|node| node.name.as_str()).collect();
    let unknown = addresses.keys().filter(|name| !names.contains(&name.as_str()));
    unknown.map(|name| format!("{name}: unknown node; cluster nodes: {}", names.join(", "))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONF: &str = "totem {\n version: 2\n cluster_name: lab\n config_version: 4\n interface {\n linknumber: 0\n \
                        bindnetaddr: 10.0.0.1\n }\n}\nnodelist {\n node {\n name: hp1\n nodeid: 1\n ring0_addr: 10.0.0.1\n \
                        }\n node {\n name: hp2\n nodeid: 2\n ring0_addr: 10.0.0.2\n }\n}\nquorum {\n \
                        provider: corosync_votequorum\n}\n";

    fn addresses(network: &str) -> Addresses {
        (1..=2).map(|number| (format!("hp{number}"), format!("{network}.{number}"))).collect()
    }

    fn after(text: &str, edits: &[Edit]) -> ClusterConf {
        let apply = |tree, edit: &Edit| edit.apply(tree).expect("it can be applied").0;
        ClusterConf::from_tree(&edits.iter().fold(Tree::parse(text).unwrap(), apply)).unwrap()
    }

    #[test]
    fn a_link_is_added_for_all_nodes_or_not_at_all() {
        let conf = ClusterConf::parse(CONF).unwrap();
        let plan = add(&conf, &addresses("10.1.0"), Some(20)).unwrap();
        let new = after(CONF, &plan);
        assert_eq!((on_link(&new, 1), new.totem.config_version), (addresses("10.1.0"), 5));
        assert_eq!(new.totem.interfaces[1].knet_link_priority, Some(20));
        assert_eq!(add(&new, &addresses("10.1.0"), None), Ok(vec![]), "it is there already");

        let some = [("hp1", "10.1.0.1"), ("hp9", "10.1.0.9")].map(|(a, b)| (a.to_owned(), b.to_owned()));
        let problems = add(&conf, &some.into(), None).unwrap_err();
        assert_eq!(problems.len(), 2, "{problems:?}");
        assert!(problems[1].starts_with("hp2: no address"), "{problems:?}");
    }

    #[test]
    fn a_link_moves_while_a_spare_one_carries_the_ring() {
        let conf = ClusterConf::parse(CONF).unwrap();
        let wanted = addresses("10.1.0");
        let plan = set_addresses(&conf, 0, &wanted).unwrap();
        let (spare, moves, gone) = (
            Edit::Add { link: 1, addresses: wanted.clone(), priority: None },
            Edit::Move { link: 0, addresses: wanted.clone() },
            Edit::Remove { link: 1 },
        );
        assert_eq!(plan, [spare, moves.clone(), gone.clone()]);
        let new = after(CONF, &plan);
        assert_eq!((links(&new), on_link(&new, 0)), (vec![0], wanted.clone()));
        assert_eq!(new.totem.interfaces[0].bindnetaddr.as_deref(), Some("10.1.0.1"));

        // Planning again after each step yields the remaining steps.
        let rest = |done: usize| set_addresses(&after(CONF, &plan[..done]), 0, &wanted).unwrap();
        assert_eq!((rest(1), rest(2), rest(3)), (vec![moves, gone.clone()], vec![gone], vec![]));
    }

    #[test]
    fn nodes_that_are_not_named_keep_their_address() {
        let conf = ClusterConf::parse(CONF).unwrap();
        let one = Addresses::from([("hp2".to_owned(), "10.0.0.9".to_owned())]);
        let new = after(CONF, &set_addresses(&conf, 0, &one).unwrap());
        assert_eq!(on_link(&new, 0).into_values().collect::<Vec<_>>(), ["10.0.0.1", "10.0.0.9"]);
    }

    #[test]
    fn a_transport_of_one_link_moves_it_at_once_and_gets_no_other() {
        let text = CONF.replace("version: 2", "version: 2\n transport: udpu");
        let conf = ClusterConf::parse(&text).unwrap();
        let wanted = addresses("10.1.0");
        assert_eq!(
            set_addresses(&conf, 0, &wanted),
            Ok(vec![Edit::Move { link: 0, addresses: wanted.clone() }])
        );
        assert!(add(&conf, &wanted, None).unwrap_err()[0].contains("udpu supports only one link"));
    }

    #[test]
    fn the_only_link_and_unknown_links_cannot_be_removed() {
        let conf = ClusterConf::parse(CONF).unwrap();
        let second = add(&conf, &addresses("10.1.0"), None).unwrap();
        let first_gone = remove(&after(CONF, &second), 0).unwrap();
        assert_eq!(links(&after(CONF, &[second, first_gone].concat())), [1]);
        assert!(remove(&conf, 0).unwrap_err()[0].contains("cannot be removed"));
        assert!(remove(&conf, 3).unwrap_err()[0].contains("link 3 does not exist; configured links: 0"));
        assert!(
            set_addresses(&conf, 3, &addresses("10.1.0")).unwrap_err()[0].contains("link 3 does not exist")
        );
    }

    #[test]
    fn every_step_but_the_last_can_be_rolled_back() {
        let conf = ClusterConf::parse(CONF).unwrap();
        let plan = set_addresses(&conf, 0, &addresses("10.1.0")).unwrap();
        let back: Vec<Option<Edit>> = plan.iter().map(|edit| edit.inverse(&conf)).collect();
        let before = Edit::Move { link: 0, addresses: addresses("10.0.0") };
        assert_eq!(back, [Some(Edit::Remove { link: 1 }), Some(before), None]);
    }
}
