//! The active rules and groups, indexed by guest.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::ha::{
    groups::Group,
    rules::{Demand, Rule, RuleError, Rules},
};

use crate::conflicts;

/// An HA group with the guests that use it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupUse {
    /// Its name.
    pub name: String,
    /// Its settings. `no_failback` belongs in [`Guest::no_failback`](crate::Guest::no_failback).
    pub group: Group,
    /// The VMIDs of its resources.
    pub guests: BTreeSet<u32>,
}

/// The active rules and groups. They apply to every guest that they name, HA-managed or not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Affinity {
    pub(crate) node_rules: Vec<NodeRule>,
    pub(crate) bundles: Vec<Bundle>,
    pub(crate) apart_rules: Vec<ApartRule>,
    /// Indexes into `bundles`.
    bundle_of: BTreeMap<u32, usize>,
    errors: Vec<RuleError>,
}

/// A node-affinity rule or a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeRule {
    /// Such as `rule 'db'` or `group 'web'`.
    pub(crate) source: String,
    pub(crate) nodes: BTreeMap<String, u32>,
    pub(crate) strict: bool,
}

/// Guests that run together, or a single guest that a rule names. The rules of one member apply to all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Bundle {
    pub(crate) guests: Vec<u32>,
    /// The first of the rules that join them.
    pub(crate) rule: String,
    pub(crate) node_rule: Option<usize>,
    pub(crate) apart_rules: Vec<usize>,
}

/// A negative resource-affinity rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApartRule {
    pub(crate) name: String,
    pub(crate) bundles: Vec<usize>,
}

impl Affinity {
    /// Combines rules and groups for a cluster with these nodes. Invalid and contradictory rules are left out; see
    /// [`errors`](Self::errors). Groups always stay active.
    #[must_use]
    pub fn new(rules: &Rules, groups: &[GroupUse], nodes: &BTreeSet<String>) -> Self {
        let (mut rules, mut errors) = rules.enabled();
        let conflicts = conflicts::find(&rules, groups, nodes);
        rules.retain(|rule| !conflicts.contains_key(&rule.name));
        errors.extend(conflicts.into_iter().map(|(rule, cause)| RuleError { rule, cause }));
        let mut affinity = Self { errors, ..Self::default() };
        for set in conflicts::positive_sets(&rules) {
            affinity.bundle_of.extend(set.guests.iter().map(|vmid| (*vmid, affinity.bundles.len())));
            let (guests, rule) = (set.guests.into_iter().collect(), set.rules[0].to_owned());
            affinity.bundles.push(Bundle { guests, rule, ..Bundle::default() });
        }
        for GroupUse { name, group, guests } in groups {
            affinity.add_node_rule(format!("group '{name}'"), &group.nodes, group.restricted, guests);
        }
        rules.iter().for_each(|rule| affinity.add_rule(rule));
        affinity
    }

    /// The rules that are inactive because they are invalid or contradict others.
    #[must_use]
    pub fn errors(&self) -> &[RuleError] {
        &self.errors
    }

    /// Whether an active rule or group names a guest.
    #[must_use]
    pub fn names(&self, vmid: u32) -> bool {
        self.bundle_of.contains_key(&vmid)
    }

    /// The index of a guest's bundle, if a rule or group names it.
    pub(crate) fn bundle_of(&self, vmid: u32) -> Option<usize> {
        self.bundle_of.get(&vmid).copied()
    }

    fn add_rule(&mut self, rule: &Rule) {
        match &rule.demand {
            Demand::Nodes { nodes, strict } => {
                self.add_node_rule(format!("rule '{}'", rule.name), nodes, *strict, &rule.guests);
            }
            Demand::Apart => {
                let bundles: Vec<usize> = rule.guests.iter().map(|vmid| self.ensure_bundle(*vmid)).collect();
                for bundle in &bundles {
                    self.bundles[*bundle].apart_rules.push(self.apart_rules.len());
                }
                self.apart_rules.push(ApartRule { name: rule.name.clone(), bundles });
            }
            Demand::Together => {}
        }
    }

    fn add_node_rule(
        &mut self,
        source: String,
        nodes: &BTreeMap<String, u32>,
        strict: bool,
        guests: &BTreeSet<u32>,
    ) {
        for vmid in guests {
            let bundle = self.ensure_bundle(*vmid);
            self.bundles[bundle].node_rule = Some(self.node_rules.len());
        }
        self.node_rules.push(NodeRule { source, nodes: nodes.clone(), strict });
    }

    fn ensure_bundle(&mut self, vmid: u32) -> usize {
        *self.bundle_of.entry(vmid).or_insert_with(|| {
            self.bundles.push(Bundle { guests: vec![vmid], ..Bundle::default() });
            self.bundles.len() - 1
        })
    }
}
