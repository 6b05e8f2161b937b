//! The validated options of an evacuation.

use std::collections::BTreeSet;

use quorate_proto::{
    cluster::v1::EvacuationOptions,
    ha::v1::UnplacedGuest,
    migration::v1::MigrateRequest,
    quorum::v1::{QuorumNode, quorum_node::State},
};
use serde::{Deserialize, Serialize};

const DEFAULT_PARALLEL: u32 = 2;
const PARALLEL_MAX: u32 = 16;

/// The validated options of an evacuation; part of its journaled state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Options {
    /// The node to evacuate.
    pub(super) node: String,
    /// The nodes that may receive guests; never empty.
    pub(super) targets: Vec<String>,
    pub(super) max_parallel: u32,
    pub(super) migration_network: String,
    /// Limit per guest; 0 is unlimited, `None` uses `datacenter.cfg` and `storage.cfg`.
    pub(super) bytes_per_second: Option<u64>,
    /// A guest without room does not keep the others from being migrated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) partial: bool,
    /// Any obstacle prevents the whole evacuation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) strict: bool,
    /// The guests to migrate; empty means all.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) vmids: BTreeSet<u32>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) without_local_disks: bool,
}

impl Options {
    /// Checks a request against the cluster's nodes. The error has one sentence per problem.
    pub(super) fn validate(request: EvacuationOptions, nodes: &[QuorumNode]) -> Result<Self, Vec<String>> {
        let EvacuationOptions {
            node,
            targets,
            max_parallel,
            migration_network,
            bytes_per_second,
            partial,
            strict,
            vmids,
            without_local_disks,
        } = request;
        let known: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        let is_online =
            |name: &str| nodes.iter().any(|node| node.name == name && node.state() == State::Member);
        let mut problems = Vec::new();
        for name in targets.iter().chain([&node]) {
            if !known.contains(&name.as_str()) {
                problems.push(format!("{name}: no such node; the cluster has {}", known.join(", ")));
            } else if !is_online(name) {
                problems.push(format!("{name}: the node is offline"));
            }
        }
        if known.contains(&node.as_str()) && !is_online(&node) {
            problems.push(
                "guests can be migrated only from a running node; for a node that has failed, see 'A node is down' in \
                 docs/guide/recovery.md"
                    .to_owned(),
            );
        }
        if targets.contains(&node) {
            problems.push(format!("target: {node} is the node to be evacuated"));
        }
        if max_parallel > PARALLEL_MAX {
            problems.push(format!("max_parallel: {max_parallel} exceeds the limit of {PARALLEL_MAX}"));
        }
        if partial && strict {
            problems.push("partial and strict exclude each other".to_owned());
        }
        let is_allowed = |name: &str| targets.is_empty() || targets.iter().any(|target| target == name);
        let targets = known.iter().filter(|name| **name != node && is_online(name) && is_allowed(name));
        let targets: Vec<String> = targets.map(ToString::to_string).collect();
        if targets.is_empty() && problems.is_empty() {
            problems.push("no other node is online".to_owned());
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        let max_parallel = if max_parallel == 0 { DEFAULT_PARALLEL } else { max_parallel };
        let vmids = vmids.into_iter().collect();
        Ok(Self {
            node,
            targets,
            max_parallel,
            migration_network,
            bytes_per_second,
            partial,
            strict,
            vmids,
            without_local_disks,
        })
    }

    pub(super) fn selects(&self, vmid: u32) -> bool {
        self.vmids.is_empty() || self.vmids.contains(&vmid)
    }

    /// Whether a guest without a target keeps the others from being migrated.
    pub(super) const fn is_blocked_by(&self, unplaced: &UnplacedGuest) -> bool {
        self.strict || !(self.partial || unplaced.pinned)
    }

    /// The options that concern the mover.
    pub(super) fn for_mover(&self) -> EvacuationOptions {
        EvacuationOptions {
            node: self.node.clone(),
            targets: self.targets.clone(),
            max_parallel: self.max_parallel,
            migration_network: self.migration_network.clone(),
            bytes_per_second: self.bytes_per_second,
            vmids: self.vmids.iter().copied().collect(),
            without_local_disks: self.without_local_disks,
            ..EvacuationOptions::default()
        }
    }

    /// The request that migrationd checks: VMs are migrated live, and containers are restarted.
    pub(super) fn migrate_request(&self, vmid: u32, target: &str) -> MigrateRequest {
        MigrateRequest {
            vmid,
            target: target.to_owned(),
            online: true,
            restart: true,
            with_local_disks: !self.without_local_disks,
            migration_network: self.migration_network.clone(),
            bytes_per_second: self.bytes_per_second,
            ..MigrateRequest::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Validates against a cluster in which `down` is offline.
    fn validate(node: &str, targets: &[&str], max_parallel: u32) -> Result<Options, Vec<String>> {
        let nodes = ["a", "b", "c", "down"].map(|name| QuorumNode {
            name: name.to_owned(),
            state: if name == "down" { State::Unspecified } else { State::Member }.into(),
            ..QuorumNode::default()
        });
        let targets = targets.iter().map(ToString::to_string).collect();
        let request =
            EvacuationOptions { node: node.to_owned(), targets, max_parallel, ..Default::default() };
        Options::validate(request, &nodes)
    }

    #[test]
    fn the_default_targets_are_the_other_online_nodes() {
        let options = validate("a", &[], 0).unwrap();
        assert_eq!((options.targets, options.max_parallel), (vec!["b".to_owned(), "c".to_owned()], 2));
        assert_eq!(validate("a", &["c"], 16).unwrap().targets, ["c"]);
    }

    #[test]
    fn partial_and_strict_exclude_each_other() {
        let request = EvacuationOptions { partial: true, strict: true, ..Default::default() };
        assert!(Options::validate(request, &[]).unwrap_err().concat().contains("exclude each other"));
    }

    #[test]
    fn every_problem_is_reported() {
        let expected = [
            "x: no such node; the cluster has a, b, c, down",
            "down: the node is offline",
            "target: a is the node to be evacuated",
            "max_parallel: 17 exceeds the limit of 16",
        ];
        assert_eq!(validate("a", &["x", "down", "a"], 17).unwrap_err(), expected);
        assert!(validate("down", &[], 0).unwrap_err()[1].contains("only from a running node"));
    }
}
