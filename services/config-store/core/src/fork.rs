//! Chooses among histories that have forked, as after an override or a split under `two_node`.
//!
//! See `docs/internals/replication.md`, "Two histories".

use std::{cmp::Reverse, collections::BTreeMap, iter};

use quorate_types::NodeId;

use crate::{
    epoch::{Epoch, Epochs},
    lineage::Lineage,
    message::MemberState,
    tree::EMPTY_VERSION,
};

/// The newest state of one epoch.
#[derive(Clone, Copy)]
struct Head<'a> {
    node: NodeId,
    state: &'a MemberState,
    lineage: &'a Lineage,
    /// Its committed version, as far as any participant knows.
    committed: u64,
}

impl Head<'_> {
    fn common(&self, other: &Self) -> u64 {
        common(self.state, other.state)
    }

    fn has_own_user_changes(&self, other: &Self) -> bool {
        self.lineage.last_user_change > self.common(other)
    }

    fn has_own_override(&self, other: &Self) -> bool {
        let own = self.lineage.last_override;
        own != other.lineage.last_override && own.is_some_and(|(_, version)| version >= self.common(other))
    }

    /// Whether `other` is a later epoch with no evidence of a fork. Standalone writes, and a history whose relation to the
    /// other is unknown, are no evidence.
    fn is_superseded_by(&self, other: &Self) -> bool {
        if self.state.epoch >= other.state.epoch {
            return false;
        }
        let common = self.common(other);
        // Under the same corosync.conf, the later epoch has every committed write, whatever overrides either has recorded.
        let has_same_edit =
            self.lineage.local_edit.is_some() && self.lineage.local_edit == other.lineage.local_edit;
        let has_override = self.has_own_override(other) || other.has_own_override(self);
        let has_forked = self.committed > common || (has_override && !has_same_edit);
        !has_forked || self.state.epoch == Epoch::LOCAL || common <= EMPTY_VERSION
    }
}

/// The last version that two histories share, by their epoch tables or else by their anchors.
pub(crate) fn common(one: &MemberState, other: &MemberState) -> u64 {
    tables(one)
        .find_map(|(ours, end)| {
            tables(other).find_map(|(theirs, their_end)| ours.last_shared(end, theirs, their_end))
        })
        .unwrap_or(EMPTY_VERSION)
}

/// A history's epoch table with its last version, and then the excerpts that its anchors keep.
fn tables(state: &MemberState) -> impl Iterator<Item = (&Epochs, Option<u64>)> {
    let excerpts = state.report.iter().flat_map(|report| report.lineage.anchors.excerpts());
    iter::once((&state.epochs, Some(state.version))).chain(excerpts.map(|excerpt| (excerpt, None)))
}

/// The last version of a history that its replica or one of `others` knows to be committed. The replica that responded to a
/// write may be the only one that has stored this.
pub(crate) fn committed<'a>(state: &MemberState, others: impl Iterator<Item = &'a MemberState>) -> u64 {
    let known = |state: &MemberState| state.report.as_ref().map_or(0, |report| report.lineage.committed);
    others.fold(known(state), |best, other| match known(other) {
        theirs if theirs > best => best.max(theirs.min(common(state, other))),
        _ => best,
    })
}

/// The epoch of the history that continues; without a fork, the highest. `None` if a participant is below level 3.
pub(crate) fn prevailing_epoch(states: &BTreeMap<NodeId, MemberState>) -> Option<Epoch> {
    let mut newest: BTreeMap<Epoch, Head<'_>> = BTreeMap::new();
    for (node, state) in states {
        let lineage = &state.report.as_ref()?.lineage;
        let head = Head { node: *node, state, lineage, committed: committed(state, states.values()) };
        let progress = |head: &Head<'_>| (head.state.version, head.lineage.committed);
        if newest.get(&state.epoch).is_none_or(|known| progress(known) < progress(&head)) {
            newest.insert(state.epoch, head);
        }
    }
    let mut heads: Vec<Head<'_>> = newest.into_values().collect();
    eliminate(&mut heads, Head::is_superseded_by);
    eliminate(&mut heads, |one, other| !one.has_own_user_changes(other) && other.has_own_user_changes(one));
    eliminate(&mut heads, |one, other| !one.has_own_override(other) && other.has_own_override(one));
    let best = heads.iter().max_by_key(|it| (it.lineage.user_changes, it.state.version, Reverse(it.node)))?;
    Some(best.state.epoch)
}

