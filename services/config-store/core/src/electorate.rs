//! The voting set of an epoch, which `last_man_standing` and `auto_tie_breaker` change with the membership.
//!
//! Under those options, successive quorums need not intersect; two quorums of one [`Electorate`] do. Each epoch therefore has
//! an electorate, which is stored with its promise, and only a quorum of it can begin the next epoch.
//!
//! Sources: Jajodia and Mutchler, "Dynamic voting algorithms for maintaining the consistency of a replicated database",
//! 1990; for promises with an unknown outcome, Yeger Lotem, Keidar and Dolev, "Dynamic voting for consistent primary
//! components", 1997. `services/config-store/core/README.md`, "When the rule for quorum changes".

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut as _, BytesMut};
use quorate_types::NodeId;

use crate::{
    epoch::Epoch,
    quorum::QuorumView,
    wire::{Put, Reader, WireError},
};

/// Decoding limit for the nodes of an electorate, and for the electorates of a replica.
const LENGTH_MAX: usize = 4096;

/// Nodes with their votes. A quorum has more than half of the votes, or half of them and the tie breaker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Electorate {
    /// The votes of each voter.
    pub votes: BTreeMap<NodeId, u32>,
    /// The node whose half wins a tie.
    pub tie_breaker: Option<NodeId>,
}

impl Electorate {
    /// Whether the nodes that are `present` are a quorum.
    pub(crate) fn is_quorum(&self, present: impl Fn(NodeId) -> bool) -> bool {
        let present_votes = sum(self.votes.iter().filter(|(node, _)| present(**node)));
        let absent_votes = sum(&self.votes) - present_votes;
        absent_votes == 0
            || present_votes > absent_votes
            || (present_votes == absent_votes && self.tie_breaker.is_some_and(present))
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
/// begun. Empty in a cluster without the two options, a QDevice or `two_node`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Electorates(pub Vec<(Epoch, Electorate)>);

impl Electorates {
    /// The electorate of the highest promised epoch.
    pub(crate) fn newest(&self) -> Option<&Electorate> {
        self.0.iter().max_by_key(|(epoch, _)| *epoch).map(|(_, electorate)| electorate)
    }

    /// Merges the participants' electorates from the `winner`'s epoch on, and records this round's `promise`.
    pub(crate) fn promise<'a>(
        &mut self,
        known: impl Iterator<Item = &'a Self>,
        winner: Epoch,
        promise: (Epoch, Electorate),
    ) {
        // An epoch that never began may have been promised twice, with two electorates.
        let mut all: BTreeSet<(Epoch, Electorate)> = self.0.drain(..).collect();
        all.extend(known.flat_map(|known| known.since(winner)).cloned());
        // Repeatedly failing rounds must not accumulate promises.
        all.retain(|(epoch, electorate)| *epoch <= winner || *electorate != promise.1);
        self.0 = all.into_iter().chain([promise]).collect();
    }

    pub(crate) fn since(&self, first: Epoch) -> impl Iterator<Item = &(Epoch, Electorate)> {
        self.0.iter().filter(move |(epoch, _)| *epoch >= first)
    }

    /// The voters of epoch `first` and of all later ones, from replicas' highest promises and electorates; `None` if the electorate
    /// of `first` or of such a promise was not recorded.
    pub(crate) fn voters_since<'a>(
        first: Epoch,
        replicas: impl Iterator<Item = (Epoch, &'a Self)> + Clone,
    ) -> Option<BTreeSet<NodeId>> {
        let known = || replicas.clone().flat_map(|(_, electorates)| electorates.since(first));
        let is_known = |epoch: Epoch| known().any(|(other, _)| *other == epoch);
        let is_complete =
            is_known(first) && replicas.clone().all(|(promised, _)| is_known(promised.max(first)));
        is_complete.then(|| known().flat_map(|(_, electorate)| electorate.votes.keys().copied()).collect())
    }

    /// Encodes them as the last field of a value; an empty list takes no bytes.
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

/// The voting rules that the starter of a round distributes, so that all participants reach the same decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// All nodes of corosync.conf: the electorate of an epoch that has none of its own.
    pub configured: Electorate,
    /// The electorate of the next epoch. Any electorate of which the participants are a quorum is safe.
    pub next: Electorate,
    /// An operator has overridden quorum, and accepts the loss of writes that only absent nodes have.
    pub is_forced: bool,
}

impl Proposal {
    /// The proposal for a round of these `participants`; `None` without the two options. The electorate follows quorumd's expected
    /// votes, so that a quorate ring can write, and retains the voters of the `last` one while they fit into those votes.
    pub(crate) fn new(view: &QuorumView, last: Option<&Electorate>, participants: &[NodeId]) -> Option<Self> {
        let rule = view.changing_rule.as_ref()?;
        let configured = Electorate { votes: rule.configured.clone(), tie_breaker: None };
        let electorate_of = |counts: &dyn Fn(&NodeId) -> bool| {
            let mut votes = rule.configured.clone();
            votes.retain(|node, _| counts(node));
            Electorate { tie_breaker: rule.tie_breaker.filter(|node| votes.contains_key(node)), votes }
        };
        let is_member = |node: &NodeId| view.votes.contains_key(node);
        let was_voter = |node: &NodeId| last.is_some_and(|last| last.votes.contains_key(node));
        // With odd expected votes, one vote less than a majority can win the tie, as half of the previous members.
        let minority_may_win = rule.tie_breaker.is_some() && !view.expected_votes.is_multiple_of(2);
        let wide = [electorate_of(&|_| true), electorate_of(&|node| is_member(node) || was_voter(node))];
        let fits = |wide: &Electorate| !minority_may_win && sum(&wide.votes) <= view.expected_votes.into();
        let mut candidates = wide.into_iter().filter(fits).chain([electorate_of(&is_member)]);
        let next = candidates.find(|next| next.is_quorum(|node| participants.contains(&node)));
        let next = next.unwrap_or_else(|| electorate_of(&|node| participants.contains(node)));
        Some(Self { configured, next, is_forced: rule.is_forced })
    }

