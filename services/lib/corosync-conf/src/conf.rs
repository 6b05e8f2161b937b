//! The configuration as the daemons use it: complete, checked, all mistakes reported at once.

use quorate_types::NodeId;

use crate::{
    ConfError, ConfErrors, Node, Quorum, Reason, Totem, Tree, check, nodelist, parse, quorum,
    read::{Mistakes, Scope},
    totem, unread,
};

/// A checked configuration. What it does not know stays in the [`Tree`] it was made from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConf {
    /// The `totem` section: the cluster's name and how its ring runs.
    pub totem: Totem,
    /// The nodes by id, never empty.
    pub nodes: Vec<Node>,
    /// The `quorum` section.
    pub quorum: Quorum,
    /// `system.sched_rr`, default yes: the ring runs in real time.
    pub sched_rr: bool,
    /// What is legal but surely not meant, for example an option that has no effect.
    pub warnings: Vec<ConfError>,
}

impl ClusterConf {
    /// Reads and checks a configuration. Decode a file with [`String::from_utf8_lossy`]: corosync accepts any bytes in a comment.
    ///
    /// # Errors
    /// The first line that breaks the grammar, or else all mistakes.
    pub fn parse(text: &str) -> Result<Self, ConfErrors> {
        let mut mistakes = Mistakes::default();
        Self::read(&parse::parse(text, &mut mistakes)?, mistakes)
    }

    /// Checks a configuration.
    ///
    /// # Errors
    /// All mistakes.
    pub fn from_tree(tree: &Tree) -> Result<Self, ConfErrors> {
        Self::read(tree, Mistakes::default())
    }

    fn read(tree: &Tree, mut mistakes: Mistakes) -> Result<Self, ConfErrors> {
        let totem = totem::read(tree, &mut mistakes);
        let nodes = nodelist::read(tree, totem.as_ref(), &mut mistakes);
        let quorum_scope = Scope::all(tree, "quorum");
        let mut quorum = quorum::read(tree, &quorum_scope, &mut mistakes);
        let votes = nodes.iter().try_fold(0u32, |sum, node| sum.checked_add(node.votes));
        if votes.is_none() {
            mistakes.add(0, "nodelist.node.quorum_votes", Reason::VotesOverflow);
        }
        let expected = quorum.expected_votes.or(votes).unwrap_or(0);
        check::options(&mut quorum, &quorum_scope, &nodes, expected, &mut mistakes);
        if let Some(totem) = &totem {
            check::links(totem, &nodes, &mut mistakes);
        }
        let sched_rr = Scope::all(tree, "system").word_switch(&mut mistakes, "sched_rr").unwrap_or(true);
        let mut warnings = check::warnings(&quorum, &quorum_scope, &nodes);
        warnings.extend(unread::warnings(tree));
        warnings.append(&mut mistakes.warnings);
        mistakes.into_result(totem.map(|totem| Self { totem, nodes, quorum, sched_rr, warnings }))
    }

    /// The node with this id.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// The node with this name.
    #[must_use]
    pub fn node_named(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name.as_str() == name)
    }

    /// This node: the one with its name, or else the only node without a valid `name` that has one of its addresses.
    ///
    /// Differs: corosync also finds itself by address under another name. Here the name decides whose guests a node runs.
    pub fn local_node(&self, name: &str, is_own_address: impl Fn(&str) -> bool) -> Option<&Node> {
        self.node_named(name).or_else(|| {
            let is_own = |node: &&Node| node.addresses.values().any(|address| is_own_address(address));
            let mut found = self.nodes.iter().filter(|node| !node.has_name).filter(is_own);
            found.next().filter(|_| found.next().is_none())
        })
    }

    /// The first node whose name is unknown. The ring runs with such a node, but /etc/pve cannot be shared.
    #[must_use]
    pub fn unnamed_node(&self) -> Option<ConfError> {
        let node = self.nodes.iter().find(|node| node.is_unnamed())?;
        Some(ConfError::new(node.line, "nodelist.node.name", Reason::Unnamed))
    }

    /// The numbers of the links on which any node has an address, in ascending order. There may be gaps.
    #[must_use]
    pub fn links(&self) -> Vec<u8> {
        let is_used = |link: &u8| self.nodes.iter().any(|node| node.addresses.contains_key(link));
        (0..totem::LINKS_MAX).filter(is_used).collect()
    }

    /// Votes that the cluster expects: `quorum.expected_votes`, or the sum over the nodelist and those of the
    /// quorum device.
    #[must_use]
    pub fn expected_votes(&self) -> u32 {
        let sum = || self.node_votes().saturating_add(self.device_votes().unwrap_or(0));
        self.quorum.expected_votes.unwrap_or_else(sum)
    }

    /// Votes of the quorum device, if there is one: `quorum.device.votes`, or one less than the nodes have.
    /// Source: corosync-qdevice(8).
    #[must_use]
    pub fn device_votes(&self) -> Option<u32> {
        let device = self.quorum.device.as_ref()?;
        Some(device.votes.unwrap_or_else(|| self.node_votes().saturating_sub(1)))
    }

    fn node_votes(&self) -> u32 {
        self.nodes.iter().map(|node| node.votes).sum()
    }

    /// The lowest node id that no node has.
    #[must_use]
    pub fn free_node_id(&self) -> Option<NodeId> {
        (1..=u32::MAX).filter_map(|id| NodeId::new(id).ok()).find(|id| self.node(*id).is_none())
    }
}
