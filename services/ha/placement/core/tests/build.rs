//! Short ways to describe a cluster.

use std::sync::Arc;

use placement_core::{Affinity, Cluster, GroupUse, Guest, Memory, Needs, Node, Plan};
use quorate_formats::ha::rules::Rules;
use quorate_types::GuestKind;

pub(crate) const GIB: u64 = 1 << 30;

/// Nodes `n1`, `n2` and so on with these capacities in GiB.
pub(crate) fn cluster(capacities: &[u64]) -> Cluster {
    let node = |(index, gib): (usize, &u64)| {
        let memory = Some(Memory { capacity: gib * GIB, measured_free: None });
        (format!("n{}", index + 1), Node { memory, cpus: 64, ..Node::default() })
    };
    let nodes = capacities.iter().enumerate().map(node).collect();
    Cluster { nodes, shared_storages: ["san".to_owned()].into(), ..Cluster::default() }
}

/// Adds a running HA VM.
pub(crate) fn vm<'a>(
    cluster: &'a mut Cluster,
    vmid: u32,
    node: &str,
    gib: u64,
    config: &str,
) -> &'a mut Guest {
    let needs = Arc::new(Needs::of(GuestKind::Vm, &format!("memory: {}\n{config}", gib * 1024)));
    let guest = Guest { node: node.to_owned(), is_active: true, is_ha: true, needs, ..Guest::default() };
    cluster.guests.entry(vmid).insert_entry(guest).into_mut()
}

pub(crate) fn node<'a>(cluster: &'a mut Cluster, name: &str) -> &'a mut Node {
    cluster.nodes.get_mut(name).expect("a node of the test")
}

pub(crate) fn set_rules(cluster: &mut Cluster, text: &str, groups: &[GroupUse]) {
    let rules = Rules::parse(text).expect("valid syntax");
    cluster.affinity = Arc::new(Affinity::new(&rules, groups, &cluster.nodes.keys().cloned().collect()));
}

pub(crate) fn on_nodes(name: &str, guests: &str, nodes: &str, strict: bool) -> String {
    format!("node-affinity: {name}\n\tresources {guests}\n\tnodes {nodes}\n\tstrict {}\n\n", u8::from(strict))
}

pub(crate) fn together(name: &str, guests: &str) -> String {
    format!("resource-affinity: {name}\n\tresources {guests}\n\taffinity positive\n\n")
}

pub(crate) fn apart(name: &str, guests: &str) -> String {
    format!("resource-affinity: {name}\n\tresources {guests}\n\taffinity negative\n\n")
}

/// The targets, by VMID.
pub(crate) fn targets(plan: &Plan) -> Vec<(u32, &str)> {
    let mut targets: Vec<_> = plan.moves.iter().map(|it| (it.vmid, it.to.as_str())).collect();
    targets.sort_unstable();
    targets
}
