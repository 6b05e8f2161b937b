//! Chooses targets: the largest guest first, each to the node with the least memory assigned to guests. No I/O.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};

/// A guest of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Guest {
    pub(super) vmid: u32,
    pub(super) node: String,
    /// Configured memory in MiB.
    pub(super) memory: u64,
}

/// A guest to migrate, with its candidate targets in order of preference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Placement {
    pub(super) vmid: u32,
    pub(super) targets: Vec<String>,
}

/// Places the `leaving` guests on `nodes`. `all` lists the guests of the whole cluster.
pub(super) fn place(leaving: &[Guest], all: &[Guest], nodes: &[String]) -> Vec<Placement> {
    let assigned = |node: &String| {
        all.iter().filter(|guest| guest.node == *node).map(|guest| guest.memory).fold(0, u64::saturating_add)
    };
    let mut load: BTreeMap<&String, u64> = nodes.iter().map(|node| (node, assigned(node))).collect();
    let mut leaving: Vec<&Guest> = leaving.iter().collect();
    leaving.sort_by_key(|guest| (Reverse(guest.memory), guest.vmid));
    let mut placed = Vec::new();
    for guest in leaving {
        let mut targets: Vec<(u64, &String)> = load.iter().map(|(node, load)| (*load, *node)).collect();
        targets.sort_unstable();
        if let Some((_, first)) = targets.first() {
            load.entry(first).and_modify(|load| *load = load.saturating_add(guest.memory));
        }
        let targets = targets.into_iter().map(|(_, node)| node.clone()).collect();
        placed.push(Placement { vmid: guest.vmid, targets });
    }
    placed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(vmid: u32, node: &str, memory: u64) -> Guest {
        Guest { vmid, node: node.to_owned(), memory }
    }

    #[test]
    fn guests_go_to_the_node_with_the_least_memory_in_use_the_largest_first() {
        let leaving = [guest(100, "hp4", 512), guest(101, "hp4", 4096), guest(102, "hp4", 2048)];
        let all = [&leaving[..], &[guest(200, "hp1", 1024), guest(201, "hp3", 8192)]].concat();
        let nodes = ["hp1", "hp2", "hp3"].map(str::to_owned);

        let placed = place(&leaving, &all, &nodes);

        let first: Vec<(u32, &str)> = placed.iter().map(|it| (it.vmid, it.targets[0].as_str())).collect();
        assert_eq!(first, [(101, "hp2"), (102, "hp1"), (100, "hp1")]);
        assert_eq!(placed[0].targets, ["hp2", "hp1", "hp3"], "the other nodes are fallbacks");
    }

    #[test]
    fn without_a_node_there_is_no_place() {
        assert_eq!(place(&[guest(100, "hp4", 1)], &[], &[])[0].targets, [""; 0]);
    }
}
