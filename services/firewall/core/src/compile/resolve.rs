//! Resolves aliases, sets and groups. Each is resolved once, in the file that defines it, and shared by the rules that use it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::budget::{Budget, RANGES_PER_RULE};
use crate::{
    address::{Addresses, Family},
    facts::Facts,
    file::{
        AddressWord, DROPPED, File, Line, Place, Policy, Reason, Rule, RuleKind, SET_INCOMPLETE, SKIPPED,
        substitutes,
    },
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
    /// The addresses that are certainly in each set.
    pub(super) sets: BTreeMap<String, Arc<Addresses>>,
    /// The sets with an invalid line, which may have been meant to contain any address.
    pub(super) incomplete: BTreeSet<String>,
}

impl Scope {
    /// The names of `cluster.fw`, with the three that always exist.
    pub(super) fn of_cluster(file: &File, facts: &Facts, problems: &mut Problems) -> Self {
        let mut scope = Self::with_aliases(file);
        let detected = || Arc::new(facts.local_network.clone());
        let local = Addresses::clone(scope.aliases.entry(LOCAL_NETWORK.to_owned()).or_insert_with(detected));
        (scope.sets, scope.incomplete) = Names { cluster: &scope, guest: None }.sets(file, problems);
        scope.sets.entry(BLACKLIST.to_owned()).or_default();
        let management = scope.sets.entry(MANAGEMENT.to_owned()).or_default();
        let all = [Addresses::clone(management), local, facts.member_addresses()];
        *management = Arc::new(all.into_iter().collect());
        scope
    }

    /// The names of a guest's file.
    pub(super) fn of_guest(file: &File, cluster: &Self, problems: &mut Problems) -> Self {
        let mut scope = Self::with_aliases(file);
        (scope.sets, scope.incomplete) = Names { cluster, guest: Some(&scope) }.sets(file, problems);
        scope
    }

    fn with_aliases(file: &File) -> Self {
        let aliases =
            file.aliases.iter().map(|(name, addresses)| (name.clone(), Arc::new(addresses.clone())));
        Self { aliases: aliases.collect(), ..Self::default() }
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
    /// Resolves a section. An invalid rule is reported. It is skipped if it accepts traffic, and otherwise drops all that it may cover.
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
                    let is_skipped = accepts(&line.content) || reason == Reason::NoFamily;
                    let effect = if is_skipped { SKIPPED } else { DROPPED };
                    problems.push(file.problem(line.number, &reason).with_effect(effect));
                    for content in if is_skipped { Vec::new() } else { self.widened(&line.content) } {
                        let resolved =
                            self.rule(file, &Line { number: line.number, content }, groups, budget)?;
                        list.weight = list.weight.saturating_add(weight(&resolved));
                        list.rules.push(resolved);
                    }
                    list.is_partial = true;
                }
            }
        }
        Ok(list)
    }

    /// The substitutes of a restriction with an unknown name: any address in place of a list, and any rule in place of a group.
    fn widened(&self, rule: &Rule) -> Vec<Rule> {
        if let RuleKind::Group(_) = rule.kind {
            let all = substitutes(Place::Group, "DROP").into_iter();
            return all.map(|any| Rule { interface: rule.interface.clone(), ..any }).collect();
        }
        let known = |words: &[AddressWord]| {
            if words.iter().all(|word| self.word(word).is_ok()) { words.to_vec() } else { Vec::new() }
        };
        let (source, destination) = (known(&rule.source), known(&rule.destination));
        vec![Rule { source, destination, is_substitute: true, ..rule.clone() }]
    }

    /// Whether a word names a set with an invalid line.
    fn is_incomplete(&self, word: &AddressWord) -> bool {
        let AddressWord::Set(name) = word else { return false };
        let mut scopes = self.scopes(name.is_clusters.or((name.name == MANAGEMENT).then_some(true)));
        let scope = scopes.find(|scope| scope.sets.contains_key(&name.name));
        scope.is_some_and(|scope| scope.incomplete.contains(&name.name))
    }

    fn rule(
        &self,
        file: &File,
        line: &Line<Rule>,
        groups: &Groups,
        budget: &mut Budget,
    ) -> Result<Resolved, Reason> {
        let mut rule = line.content.clone();
        for words in [&mut rule.source, &mut rule.destination] {
            if !accepts(&line.content) && words.iter().any(|word| self.is_incomplete(word)) {
                words.clear();
                rule.is_substitute = true;
            }
        }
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
        Ok(Resolved { rule, origin, source, destination, group })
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

    /// Every set of a file, used or not: its members without its exceptions. Also returns the names of the incomplete ones.
    fn sets(
        &self,
        file: &File,
        problems: &mut Problems,
    ) -> (BTreeMap<String, Arc<Addresses>>, BTreeSet<String>) {
        let mut union = |lines: &[Line<AddressWord>], mut has_invalid: bool| -> (Addresses, bool) {
            let resolve = |line: &Line<AddressWord>| match self.word(&line.content) {
                Ok(addresses) => Some(Arc::unwrap_or_clone(addresses)),
                Err(reason) => {
                    problems.push(file.problem(line.number, &reason).with_effect(SET_INCOMPLETE));
                    has_invalid = true;
                    None
                }
            };
            let addresses = lines.iter().filter_map(resolve).collect();
            (addresses, has_invalid)
        };
        let (mut sets, mut incomplete) = (BTreeMap::new(), BTreeSet::new());
        for (name, set) in &file.ipsets {
            let (members, lacks_member) = union(&set.members, set.has_invalid_member);
            let (except, lacks_exception) = union(&set.except, set.has_invalid_exception);
            let certain = if lacks_exception { Addresses::default() } else { members.without(&except) };
            sets.insert(name.clone(), Arc::new(certain));
            incomplete.extend((lacks_member || lacks_exception).then(|| name.clone()));
        }
        (sets, incomplete)
    }
}

fn accepts(rule: &Rule) -> bool {
    matches!(rule.kind, RuleKind::Plain { action: Policy::Accept, .. })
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
