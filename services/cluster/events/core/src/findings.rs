//! Findings that appear, get worse or clear. Those of one type that change together share a message.

use std::{collections::BTreeMap, fmt};

use quorate_types::Reason;

use crate::{
    Boards, Message, Observation, Planner, Severity,
    ledger::{Level, Subject},
    message::digest,
    planner::{Due, WARM_UP},
};

/// The seconds for which a finding must persist. They exceed the difference between two nodes' lists.
const SETTLE: u64 = 30;
/// The least seconds between two reports of new findings.
const GAP: u64 = 60;
/// The most findings that are open at once; warnings leave a sixth of it to errors. Further ones wait for a free place.
const OPEN_MAX: usize = 300;

/// The relevance of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FindingState {
    /// A warning.
    Warning,
    /// An error.
    Error,
    /// Neither it nor its end is reported.
    Muted,
    /// Its check cannot run, so it has not cleared.
    Unverified,
}

/// A finding of the health model. `id`, `node` and `object` identify it.
#[derive(Debug, Clone)]
pub struct Finding {
    /// The reason code.
    pub id: String,
    /// Empty for the whole cluster.
    pub node: String,
    /// Empty for the node or cluster itself.
    pub object: String,
    /// Its relevance.
    pub state: FindingState,
    /// The description and the remedy.
    pub text: String,
    /// The absence of any node can cause it, and the message about that node covers it.
    pub follows_absence: bool,
}

impl Finding {
    fn key(&self) -> String {
        digest(&format!("{}\n{}\n{}", self.id, self.node, self.object))
    }

    fn subject(&self) -> Subject {
        Subject { id: self.id.clone(), node: self.node.clone(), object: self.object.clone() }
    }

    fn level(&self) -> Level {
        match self.state {
            // Matchers from Proxmox VE expect an error for each failed replication job.
            FindingState::Warning if Reason::ReplicationJobFailed.is(&self.id) => Level::Error,
            FindingState::Warning => Level::Warning,
            FindingState::Error => Level::Error,
            FindingState::Muted | FindingState::Unverified => Level::Clear,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [("", &self.id), (" for ", &self.object), (" on ", &self.node)];
        parts
            .iter()
            .filter(|(_, part)| !part.is_empty())
            .try_for_each(|(word, part)| write!(f, "{word}{part}"))
    }
}

/// A finding whose level differs from the reported one.
struct Change {
    key: String,
    subject: Subject,
    level: Level,
    text: String,
    /// It has lasted for its whole delay. After half of it, a change joins the message of another.
    is_due: bool,
}

impl Planner {
    pub(crate) fn plan_findings(&mut self, seen: &Observation, boards: &Boards) -> Vec<Due> {
        let Some(findings) = &seen.findings else { return Vec::new() };
        let present: BTreeMap<String, &Finding> = findings.iter().map(|it| (it.key(), it)).collect();
        let known: Vec<String> = present.keys().chain(self.state.subjects.keys()).cloned().collect();
        for key in known {
            let entry = self.state.adopt(&key, boards);
            if entry.is_open() && present.get(&key).is_some_and(|it| it.state == FindingState::Muted) {
                self.state.record(&key, entry.next(Level::Clear, seen.time));
            }
        }
        self.remember_subjects(seen);
        let changes = [self.appeared(seen, &present), self.cleared(seen, &present)];
        let due = changes.into_iter().filter(|changes| changes.iter().any(|change| change.is_due));
        let by_type = due.flat_map(|changes| {
            let (jobs, others): (Vec<_>, Vec<_>) =
                changes.into_iter().partition(|change| Reason::ReplicationJobFailed.is(&change.subject.id));
            [("replication", jobs), ("health", others)]
        });
        by_type.filter_map(|(kind, changes)| self.report(kind, &changes, seen.time)).collect()
    }

    pub(crate) fn remember_subjects(&mut self, seen: &Observation) {
        for finding in seen.findings.iter().flatten() {
            if self.state.entry(&finding.key()).is_open() {
                self.state.subjects.entry(finding.key()).or_insert_with(|| finding.subject());
            }
        }
    }

