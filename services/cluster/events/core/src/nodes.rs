//! Failed nodes, the recovery of their HA guests, and the loss of quorum.
//!
//! A node's ledger entry is open while the node is outside the quorate cluster. The majority opens it for an absent or fenced
//! node, and a minority for its own members, so a healed partition ends with one message.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Boards, Message, Observation, Planner, Severity,
    ledger::{Entry, Level},
    planner::Due,
};

/// A shorter absence, in seconds, is reported only if HA has moved a guest.
const ABSENCE_MIN: u64 = 20;
/// The seconds that a message waits for the recovery of the guests. It leaves a third of a minute for detection and delivery.
const RECOVERY_WAIT: u64 = 40;
/// The seconds that a node may take to boot or reboot.
const BOOT_WAIT: u64 = 900;
const KEY_PREFIX: &str = "node/";

/// A node's relation to the observer's ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It is in the ring.
    Member,
    /// It has left.
    Lost,
    /// It has not been a member since the observer booted.
    Unseen,
}

/// The status of HA.
#[derive(Debug, Clone, Default)]
pub struct Ha {
    /// The nodes whose leases have expired.
    pub fenced: BTreeSet<String>,
    /// The guests that should run, by resource ID.
    pub guests: BTreeMap<String, Guest>,
}

/// An HA guest that should run.
#[derive(Debug, Clone)]
pub struct Guest {
    /// Its node.
    pub node: String,
    /// Why it is not known to run there; `None` if its start has succeeded.
    pub obstacle: Option<String>,
}

/// The progress of a failed node's guests.
#[derive(Default)]
struct Recovery {
    lines: Vec<String>,
    /// Those that belong to another node now.
    moved: usize,
    /// Those that do not run yet.
    waiting: usize,
}

fn key(node: &str) -> String {
    format!("{KEY_PREFIX}{node}")
}

fn is_fenced(seen: &Observation, node: &str) -> bool {
    seen.ha.as_ref().is_some_and(|ha| ha.fenced.contains(node))
}

fn is_out(seen: &Observation, node: &str) -> bool {
    seen.is_absent(node) || is_fenced(seen, node)
}

/// Whether an absent node may just be booting or rebooting.
fn is_expected(seen: &Observation, boards: &Boards, node: &str) -> bool {
    seen.nodes.get(node) == Some(&Presence::Unseen) || boards.get(node).is_some_and(|board| board.stopped)
}

impl Planner {
    pub(crate) fn plan_nodes(&mut self, seen: &Observation, boards: &Boards) -> Vec<Due> {
        for node in seen.nodes.keys() {
            self.state.adopt(&key(node), boards);
        }
        if !seen.quorate {
            return self.plan_quorum_loss(seen, boards).into_iter().collect();
        }
        self.quorate_entry = self.state.entry(&key(&self.node));
        let exists =
            |key: &str| key.strip_prefix(KEY_PREFIX).is_none_or(|node| seen.nodes.contains_key(node));
        self.state.ledger.retain(|key, _| exists(key));
        self.state.displaced.retain(|key, _| exists(key));
        let mut due: Vec<Due> =
            seen.nodes.keys().filter_map(|node| self.plan_failure(seen, boards, node)).collect();
        due.extend(self.plan_returns(seen));
        due
    }

    fn plan_quorum_loss(&mut self, seen: &Observation, boards: &Boards) -> Option<Due> {
        let own = self.state.entry(&key(&self.node));
        if seen.nodes.is_empty() || (own.is_open() && own != self.quorate_entry) {
            return None;
        }
        let (absent, members): (Vec<&str>, Vec<&str>) =
            seen.nodes.keys().map(String::as_str).partition(|node| seen.is_absent(node));
        let unreported: Vec<&str> =
            absent.iter().copied().filter(|node| !self.state.entry(&key(node)).is_open()).collect();
        // A node that reboots at the cost of quorum stops the others' guests, so it gets less time than one that boots.
        let delay = match unreported.first() {
            Some(_) if absent.iter().all(|node| seen.nodes[*node] == Presence::Unseen) => BOOT_WAIT,
            Some(_) if unreported.iter().all(|node| is_expected(seen, boards, node)) => BOOT_WAIT / 3,
            _ => ABSENCE_MIN,
        };
        if self.timers.age("no quorum".to_owned()) < delay {
            return None;
        }
        let body = format!(
            "Connected: {}\nMissing: {}\n\nWithout quorum, /etc/pve is read-only, no guest starts, and HA guests are suspended or \
             stopped.\nCheck the missing nodes and the cluster network. 'pvecm status' shows the votes.",
            members.join(", "),
            if absent.is_empty() { "no node".to_owned() } else { absent.join(", ") },
        );
        let message =
            Message::new("quorum", Severity::Error, format!("No quorum on {}", members.join(", ")), body);
        Some(self.due_for(&members, Level::Error, seen.time, message))
    }

