//! Sends, receives and stores the second part of a replica's state (`lineage.rs`).

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use super::{Replica, phase::Phase, storing::InFlight, witness::Tenure};
use crate::{
    entry::ROOT,
    epoch::Epoch,
    lineage::{Lineage, REMOTE_EDIT, Report},
    message::{Message, RoundId, StreamKind},
    quorum::QuorumView,
    tree::COROSYNC_CONF,
};

/// The parts of a quorum view that take effect only through a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Reported {
    pub(super) tenure: Option<Tenure>,
    /// The expected votes under an override.
    overridden: Option<u32>,
    pub(super) local_edit: Option<LocalEdit>,
}

/// A local corosync.conf that overrides the config store's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LocalEdit {
    /// The version of corosync.conf in the config store.
    conf_version: u64,
    digest: u64,
}

impl Replica {
    pub(super) fn view_of_ring(&self) -> Option<&QuorumView> {
        self.view.as_ref().filter(|view| self.group.as_ref().is_some_and(|group| group.ring == view.ring))
    }

    pub(super) fn own_report(&self) -> Box<Report> {
        let view = self.view_of_ring();
        let overridden = view.filter(|view| view.is_overridden);
        let edit_digest = self.local_edit().map(|edit| edit.digest);
        let asserts_override = view.is_some_and(|view| {
            ((view.is_overridden || edit_digest.is_some()) && self.asserts_override(view))
                || (edit_digest == Some(REMOTE_EDIT) && self.edited_in == Some(view.ring))
        });
        // A member outside the round may be the edited node, whose votes this one has only inherited.
        let edit_digest = edit_digest
            .filter(|digest| *digest != REMOTE_EDIT || asserts_override || self.is_whole_ring_in_round());
        Box::new(Report {
            lineage: self.lineage.clone(),
            overridden: overridden.iter().flat_map(|view| view.absent.iter().copied()).collect(),
            asserts_override,
            is_witness: self.is_witness(),
            has_kept_vote: self.has_kept_vote(),
            is_overriding: self.is_overriding(),
            conf_version: self.conf_version(),
            edit_digest,
        })
    }

    /// Whether the override applies to this round. A node that returns to an overridden ring inherits its expected votes, and
    /// must not claim the override for its own history while the overriding replica is slow or gone.
    fn asserts_override(&self, view: &QuorumView) -> bool {
        let device = view.device.as_ref().filter(|device| device.tenure.is_some());
        let Phase::Exchange(exchange) = &self.phase else { return false };
        let taking_part =
            view.votes_of(&exchange.participants).saturating_add(device.map_or(0, |it| it.votes));
        self.overridden_in == Some(view.ring) || view.expected_votes <= taking_part
    }

    fn is_whole_ring_in_round(&self) -> bool {
        let (Phase::Exchange(exchange), Some(view)) = (&self.phase, self.view_of_ring()) else {
            return false;
        };
        view.votes.keys().all(|node| exchange.participants.contains(node))
    }

    /// Notes an override that `next` brings to the unchanged ring of the current view.
    pub(super) fn note_override(&mut self, next: &QuorumView) {
        let is_lowered = |view: &QuorumView| {
            (view.ring, &view.votes) == (next.ring, &next.votes) && next.expected_votes < view.expected_votes
        };
        if next.is_overridden && self.view.as_ref().is_some_and(is_lowered) {
            self.overridden_in = Some(next.ring);
        }
        let is_remote =
            self.local_override.is_some_and(|(ring, edit)| (ring, edit.digest) == (next.ring, REMOTE_EDIT));
        if is_remote && self.view.as_ref().is_some_and(|view| view.ring == next.ring && !view.quorate) {
            self.edited_in = Some(next.ring);
        }
    }

    fn conf_version(&self) -> u64 {
        self.tree.child(ROOT, COROSYNC_CONF).map_or(0, |entry| entry.head().version)
    }

    fn local_edit(&self) -> Option<LocalEdit> {
        let (ring, edit) = self.local_override?;
        (self.group.as_ref()?.ring == ring && edit.conf_version == self.conf_version()).then_some(edit)
    }

