//! Classifies nodes as sick or recovered, from the probe results of all nodes.
//!
//! A node is compared only with a quorate group whose internal paths are clean. Uniform packet loss, or a stall of a host that runs
//! all nodes, therefore expels no member.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::NodeId;

use super::record::{Record, WINDOW};
use crate::srp::Votes;

/// Maximum misses per window on a clean path.
const CLEAN_MISSES_MAX: u32 = 3;
/// Minimum sample size for evaluating a path.
pub(super) const PROBES_MIN: u32 = 4;

/// The records by observer and observed node.
#[derive(Debug, Default)]
pub(super) struct Matrix(pub(super) BTreeMap<(NodeId, NodeId), Record>);

impl Matrix {
    fn record(&self, observer: NodeId, node: NodeId) -> Option<Record> {
        self.0.get(&(observer, node)).copied().filter(|record| record.count >= PROBES_MIN)
    }

    /// The misses of a path: the higher count of its two ends. An unreported path counts as dead.
    fn misses(&self, a: NodeId, b: NodeId) -> u32 {
        [self.record(a, b), self.record(b, a)]
            .into_iter()
            .flatten()
            .map(Record::misses)
            .max()
            .unwrap_or(WINDOW)
    }

    /// The nodes that `me` must expel from a ring of `nodes`.
    pub(super) fn sick(&self, me: NodeId, nodes: &BTreeSet<NodeId>, votes: &Votes) -> Vec<NodeId> {
        if !self.0.values().any(|record| record.is_bad()) {
            return Vec::new();
        }
        let healthy = self.clean_group(nodes);
        if !healthy.contains(&me) || healthy.len() < 2 || !votes.suffice(&healthy) {
            return Vec::new();
        }
        let is_sick = |node: &NodeId| {
            // One delayed ping can carry the report of a past outage, but does not keep this node probing for so long.
            self.record(me, *node).is_some_and(|own| own.count >= WINDOW / 2)
                && healthy.iter().any(|&observer| self.record(observer, *node).is_some_and(Record::is_bad))
        };
        nodes.difference(&healthy).copied().filter(is_sick).collect()
    }

    /// Removes the node with the most misses, or the highest id among equals, until all paths are clean.
    fn clean_group(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let mut group = nodes.clone();
        loop {
            let rank = |&node: &NodeId| {
                let paths =
                    group.iter().filter(|other| **other != node).map(|&other| self.misses(node, other));
                let (total, worst) =
                    paths.fold((0, 0), |(total, worst), misses| (total + misses, misses.max(worst)));
                (worst > CLEAN_MISSES_MAX).then_some((total, node))
            };
            let Some((_, worst)) = group.iter().filter_map(rank).max() else { return group };
            group.remove(&worst);
        }
    }

    /// Whether all `members` reach `node` about as well as each other in their latest `probes`: with at most one more miss per
    /// window on average.
    pub(super) fn has_recovered(&self, node: NodeId, members: &BTreeSet<NodeId>, probes: u32) -> bool {
        // Ignore a sick member that is retained only for its votes.
        let clean = self.clean_group(members);
        let members = if clean.len() >= 2 { &clean } else { members };
        let latest = |&member: &NodeId| Some(self.record(member, node)?.latest(probes));
        let to_node: Option<Vec<Record>> = members.iter().map(latest).collect();
        let Some(to_node) = to_node else { return false };
        let pairs = members.iter().flat_map(|&a| members.iter().map(move |&b| (a, b)));
        let among: Vec<Record> = pairs.filter_map(|(a, b)| self.record(a, b)).collect();
        let usual = misses_per_window(&among);
        misses_per_window(&to_node) <= usual + 1.0
            && to_node
                .iter()
                .all(|&record| misses_per_window(&[record]) <= usual + f64::from(CLEAN_MISSES_MAX))
    }
}