    /// Each partition reports the findings of its members, and the quorate one also those of the cluster.
    fn is_responsible(&self, seen: &Observation, node: &str) -> bool {
        seen.uptime >= WARM_UP
            && !self.last_absent.contains_key(node)
            && (seen.quorate || node == self.node || seen.nodes.contains_key(node))
    }

    /// Whether an object is a guest that the messages about its failed node cover.
    fn is_displaced(&self, object: &str) -> bool {
        let mut guests = self.state.displaced.values().flatten().filter_map(|id| id.split_once(':'));
        object.strip_prefix("guest:").is_some_and(|wanted| guests.any(|(_, vmid)| vmid == wanted))
    }

    fn appeared(&mut self, seen: &Observation, present: &BTreeMap<String, &Finding>) -> Vec<Change> {
        let is_quiet =
            self.state.subjects.keys().all(|key| self.state.entry(key).time.abs_diff(seen.time) >= GAP);
        let is_whole = seen.quorate && self.last_absent.is_empty();
        let mut changes = Vec::new();
        for (key, finding) in present {
            let (entry, level) = (self.state.entry(key), finding.level());
            let limit = if level == Level::Error { OPEN_MAX } else { OPEN_MAX / 6 * 5 };
            if level <= entry.level
                || !self.is_responsible(seen, &finding.node)
                || (finding.follows_absence && !is_whole)
                || self.is_displaced(&finding.object)
                || (!entry.is_open() && self.state.subjects.len() + changes.len() >= limit)
            {
                continue;
            }
            let age = self.timers.age_across_gaps(format!("present {key} {}", entry.time));
            if age >= SETTLE / 2 {
                // Another node goes first, because the fault may keep this one from delivering.
                let delay =
                    if finding.node == self.node && seen.nodes.len() > 1 { 2 * SETTLE } else { SETTLE };
                let (subject, is_due) = (finding.subject(), is_quiet && age >= delay);
                let word = if level == Level::Error { "error" } else { "warning" };
                let text = format!("{word}: {subject}\n{}", finding.text);
                changes.push(Change { key: key.clone(), subject, level, text, is_due });
            }
        }
        changes.sort_by_key(|change| (change.level != Level::Error, change.text.clone()));
        changes
    }

    fn cleared(&mut self, seen: &Observation, present: &BTreeMap<String, &Finding>) -> Vec<Change> {
        let mut changes = Vec::new();
        for (key, subject) in &self.state.subjects {
            if present.contains_key(key) || !self.is_responsible(seen, &subject.node) {
                continue;
            }
            let entry = self.state.entry(key);
            let age = self.timers.age(format!("gone {key} {}", entry.time));
            if age >= entry.clear_delay() / 2 {
                let (text, is_due) = (format!("{subject} has cleared."), age >= entry.clear_delay());
                changes.push(Change {
                    key: key.clone(),
                    subject: subject.clone(),
                    level: Level::Clear,
                    text,
                    is_due,
                });
            }
        }
        changes
    }

    /// The message of the type `kind` for changes of which the first is the most severe.
    fn report(&self, kind: &str, changes: &[Change], time: u64) -> Option<Due> {
        let first = changes.first()?;
        let (severity, word) = match first.level {
            Level::Clear => (Severity::Notice, "Cleared"),
            Level::Warning => (Severity::Warning, "Warning"),
            Level::Error => (Severity::Error, "Error"),
        };
        let title = match changes.len() - 1 {
            0 => format!("{word}: {}", first.subject),
            more => format!("{word}: {}, and {more} more", first.subject),
        };
        let body: String = changes.iter().flat_map(|change| [change.text.as_str(), "\n\n"]).collect();
        let mut message = Message::new(kind, severity, title, body + "'pvecm doctor' lists all findings.")
            .with(
                "hostname",
                changes.iter().map(|change| match change.subject.node.as_str() {
                    "" => self.node.as_str(),
                    node => node,
                }),
            );
        if kind == "replication" {
            message = message
                .with("job-id", changes.iter().filter_map(|it| it.subject.object.strip_prefix("job:")));
        }
        let entries =
            changes.iter().map(|it| (it.key.clone(), self.state.entry(&it.key).next(it.level, time)));
        Some(Due { message, entries: entries.collect() })
    }
}