/// Removes each head that loses to another one, unless none would remain.
fn eliminate<'a>(heads: &mut Vec<Head<'a>>, loses: impl Fn(&Head<'a>, &Head<'a>) -> bool) {
    let rest: Vec<_> =
        heads.iter().filter(|one| !heads.iter().any(|other| loses(one, other))).copied().collect();
    if !rest.is_empty() {
        *heads = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Checksum, Report, quorum::tests::node, winner};

    const SHARED: Epoch = Epoch { seq: 4, rep: 1, round: 0 };

    /// A history that left the shared epoch at version 10 and committed ten more versions.
    fn side(seq: u64, user_changes: u64, is_overridden: bool) -> MemberState {
        let epoch = Epoch { seq, ..SHARED };
        let lineage = Lineage {
            version: 20,
            committed: 20,
            user_changes,
            last_user_change: 10 + user_changes,
            last_override: is_overridden.then_some((epoch, 10)),
            ..Lineage::default()
        };
        MemberState {
            epoch,
            promised: epoch,
            version: 20,
            chain: [seq as u8; 32],
            checksum: Checksum::from_bytes([seq as u8; 32]),
            log_first: 2,
            epochs: Epochs::new(vec![(SHARED, 2), (epoch, 11)]),
            electorates: Default::default(),
            report: Some(Box::new(Report { lineage, ..Report::default() })),
        }
    }

    fn winner_of(states: impl IntoIterator<Item = MemberState>) -> u32 {
        winner(&(1..).map(node).zip(states).collect()).get()
    }

    #[test]
    fn users_changes_decide_then_the_override_and_never_the_ring() {
        for (sides, expected) in [
            (&[(0, false), (1, false)][..], 2),
            (&[(0, true), (1, false)], 2),
            (&[(5, false), (1, true)], 2),
            (&[(0, false), (0, true)], 2),
            (&[(1, true), (2, true)], 2),
            (&[(1, false), (1, false)], 1),
            (&[(0, true), (5, false), (1, true)], 3),
            (&[(0, true), (1, false), (0, true)], 2),
        ] {
            for rings in [[8, 12, 16], [8, 16, 12], [12, 8, 16], [12, 16, 8], [16, 8, 12], [16, 12, 8]] {
                let states = sides.iter().zip(rings).map(|(&(users, forced), seq)| side(seq, users, forced));
                assert_eq!(winner_of(states), expected, "{sides:?} {rings:?}");
            }
        }
    }

    #[test]
    fn an_uncommitted_tail_does_not_undo_automatic_writes() {
        let mut stale = side(8, 3, false);
        stale.report.as_mut().unwrap().lineage.committed = 10;
        assert_eq!(winner_of([stale, side(12, 0, false)]), 2);
    }

    #[test]
    fn a_commit_that_only_a_shorter_replica_has_stored_shows_the_fork() {
        for (ours, theirs) in [(8, 12), (12, 8)] {
            let (mut longer, mut shorter) = (side(ours, 3, false), side(ours, 3, false));
            longer.report.as_mut().unwrap().lineage.committed = 10;
            (shorter.version, shorter.report.as_mut().unwrap().lineage.committed) = (15, 15);
            let states = [longer, shorter, side(theirs, 0, false)];
            assert_eq!(committed(&states[0], states.iter()), 15);
            assert_eq!(winner_of(states), 1, "epochs {ours} and {theirs}");
        }
    }

    #[test]
    fn overrides_by_the_same_local_edit_are_no_evidence_of_a_fork() {
        for (edit, committed, expected) in [(7, 10, 2), (8, 10, 1), (7, 20, 1)] {
            let (mut stale, mut later) = (side(8, 3, true), side(12, 0, true));
            let lineage = &mut stale.report.as_mut().unwrap().lineage;
            (lineage.local_edit, lineage.committed) = (Some(edit), committed);
            later.report.as_mut().unwrap().lineage.local_edit = Some(7);
            assert_eq!(winner_of([stale, later]), expected, "edit {edit}, committed {committed}");
        }
    }

    #[test]
    fn standalone_and_unrelated_histories_and_older_releases_keep_the_order_of_epochs() {
        let standalone = MemberState { epoch: Epoch::LOCAL, ..side(8, 3, true) };
        let unrelated = MemberState { epochs: Epochs::default(), ..side(8, 3, true) };
        let older = MemberState { report: None, ..side(8, 3, true) };
        for state in [standalone, unrelated, older] {
            assert_eq!(winner_of([state, side(12, 0, false)]), 2);
        }
    }
}
