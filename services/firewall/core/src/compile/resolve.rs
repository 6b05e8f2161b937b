//! Resolves aliases, sets and groups. Each is resolved once, in the file that defines it, and shared by the rules that use it.

use std::{collections::BTreeMap, sync::Arc};

use super::budget::{Budget, RANGES_PER_RULE};
use crate::{
    address::{Addresses, Family},
    facts::Facts,
    file::{AddressWord, File, Line, Policy, Reason, Rule, RuleKind, SKIPPED, SKIPPED_RESTRICTION},
    problem::Problems,
};

/// The set of hosts that may administer the nodes.
pub(super) const MANAGEMENT: &str = "management";
/// The set of hosts whose packets are dropped.
pub(super) const BLACKLIST: &str = "blacklist";
/// The alias of the cluster's network.
pub(super) const LOCAL_NETWORK: &str = "local_network";

/// The aliases and sets of one file.
#[derive(Debug, Clone, Default)]
pub(super) struct Scope {
    pub(super) aliases: BTreeMap<String, Arc<Addresses>>,
    pub(super) sets: BTreeMap<String, Arc<Addresses>>,
}

impl Scope {
    /// The names of `cluster.fw`, with the three that always exist.
    pub(super) fn of_cluster(file: &File, facts: &Facts, problems: &mut Problems) -> Self {
        let mut scope = Self::with_aliases(file);
        let detected = || Arc::new(facts.local_network.clone());
        let local = Addresses::clone(scope.aliases.entry(LOCAL_NETWORK.to_owned()).or_insert_with(detected));
        scope.sets = Names { cluster: &scope, guest: None }.sets(file, problems);
        scope.sets.entry(BLACKLIST.to_owned()).or_default();
        let management = scope.sets.entry(MANAGEMENT.to_owned()).or_default();
        let all = [Addresses::clone(management), local, facts.member_addresses()];
        *management = Arc::new(all.into_iter().collect());
        scope
    }

    /// The names of a guest's file.
    pub(super) fn of_guest(file: &File, cluster: &Self, problems: &mut Problems) -> Self {
        let mut scope = Self::with_aliases(file);
        scope.sets = Names { cluster, guest: Some(&scope) }.sets(file, problems);
        scope
    }

    fn with_aliases(file: &File) -> Self {
        let aliases =
            file.aliases.iter().map(|(name, addresses)| (name.clone(), Arc::new(addresses.clone())));
        Self { aliases: aliases.collect(), sets: BTreeMap::new() }
    }
}

/// An enabled rule with its names resolved.
#[derive(Debug, Clone)]
pub(super) struct Resolved {
    pub(super) rule: Rule,
    /// File and line.
    pub(super) origin: String,
    /// `None`: any address.
    pub(super) source: Option<Arc<Addresses>>,
    pub(super) destination: Option<Arc<Addresses>>,
    /// The rules of a `GROUP` line.
    pub(super) group: Option<Arc<RuleList>>,
}

/// The valid rules of a section.
#[derive(Debug, Clone, Default)]
pub(super) struct RuleList {
    pub(super) rules: Vec<Resolved>,
    /// How many rules they expand to, for one NIC.
    pub(super) weight: usize,
    /// A rule was skipped, here or in a group that is used here.
    pub(super) is_partial: bool,
}

/// The groups of `cluster.fw`.
pub(super) type Groups = BTreeMap<String, Arc<RuleList>>;

/// Where names are looked up.
#[derive(Debug, Clone, Copy)]
pub(super) struct Names<'a> {
    pub(super) cluster: &'a Scope,
    /// The guest's own names, which hide those of the cluster.
    pub(super) guest: Option<&'a Scope>,
}