    fn plan_failure(&mut self, seen: &Observation, boards: &Boards, node: &str) -> Option<Due> {
        if node == self.node {
            return None;
        }
        let (key, is_absent) = (key(node), seen.is_absent(node));
        let (entry, recovery) = (self.state.entry(&key), self.follow_guests(seen, node));
        let has_guests = !recovery.lines.is_empty();
        let was_fenced = has_guests && is_fenced(seen, node);
        let is_planned = is_absent && !was_fenced && is_expected(seen, boards, node);
        if is_planned || (!is_out(seen, node) && recovery.moved == 0) {
            // The guests have stayed, or follow the shutdown policy.
            self.state.displaced.remove(&key);
        }
        let is_news = match entry.waiting {
            Some(waiting) => recovery.moved > 0 && recovery.waiting < waiting,
            None if entry.is_open() && is_planned => false,
            None => recovery.moved > 0 || was_fenced || (is_absent && (has_guests || !entry.is_open())),
        };
        let delay = match recovery {
            _ if is_planned => BOOT_WAIT,
            Recovery { waiting: 1.., .. } => RECOVERY_WAIT,
            Recovery { moved: 1.., .. } => 0,
            _ => ABSENCE_MIN,
        };
        // The wait for a recovery begins when a planned absence turns into a fence.
        if !is_news || self.timers.age(format!("down {node} {} {is_planned}", entry.time)) < delay {
            return None;
        }
        let next = Entry {
            waiting: Some(recovery.waiting).filter(|count| *count > 0),
            ..entry.next(Level::Error, seen.time)
        };
        Some(Due { message: failure(node, is_absent, is_planned, &recovery), entries: vec![(key, next)] })
    }

    /// Remembers the guests of a node that is out, and looks up where they are now.
    fn follow_guests(&mut self, seen: &Observation, node: &str) -> Recovery {
        if is_out(seen, node) {
            // Once a failure is reported, the previous step may still show guests that the report covers.
            let previous = self.previous_ha.iter().filter(|_| !self.state.entry(&key(node)).is_open());
            let guests = seen.ha.iter().chain(previous).flat_map(|ha| &ha.guests);
            let own: Vec<String> =
                guests.filter(|(_, guest)| guest.node == node).map(|(id, _)| id.clone()).collect();
            if !own.is_empty() {
                self.state.displaced.entry(key(node)).or_default().extend(own);
            }
        }
        let mut recovery = Recovery::default();
        for id in self.state.displaced.get(&key(node)).into_iter().flatten() {
            let guest = seen.ha.as_ref().map(|ha| ha.guests.get(id));
            recovery.moved += usize::from(guest.flatten().is_some_and(|guest| guest.node != node));
            let obstacle = match guest {
                None => "the config store is not in sync",
                Some(None) => continue,
                Some(Some(Guest { obstacle: Some(obstacle), .. })) => obstacle.as_str(),
                Some(Some(guest)) if is_out(seen, &guest.node) => "its node is down",
                Some(Some(guest)) => {
                    recovery.lines.push(format!("{id} now runs on {}", guest.node));
                    continue;
                }
            };
            recovery.waiting += 1;
            recovery.lines.push(format!("{id} is not recovered: {obstacle}"));
        }
        recovery
    }

    fn plan_returns(&mut self, seen: &Observation) -> Option<Due> {
        seen.ha.as_ref()?;
        let (mut back, mut is_due) = (Vec::new(), false);
        for node in seen.nodes.keys().filter(|node| !is_out(seen, node)) {
            let entry = self.state.entry(&key(node));
            if entry.is_open() {
                let age = self.timers.age(format!("back {node} {}", entry.time));
                is_due |= age >= entry.clear_delay();
                back.extend((age >= entry.clear_delay() / 2).then_some(node.as_str()));
            }
        }
        is_due.then(|| {
            let title = match back[..] {
                [node] => format!("Node {node} is back"),
                _ => format!("Nodes {} are back", back.join(", ")),
            };
            let body = format!("{title} in the cluster, which has quorum.");
            let message =
                Message::new("fencing", Severity::Notice, title, body).with("hostname", back.iter().copied());
            self.due_for(&back, Level::Clear, seen.time, message)
        })
    }

    fn due_for(&self, nodes: &[&str], level: Level, time: u64, message: Message) -> Due {
        let entries = nodes.iter().map(|node| (key(node), self.state.entry(&key(node)).next(level, time)));
        Due { message, entries: entries.collect() }
    }
}

fn failure(node: &str, is_absent: bool, is_planned: bool, recovery: &Recovery) -> Message {
    let (state, cause) = match (is_absent, is_planned) {
        (true, true) => ("is down", "has not returned after a shutdown or reboot."),
        (true, false) => ("is down", "has left the cluster without a shutdown. Check its power and network."),
        (false, _) => ("was fenced", "did not renew its HA lease. Check the log of its had."),
    };
    let outcome = match (&recovery.lines[..], recovery.waiting) {
        ([], _) => String::new(),
        ([line], 0) => format!("; {line}"),
        (lines, 0) => format!("; its {} HA guests run again", lines.len()),
        (lines, waiting) => format!("; {waiting} of {} HA guests not recovered", lines.len()),
    };
    let guests: String = recovery.lines.iter().flat_map(|line| ["\n", line.as_str()]).collect();
    let mut body = format!("Node {node} {cause}\n{guests}").trim_end().to_owned();
    if is_absent {
        body += "\n\nGuests without HA stay on the node; 'pvecm guests' lists them.";
    }
    Message::new("fencing", Severity::Error, format!("Node {node} {state}{outcome}"), body)
        .with("hostname", [node])
}