fn misses_per_window(records: &[Record]) -> f64 {
    let misses: u32 = records.iter().map(|record| record.misses()).sum();
    let probes: u32 = records.iter().map(|record| record.count).sum();
    f64::from(misses * WINDOW) / f64::from(probes.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEAD: u16 = u16::MAX;
    const LOSSY: u16 = 0b0110_1011_0101_1010;

    fn node(id: u32) -> NodeId {
        NodeId::new(id).unwrap()
    }

    fn nodes(count: u32) -> BTreeSet<NodeId> {
        (1..=count).map(node).collect()
    }

    /// Full, symmetric records of all paths.
    fn matrix(count: u32, missed: impl Fn(u32, u32) -> u16) -> Matrix {
        let pairs = (1..=count).flat_map(|a| (1..=count).map(move |b| (a, b))).filter(|(a, b)| a != b);
        let record = |a: u32, b: u32| Record { missed: missed(a.min(b), a.max(b)), count: WINDOW };
        Matrix(pairs.map(|(a, b)| ((node(a), node(b)), record(a, b))).collect())
    }

    /// The nodes that each node expels.
    fn verdicts(votes: &[u32], missed: impl Fn(u32, u32) -> u16) -> Vec<Vec<u32>> {
        let count = u32::try_from(votes.len()).unwrap();
        let expected = votes.iter().sum();
        let votes =
            Votes::new(nodes(count).into_iter().zip(votes.iter().copied()).collect(), expected, false);
        let matrix = matrix(count, missed);
        let sick = |me| matrix.sick(me, &nodes(count), &votes).into_iter().map(NodeId::get).collect();
        nodes(count).into_iter().map(sick).collect()
    }

    #[test]
    fn the_majority_expels_a_lossy_node_which_expels_no_node() {
        assert_eq!(verdicts(&[1; 3], |a, _| if a == 1 { LOSSY } else { 0 }), [vec![], vec![1], vec![1]]);
    }

    #[test]
    fn all_nodes_expel_the_same_end_of_a_dead_path() {
        assert_eq!(
            verdicts(&[1; 3], |a, b| if (a, b) == (1, 2) { DEAD } else { 0 }),
            [vec![2], vec![], vec![2]]
        );
    }

    #[test]
    fn a_report_alone_expels_no_member() {
        let votes = Votes::new(nodes(3).into_iter().map(|node| (node, 1)).collect(), 3, false);
        let mut matrix = matrix(3, |a, _| if a == 1 { DEAD } else { 0 });
        matrix.0.retain(|(observer, _), _| *observer == node(3));
        assert_eq!(matrix.sick(node(2), &nodes(3), &votes), []);
        assert_eq!(matrix.sick(node(3), &nodes(3), &votes), [node(1)]);
    }

    #[test]
    fn uniform_packet_loss_expels_no_member() {
        assert!(verdicts(&[1; 5], |_, _| LOSSY).iter().all(Vec::is_empty));
    }

    #[test]
    fn a_node_whose_votes_are_needed_stays() {
        assert!(verdicts(&[1, 1, 2], |_, b| if b == 3 { DEAD } else { 0 }).iter().all(Vec::is_empty));
        assert!(verdicts(&[1; 4], |_, b| if b >= 3 { LOSSY } else { 0 }).iter().all(Vec::is_empty));
    }

    #[test]
    fn a_mildly_lossy_node_stays_and_does_not_protect_a_dead_one() {
        let missed = |_, b| match b {
            5 => DEAD,
            4 => 0b0001_0010_0100_1001,
            _ => 0,
        };
        assert_eq!(verdicts(&[1; 5], missed)[0], [5]);
    }

    #[test]
    fn recovery_is_measured_against_the_members_own_paths() {
        let recovered = |among: u16, to_node: u16| {
            matrix(3, |_, b| if b == 3 { to_node } else { among }).has_recovered(node(3), &nodes(2), WINDOW)
        };
        assert!(recovered(0, 0) && recovered(0, 0b1) && recovered(0b111, 0b1111));
        assert!(!recovered(0, 0b11));
        assert!(!Matrix::default().has_recovered(node(3), &nodes(2), WINDOW));
    }
}
