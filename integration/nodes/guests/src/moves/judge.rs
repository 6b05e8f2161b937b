//! What must hold of every guest after a migration, whatever went wrong meanwhile.

use serde::{Deserialize, Serialize};

use super::{
    migrate::{Answer, Told},
    plan::{Fault, Guest, Move, Side},
    seen::Seen,
};

/// Lines that a guest must print to be believed alive.
const ALIVE: u32 = 2;

/// One migration, and what was there afterwards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moved {
    /// Its place in the run, from 1.
    pub number: usize,
    /// What was wanted.
    pub plan: Move,
    /// Where the guest was.
    pub source: String,
    /// Where it was to go.
    pub target: String,
    /// What was told.
    pub told: Told,
    /// All guests while the source was lost, as the others saw them; empty if it was not.
    pub without: Vec<Seen>,
    /// All guests, when everything was mended.
    pub seen: Vec<Seen>,
    /// How long it took from the last repair until nothing was wrong any more, in milliseconds.
    pub settled_ms: u64,
}

/// What a fault may do to a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Excuse {
    /// Nothing: it runs on.
    None,
    /// It was killed, and is off.
    Off,
    /// Its node had no power: it was started anew.
    Booted,
}

impl Moved {
    fn excuse(&self, seen: &Seen) -> Excuse {
        let Some(blow) = &self.plan.blow else { return Excuse::None };
        let is_at =
            |side: Side| seen.node == if side == Side::Source { &*self.source } else { &*self.target };
        match &blow.fault {
            Fault::KillQemu(side) if seen.guest == self.plan.guest && is_at(*side) => Excuse::Off,
            Fault::KillNode(side) if is_at(*side) => Excuse::Booted,
            Fault::Lose if is_at(Side::Source) => Excuse::Booted,
            _ => Excuse::None,
        }
    }

    /// What is wrong.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let lost = self.without.iter().flat_map(|seen| {
            let wrong = if seen.node == self.source { orphan(seen) } else { whole(seen, self.excuse(seen)) };
            wrong.into_iter().map(|what| format!("without {}: {:?}: {what}", self.source, seen.guest))
        });
        let seen = self.seen.iter().flat_map(|seen| {
            let wrong = whole(seen, self.excuse(seen)).into_iter().chain(self.truth(seen));
            wrong.map(|what| format!("{:?}: {what}", seen.guest))
        });
        lost.chain(seen).collect()
    }

    /// Whether what the caller was told is so.
    fn truth(&self, seen: &Seen) -> Option<String> {
        if seen.guest != self.plan.guest {
            return None;
        }
        let (node, answer) = (&seen.node, &self.told.answer);
        let is_true = match answer {
            Answer::Moved { .. } => *node == self.target,
            Answer::Stayed(_) | Answer::Refused(_) => *node == self.source && self.plan.blow.is_some(),
            Answer::Unknown(_) => self.plan.blow.is_some(),
        };
        (!is_true).then(|| format!("it is on '{node}', and the answer was {answer:?}"))
    }
}

/// What is wrong with a guest whose node is lost: the others must have nothing of it, and it must be free to be started by them.
fn orphan(seen: &Seen) -> Vec<String> {
    let mut wrong = seen.left.clone();
    if seen.locked {
        wrong.push("it stays locked".to_owned());
    }
    wrong.extend(seen.processes.iter().map(|node| format!("it has a process on {node}")));
    wrong
}

