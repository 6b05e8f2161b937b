//! Whose votes count in an epoch, where `last_man_standing` or `auto_tie_breaker` change that as nodes come and go.
//!
//! Two quorums of those options need have no node in common; two quorums of one [`Electorate`] have. So each epoch has
//! one, which is stored with its promise, and only a quorum of it can end that epoch and begin another.
//!
//! Sources: Jajodia and Mutchler, "Dynamic voting algorithms for maintaining the consistency of a replicated database",
//! 1990; for promises whose fate is unknown, Yeger Lotem, Keidar and Dolev, "Dynamic voting for consistent primary
//! components", 1997. `docs/internals/replication.md`, "When the rule for quorum changes".

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut as _, BytesMut};
use quorate_types::NodeId;

use crate::{
    epoch::Epoch,
    quorum::QuorumView,
    wire::{Put, Reader, WireError},
};

/// Most nodes of an electorate, and most electorates of a replica, that are read.
const LENGTH_MAX: usize = 4096;

/// Nodes with their votes. A quorum has more than half of the votes, or half of them and the tie breaker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Electorate {
    /// Who counts, and how much.
    pub votes: BTreeMap<NodeId, u32>,
    /// The node that decides between two halves.
    pub tie_breaker: Option<NodeId>,
}

impl Electorate {
    /// Whether the nodes that are `present` are a quorum.
    pub(crate) fn is_quorum(&self, present: impl Fn(NodeId) -> bool) -> bool {
        let here = sum(self.votes.iter().filter(|(node, _)| present(**node)));
        let away = sum(&self.votes) - here;
        away == 0 || here > away || (here == away && self.tie_breaker.is_some_and(present))
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_count(self.votes.len());
        for (node, votes) in &self.votes {
            out.put_u32_le(node.get());
            out.put_u32_le(*votes);
        }
        out.put_u32_le(self.tie_breaker.map_or(0, NodeId::get));
    }

    fn decode(reader: &mut Reader) -> Result<Self, WireError> {
        let mut votes = BTreeMap::new();
        for _ in 0..reader.count("electorate", 8, LENGTH_MAX)? {
            let node = reader.node()?;
            if votes.last_key_value().is_some_and(|(last, _)| *last >= node) {
                return Err(WireError::Unknown { what: "place of the node", value: node.get().into() });
            }
            votes.insert(node, reader.u32()?);
        }
        Ok(Self { votes, tie_breaker: NodeId::new(reader.u32()?).ok() })
    }
}

fn sum<'a>(votes: impl IntoIterator<Item = (&'a NodeId, &'a u32)>) -> u64 {
    votes.into_iter().map(|(_, votes)| u64::from(*votes)).sum()
}

/// The electorates that a replica knows: of its last epoch, and of later ones that it promised and that others may have
/// begun. Empty in a cluster without the two options or a QDevice.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Electorates(pub Vec<(Epoch, Electorate)>);

impl Electorates {
    /// The one that was promised last.
    pub(crate) fn newest(&self) -> Option<&Electorate> {
        self.0.iter().max_by_key(|(epoch, _)| *epoch).map(|(_, electorate)| electorate)
    }

    /// Takes over what the participants of a round know from the `winner`'s epoch on, and the `promise` of that round.
    pub(crate) fn promise<'a>(
        &mut self,
        known: impl Iterator<Item = &'a Self>,
        winner: Epoch,
        promise: (Epoch, Electorate),
    ) {
        // An epoch that never began may have been promised twice, with two electorates.
        let mut all: BTreeSet<(Epoch, Electorate)> = self.0.drain(..).collect();
        all.extend(known.flat_map(|known| known.since(winner)).cloned());
        // Rounds that fail again and again leave one promise.
        all.retain(|(epoch, electorate)| *epoch <= winner || *electorate != promise.1);
        self.0 = all.into_iter().chain([promise]).collect();
    }

    pub(crate) fn since(&self, first: Epoch) -> impl Iterator<Item = &(Epoch, Electorate)> {
        self.0.iter().filter(move |(epoch, _)| *epoch >= first)
    }

    /// Appends them as the last field of a value; nothing if there are none.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        for (epoch, electorate) in &self.0 {
            out.put_epoch(*epoch);
            electorate.encode(out);
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, WireError> {
        let mut all = Vec::new();
        while !reader.is_at_end() && all.len() < LENGTH_MAX {
            all.push((reader.epoch()?, Electorate::decode(reader)?));
        }
        Ok(Self(all))
    }
}

/// What the starter of a round says about votes, so that all participants judge alike.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// All nodes of corosync.conf: the electorate of an epoch that has none of its own.
    pub configured: Electorate,
    /// The electorate of the epoch to come. Any is safe of which the participants are a quorum.
    pub next: Electorate,
    /// An operator has given up the nodes that are away, with all that only they have.
    pub is_forced: bool,
}

