//! Decides between the two copies of corosync.conf, the node's local file and the config store's: the higher valid version wins.
//!
//! A local file loses if it lists a node that the store does not, and it never wins on a node that the store does not list. It
//! may omit only offline nodes, and only if the others are no majority: otherwise it could be a stale file that predates a
//! join, and `pvecm delnode` is available.

use std::collections::BTreeSet;

use quorate_types::NodeId;

use super::ConfId;

/// A copy that parses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfCopy {
    /// Version and digest.
    pub id: ConfId,
    /// `totem.cluster_name`.
    pub cluster: String,
    /// The nodelist.
    pub nodes: Vec<ListedNode>,
}

/// An entry of the nodelist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedNode {
    /// `nodeid`.
    pub id: NodeId,
    /// `name`.
    pub name: String,
    /// Its `ringX_addr` values.
    pub addresses: BTreeSet<String>,
    /// `quorum_votes`.
    pub votes: u32,
    /// Whether `pvecm rename` is giving a node this name.
    pub is_new_name: bool,
}

/// The node's local file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalCopy {
    /// It parses.
    Valid(ConfCopy),
    /// It has errors.
    Invalid {
        /// Its `config_version`, if that much is legible.
        version: Option<u64>,
    },
}

/// The result of [`winner`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Winner {
    /// The copies are identical.
    Same,
    /// The store's copy is newer and replaces the local file.
    Store,
    /// The local file is newer and replaces the store's copy.
    Local,
    /// The local file is newer, but the store's copy replaces it. This is final only if the store is known to be current.
    Overruled(Objection),
    /// Both copies stay until an operator corrects one.
    Neither(Objection),
}

/// Why a local file does not win.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Objection {
    /// It has errors, and may be an unfinished edit.
    #[error("it is invalid")]
    Invalid,
    /// It has other content under the same version.
    #[error("it was edited without increasing config_version")]
    SameVersion,
    /// The cluster names differ.
    #[error("it names another cluster")]
    OtherCluster,
    /// It does not list this node.
    #[error("it does not list this node")]
    OmitsThisNode,
    /// The store's copy does not list this node.
    #[error("the cluster's file does not list this node")]
    NotAMember,
    /// It lists a node that was removed or never joined.
    #[error(
        "it lists node '{0}', which is not a member; nodes join with 'pvecm add', and get another name with 'pvecm rename'"
    )]
    AddsNode(String),
    /// It omits a member that is online.
    #[error("it omits node '{0}', which is online")]
    OmitsOnlineNode(String),
    /// It omits a member although the others have a majority.
    #[error("it omits node '{0}'; a cluster with quorum removes nodes with 'pvecm delnode'")]
    OmitsNode(String),
}

impl ListedNode {
    /// An edit may change the ID or the addresses. Both prove nothing without the name: a successor often reuses them.
    fn is_same_node(&self, other: &Self) -> bool {
        let (same_id, same_host) = (self.id == other.id, !self.addresses.is_disjoint(&other.addresses));
        if self.name == other.name {
            same_id || same_host
        } else {
            same_id && same_host && (self.is_new_name || other.is_new_name)
        }
    }
}

impl ConfCopy {
    fn named(&self, name: &str) -> Option<&ListedNode> {
        self.nodes.iter().find(|node| node.name == name)
    }

    fn lists(&self, node: &ListedNode) -> bool {
        self.nodes.iter().any(|listed| listed.is_same_node(node))
    }

    /// Its nodes that `other` does not list.
    pub fn beyond<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a ListedNode> {
        self.nodes.iter().filter(|node| !other.lists(node))
    }

    /// Whether this file overrides the quorum of `stored`, as `pvecm expected` does: the nodes `online` are no majority
    /// there, and it omits nodes, changes votes or `has_other_rule`, that is, another quorum section.
    #[must_use]
    pub fn overrides(&self, stored: &Self, online: &BTreeSet<NodeId>, has_other_rule: bool) -> bool {
        let stays =
            |old: &ListedNode| self.nodes.iter().any(|new| new.is_same_node(old) && new.votes == old.votes);
        !stored.is_majority(online) && (has_other_rule || !stored.nodes.iter().all(stays))
    }

    fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let votes = |node: &ListedNode| u64::from(node.votes);
        let present: u64 = self.nodes.iter().filter(|node| nodes.contains(&node.id)).map(votes).sum();
        2 * present > self.nodes.iter().map(votes).sum::<u64>()
    }
}

/// Which copy counts on the node called `name`, while the nodes `online` are in its process group.
#[must_use]
pub fn winner(name: &str, local: &LocalCopy, stored: &ConfCopy, online: &BTreeSet<NodeId>) -> Winner {
    let store_if_member =
        || if stored.named(name).is_some() { Winner::Store } else { Winner::Neither(Objection::NotAMember) };
    match local {
        LocalCopy::Invalid { version: Some(version) } if *version >= stored.id.version => {
            Winner::Neither(Objection::Invalid)
        }
        LocalCopy::Invalid { .. } => store_if_member(),
        LocalCopy::Valid(local) if local.id == stored.id => Winner::Same,
        LocalCopy::Valid(local) if local.cluster != stored.cluster => {
            Winner::Neither(Objection::OtherCluster)
        }
        LocalCopy::Valid(local) if local.id.version < stored.id.version => store_if_member(),
        LocalCopy::Valid(local) if local.id.version == stored.id.version => {
            Winner::Neither(Objection::SameVersion)
        }
        LocalCopy::Valid(local) => of_newer_local(name, local, stored, online),
    }
}