    /// The absent nodes that a round must wait for. Empty if the participants with `has_history` are a quorum of each electorate from
    /// the `winner`'s epoch on. Also empty if no configured node is absent: the data of a wiped disk or a removed node cannot return.
    pub(crate) fn awaited_nodes(
        &self,
        known: &BTreeMap<NodeId, &Electorates>,
        winner: Epoch,
        has_history: impl Fn(NodeId) -> bool,
    ) -> BTreeSet<NodeId> {
        if self.is_forced {
            return BTreeSet::new();
        }
        let open: Vec<_> = known.values().flat_map(|known| known.since(winner)).collect();
        let by_default = open.iter().all(|(epoch, _)| *epoch != winner).then_some(&self.configured);
        let open = open.into_iter().map(|(_, electorate)| electorate).chain(by_default);
        let lacking: Vec<_> = open.filter(|open| !open.is_quorum(&has_history)).collect();
        if lacking.is_empty() {
            return BTreeSet::new();
        }
        let absent =
            self.configured.votes.iter().filter(|(node, votes)| **votes > 0 && !known.contains_key(node));
        let is_voter = |node: &NodeId| lacking.iter().any(|open| open.votes.contains_key(node));
        let (voters, others): (BTreeSet<_>, _) = absent.map(|(node, _)| *node).partition(is_voter);
        if voters.is_empty() { others } else { voters }
    }

    /// Encodes it as the last field of a message.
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

    /// The nodes that `present` waits for. Its first node has the winning epoch 4 and the `known` electorates; `blank` ones are wiped.
    fn awaited_nodes(
        configured: &[u32],
        known: &[(u64, &[u32])],
        present: &[u32],
        blank: &[u32],
    ) -> Vec<u32> {
        let first = Electorates(known.iter().map(|(seq, ids)| (epoch(*seq), of(ids, None))).collect());
        let nothing = Electorates::default();
        let known = present.iter().map(|id| (node(*id), if *id == present[0] { &first } else { &nothing }));
        let proposal =
            Proposal { configured: of(configured, None), next: of(present, None), is_forced: false };
        let has_history = |node: NodeId| present.contains(&node.get()) && !blank.contains(&node.get());
        proposal.awaited_nodes(&known.collect(), epoch(4), has_history).into_iter().map(NodeId::get).collect()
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
    fn with_a_tie_breaker_and_odd_votes_the_electorate_is_the_members() {
        assert_eq!(next(5, &[2, 3, 4, 5], Some(2), ALL), of(&[2, 3, 4, 5], Some(2)));
        assert_eq!(next(4, &[2, 3], Some(2), &[2, 3, 4, 5]), of(&[2, 3, 4, 5], Some(2)));
    }

    #[test]
    fn returning_nodes_do_not_count_in_an_electorate_that_excluded_them() {
        assert_eq!(awaited_nodes(ALL, &[(4, &[1, 2, 3])], &[3, 4, 5], &[]), [1, 2]);
        assert_eq!(awaited_nodes(ALL, &[(4, &[1, 2, 3])], &[3, 2], &[]), [0; 0]);
        assert_eq!(awaited_nodes(ALL, &[(2, &[1, 2, 3]), (4, ALL)], &[3, 4, 5], &[]), [0; 0]);
    }

    #[test]
    fn an_epoch_that_was_promised_may_have_begun_elsewhere() {
        assert_eq!(awaited_nodes(ALL, &[(4, ALL), (8, &[1, 2, 3])], &[3, 4, 5], &[]), [1, 2]);
    }

    #[test]
    fn an_epoch_without_an_electorate_has_all_nodes() {
        assert_eq!(awaited_nodes(ALL, &[], &[4, 5], &[]), [1, 2, 3]);
        assert_eq!(awaited_nodes(ALL, &[], &[3, 4, 5], &[]), [0; 0]);
    }

    #[test]
    fn a_removed_node_is_not_awaited() {
        assert_eq!(awaited_nodes(&[1], &[(4, &[1, 2])], &[1], &[]), [0; 0]);
    }

    #[test]
    fn voters_that_are_unknown_to_the_starter_count() {
        assert_eq!(awaited_nodes(&[1, 2, 3], &[(4, ALL)], &[2, 1], &[]), [3]);
    }

    #[test]
    fn a_wiped_replica_suffices_only_if_no_node_is_absent() {
        assert_eq!(awaited_nodes(ALL, &[(4, &[1, 2, 3])], &[1, 2], &[2]), [3]);
        assert_eq!(awaited_nodes(ALL, &[(4, &[1, 2])], &[1, 2, 4], &[2]), [3, 5]);
        assert_eq!(awaited_nodes(ALL, &[(4, &[1, 2])], ALL, &[2]), [0; 0]);
    }

    #[test]
    fn a_promise_keeps_the_own_and_the_winners_electorate_and_replaces_equal_promises() {
        let (few, all) = (of(&[1, 2, 3], None), of(ALL, None));
        let mut own = Electorates(vec![(epoch(2), all.clone())]);
        let theirs = [(1, &few), (4, &all), (6, &few), (8, &all)].map(|(seq, it)| (epoch(seq), it.clone()));

        own.promise([&Electorates(theirs.into())].into_iter(), epoch(4), (epoch(12), all));

        assert_eq!(own.0.iter().map(|(epoch, _)| epoch.seq).collect::<Vec<_>>(), [2, 4, 6, 12]);
    }
}
