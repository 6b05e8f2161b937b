//! What a node observes, and the checks before a node is taken out.

use std::collections::BTreeMap;

use crate::Reboot;

/// The [`Member::report`] of a node that is not in the ring.
pub const OFFLINE: &str = "is offline";

/// What a node observes after it has read the record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Facts {
    /// All nodes in corosync.conf, by name.
    pub members: BTreeMap<String, Member>,
    /// Votes required for quorum.
    pub quorum: u32,
    /// Only read by the node whose turn it is.
    pub local: Local,
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its votes.
    pub votes: u32,
    /// Its view of itself, or why there is none, such as "is offline". A node whose turn it is not reads only the report of
    /// the node whose turn it is.
    pub report: Result<Report, String>,
}

/// A node's view of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Why it is not healthy, quorate and in sync.
    pub problems: Vec<String>,
    /// Whether it has an update command.
    pub has_command: bool,
    /// Its own setting.
    pub reboot: Reboot,
    /// Whether it has a reboot command.
    pub can_reboot: bool,
    /// Whether an update or reboot command is running on it.
    pub is_busy: bool,
    /// Votes that the quorum device grants it.
    pub device_votes: u32,
}

/// What only the node itself observes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Local {
    /// Changes with every boot, and not when a daemon restarts.
    pub boot: String,
    /// Whether the system asks for a reboot.
    pub reboot_required: bool,
    /// Its maintenance mode.
    pub maintenance: Maintenance,
    /// Why its guests cannot be moved away. Only read in the step `Check`.
    pub drain_obstacles: Vec<String>,
    /// The running guests with a copy of their disks on it whose replica is about to become current, as `guest 100 on node 'a'`.
    /// Only read in the steps `Check` and `Wait`, and before a command is launched.
    pub resyncing: Vec<String>,
    /// Those of them that run on it, and so have their only current copy there.
    pub only_copies: Vec<String>,
    /// Its copy of the update's package, until that is complete.
    pub transfer: Option<Transfer>,
    /// The job with the ID [`Record::job`](crate::Record::job).
    pub job: Job,
    /// That job's output from [`Record::output_offset`](crate::Record::output_offset) on. Read it after `job`.
    pub output: Output,
}

/// An incomplete copy of a package.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Transfer {
    /// The bytes so far.
    pub received: u64,
    /// Why the last attempt has failed, if it has.
    pub failure: Option<String>,
}

/// The maintenance mode of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Maintenance {
    /// Not in maintenance, and no guest is still to come back.
    #[default]
    Off,
    /// In maintenance, with this many guests still to leave.
    Draining(usize),
    /// In maintenance, but a guest cannot leave.
    DrainFailed(String),
    /// In maintenance and empty.
    Drained,
    /// No longer in maintenance, with this many guests still to come back.
    Returning(usize),
    /// No longer in maintenance, but a guest cannot come back.
    ReturnFailed(String),
    /// The mode cannot be queried, for this reason.
    Unknown(String),
}

/// One run of an update or reboot command. The node records its start durably, and starts an ID at most once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Job {
    /// It has not started.
    #[default]
    NotStarted,
    /// It runs, independently of the daemons.
    Running,
    /// It exited with 0.
    Succeeded,
    /// It failed, as in "exited with status 1".
    Failed(String),
    /// It started and no longer runs, but left no result.
    Interrupted,
}

/// New output of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Output {
    /// The lines.
    pub lines: Vec<String>,
    /// The offset after them.
    pub offset: u64,
}

impl Facts {
    /// Why no node may be taken out: every member must be online, healthy and in sync.
    #[must_use]
    pub fn health_obstacles(&self) -> Vec<String> {
        self.members.keys().flat_map(|name| self.problems_of(name)).collect()
    }

    /// Why one node is not online, healthy and in sync.
    pub(crate) fn problems_of(&self, name: &str) -> Vec<String> {
        match self.report(name) {
            Err(why) => vec![format!("node '{name}' {why}")],
            Ok(report) => {
                let busy = report.is_busy.then_some("an update or reboot command is still running");
                let problems = report.problems.iter().map(String::as_str).chain(busy);
                problems.map(|problem| format!("node '{name}': {problem}")).collect()
            }
        }
    }

    /// Why this node in particular cannot be updated: its settings, and the votes without it.
    #[must_use]
    pub fn node_obstacles(&self, name: &str, reboot: Option<Reboot>) -> Vec<String> {
        let mut obstacles = Vec::new();
        if let Ok(report) = self.report(name) {
            if !report.has_command {
                obstacles.push(format!(
                    "node '{name}' has no update command; set 'update_command' in its node.toml"
                ));
            }
            if !report.can_reboot && reboot.unwrap_or(report.reboot) == Reboot::Always {
                obstacles.push(format!(
                    "node '{name}' has no reboot command; set 'reboot_command' in its node.toml"
                ));
            }
        }
        obstacles.extend(self.quorum_obstacle(name));
        obstacles
    }

    /// The quorum device counts only if it grants its votes to every remaining node.
    pub(crate) fn quorum_obstacle(&self, name: &str) -> Option<String> {
        let others = self.members.iter().filter(|(other, _)| *other != name);
        let online =
            others.filter_map(|(_, member)| Some((member.votes, member.report.as_ref().ok()?.device_votes)));
        let device = online.clone().map(|(_, device)| device).min().unwrap_or(0);
        let left = online.map(|(votes, _)| u64::from(votes)).sum::<u64>() + u64::from(device);
        let needed = self.quorum.max(1);
        (left < u64::from(needed)).then(|| {
            format!(
                "without node '{name}' the cluster would lose quorum, with {left} of {needed} required votes; \
                 it needs another online node or a QDevice"
            )
        })
    }

    pub(crate) fn report(&self, name: &str) -> Result<&Report, &str> {
        self.members.get(name).ok_or("is not a member")?.report.as_ref().map_err(String::as_str)
    }
}
