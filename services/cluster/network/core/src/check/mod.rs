//! The checks before a trial: `consistency` within one configuration, and the `impact` of a change on the running host.

mod consistency;
mod impact;

use std::{collections::BTreeSet, fmt};

use crate::{
    config::{Config, PATH, PENDING_PATH},
    definition::{Definition, Definitions, Kind, started, vlan_of},
    host::{Host, Needs},
    syntax::{Entry, File},
};

/// The result of a failed check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Problem {
    /// The active file if the line would be removed, otherwise the pending or a sourced file.
    pub file: String,
    /// The line, from 1.
    pub line: u32,
    /// The interface; may be empty.
    pub interface: String,
    /// The cause and the remedy.
    pub message: String,
    /// Whether the trial may start nevertheless.
    pub warning: bool,
    /// The running guests whose network the change can interrupt.
    pub interrupted_guests: Vec<u32>,
}

impl Problem {
    pub(crate) fn in_file(file: &File, line: u32, message: String) -> Self {
        Self { file: file.path.clone(), line, message, ..Self::default() }
    }

    fn error(at: Entry<'_>, message: impl fmt::Display) -> Self {
        let name = at.stanza.name();
        Self {
            interface: name.to_owned(),
            ..Self::in_file(at.stanza.file, at.line.number, format!("{name}: {message}"))
        }
    }

    fn warning(at: Entry<'_>, message: impl fmt::Display) -> Self {
        Self { warning: true, ..Self::error(at, message) }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.file, self.line, self.message)
    }
}

/// The interfaces of a configuration, and their relations.
struct Topology<'a> {
    all: Definitions<'a>,
    started: BTreeSet<&'a str>,
}

impl<'a> Topology<'a> {
    fn of(config: &'a Config) -> Self {
        let all = config.definitions();
        Self { started: started(&all), all }
    }

    fn running(&self) -> impl Iterator<Item = &Definition<'a>> {
        self.all.values().filter(|it| self.started.contains(it.name))
    }

    fn get(&self, name: &str) -> Option<&Definition<'a>> {
        self.all.get(name).filter(|_| self.started.contains(name))
    }

    fn master(&self, port: &str) -> Option<&Definition<'a>> {
        self.running().find(|it| it.ports().contains(&port))
    }

    /// The MTU that ifupdown2 sets. Only a VLAN inherits one, and VLANs nest once.
    fn mtu(&self, name: &'a str) -> u32 {
        let chain = std::iter::successors(Some(name), |name| Some(vlan_of(&self.all, name)?.0));
        chain.take(3).find_map(|name| self.all.get(name)?.value("mtu")?.parse().ok()).unwrap_or(1500)
    }

    fn bridge(&self, name: &str) -> Option<&Definition<'a>> {
        self.get(name).filter(|it| it.kind() == Kind::Bridge)
    }
}

/// The problems of replacing `active` with `pending`, errors first. A fault that both have is only a warning, so that it does not
/// block other changes.
#[must_use]
pub fn check(active: &Config, pending: &Config, host: &Host, needs: &Needs) -> Vec<Problem> {
    let mut pending = pending.clone();
    pending.main.path = if pending.text() == active.text() { PATH } else { PENDING_PATH }.to_owned();
    if let Some(problem) = pending.obstacle() {
        return vec![problem];
    }
    let (before, after) = (Topology::of(active), Topology::of(&pending));
    let known: BTreeSet<_> =
        consistency::problems(active, &before, host, needs).into_iter().map(|it| it.message).collect();
    let mut problems = consistency::problems(&pending, &after, host, needs);
    problems.iter_mut().for_each(|problem| problem.warning |= known.contains(&problem.message));
    problems.extend(consistency::unsupported(&pending));
    problems.extend(impact::problems(&before, &after, host, needs));
    let mut seen = BTreeSet::new();
    problems.retain(|problem| seen.insert(problem.to_string()));
    problems.sort_by_key(|problem| (problem.warning, problem.line));
    problems
}