impl Names<'_> {
    /// Resolves a section. Invalid rules are reported and skipped.
    ///
    /// # Errors
    /// [`Reason::TooManyRules`].
    pub(super) fn rules(
        &self,
        (file, lines): (&File, &[Line<Rule>]),
        groups: &Groups,
        budget: &mut Budget,
        problems: &mut Problems,
    ) -> Result<RuleList, Reason> {
        let mut list = RuleList::default();
        for line in lines.iter().filter(|line| line.content.is_enabled) {
            match self.rule(file, line, groups, budget) {
                Ok(resolved) => {
                    list.weight = list.weight.saturating_add(weight(&resolved));
                    list.is_partial |= resolved.group.as_ref().is_some_and(|group| group.is_partial);
                    list.rules.push(resolved);
                }
                Err(reason @ Reason::TooManyRules(_)) => return Err(reason),
                Err(reason) => {
                    let accepts = matches!(line.content.kind, RuleKind::Plain { action: Policy::Accept, .. });
                    let effect = if accepts { SKIPPED } else { SKIPPED_RESTRICTION };
                    problems.push(file.problem(line.number, &reason).with_effect(effect));
                    list.is_partial = true;
                }
            }
        }
        Ok(list)
    }

    fn rule(
        &self,
        file: &File,
        line: &Line<Rule>,
        groups: &Groups,
        budget: &mut Budget,
    ) -> Result<Resolved, Reason> {
        let rule = &line.content;
        let group = match &rule.kind {
            RuleKind::Plain { .. } => None,
            RuleKind::Group(group) => {
                let missing = || unknown("group", &group.name, "cluster.fw as [GROUP name]");
                Some(groups.get(&group.name).cloned().ok_or_else(missing)?)
            }
        };
        let (source, destination) = (self.list(&rule.source, budget)?, self.list(&rule.destination, budget)?);
        if let (Some(source), Some(destination)) = (&source, &destination) {
            let is_common = |family| !source.of(family).is_empty() && !destination.of(family).is_empty();
            let are_there = !source.is_empty() && !destination.is_empty();
            if are_there && !Family::BOTH.into_iter().any(is_common) {
                return Err(Reason::NoFamily);
            }
        }
        let origin = format!("{}:{}", file.path, line.number);
        Ok(Resolved { rule: rule.clone(), origin, source, destination, group })
    }

    /// The union of a list; `None` for an empty list, which matches any address.
    fn list(&self, words: &[AddressWord], budget: &mut Budget) -> Result<Option<Arc<Addresses>>, Reason> {
        let mut parts = words.iter().map(|word| self.word(word)).collect::<Result<Vec<_>, _>>()?;
        if parts.len() <= 1 {
            return Ok(parts.pop());
        }
        budget.charge(parts.iter().map(|part| part.ranges()).sum::<usize>() / RANGES_PER_RULE)?;
        if budget.is_dry_run() {
            return Ok(None);
        }
        Ok(Some(Arc::new(parts.iter().map(|part| Addresses::clone(part)).collect())))
    }

    fn word(&self, word: &AddressWord) -> Result<Arc<Addresses>, Reason> {
        let found = match word {
            AddressWord::Literal(addresses) => return Ok(Arc::new(addresses.clone())),
            AddressWord::Alias(name) => {
                let detected = || self.cluster.aliases.get(&name.name).filter(|_| name.name == LOCAL_NETWORK);
                let found = self.scopes(name.is_clusters).find_map(|scope| scope.aliases.get(&name.name));
                found.or_else(detected).ok_or_else(|| unknown("alias", &name.name, "[ALIASES]"))?
            }
            AddressWord::Set(name) => {
                // A guest's own set of this name must be written as `+guest/management`.
                let is_clusters = name.is_clusters.or((name.name == MANAGEMENT).then_some(true));
                let found = self.scopes(is_clusters).find_map(|scope| scope.sets.get(&name.name));
                found.ok_or_else(|| unknown("set", &name.name, "the file as [IPSET name]"))?
            }
        };
        Ok(found.clone())
    }

    /// The nearest first.
    fn scopes(&self, is_clusters: Option<bool>) -> impl Iterator<Item = &Scope> {
        let guest = self.guest.filter(|_| is_clusters != Some(true));
        guest.into_iter().chain((is_clusters != Some(false)).then_some(self.cluster))
    }

    /// Every set of a file, used or not: its members without its exceptions.
    fn sets(&self, file: &File, problems: &mut Problems) -> BTreeMap<String, Arc<Addresses>> {
        let mut union = |lines: &[Line<AddressWord>], effect: &str| -> Addresses {
            let resolve = |line: &Line<AddressWord>| match self.word(&line.content) {
                Ok(addresses) => Some(Arc::unwrap_or_clone(addresses)),
                Err(reason) => {
                    problems.push(file.problem(line.number, &reason).with_effect(effect));
                    None
                }
            };
            lines.iter().filter_map(resolve).collect()
        };
        let sets = file.ipsets.iter().map(|(name, set)| {
            let members = union(&set.members, SKIPPED);
            (name.clone(), Arc::new(members.without(&union(&set.except, SKIPPED_RESTRICTION))))
        });
        sets.collect()
    }
}

/// How many rules a line expands to. Port lists are copied into each of them; address lists are shared.
fn weight(resolved: &Resolved) -> usize {
    let Resolved { rule, group, .. } = resolved;
    let RuleKind::Plain { services, .. } = &rule.kind else {
        return 1 + group.as_ref().map_or(0, |group| group.weight);
    };
    let ranges: usize = rule.ports.iter().chain(&rule.source_ports).map(|ports| ports.ranges()).sum();
    services.len().max(1) * (1 + ranges / RANGES_PER_RULE)
}

fn unknown(what: &'static str, name: &str, place: &'static str) -> Reason {
    Reason::Unknown { what, name: name.to_owned(), place }
}