fn of_newer_local(name: &str, local: &ConfCopy, stored: &ConfCopy, online: &BTreeSet<NodeId>) -> Winner {
    let Some(own) = local.named(name) else { return Winner::Neither(Objection::OmitsThisNode) };
    if !stored.lists(own) {
        return Winner::Neither(Objection::NotAMember);
    }
    if let Some(added) = local.beyond(stored).next() {
        return Winner::Overruled(Objection::AddsNode(added.name.clone()));
    }
    if let Some(omitted) = stored.beyond(local).find(|node| online.contains(&node.id)) {
        return Winner::Overruled(Objection::OmitsOnlineNode(omitted.name.clone()));
    }
    match stored.beyond(local).next().filter(|_| stored.is_majority(online)) {
        Some(omitted) => Winner::Overruled(Objection::OmitsNode(omitted.name.clone())),
        None => Winner::Local,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Entry = (u32, &'static str, &'static str);
    const A: Entry = (1, "a", "10.0.0.1");
    const B: Entry = (2, "b", "10.0.0.2");
    const C: Entry = (3, "c", "10.0.0.3");

    fn id(id: u32) -> NodeId {
        NodeId::new(id).expect("not 0")
    }

    fn copy(version: u64, nodes: &[Entry]) -> ConfCopy {
        let node = |&(number, name, address): &Entry| ListedNode {
            id: id(number),
            name: name.to_owned(),
            addresses: [address.to_owned()].into(),
            votes: 1,
            is_new_name: false,
        };
        let id = ConfId::of(version, format!("{nodes:?}").as_bytes());
        ConfCopy { id, cluster: "lab".to_owned(), nodes: nodes.iter().map(node).collect() }
    }

    /// The winner on node `name`. The store has version 5 with `stored`; a and b are online.
    fn on(name: &str, local: ConfCopy, stored: &[Entry]) -> Winner {
        winner(name, &LocalCopy::Valid(local), &copy(5, stored), &[id(1), id(2)].into())
    }

    #[test]
    fn the_higher_version_wins_and_a_tie_decides_nothing() {
        let moved = [A, (2, "b", "10.9.0.2")];
        assert_eq!(on("a", copy(5, &[A, B]), &[A, B]), Winner::Same);
        assert_eq!(on("a", copy(4, &moved), &[A, B]), Winner::Store);
        assert_eq!(on("a", copy(6, &moved), &[A, B]), Winner::Local);
        assert_eq!(on("a", copy(5, &moved), &[A, B]), Winner::Neither(Objection::SameVersion));
    }

    #[test]
    fn an_invalid_file_never_wins_and_is_replaced_only_by_a_newer_one() {
        let of = |version| winner("a", &LocalCopy::Invalid { version }, &copy(5, &[A]), &BTreeSet::new());
        assert_eq!([None, Some(4)].map(of), [Winner::Store, Winner::Store]);
        for version in [5, 6] {
            assert_eq!(of(Some(version)), Winner::Neither(Objection::Invalid));
        }
    }

    #[test]
    fn a_removed_node_neither_wins_nor_takes_the_stores_copy() {
        for version in [4, 99] {
            assert_eq!(on("c", copy(version, &[A, B, C]), &[A, B]), Winner::Neither(Objection::NotAMember));
        }
    }

    #[test]
    fn a_members_file_does_not_bring_a_removed_node_back_even_if_its_id_was_reused() {
        let overruled = Winner::Overruled(Objection::AddsNode("c".to_owned()));
        assert_eq!(on("a", copy(99, &[A, B, C]), &[A, B]), overruled);
        assert_eq!(on("a", copy(99, &[A, B, C]), &[A, B, (3, "d", "10.0.0.4")]), overruled);
        assert_eq!(on("a", copy(99, &[A, B, C]), &[A, B, (3, "d", C.2)]), overruled);
    }

    #[test]
    fn a_local_file_may_omit_only_offline_nodes_and_only_without_a_majority() {
        assert_eq!(on("a", copy(6, &[A, B]), &[A, B, C, (4, "d", "10.0.0.4")]), Winner::Local);
        assert_eq!(
            on("a", copy(6, &[A, B]), &[A, B, C]),
            Winner::Overruled(Objection::OmitsNode("c".to_owned()))
        );
        let overruled = Winner::Overruled(Objection::OmitsOnlineNode("b".to_owned()));
        assert_eq!(on("a", copy(6, &[A, C]), &[A, B, C]), overruled);
    }

    #[test]
    fn a_minority_that_changes_members_votes_or_the_rule_overrides_the_quorum() {
        let (stored, alone, majority) = (copy(5, &[A, B, C]), [id(1)].into(), [id(1), id(2)].into());
        let mut heavier = copy(6, &[A, B, C]);
        heavier.nodes[0].votes = 3;
        let moved = copy(6, &[A, B, (3, "c", "10.9.0.3")]);
        for (local, has_other_rule) in [(copy(6, &[A]), false), (heavier, false), (moved.clone(), true)] {
            assert!(local.overrides(&stored, &alone, has_other_rule), "{local:?}");
            assert!(!local.overrides(&stored, &majority, has_other_rule), "{local:?}");
        }
        assert!(!moved.overrides(&stored, &alone, false));
    }

    #[test]
    fn a_file_with_a_new_name_waits_until_the_node_has_that_name() {
        let renamed = || copy(6, &[(1, "z", "10.0.0.1"), B]);
        assert_eq!(on("a", renamed(), &[A, B]), Winner::Neither(Objection::OmitsThisNode));
        assert_eq!(on("z", renamed(), &[A, B]), Winner::Neither(Objection::NotAMember));
        let mut marked = renamed();
        marked.nodes[0].is_new_name = true;
        assert_eq!(on("z", marked, &[A, B]), Winner::Local);
    }

    #[test]
    fn copies_of_different_clusters_never_replace_each_other() {
        for version in [4, 6] {
            let other = ConfCopy { cluster: "other".to_owned(), ..copy(version, &[A]) };
            assert_eq!(on("a", other, &[A]), Winner::Neither(Objection::OtherCluster));
        }
    }
}
