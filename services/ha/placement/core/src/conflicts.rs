//! Finds the rules that cannot hold, alone or with others. Source of the cases: ha-manager(1), "Rule Conflicts and Errors".

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::{
    ha::rules::{Demand, Rule},
    settings::excerpt,
};

use crate::GroupUse;

/// The most guests that may be kept together. A decision for one of them looks at all.
const TOGETHER_MAX: usize = 128;

/// Guests that overlapping positive rules join.
pub(crate) struct PositiveSet<'a> {
    pub(crate) guests: BTreeSet<u32>,
    /// Never empty.
    pub(crate) rules: Vec<&'a str>,
}

/// A node-affinity rule or a group.
struct NodeList<'a> {
    /// `None` for a group, which is never disabled.
    rule: Option<&'a str>,
    source: String,
    nodes: &'a BTreeMap<String, u32>,
    has_priorities: bool,
}

/// The causes found so far, by rule. A rule keeps its first one.
#[derive(Default)]
struct Conflicts(BTreeMap<String, String>);

impl Conflicts {
    fn add<'a>(&mut self, rules: impl IntoIterator<Item = &'a str>, cause: &str) {
        for rule in rules {
            self.0.entry(rule.to_owned()).or_insert_with(|| cause.to_owned());
        }
    }
}

/// Merges the positive rules that share guests.
pub(crate) fn positive_sets(rules: &[Rule]) -> Vec<PositiveSet<'_>> {
    let positive: Vec<&Rule> = rules.iter().filter(|rule| rule.demand == Demand::Together).collect();
    let mut rules_of: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
    for (index, rule) in positive.iter().enumerate() {
        rule.guests.iter().for_each(|vmid| rules_of.entry(*vmid).or_default().push(index));
    }
    let mut is_merged = vec![false; positive.len()];
    let mut sets = Vec::new();
    for first in 0..positive.len() {
        let mut set = PositiveSet { guests: BTreeSet::new(), rules: Vec::new() };
        let mut queue = vec![first];
        while let Some(index) = queue.pop() {
            if !std::mem::replace(&mut is_merged[index], true) {
                set.rules.push(&positive[index].name);
                set.guests.extend(&positive[index].guests);
                queue
                    .extend(positive[index].guests.iter().filter_map(|vmid| rules_of.remove(vmid)).flatten());
            }
        }
        sets.extend((!set.rules.is_empty()).then_some(set));
    }
    sets
}

/// The rules to disable, each with its cause.
pub(crate) fn find(
    rules: &[Rule],
    groups: &[GroupUse],
    nodes: &BTreeSet<String>,
) -> BTreeMap<String, String> {
    let mut found = Conflicts::default();
    let (lists, list_of) = node_lists(rules, groups, &mut found);
    let lists_of = |guests: &BTreeSet<u32>| -> Vec<&NodeList<'_>> {
        let indexes: BTreeSet<usize> = guests.iter().filter_map(|vmid| list_of.get(vmid).copied()).collect();
        indexes.into_iter().map(|index| &lists[index]).collect()
    };
    let sets = positive_sets(rules);
    let mut set_of = BTreeMap::new();
    for (index, set) in sets.iter().enumerate() {
        set_of.extend(set.guests.iter().map(|vmid| (*vmid, index)));
        if set.guests.len() > TOGETHER_MAX {
            let cause = format!(
                "it keeps more than {TOGETHER_MAX} guests together, with the rules that overlap it; split it"
            );
            found.add(set.rules.iter().copied(), &cause);
        }
        let touched = lists_of(&set.guests);
        if let [one, other, ..] = touched[..] {
            let cause = format!(
                "the guests that rule '{}' keeps together are in both {} and {}; leave them in one",
                excerpt(set.rules[0]),
                one.source,
                other.source
            );
            found.add(set.rules.iter().copied().chain(touched.iter().filter_map(|list| list.rule)), &cause);
        }
    }
    let mut split_sets = BTreeSet::new();
    for rule in rules.iter().filter(|rule| !matches!(rule.demand, Demand::Nodes { .. })) {
        let (own, name) = (Some(rule.name.as_str()), excerpt(&rule.name));
        if rule.guests.len() < 2 {
            found.add(own, "it needs at least two resources; add one");
        }
        let touched = lists_of(&rule.guests);
        for list in touched.iter().filter(|list| list.has_priorities) {
            let cause = format!(
                "a guest of rule '{name}' is in {}, whose nodes have different priorities; give them one priority",
                list.source
            );
            found.add(own.into_iter().chain(list.rule), &cause);
        }
        if rule.demand != Demand::Apart {
            continue;
        }
        let (count, node_count) = (rule.guests.len(), nodes.len());
        if count > node_count {
            found.add(own, &format!("it keeps {count} guests apart on {node_count} node(s); split it"));
            continue;
        }
        let mut seen = BTreeMap::new();
        for (vmid, set) in rule.guests.iter().filter_map(|vmid| Some((vmid, *set_of.get(vmid)?))) {
            let Some(other) = seen.insert(set, vmid) else { continue };
            let cause = format!(
                "rule '{}' keeps guests {other} and {vmid} together, and rule '{name}' apart; change one of them",
                excerpt(sets[set].rules[0])
            );
            found.add(own, &cause);
            if split_sets.insert(set) {
                found.add(sets[set].rules.iter().copied(), &cause);
            }
        }
        let bound = rule.guests.iter().filter(|vmid| list_of.contains_key(vmid)).count();
        let listed: BTreeSet<&String> =
            touched.iter().flat_map(|list| list.nodes.keys().take(bound)).collect();
        if listed.len() < bound {
            let cause = format!(
                "rule '{name}' keeps {bound} guests apart whose node affinity ({}) lists {} node(s); list more nodes",
                touched[0].source,
                listed.len()
            );
            found.add(own.into_iter().chain(touched.iter().filter_map(|list| list.rule)), &cause);
        }
    }
    found.0
}

/// All groups and node-affinity rules, and the first of them for each guest. Reports the guests that are in two.
fn node_lists<'a>(
    rules: &'a [Rule],
    groups: &'a [GroupUse],
    found: &mut Conflicts,
) -> (Vec<NodeList<'a>>, BTreeMap<u32, usize>) {
    let groups = groups.iter().map(|it| (None, "group", &it.name, &it.group.nodes, &it.guests));
    let rules = rules.iter().filter_map(|rule| match &rule.demand {
        Demand::Nodes { nodes, .. } => {
            Some((Some(rule.name.as_str()), "rule", &rule.name, nodes, &rule.guests))
        }
        Demand::Together | Demand::Apart => None,
    });
    let (mut lists, mut list_of) = (Vec::<NodeList<'a>>::new(), BTreeMap::new());
    for (rule, kind, name, nodes, guests) in groups.chain(rules) {
        let source = format!("{kind} '{}'", excerpt(name));
        for vmid in guests {
            let first = *list_of.entry(*vmid).or_insert(lists.len());
            if let Some(other) = lists.get(first) {
                let cause =
                    format!("guest {vmid} is in both {} and {source}; remove it from one", other.source);
                found.add(rule.into_iter().chain(other.rule), &cause);
            }
        }
        let has_priorities = nodes.values().min() != nodes.values().max();
        lists.push(NodeList { rule, source, nodes, has_priorities });
    }
    (lists, list_of)
}
