//! Reports of what is on disk: at once as a hint, and a moment later in order.
//!
//! A report names an epoch and a position in it, and is true whenever it arrives. So it need not wait for the ring's token:
//! it goes out as a hint. Hints get lost; hence the newest report is also sent in order, once for many hints.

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

/// How long a report may be known by a hint alone: what the loss of hints costs a write.
pub const REPORT_IN_ORDER_WITHIN: Duration = Duration::from_millis(25);

/// A position with what the tree was there.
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
    /// The last own one, unless it was sent in order.
    unordered: Option<Mark>,
    /// When that is to be done; `None` while nobody needs it.
    due: Option<Instant>,
    /// The positions that members have reported in order: all have heard of these.
    ordered: BTreeMap<NodeId, u64>,
    /// Reports go in order at once, until one has this position.
    in_order: Option<u64>,
    /// The first hint of each member that overtook its operation.
    early: BTreeMap<NodeId, Mark>,
}

impl Replica {
    /// The votes of the group's ring.
    fn present_view(&self) -> Option<&QuorumView> {
        let ring = self.group.as_ref().filter(|group| group.settled)?.ring;
        self.counted_view().filter(|view| view.ring == ring)
    }

    /// The operation that is being performed changes the cluster's configuration. What follows from that may end the group
    /// for a member, which must have heard by then what the others have.
    pub(super) fn report_next_in_order(&mut self) {
        if let Phase::Active(active) = &mut self.phase {
            active.reports.in_order = Some(active.ledger.position() + 1);
        }
    }

    /// Everything up to the mark is on disk here: tells the group, if it is about its present epoch.
    ///
    /// Who stores last gives no hint: the others have said what makes the position certain.
    pub(super) fn durable(&mut self, mark: Mark) {
        let me = self.settings.node;
        match &self.phase {
            Phase::Active(active) if active.epoch == mark.epoch && active.ledger.is_news(mark.position) => {
                let is_last = |view| active.ledger.is_certain_without(me, mark.position, view);
                let is_last = self.present_view().is_some_and(is_last);
                let active = self.active();
                active.ledger.report_own(me, mark.position, mark.version);
                if let Some(position) = active.reports.in_order {
                    active.reports.in_order = (position > mark.position).then_some(position);
                    active.reports.unordered = None;
                    return self.send_control(mark.into());
                }
                active.reports.unordered = Some(mark);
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

    /// Sends the last report in order when its time has come, unless all have heard enough in order without it. That is
    /// judged anew after every input, as the votes may change.
    pub(super) fn report_in_order(&mut self, now: Instant) {
        let (me, Phase::Active(active)) = (self.settings.node, &self.phase) else { return };
        let Reports { unordered, due, ordered, .. } = &active.reports;
        let is_needed = |mark: &Mark| {
            let suffice = |view| active.ledger.others_suffice(ordered, me, mark.position, view);
            ordered.get(&me) < Some(&mark.position) && !self.present_view().is_some_and(suffice)
        };
        let due = unordered.filter(is_needed).map(|_| due.unwrap_or(now + REPORT_IN_ORDER_WITHIN));
        let reports = &mut self.active().reports;
        reports.due = due;
        if reports.due.take_if(|due| *due <= now).is_some()
            && let Some(mark) = reports.unordered.take()
        {
            self.send_control(mark.into());
        }
    }

    /// When [`Self::report_in_order`] has something to do.
    pub(super) fn report_deadline(&self) -> Option<Instant> {
        let Phase::Active(active) = &self.phase else { return None };
        active.reports.due
    }

    /// A report in order: about a position that this replica has passed, or it has missed something.
    pub(super) fn member_durable(&mut self, from: NodeId, mark: Mark) {
        if self.count_report(from, mark) {
            let known = self.active().reports.ordered.entry(from).or_default();
            *known = mark.position.max(*known);
        }
    }

    /// A hint. Only a report of the present epoch means anything; whatever is wrong with others is found out in order.
    pub(super) fn hint(&mut self, from: NodeId, payload: Bytes) {
        let Ok(Signed { message: Message::Durable { epoch, position, version, checksum }, .. }) =
            Signed::decode(payload)
        else {
            return self.stats.messages_malformed += 1;
        };
        let is_member = self.members().contains(&from) && from != self.settings.node;
        let mark = Mark { epoch, position, version, checksum };
        match &mut self.phase {
            Phase::Active(active) if is_member && active.epoch == epoch => {
                if position > active.ledger.position() {
                    active.reports.early.entry(from).or_insert(mark);
                } else {
                    self.count_report(from, mark);
                }
            }
            _ => self.stats.operations_of_other_epochs += 1,
        }
    }

    /// The hints that have waited for the present position.
    pub(super) fn count_early_hints(&mut self) {
        let active = self.active();
        let position = active.ledger.position();
        let reached = active.reports.early.extract_if(.., |_, mark| mark.position <= position);
        for (from, mark) in reached.collect::<Vec<_>>() {
            self.count_report(from, mark);
        }
    }

    /// A report counts only if it is about the same tree: who diverged vouches for nothing. (A report older than all
    /// checkpoints is passed over; the next one counts.)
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