    pub(super) fn set_local_override(&mut self, now: Instant, edit: Option<(RingId, u64)>) {
        let next = edit.map(|(ring, digest)| (ring, LocalEdit { conf_version: self.conf_version(), digest }));
        if std::mem::replace(&mut self.local_override, next) != next && next.is_some() {
            if next.is_some_and(|(_, edit)| edit.digest == REMOTE_EDIT) {
                tracing::info!(node = %self.settings.node, "another member's quorum settings give a minority quorum");
            } else {
                tracing::warn!(node = %self.settings.node, "the local corosync.conf gives a minority quorum: recording an override");
            }
            self.follow_report(now);
        }
    }

    fn to_report(&self) -> Reported {
        let overridden = self.view_of_ring().filter(|view| view.is_overridden && !view.absent.is_empty());
        Reported {
            tenure: self.tenure(),
            overridden: overridden.map(|view| view.expected_votes),
            local_edit: self.local_edit(),
        }
    }

    pub(super) fn send_report(&mut self, round: RoundId, report: &Report) {
        self.reported = self.to_report();
        let (to, kind, bytes) = (Vec::new(), StreamKind::Delta, report.encode());
        self.send_control(Message::Piece { round, to, kind, first: true, last: true, bytes });
    }

    /// Keeps a report for its sender's next message, which is the `State`.
    pub(super) fn member_report(&mut self, from: NodeId, round: RoundId, bytes: Bytes) {
        match Report::decode(bytes) {
            Ok(report) => drop(self.pending_reports.insert(from, (round, Box::new(report)))),
            Err(error) => self.unreadable(from, &error),
        }
    }

    /// Starts one round for each tenure or override that begins during an epoch.
    pub(super) fn follow_report(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Active(_)) || !self.may_start() {
            return;
        }
        let (old, new) = (self.reported, self.to_report());
        self.reported = new;
        let has_begun = (new.tenure.is_some() && new.tenure != old.tenure)
            || (new.overridden.is_some() && new.overridden != old.overridden);
        if new.local_edit.is_some() && new.local_edit != old.local_edit {
            // Without the delay per rank, so that the round precedes this node's next write.
            self.start_at = Some(now);
        } else if has_begun && self.start_at.is_none() {
            self.arm(now, Duration::ZERO);
        }
    }

    /// The version after which a restart from this batch would take committed writes for an uncommitted tail, if that could hide a
    /// fork. Where no override shows one, the only evidence is a committed write of this epoch.
    pub(super) fn unproven_after(&self, (stored_in, committed): (Epoch, u64)) -> Option<u64> {
        // The view of the next ring may arrive before the group changes.
        let view = self.view_of_ring().or(self.quorate_view.as_ref())?;
        // Another member's edit of its corosync.conf may explain the quorum, and may not have been reported yet.
        let is_unexplained = view.absent.len() >= view.votes.len()
            && view.device.is_none()
            && self.lineage.given_up.is_empty();
        let may_fork = !view.absent.is_empty()
            && (view.changing_rule.is_some() || self.lineage.local_edit.is_some() || is_unexplained);
        let committed = if stored_in == self.epoch { committed } else { 0 };
        let is_covered = self
            .epochs
            .starts()
            .last()
            .is_some_and(|&(epoch, first)| epoch == self.epoch && first <= committed);
        (may_fork && !is_covered && self.members().len() > 1).then_some(committed)
    }

    /// Stores the lineage whenever its committed version rises, until a fork would show. No later batch may follow.
    pub(super) fn store_first_commit(&mut self) {
        let newest = self.in_flight.as_ref().map_or(self.stored_commit, InFlight::commit);
        if self.unproven_after(newest).is_some_and(|stored| stored < self.lineage.committed) {
            self.builder.touch_meta();
            self.batch_waits = true;
        }
    }

    /// The lineage for the next batch; `None` while the history is standalone.
    pub(super) fn stored_lineage(&self) -> Option<Bytes> {
        if self.epoch == Epoch::LOCAL {
            return None;
        }
        // The only participant of an epoch commits by storing this very batch.
        let is_alone = |nodes: &BTreeSet<NodeId>| nodes.iter().eq([&self.settings.node]);
        let commits =
            matches!((&self.phase, &self.begun), (Phase::Active(_), Some((_, nodes))) if is_alone(nodes));
        let committed = if commits { self.tree.version() } else { self.lineage.committed };
        Some(Lineage { committed, ..self.lineage.clone() }.to_stored(self.epoch))
    }
}