/// What is wrong with a guest whose node is there.
fn whole(seen: &Seen, excuse: Excuse) -> Vec<String> {
    let mut wrong = seen.left.clone();
    let mut check = |holds: bool, what: String| {
        if !holds {
            wrong.push(what);
        }
    };
    let Seen { node, lease, processes, printed, .. } = seen;
    check(!node.is_empty(), "its configuration is gone".to_owned());
    check(!seen.locked, "it stays locked".to_owned());
    check(!seen.record, "the record of its migration is left".to_owned());
    check(seen.missing.is_empty(), format!("it has lost {:?}", seen.missing));
    check(seen.disk.is_none(), seen.disk.clone().unwrap_or_default());
    let is_off = processes.is_empty();
    if seen.guest == Guest::Off {
        check(is_off, format!("it is off, and has a process on {processes:?}"));
    } else if excuse != Excuse::Off || !is_off {
        check(
            *processes == [node.clone()],
            format!("it belongs to {node} and has a process on {processes:?}"),
        );
        check(seen.lines_since >= ALIVE, "it prints nothing".to_owned());
    }
    let holder = if is_off { "" } else { node };
    check(lease == holder, format!("its lease is '{lease}' instead of '{holder}'"));
    check(printed.gap.is_none(), format!("it lost count: {:?}", printed.gap));
    check(!printed.errors, "its memory or its disk was damaged".to_owned());
    check(excuse == Excuse::Booted || printed.boots == 0, "it was started anew".to_owned());
    wrong
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::moves::{guest::Printed, plan::Blow};

    fn seen(node: &str) -> Seen {
        Seen {
            guest: Guest::Shared,
            node: node.to_owned(),
            locked: false,
            record: false,
            lease: node.to_owned(),
            processes: vec![node.to_owned()],
            left: Vec::new(),
            missing: Vec::new(),
            printed: Printed { lines: 9, ..Printed::default() },
            lines_since: 5,
            disk: None,
        }
    }

    fn moved(fault: Option<Fault>, answer: Answer, seen: Seen) -> Moved {
        let (after, lasts) = (Duration::ZERO, Duration::ZERO);
        let blow = fault.map(|fault| Blow { fault, state: "precopy".to_owned(), after, lasts });
        Moved {
            number: 1,
            plan: Move { guest: Guest::Shared, second: false, secure: true, limit: 0, blow },
            source: "hp1".to_owned(),
            target: "hp2".to_owned(),
            told: Told { states: Vec::new(), answer, struck_in_flight: false },
            without: Vec::new(),
            seen: vec![seen],
            settled_ms: 0,
        }
    }

    const DONE: Answer = Answer::Moved { downtime_ms: 5 };

    #[test]
    fn a_guest_that_counts_on_the_target_and_nowhere_else_is_well() {
        assert_eq!(moved(None, DONE, seen("hp2")).problems(), [""; 0]);
    }

    #[test]
    fn everything_that_is_left_lost_or_damaged_is_a_problem() {
        let changes: [fn(&mut Seen); 12] = [
            |seen| seen.node.clear(),
            |seen| seen.locked = true,
            |seen| seen.record = true,
            |seen| seen.lease = "hp1".into(),
            |seen| seen.processes.push("hp1".into()),
            |seen| seen.processes.clear(),
            |seen| seen.left.push("port 60000 of hp2".into()),
            |seen| seen.missing.push("disk".into()),
            |seen| seen.printed.gap = Some((7, 7)),
            |seen| seen.printed.boots = 1,
            |seen| seen.lines_since = 0,
            |seen| seen.disk = Some("byte 7 differs".into()),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let mut wrong = seen("hp2");
            change(&mut wrong);
            assert!(!moved(None, DONE, wrong).problems().is_empty(), "{number}");
        }
    }

    #[test]
    fn a_guest_may_be_off_only_where_its_process_was_killed() {
        let off =
            |node: &str| Seen { processes: Vec::new(), lease: String::new(), lines_since: 0, ..seen(node) };
        let kill = |side| Some(Fault::KillQemu(side));
        let stayed = || Answer::Stayed("SOURCE_LOST".into());
        assert!(moved(kill(Side::Source), stayed(), off("hp1")).problems().is_empty());
        assert!(!moved(kill(Side::Target), stayed(), off("hp1")).problems().is_empty());
        assert!(moved(kill(Side::Target), DONE, off("hp2")).problems().is_empty());
    }

    #[test]
    fn what_was_told_must_be_true() {
        let cancelled = || Some(Fault::Cancel);
        assert!(!moved(cancelled(), DONE, seen("hp1")).problems().is_empty());
        assert!(!moved(cancelled(), Answer::Stayed(String::new()), seen("hp2")).problems().is_empty());
        assert!(!moved(None, Answer::Refused(String::new()), seen("hp1")).problems().is_empty());
    }

    #[test]
    fn a_guest_whose_node_is_lost_must_be_free_to_be_started_elsewhere() {
        let gone = Seen { processes: Vec::new(), record: true, ..seen("hp1") };
        let booted = Seen { printed: Printed { boots: 1, ..Printed::default() }, ..seen("hp1") };
        let unknown = || Answer::Unknown(String::new());
        let mut lost = moved(Some(Fault::Lose), unknown(), booted);
        lost.without = vec![gone];
        assert_eq!(lost.problems(), [""; 0]);
        lost.without[0].locked = true;
        assert_eq!(lost.problems(), ["without hp1: Shared: it stays locked"]);
    }
}
