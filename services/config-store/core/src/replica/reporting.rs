//! Builds, sends and stores the second part of a replica's state (`lineage.rs`).

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_types::RingId;

use super::{Replica, overriding::Standing, phase::Phase, votes::Tenure};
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
struct Reported {
    tenure: Option<Tenure>,
    /// The expected votes under an override.
    overridden: Option<u32>,
    local_edit: Option<LocalEdit>,
}

/// A local corosync.conf that overrides the config store's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LocalEdit {
    /// The version of corosync.conf in the config store.
    conf_version: u64,
    digest: u64,
}

/// The overrides that this replica has seen, and what it last reported of them.
#[derive(Debug, Default)]
pub(super) struct Reporting {
    reported: Reported,
    /// The last ring in which this replica saw an operator lower the expected votes.
    overridden_in: Option<RingId>,
    /// The ring in which the local corosync.conf overrides the config store's, and that edit.
    local_override: Option<(RingId, LocalEdit)>,
    /// The ring that this replica saw gain quorum from another member's corosync.conf, until an epoch has recorded that.
    edited_in: Option<RingId>,
}

impl Reporting {
    /// The tenure with which this replica entered the current round.
    pub(super) fn tenure(&self) -> Option<Tenure> {
        self.reported.tenure
    }

    /// Notes an override that the `next` view brings to the ring of the `previous` one.
    pub(super) fn note_view(&mut self, previous: &QuorumView, next: &QuorumView) {
        if previous.ring != next.ring {
            return;
        }
        if next.is_overridden && previous.votes == next.votes && next.expected_votes < previous.expected_votes
        {
            self.overridden_in = Some(next.ring);
        }
        let is_remote =
            self.local_override.is_some_and(|(ring, edit)| (ring, edit.digest) == (next.ring, REMOTE_EDIT));
        if is_remote && !previous.quorate {
            self.edited_in = Some(next.ring);
        }
    }

    /// Notes the lineage of a new epoch, which may have recorded the reported edit.
    pub(super) fn note_epoch(&mut self, lineage: &Lineage) {
        self.edited_in.take_if(|_| lineage.local_edit.is_some() && self.reported.local_edit.is_some());
    }
}

impl Replica {
    pub(super) fn own_report(&self) -> Box<Report> {
        let view = self.view_of_ring();
        let overridden = view.filter(|view| view.is_overridden);
        let edit_digest = self.local_edit().map(|edit| edit.digest);
        let asserts_override = view.is_some_and(|view| {
            ((view.is_overridden || edit_digest.is_some()) && self.asserts_override(view))
                || (edit_digest == Some(REMOTE_EDIT) && self.reporting.edited_in == Some(view.ring))
        });
        // A member outside the round may be the edited node, whose votes this one has only inherited.
        let edit_digest = edit_digest
            .filter(|digest| *digest != REMOTE_EDIT || asserts_override || self.is_whole_ring_in_round());
        Box::new(Report {
            lineage: self.lineage.clone(),
            overridden: overridden.iter().flat_map(|view| view.absent.iter().copied()).collect(),
            asserts_override,
            is_witness: self.votes.is_witness(self.ring()),
            has_kept_vote: self.votes.has_kept_vote(),
            is_overriding: self.situation().standing != Standing::None,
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
        self.reporting.overridden_in == Some(view.ring) || view.expected_votes <= taking_part
    }

    fn is_whole_ring_in_round(&self) -> bool {
        let (Phase::Exchange(exchange), Some(view)) = (&self.phase, self.view_of_ring()) else {
            return false;
        };
        view.votes.keys().all(|node| exchange.participants.contains(node))
    }

    fn conf_version(&self) -> u64 {
        self.tree.child(ROOT, COROSYNC_CONF).map_or(0, |entry| entry.head().version)
    }

    fn local_edit(&self) -> Option<LocalEdit> {
        let (ring, edit) = self.reporting.local_override?;
        (self.ring()? == ring && edit.conf_version == self.conf_version()).then_some(edit)
    }

    pub(super) fn set_local_override(&mut self, now: Instant, edit: Option<(RingId, u64)>) {
        let next = edit.map(|(ring, digest)| (ring, LocalEdit { conf_version: self.conf_version(), digest }));
        if std::mem::replace(&mut self.reporting.local_override, next) != next && next.is_some() {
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
            tenure: self.votes.tenure(),
            overridden: overridden.map(|view| view.expected_votes),
            local_edit: self.local_edit(),
        }
    }

    pub(super) fn send_report(&mut self, round: RoundId, report: &Report) {
        self.reporting.reported = self.to_report();
        let (to, kind, bytes) = (Vec::new(), StreamKind::Delta, report.encode());
        self.send_control(Message::Piece { round, to, kind, first: true, last: true, bytes });
    }

    /// Starts one round for each tenure or override that begins during an epoch.
    pub(super) fn follow_report(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Active(_)) || !self.may_start() {
            return;
        }
        let (old, new) = (self.reporting.reported, self.to_report());
        self.reporting.reported = new;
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
        let view = self.view_of_ring().or(self.votes.last_writable())?;
        // Another member's edit of its corosync.conf may explain the quorum, and may not have been reported yet.
        let is_unexplained = view.absent.len() >= view.votes.len()
            && view.device.is_none()
            && self.lineage.given_up.is_empty();
        let may_fork = !view.absent.is_empty()
            && (view.changing_rule.is_some() || self.lineage.local_edit.is_some() || is_unexplained);
        let committed = if stored_in == self.epoch() { committed } else { 0 };
        let is_covered = self
            .epochs
            .starts()
            .last()
            .is_some_and(|&(epoch, first)| epoch == self.epoch() && first <= committed);
        (may_fork && !is_covered && self.members().len() > 1).then_some(committed)
    }

    /// Stores the lineage whenever its committed version rises, until a fork would show. No later batch may follow.
    pub(super) fn store_first_commit(&mut self) {
        let newest = self.disk.newest_commit();
        if self.unproven_after(newest).is_some_and(|stored| stored < self.lineage.committed) {
            self.builder.touch_meta();
            self.disk.flush_later();
        }
    }

    /// The lineage for the next batch; `None` while the history is standalone.
    pub(super) fn stored_lineage(&self) -> Option<Bytes> {
        if self.epoch() == Epoch::LOCAL {
            return None;
        }
        // The only participant of an epoch commits by storing this very batch.
        let commits = self.participants().is_some_and(|nodes| nodes.iter().eq([&self.settings.node]));
        let committed = if commits { self.tree.version() } else { self.lineage.committed };
        Some(Lineage { committed, ..self.lineage.clone() }.to_stored(self.epoch()))
    }
}
