//! Decides which rules apply.
//!
//! The rules of the node, and those of each guest, come from a pair of texts: `cluster.fw` and its own file. If the newest pair has an
//! error, the last valid pair stays in force, provided that it filters. Otherwise the newest pair applies with substitutes for its
//! invalid restrictions, so an error never leaves anything unfiltered. A pair that cost the node its quorum is rolled back, see [`crate::guard`]. The pairs
//! in force survive a restart: [`Memory`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

pub use quorate_formats::firewall::CLUSTER_FILE;
use serde::{Deserialize, Serialize};

use crate::{
    Addresses, Facts, Problem, Ruleset,
    compile::{
        self, Cluster, Outcome,
        budget::{GUARANTEED, Pool},
    },
    facts::Guest,
    file::{File, Kind},
    guard::{Advice, Guard},
    problem,
    ruleset::{Host, Kernel, Nic},
};

/// Guests that one message names.
const NAMED_MAX: usize = 20;

/// The files as the tree has them; one that is not there is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Texts {
    /// `firewall/cluster.fw`.
    pub cluster: Arc<str>,
    /// `nodes/NODE/host.fw`.
    pub host: Arc<str>,
    /// `firewall/VMID.fw`, by number.
    pub guests: BTreeMap<u32, Arc<str>>,
}

/// `cluster.fw` and another file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Pair {
    cluster: Arc<str>,
    own: Arc<str>,
}

/// What must be found again after a restart. Texts that are the same are kept once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    texts: Vec<String>,
    host: Option<[usize; 2]>,
    guests: BTreeMap<u32, [usize; 2]>,
    taken_back: Option<[usize; 2]>,
}

/// What follows from the files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Compiled {
    /// What is to be in force.
    pub rules: Ruleset,
    /// What is wrong, by file and line.
    pub problems: Vec<Problem>,
    /// The network in which the cluster is: detected, or as `cluster.fw` has it.
    pub local_network: Addresses,
    /// Guests whose traffic is dropped because their rules cannot be installed. They must not start.
    pub blocked: BTreeSet<u32>,
    /// Rules for the node in case nft rejects those in `rules`: the policies, and what the cluster needs.
    pub fallback: Option<Host>,
}

/// Decides which rules are in force.
#[derive(Debug, Default)]
pub struct Keeper {
    node: String,
    host: Option<Pair>,
    /// What the node had before the rules that are on trial.
    before: Option<Pair>,
    guests: BTreeMap<u32, Pair>,
    taken_back: Option<Pair>,
    rules: Option<Host>,
    guard: Guard,
}

/// Values by text. Thousands of guests share one `cluster.fw`, so an allocation is compared by content only once.
struct ByText<T> {
    /// Holds the text, so that its address is not reused.
    by_address: BTreeMap<*const u8, (Arc<str>, T)>,
    by_content: BTreeMap<Arc<str>, T>,
}

impl<T: Clone> ByText<T> {
    const fn new() -> Self {
        Self { by_address: BTreeMap::new(), by_content: BTreeMap::new() }
    }

    fn get(&mut self, text: &Arc<str>, make: impl FnOnce() -> T) -> T {
        let find = || (text.clone(), self.by_content.entry(text.clone()).or_insert_with(make).clone());
        self.by_address.entry(Arc::as_ptr(text).cast()).or_insert_with(find).1.clone()
    }
}

/// One run of [`Keeper::compile`].
struct Run<'a> {
    facts: &'a Facts,
    clusters: ByText<Arc<Cluster>>,
    pool: Pool,
    problems: Vec<Problem>,
    /// The node and the guests that keep their last valid rules.
    kept: Vec<String>,
    /// Whether anything is filtered by the newest `cluster.fw`.
    is_newest_used: bool,
}

