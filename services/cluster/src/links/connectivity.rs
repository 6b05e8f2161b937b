//! Link state as the nodes report it: which pairs a link connects, and which nodes use the current `corosync.conf`. No I/O.

use std::collections::BTreeMap;

use corosync_conf::ClusterConf;
use quorate_proto::gateway::v1::NodeFacts;

/// The facts of the nodes that responded, by node ID.
pub(super) struct Connectivity {
    nodes: BTreeMap<u32, NodeFacts>,
}

impl Connectivity {
    /// Ignores nodes that are not in `conf`.
    pub(super) fn new(conf: &ClusterConf, facts: Vec<NodeFacts>) -> Self {
        let with_id = |facts: NodeFacts| Some((conf.node_named(&facts.name)?.id.get(), facts));
        Self { nodes: facts.into_iter().filter_map(with_id).collect() }
    }

    /// Whether a node responded.
    pub(super) fn has_responded(&self, name: &str) -> bool {
        self.nodes.values().any(|node| node.name == name)
    }

    /// Nodes whose local `corosync.conf` differs from the cluster's.
    pub(super) fn outdated(&self) -> Vec<String> {
        let is_outdated = |node: &&NodeFacts| node.local_conf != node.cluster_conf;
        self.nodes.values().filter(is_outdated).map(|node| node.name.clone()).collect()
    }

    /// Pairs of responding nodes of which the first reports the link to the second as down: `hp1 to hp2`.
    pub(super) fn disconnected(&self, link: u8) -> Vec<String> {
        let mut pairs = Vec::new();
        for (id, node) in &self.nodes {
            let is_up = |to: u32| {
                node.links
                    .iter()
                    .any(|seen| seen.node_id == to && seen.link == u32::from(link) && seen.connected)
            };
            let others = self.nodes.iter().filter(|(to, _)| *to != id && !is_up(**to));
            pairs.extend(others.map(|(_, to)| format!("{} to {}", node.name, to.name)));
        }
        pairs
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::gateway::v1::LinkFacts;

    use super::*;

    fn facts(name: &str, to: u32, connected: bool) -> NodeFacts {
        let link = LinkFacts { node_id: to, link: 1, connected, ..LinkFacts::default() };
        NodeFacts { name: name.into(), links: vec![link], ..NodeFacts::default() }
    }

    #[test]
    fn a_link_is_up_when_both_ends_see_it_so_and_offline_nodes_do_not_count() {
        let node =
            |id: u32| format!(" node {{\n name: hp{id}\n nodeid: {id}\n ring0_addr: 10.0.0.{id}\n }}\n");
        let conf = format!(
            "totem {{\n version: 2\n cluster_name: lab\n config_version: 4\n}}\nnodelist {{\n{}{}{}}}\n\
             quorum {{\n provider: corosync_votequorum\n}}\n",
            node(1),
            node(2),
            node(3)
        );
        let conf = ClusterConf::parse(&conf).unwrap();
        let seen = |back| Connectivity::new(&conf, vec![facts("hp1", 2, true), facts("hp2", 1, back)]);
        assert!(seen(true).disconnected(1).is_empty() && seen(true).outdated().is_empty());
        assert_eq!(seen(false).disconnected(1), ["hp2 to hp1"]);
        assert_eq!(seen(true).disconnected(0).len(), 2);
        assert!(!seen(true).has_responded("hp3"));
    }
}