impl Proposal {
    /// For a round of these `participants`; `None` without the two options. The electorate follows the votes that quorumd
    /// expects, so that what it will call quorate can write, and has the nodes of the `last` one as long as they fit.
    pub(crate) fn new(view: &QuorumView, last: Option<&Electorate>, participants: &[NodeId]) -> Option<Self> {
        let rule = view.changing_rule.as_ref()?;
        let configured = Electorate { votes: rule.configured.clone(), tie_breaker: None };
        let those = |counts: &dyn Fn(&NodeId) -> bool| {
            let mut votes = rule.configured.clone();
            votes.retain(|node, _| counts(node));
            Electorate { tie_breaker: rule.tie_breaker.filter(|node| votes.contains_key(node)), votes }
        };
        let is_member = |node: &NodeId| view.votes.contains_key(node);
        let was_voter = |node: &NodeId| last.is_some_and(|last| last.votes.contains_key(node));
        // Of an odd number, one vote less than a majority may win a tie: that is half of those who were there.
        let minority_may_win = rule.tie_breaker.is_some() && !view.expected_votes.is_multiple_of(2);
        let wide = [those(&|_| true), those(&|node| is_member(node) || was_voter(node))];
        let fits = |wide: &Electorate| !minority_may_win && sum(&wide.votes) <= view.expected_votes.into();
        let mut candidates = wide.into_iter().filter(fits).chain([those(&is_member)]);
        let next = candidates.find(|next| next.is_quorum(|node| participants.contains(&node)));
        let next = next.unwrap_or_else(|| those(&|node| participants.contains(node)));
        Some(Self { configured, next, is_forced: rule.is_forced })
    }

    /// Who is waited for, unless the participants that `remember` are a quorum of each electorate from the `winner`'s epoch on.
    /// Nobody, if no node of corosync.conf is away: what was on a disk that is gone, or on a removed node, will not come back.
    pub(crate) fn unheard(
        &self,
        known: &BTreeMap<NodeId, &Electorates>,
        winner: Epoch,
        remembers: impl Fn(NodeId) -> bool,
    ) -> BTreeSet<NodeId> {
        if self.is_forced {
            return BTreeSet::new();
        }
        let open: Vec<_> = known.values().flat_map(|known| known.since(winner)).collect();
        let by_default = open.iter().all(|(epoch, _)| *epoch != winner).then_some(&self.configured);
        let open = open.into_iter().map(|(_, electorate)| electorate).chain(by_default);
        let lacking: Vec<_> = open.filter(|open| !open.is_quorum(&remembers)).collect();
        if lacking.is_empty() {
            return BTreeSet::new();
        }
        let away =
            self.configured.votes.iter().filter(|(node, votes)| **votes > 0 && !known.contains_key(node));
        let is_voter = |node: &NodeId| lacking.iter().any(|open| open.votes.contains_key(node));
        let (voters, others): (BTreeSet<_>, _) = away.map(|(node, _)| *node).partition(is_voter);
        if voters.is_empty() { others } else { voters }
    }