impl Run<'_> {
    fn cluster(&mut self, text: &Arc<str>) -> Arc<Cluster> {
        let facts = self.facts;
        self.clusters
            .get(text, || Arc::new(Cluster::new(&File::parse(Kind::Cluster, CLUSTER_FILE, text), facts)))
    }

    fn host(&mut self, node: &str, pair: &Pair) -> Outcome<Option<Host>> {
        let own = File::parse(Kind::Host, &format!("nodes/{node}/host.fw"), &pair.own);
        compile::host(&self.cluster(&pair.cluster), &own, self.facts)
    }

    fn guest(&mut self, guest: &Guest, pair: &Pair) -> Outcome<Vec<Nic>> {
        let own = File::parse(Kind::Guest, &format!("firewall/{}.fw", guest.vmid), &pair.own);
        compile::guest(&self.cluster(&pair.cluster), &own, guest, &mut self.pool)
    }

    fn demand(&mut self, pair: &Pair, nics: usize) -> usize {
        compile::demand(&self.cluster(&pair.cluster), &File::parse(Kind::Guest, "", &pair.own), nics)
    }

    /// Reports the problems of a file. Their effects are shown only if the file applies.
    fn report(&mut self, problems: Vec<Problem>, applies: bool) {
        let show = |problem: Problem| if applies { problem } else { problem.with_effect("") };
        self.problems.extend(problems.into_iter().map(show));
    }

    /// All problems in order, followed by who keeps earlier rules.
    fn finish(mut self) -> Vec<Problem> {
        problem::tidy(&mut self.problems);
        if !self.kept.is_empty() {
            let more = self.kept.len().saturating_sub(NAMED_MAX);
            self.kept.truncate(NAMED_MAX);
            self.kept.extend((more > 0).then(|| format!("and {more} more")));
            let names = self.kept.join(", ");
            let text =
                format!("until the errors are corrected, the last valid rules stay active for {names}");
            self.problems.push(Problem::warning("", 0, text));
        }
        self.problems
    }
}

impl Keeper {
    /// For a node with this name; with what an earlier one remembered.
    #[must_use]
    pub fn new(node: &str, memory: &Memory) -> Self {
        let texts: Vec<Arc<str>> = memory.texts.iter().map(|text| text.as_str().into()).collect();
        let pair = |[cluster, own]: [usize; 2]| {
            Some(Pair { cluster: texts.get(cluster)?.clone(), own: texts.get(own)?.clone() })
        };
        Self {
            node: node.to_owned(),
            host: memory.host.and_then(pair),
            guests: memory.guests.iter().filter_map(|(vmid, both)| Some((*vmid, pair(*both)?))).collect(),
            taken_back: memory.taken_back.and_then(pair),
            ..Self::default()
        }
    }

    /// What must be found again.
    #[must_use]
    pub fn memory(&self) -> Memory {
        let (mut texts, mut numbers) = (Vec::new(), ByText::new());
        let mut number = |text: &Arc<str>| {
            numbers.get(text, || {
                texts.push(text.to_string());
                texts.len() - 1
            })
        };
        let mut pair = |pair: &Pair| [number(&pair.cluster), number(&pair.own)];
        let host = self.host.as_ref().map(&mut pair);
        let guests = self.guests.iter().map(|(vmid, both)| (*vmid, pair(both))).collect();
        let taken_back = self.taken_back.as_ref().map(pair);
        Memory { texts, host, guests, taken_back }
    }

    /// The rules that follow from the files, and what is wrong with them.
    pub fn compile(&mut self, texts: &Texts, facts: &Facts, now: Instant) -> Compiled {
        let mut run = Run {
            facts,
            clusters: ByText::new(),
            pool: Pool::default(),
            problems: Vec::new(),
            kept: Vec::new(),
            is_newest_used: false,
        };
        let host = self.compile_host(texts, now, &mut run);
        let (mut nics, mut blocked) = (Vec::new(), BTreeSet::new());
        let guests: BTreeMap<u32, &Guest> = facts.guests.iter().map(|guest| (guest.vmid, guest)).collect();
        self.guests.retain(|vmid, _| guests.contains_key(vmid) && texts.guests.contains_key(vmid));
        let pair = |own: &Arc<str>| Pair { cluster: texts.cluster.clone(), own: own.clone() };
        let mut order: Vec<_> = texts.guests.iter().map(|(vmid, own)| (vmid, pair(own))).collect();
        order.sort_by_cached_key(|(vmid, newest)| {
            let Some(guest) = guests.get(*vmid) else { return usize::MAX };
            // After an error, the last valid pair draws on the pool too.
            let is_same = |last: &Pair| Arc::ptr_eq(&last.cluster, &newest.cluster) && last.own == newest.own;
            let pairs = self.guests.get(*vmid).filter(|last| !is_same(last)).into_iter().chain([newest]);
            pairs.map(|pair| run.demand(pair, guest.nics.len())).fold(GUARANTEED, usize::max)
        });
        for (vmid, newest) in order {
            let Some(guest) = guests.get(vmid) else {
                // The errors are worth knowing before a NIC gets `firewall=1`.
                let problems = run.guest(&Guest { vmid: *vmid, nics: [].into() }, &newest).problems;
                let warning = |problem| Problem { is_warning: true, ..problem };
                run.report(problems.into_iter().map(warning).collect(), false);
                continue;
            };
            let outcome = self.compile_guest(guest, newest, &mut run);
            blocked.extend((outcome.is_blocked && !outcome.rules.is_empty()).then_some(*vmid));
            nics.extend(outcome.rules);
        }
        nics.sort_by_key(|nic| nic.vmid);
        let newest = run.cluster(&texts.cluster);
        run.report(newest.problems.list(), run.is_newest_used);
        let in_force = self.host.as_ref().map_or(newest, |pair| run.cluster(&pair.cluster));
        Compiled {
            fallback: host.as_ref().and_then(|_| compile::policies_only(&in_force, facts)),
            rules: Ruleset { host, nics, log_limit: in_force.options.log_limit.clone() },
            problems: run.finish(),
            local_network: Addresses::clone(&in_force.local_network()),
            blocked,
        }
    }

