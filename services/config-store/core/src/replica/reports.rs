//! Durability reports: sent at once as hints, and repeated as ordered messages if a hint may have been lost.
//!
//! A report names an epoch and a position, and is valid whenever it arrives, so it need not wait for the token. An ordered report
//! takes the token from the writer and wakes every node. A replica therefore sends one only in these cases:
//!
//! - A position that it has stored stays uncommitted.
//! - Another member has reported a position in order, and so may lack the hints for it.
//! - [`ORDERED_REPORT_DELAY_MAX`] has passed.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{
    checksum::Checksum,
    epoch::Epoch,
    io::Output,
    message::{Message, Signed},
    quorum::QuorumView,
};

/// The delay of an ordered report that a member waits for, and thus of a write whose hints are lost.
pub const ORDERED_REPORT_DELAY: Duration = Duration::from_millis(25);
/// The delay of any other ordered report. A member with a hung disk reports nothing, so its loss of a hint goes unnoticed.
pub const ORDERED_REPORT_DELAY_MAX: Duration = Duration::from_secs(1);

/// A position, with the tree's version and checksum there.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mark {
    pub(super) epoch: Epoch,
    pub(super) position: u64,
    pub(super) version: u64,
    pub(super) checksum: Checksum,
}

impl From<Mark> for Message {
    fn from(Mark { epoch, position, version, checksum }: Mark) -> Self {
        Self::Durable { epoch, position, version, checksum }
    }
}

/// The reports of one epoch.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// This replica's latest report.
    latest: Option<Mark>,
    /// The time of that report; set at the end of the input that caused it.
    latest_at: Option<Instant>,
    /// The highest position that this replica has sent in order.
    sent: Option<u64>,
    /// The deadline from [`ORDERED_REPORT_DELAY`], while a member waits.
    awaited_due: Option<Instant>,
    /// The deadline from [`ORDERED_REPORT_DELAY_MAX`], unless the latest report is redundant.
    fallback_due: Option<Instant>,
    /// The highest position of each member's ordered reports, which all members have received.
    ordered: BTreeMap<NodeId, u64>,
    /// Reports are sent in order at once, until one includes this position.
    in_order: Option<u64>,
    /// The first hint of each member that overtook its operation.
    early: BTreeMap<NodeId, Mark>,
}

impl Replica {
    /// The votes of the group's ring.
    fn current_view(&self) -> Option<&QuorumView> {
        self.votes.counted().filter(|view| Some(view.ring) == self.settled_ring())
    }

    /// Forces an immediate ordered report of the current operation, a change of corosync.conf. It may remove a member, which must
    /// receive the reports before it is cut off.
    pub(super) fn report_next_in_order(&mut self) {
        if let Phase::Active(active) = &mut self.phase {
            active.reports.in_order = Some(active.ledger.position() + 1);
        }
    }

    /// Records that the local disk has everything up to `mark`, and reports it if it belongs to the current epoch.
    ///
    /// No hint is sent if the other members' reports already commit the position.
    pub(super) fn durable(&mut self, mark: Mark) {
        let me = self.settings.node;
        match &self.phase {
            Phase::Active(active)
                if self.epoch() == mark.epoch && active.ledger.is_unstored(mark.position) =>
            {
                let is_last = |view| active.ledger.is_committed_without(me, mark.position, view);
                let is_last = self.current_view().is_some_and(is_last);
                let active = self.active();
                active.ledger.report_own(me, mark.position, mark.version);
                (active.reports.latest, active.reports.latest_at) = (Some(mark), None);
                if let Some(position) = active.reports.in_order {
                    active.reports.in_order = (position > mark.position).then_some(position);
                    return self.send_ordered_report(mark);
                }
                if !is_last {
                    self.outputs.push_back(Output::Hint(self.outbox.hint(mark.into())));
                }
            }
            _ => {
                if let (Phase::Local(ledger), Epoch::LOCAL) = (&mut self.phase, mark.epoch) {
                    ledger.commit_to(mark.position);
                }
            }
        }
    }

    /// Sends the ordered reports that are due. It runs after every input, because the votes may change.
    pub(super) fn report_in_order(&mut self, now: Instant) {
        while let Some(mark) = self.due_report(now) {
            self.send_ordered_report(mark);
        }
    }