    /// Appends it as the last field of a message.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        self.configured.encode(out);
        self.next.encode(out);
        out.put_u8(self.is_forced.into());
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Option<Self>, WireError> {
        if reader.is_at_end() {
            return Ok(None);
        }
        let (configured, next) = (Electorate::decode(reader)?, Electorate::decode(reader)?);
        Ok(Some(Self { configured, next, is_forced: reader.flag("forced")? }))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::quorum::{
        ChangingRule,
        tests::{node, view},
    };

    pub(crate) fn any_electorate() -> impl Strategy<Value = Electorate> {
        let nodes = || (1..=6_u32).prop_map(node);
        (prop::collection::btree_map(nodes(), 0..4_u32, 0..6), prop::option::of(nodes()))
            .prop_map(|(votes, tie_breaker)| Electorate { votes, tie_breaker })
    }

    fn of(ids: &[u32], tie_breaker: Option<u32>) -> Electorate {
        Electorate {
            votes: ids.iter().map(|id| (node(*id), 1)).collect(),
            tie_breaker: tie_breaker.map(node),
        }
    }

    fn epoch(seq: u64) -> Epoch {
        Epoch { seq, ..Epoch::LOCAL }
    }

    /// The electorate that follows `last` in a cluster of five.
    fn next(expected: u32, present: &[u32], tie_breaker: Option<u32>, last: &[u32]) -> Electorate {
        let configured = of(&[1, 2, 3, 4, 5], None).votes;
        let rule = ChangingRule { configured, tie_breaker: tie_breaker.map(node), is_forced: false };
        let view = QuorumView { changing_rule: Some(rule), ..view(expected, expected / 2 + 1, present) };
        let participants: Vec<NodeId> = present.iter().copied().map(node).collect();
        Proposal::new(&view, Some(&of(last, None)), &participants).unwrap().next
    }

    /// Whom `present` waits for in a cluster of these nodes, if the first of them has the winning epoch 4 and knows these.
    fn unheard(configured: &[u32], known: &[(u64, &[u32])], present: &[u32], blank: &[u32]) -> Vec<u32> {
        let first = Electorates(known.iter().map(|(seq, ids)| (epoch(*seq), of(ids, None))).collect());
        let nothing = Electorates::default();
        let known = present.iter().map(|id| (node(*id), if *id == present[0] { &first } else { &nothing }));
        let proposal =
            Proposal { configured: of(configured, None), next: of(present, None), is_forced: false };
        let remembers = |node: NodeId| present.contains(&node.get()) && !blank.contains(&node.get());
        proposal.unheard(&known.collect(), epoch(4), remembers).into_iter().map(NodeId::get).collect()
    }

    const ALL: &[u32] = &[1, 2, 3, 4, 5];

    proptest! {
        #[test]
        fn two_quorums_have_a_node_in_common(electorate in any_electorate(), one: u8, other: u8) {
            prop_assume!(sum(&electorate.votes) > 0);
            let is_quorum = |set: u8| electorate.is_quorum(|node| set & 1 << node.get() != 0);
            prop_assert!(!(is_quorum(one) && is_quorum(other & !one)));
        }
    }

    #[test]
    fn the_electorate_shrinks_and_grows_with_the_expected_votes() {
        assert_eq!(next(5, &[1, 2, 3], None, ALL), of(ALL, None));
        assert_eq!(next(3, &[1, 2, 3], None, ALL), of(&[1, 2, 3], None));
        assert_eq!(next(3, &[1, 2], None, &[1, 2, 3]), of(&[1, 2, 3], None));
        assert_eq!(next(4, &[1, 2, 4], None, &[1, 2, 3]), of(&[1, 2, 3, 4], None));
        assert_eq!(next(5, &[1, 2, 4], None, &[1, 2, 3]), of(ALL, None));
    }

    #[test]
    fn with_a_tie_breaker_and_an_odd_number_those_count_who_are_there() {
        assert_eq!(next(5, &[2, 3, 4, 5], Some(2), ALL), of(&[2, 3, 4, 5], Some(2)));
        assert_eq!(next(4, &[2, 3], Some(2), &[2, 3, 4, 5]), of(&[2, 3, 4, 5], Some(2)));
    }

    #[test]
    fn nodes_that_come_back_do_not_count_for_those_who_went_on_without_them() {
        assert_eq!(unheard(ALL, &[(4, &[1, 2, 3])], &[3, 4, 5], &[]), [1, 2]);
        assert_eq!(unheard(ALL, &[(4, &[1, 2, 3])], &[3, 2], &[]), [0; 0]);
        assert_eq!(unheard(ALL, &[(2, &[1, 2, 3]), (4, ALL)], &[3, 4, 5], &[]), [0; 0]);
    }

    #[test]
    fn an_epoch_that_was_promised_may_have_begun_elsewhere() {
        assert_eq!(unheard(ALL, &[(4, ALL), (8, &[1, 2, 3])], &[3, 4, 5], &[]), [1, 2]);
    }

    #[test]
    fn an_epoch_without_an_electorate_has_all_nodes() {
        assert_eq!(unheard(ALL, &[], &[4, 5], &[]), [1, 2, 3]);
        assert_eq!(unheard(ALL, &[], &[3, 4, 5], &[]), [0; 0]);
    }

    #[test]
    fn nobody_waits_for_a_node_that_was_removed() {
        assert_eq!(unheard(&[1], &[(4, &[1, 2])], &[1], &[]), [0; 0]);
    }

    #[test]
    fn nodes_that_the_starter_has_not_heard_of_count() {
        assert_eq!(unheard(&[1, 2, 3], &[(4, ALL)], &[2, 1], &[]), [3]);
    }

    #[test]
    fn a_new_disk_counts_only_if_nobody_is_away() {
        assert_eq!(unheard(ALL, &[(4, &[1, 2, 3])], &[1, 2], &[2]), [3]);
        assert_eq!(unheard(ALL, &[(4, &[1, 2])], &[1, 2, 4], &[2]), [3, 5]);
        assert_eq!(unheard(ALL, &[(4, &[1, 2])], ALL, &[2]), [0; 0]);
    }

    #[test]
    fn a_promise_keeps_the_own_and_the_winners_electorate_and_replaces_its_like() {
        let (few, all) = (of(&[1, 2, 3], None), of(ALL, None));
        let mut own = Electorates(vec![(epoch(2), all.clone())]);
        let theirs = [(1, &few), (4, &all), (6, &few), (8, &all)].map(|(seq, it)| (epoch(seq), it.clone()));

        own.promise([&Electorates(theirs.into())].into_iter(), epoch(4), (epoch(12), all));

        assert_eq!(own.0.iter().map(|(epoch, _)| epoch.seq).collect::<Vec<_>>(), [2, 4, 6, 12]);
    }
}