    fn compile_host(&mut self, texts: &Texts, now: Instant, run: &mut Run<'_>) -> Option<Host> {
        let newest = Pair { cluster: texts.cluster.clone(), own: texts.host.clone() };
        let outcome = run.host(&self.node, &newest);
        let mut last = || self.host.as_ref().map(|last| run.host(&self.node, last));
        let kept = if self.taken_back.as_ref() == Some(&newest) {
            let rules = last().and_then(|last| last.rules);
            run.problems.push(taken_back());
            Some(rules)
        } else {
            self.taken_back = None;
            let last = if outcome.is_valid { None } else { last() };
            let rules = last.filter(|last| last.is_valid).and_then(|last| last.rules);
            run.kept.extend(rules.as_ref().map(|_| "this node".to_owned()));
            rules.map(Some)
        };
        run.report(outcome.problems, kept.is_none());
        if let Some(rules) = kept {
            self.rules.clone_from(&rules);
            return rules;
        }
        run.is_newest_used = true;
        if let Some(rules) = &outcome.rules {
            let warnings = compile::warnings(&run.cluster(&newest.cluster), rules, run.facts);
            run.problems.extend(warnings);
        }
        if self.host.as_ref() != Some(&newest) {
            let last = self.host.replace(newest);
            if mark(outcome.rules.as_ref()) != mark(self.rules.as_ref()) {
                // Of several changes in a row any may be the guilty one.
                if !self.guard.is_on_trial(now) {
                    self.before = last;
                }
                self.guard.changed(now);
            }
        }
        self.rules.clone_from(&outcome.rules);
        outcome.rules
    }

    fn compile_guest(&mut self, guest: &Guest, newest: Pair, run: &mut Run<'_>) -> Outcome<Vec<Nic>> {
        let mut outcome = run.guest(guest, &newest);
        let last = self.guests.get(&guest.vmid).filter(|_| !outcome.is_valid);
        let last = last.map(|last| run.guest(guest, last));
        let last = last.filter(|last| last.is_valid && !last.rules.is_empty());
        run.report(std::mem::take(&mut outcome.problems), last.is_none());
        if let Some(last) = last {
            run.kept.push(format!("guest {}", guest.vmid));
            return last;
        }
        run.is_newest_used = true;
        if outcome.is_valid {
            self.guests.insert(guest.vmid, newest);
        }
        outcome
    }

    /// The node has quorum or not.
    pub fn quorate(&mut self, is_quorate: bool, now: Instant) {
        self.guard.quorate(is_quorate, now);
    }

    /// When [`Keeper::tick`] has something to do.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.guard.deadline()
    }

    /// Whether the rules must be made again, as time has passed.
    pub fn tick(&mut self, now: Instant) -> Option<Advice> {
        let advice = self.guard.tick(now)?;
        match advice {
            Advice::RollBack => self.taken_back = std::mem::replace(&mut self.host, self.before.take()),
            Advice::Reapply => self.taken_back = None,
        }
        Some(advice)
    }

    /// Gives rules that were taken back another chance: an operator asks for it.
    pub fn clear_rollback(&mut self) {
        self.taken_back = None;
    }
}

/// A digest of the node's rules. Comparing the rules themselves would compare a set once for each rule that uses it.
fn mark(host: Option<&Host>) -> String {
    Ruleset { host: host.cloned(), ..Ruleset::default() }.to_nft(Kernel::USUAL).mark
}

fn taken_back() -> Problem {
    let text = "the rules of this node were rolled back: it lost quorum after they were applied and regained it without \
                them. Fix cluster.fw or host.fw, or run 'pve-firewall restart' if the cause was something else";
    Problem::error("", 0, text)
}

#[cfg(test)]
mod tests;