    fn send_ordered_report(&mut self, mark: Mark) {
        self.active().reports.sent = Some(mark.position);
        self.send_control(mark.into());
    }

    /// Updates the deadlines, and returns the report whose deadline has passed.
    fn due_report(&mut self, now: Instant) -> Option<Mark> {
        let (me, Phase::Active(active)) = (self.settings.node, &self.phase) else { return None };
        let (ledger, Reports { latest, sent, ordered, .. }) = (&active.ledger, &active.reports);
        // A ring without hints delivers them in order, so `ordered` can be ahead of `sent`.
        let reported = ordered.get(&me).max(sent.as_ref());
        let is_needed = |mark: &Mark| {
            let suffice = |view| ledger.others_suffice(ordered, me, mark.position, view);
            reported < Some(&mark.position) && !self.current_view().is_some_and(suffice)
        };
        let latest = latest.filter(is_needed);
        let awaited = latest.and_then(|latest| {
            // A response stops at the requested position. A higher one would in turn request the others' reports.
            let requested = ordered.values().max().filter(|position| Some(*position) > reported);
            let requested = requested.map(|&position| match ledger.at(position) {
                Some((version, checksum)) if position < latest.position => {
                    Mark { position, version, checksum, ..latest }
                }
                _ => latest,
            });
            let is_uncommitted = ledger.committed() < Some(latest.position);
            requested.filter(is_needed).or(is_uncommitted.then_some(latest))
        });
        let reports = &mut self.active().reports;
        let latest_at = *reports.latest_at.get_or_insert(now);
        reports.awaited_due =
            awaited.map(|_| reports.awaited_due.unwrap_or(latest_at + ORDERED_REPORT_DELAY));
        reports.fallback_due =
            latest.map(|_| reports.fallback_due.unwrap_or(latest_at + ORDERED_REPORT_DELAY_MAX));
        if reports.fallback_due.take_if(|due| *due <= now).is_some() {
            return latest;
        }
        reports.awaited_due.take_if(|due| *due <= now).and(awaited)
    }

    /// The next deadline of [`Self::report_in_order`].
    pub(super) fn report_deadline(&self) -> Option<Instant> {
        let Phase::Active(active) = &self.phase else { return None };
        active.reports.awaited_due.into_iter().chain(active.reports.fallback_due).min()
    }

    /// Handles an ordered report. It follows its operation, so an unknown position means a divergence.
    pub(super) fn member_durable(&mut self, from: NodeId, mark: Mark) {
        if self.count_report(from, mark) {
            let known = self.active().reports.ordered.entry(from).or_default();
            *known = mark.position.max(*known);
        }
    }

    /// Handles a hint. One of another epoch is dropped; the ordered reports reveal a missed epoch.
    pub(super) fn hint(&mut self, from: NodeId, payload: Bytes) {
        let Ok(Signed { message: Message::Durable { epoch, position, version, checksum }, .. }) =
            Signed::decode(payload)
        else {
            return self.stats.messages_malformed += 1;
        };
        let is_member = self.members().contains(&from) && from != self.settings.node;
        let mark = Mark { epoch, position, version, checksum };
        match &mut self.phase {
            Phase::Active(active) if is_member && self.promises.epoch() == epoch => {
                if position > active.ledger.position() {
                    active.reports.early.entry(from).or_insert(mark);
                } else {
                    self.count_report(from, mark);
                }
            }
            _ => self.stats.operations_of_other_epochs += 1,
        }
    }

    /// Counts the hints that arrived before the current position's operation.
    pub(super) fn count_early_hints(&mut self) {
        let active = self.active();
        let position = active.ledger.position();
        let reached = active.reports.early.extract_if(.., |_, mark| mark.position <= position);
        for (from, mark) in reached.collect::<Vec<_>>() {
            self.count_report(from, mark);
        }
    }

    /// Counts a report if its version and checksum match this replica's. One older than all checkpoints is ignored.
    fn count_report(&mut self, from: NodeId, mark: Mark) -> bool {
        let ledger = &mut self.active().ledger;
        match ledger.at(mark.position) {
            Some(ours) if ours == (mark.version, mark.checksum) => {
                ledger.report(from, mark.position);
                return true;
            }
            None if mark.position <= ledger.position() => {}
            // Another tree at this position, or a position that this replica missed.
            _ => self.diverged(from, mark.version),
        }
        false
    }
}
