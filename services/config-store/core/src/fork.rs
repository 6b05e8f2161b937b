//! Chooses among histories that have forked, as after an override or a split under `two_node`.
//!
//! See `services/config-store/core/README.md`, "Two histories".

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
        last_shared(self.state, other.state).or_else(|| self.fork_bound(other)).unwrap_or(EMPTY_VERSION)
    }

    /// An upper bound of the shared version, if an override proves that the histories differ. Lineages of one origin have
    /// missed no override since, so the later of their last ones is in only one history, as are all after a shared one.
    fn fork_bound(&self, other: &Self) -> Option<u64> {
        let (since, _) = self.lineage.origin.filter(|origin| Some(*origin) == other.lineage.origin)?;
        let order = |head: &Self| head.lineage.last_override.map(|(epoch, version)| (version, epoch));
        let (overriding, rest) = if order(self) > order(other) { (self, other) } else { (other, self) };
        let (last, _) = order(overriding).filter(|last| last.0 > since && Some(*last) != order(rest))?;
        let unshared =
            self.lineage.overrides_since(other.lineage).chain(other.lineage.overrides_since(self.lineage));
        let version = unshared.filter(|version| *version > since).fold(last, u64::min);
        // The later of two users' changes is not shared either. A replica that may be merely stale gets no such credit: it
        // may have counted a shared write that it knew only from the log.
        let (ours, theirs) = (overriding.lineage.last_user_change, rest.lineage.last_user_change);
        let may_be_stale = rest.state.epoch <= overriding.state.epoch && rest.committed <= version;
        let is_unshared = ours > theirs || (theirs > ours && !may_be_stale);
        Some(if is_unshared { version.min(ours.max(theirs) - 1) } else { version })
    }

    fn has_own_user_changes(&self, other: &Self) -> bool {
        self.lineage.last_user_change > self.common(other)
    }

    fn has_own_override(&self, other: &Self) -> bool {
        let own = self.lineage.last_override;
        // If no write followed a shared override, its version alone would make it look like this history's own.
        let is_shared = own == other.lineage.last_override || other.lineage.earlier_overrides.contains(&own);
        !is_shared && own.is_some_and(|(_, version)| version >= self.common(other))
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
    last_shared(one, other).unwrap_or(EMPTY_VERSION)
}

fn last_shared(one: &MemberState, other: &MemberState) -> Option<u64> {
    tables(one).find_map(|(ours, end)| {
        tables(other).find_map(|(theirs, their_end)| ours.last_shared(end, theirs, their_end))
    })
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

/// The epoch of the history that continues; without a fork, the highest. `None` if a participant's report is missing.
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

    /// A history that shares no table entry with another one, given the versions of its last user's change and override.
    fn unanchored(
        seq: u64,
        last_user_change: u64,
        overridden_at: Option<u64>,
        origin: (u64, u64),
    ) -> MemberState {
        let mut state = side(seq, 0, false);
        state.epochs = Epochs::new(vec![(state.epoch, 20)]);
        let lineage = &mut state.report.as_mut().unwrap().lineage;
        lineage.last_user_change = last_user_change;
        lineage.last_override = overridden_at.map(|version| (SHARED, version));
        lineage.origin = Some(origin);
        state
    }

    #[test]
    fn without_a_shared_entry_an_override_still_locates_the_fork() {
        for (case, overriding, given_up, expected) in [
            ("no user's change", 5, 5, 1),
            ("only under the override", 12, 5, 1),
            ("only on the other side", 5, 12, 2),
            ("on the other side, beside an uncommitted tail", 5, 9, 2),
            ("on both sides", 12, 15, 1),
            ("under an earlier override", 8, 5, 1),
        ] {
            for (ours, theirs) in [(8, 12), (12, 8)] {
                let states = [
                    unanchored(ours, overriding, Some(10), (2, 7)),
                    unanchored(theirs, given_up, None, (2, 7)),
                ];
                assert_eq!(winner_of(states), expected, "{case}, epochs {ours} and {theirs}");
            }
        }
    }

    #[test]
    fn without_a_shared_entry_a_stale_or_foreign_replica_loses() {
        for (case, older, newer) in [
            ("a shared override", (12, Some(10), (2, 7)), (12, Some(10), (2, 7))),
            ("a later override", (12, Some(10), (2, 7)), (5, Some(20), (2, 7))),
            ("an override before the origin", (12, Some(10), (10, 7)), (15, None, (10, 7))),
            ("a rebuilt lineage", (12, Some(10), (2, 7)), (15, None, (14, 9))),
            ("another cluster", (12, Some(10), (2, 7)), (15, None, (2, 9))),
            ("a user's change before the last override", (5, Some(10), (2, 7)), (8, None, (2, 7))),
        ] {
            let states =
                [unanchored(8, older.0, older.1, older.2), unanchored(12, newer.0, newer.1, newer.2)];
            assert_eq!(winner_of(states), 2, "{case}");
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
    fn standalone_and_unrelated_histories_and_missing_reports_keep_the_order_of_epochs() {
        let standalone = MemberState { epoch: Epoch::LOCAL, ..side(8, 3, true) };
        let unrelated = MemberState { epochs: Epochs::default(), ..side(8, 3, true) };
        let unreported = MemberState { report: None, ..side(8, 3, true) };
        for state in [standalone, unrelated, unreported] {
            assert_eq!(winner_of([state, side(12, 0, false)]), 2);
        }
    }
}
