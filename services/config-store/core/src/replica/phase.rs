//! The phases of a replica, each with its own data, and the state that callers see.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use quorate_types::{NodeId, RingId};

use super::{
    Replica, adopt::Adoption, confirming::Confirmations, demotion::Demotions, learner::Learner,
    observer::Observer, reports::Reports, snapshots::Snapshot, stragglers::StepTimer,
    transfer_window::TransferWindow,
};
use crate::{
    ack::Ledger,
    batch::BatchId,
    electorate::{Electorate, Proposal},
    epoch::Epoch,
    io::{Reason, State},
    lineage::Lineage,
    message::{MemberState, RoundId},
    operation::RequestId,
    sync::CatchUp,
    transaction::ENCODED_MAX,
    transfer::{Job, Received},
};

/// The last delivered group membership.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) ring: RingId,
    /// By node id.
    pub(super) members: Vec<NodeId>,
    pub(super) demotions: Demotions,
    /// The last round that was started with these members.
    pub(super) round: Option<RoundId>,
    /// False from a transitional configuration to the next regular one.
    pub(super) settled: bool,
}

#[derive(Debug)]
pub(super) enum Phase {
    /// Stand-alone.
    Local(Ledger),
    /// Not in the group.
    Detached,
    /// In the group; no round has begun.
    Waiting,
    /// The participants report their states.
    Exchange(Exchange),
    /// The losers catch up; every participant stores its promise.
    Update(Box<Update>),
    /// In sync.
    Active(Box<Active>),
    /// The group continues without this replica, which may be observing the others' round.
    Excluded(Option<Box<Observer>>),
    /// The others are in an epoch, and this replica is fetching a snapshot of it.
    Learning(Box<Learner>),
    /// The store failed.
    Failed,
}

#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) round: RoundId,
    pub(super) participants: BTreeSet<NodeId>,
    pub(super) proposal: Option<Proposal>,
    pub(super) states: BTreeMap<NodeId, MemberState>,
    /// A member requested admission, so another round must follow.
    pub(super) again: bool,
    pub(super) timer: StepTimer,
}

#[derive(Debug)]
pub(super) struct Update {
    pub(super) round: RoundId,
    /// The state of each participant.
    pub(super) states: BTreeMap<NodeId, MemberState>,
    pub(super) timer: StepTimer,
    pub(super) winner: NodeId,
    pub(super) epoch: Epoch,
    pub(super) electorate: Option<Electorate>,
    pub(super) ready: BTreeSet<NodeId>,
    pub(super) again: bool,
    /// Transfers that this replica, the winner, has yet to send.
    pub(super) jobs: VecDeque<Job>,
    /// Set if the round may end in a demotion.
    pub(super) window: Option<TransferWindow>,
    /// Entries that losers have requested so far.
    pub(super) wants: BTreeMap<NodeId, Vec<u64>>,
    /// The entries that this replica, a loser, needs and has received.
    pub(super) catch_up: CatchUp,
    pub(super) received: Received,
    /// The winner's state, verified but not adopted yet.
    pub(super) adoption: Option<Adoption>,
    /// Inodes that this replica must remove, known once the index has arrived.
    pub(super) surplus: Vec<u64>,
    /// The local tree does not match its history: every replaced entry goes into the conflict copy.
    pub(super) diverged: bool,
    /// Whether all buckets were requested, which is the last resort.
    pub(super) requested_all: bool,
    /// The local tree equals the winner's.
    pub(super) done: bool,
    /// The batch that stores that tree, with the promise.
    pub(super) ready_batch: Option<BatchId>,
}

/// The result of a round.
#[derive(Debug)]
pub(super) struct EpochStart {
    pub(super) lineage: Lineage,
    pub(super) epoch: Epoch,
    pub(super) electorate: Option<Electorate>,
    pub(super) participants: BTreeSet<NodeId>,
}

#[derive(Debug)]
pub(super) struct Active {
    pub(super) ledger: Ledger,
    pub(super) reports: Reports,
    /// Partially received contents, one per sender.
    pub(super) parts: BTreeMap<NodeId, Parts>,
    /// A divergence was found and a round requested.
    pub(super) sync_requested: bool,
    /// This replica took no part in the round, so its disk did not have the epoch's state when it entered.
    pub(super) is_late: bool,
    /// The snapshots that learners are fetching.
    pub(super) snapshots: BTreeMap<NodeId, Snapshot>,
    pub(super) confirmations: Confirmations,
}

/// The parts of one operation's content.
#[derive(Debug, Default)]
pub(super) struct Parts {
    pub(super) request: Option<RequestId>,
    pub(super) count: u16,
    pub(super) content: BytesMut,
}

impl Update {
    /// The winner's state.
    pub(super) fn target(&self) -> &MemberState {
        &self.states[&self.winner]
    }

    /// The participants for which `keep` is true.
    pub(super) fn participants(&self, keep: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        self.states.keys().copied().filter(|node| keep(*node)).collect()
    }
}

impl Active {
    /// Whether readers can rely on the tree: that of a late replica lags until its first commit.
    fn is_in_sync(&self) -> bool {
        !self.is_late || self.ledger.committed().is_some()
    }
}

impl Parts {
    /// Adds a part, if it is the next one or the first of another request.
    pub(super) fn add(&mut self, request: RequestId, index: u16, content: &[u8]) {
        if index == 0 {
            *self = Self { request: Some(request), ..Self::default() };
        }
        let fits = self.content.len() + content.len() <= ENCODED_MAX;
        if self.request == Some(request) && self.count == index && fits {
            self.content.extend_from_slice(content);
            self.count += 1;
        }
    }

    /// Takes the content if it is complete.
    pub(super) fn complete(self, request: RequestId, count: u16) -> Option<Bytes> {
        (self.request == Some(request) && self.count == count).then(|| self.content.freeze())
    }
}

impl Replica {
    /// The state that callers see, derived from the phase and the quorum view.
    pub(super) fn phase_state(&self) -> State {
        match (&self.phase, &self.group, self.votes.counted()) {
            (Phase::Local(_), ..) => State::Local,
            (Phase::Failed, ..) => State::Failed,
            (Phase::Detached, ..) | (_, None, _) => State::Alone,
            (.., None) => State::NotQuorate,
            // The view belongs to the next or the previous ring: wait for the matching one.
            (_, Some(group), Some(view)) if view.ring != group.ring || !group.settled => State::Synchronising,
            (phase, Some(group), Some(view)) => match view.check(&group.members) {
                Err(_) => State::NotQuorate,
                Ok(()) if matches!(phase, Phase::Active(active) if active.is_in_sync()) => State::Synced,
                Ok(()) if !self.blockers.is_empty() => State::NotQuorate,
                Ok(()) => State::Synchronising,
            },
        }
    }

    /// Enters `phase` and aborts all activity in the group. Requests in flight become pending again.
    pub(super) fn enter(&mut self, phase: Phase, reason: Reason) {
        if matches!(self.phase, Phase::Active(_) | Phase::Local(_)) {
            self.requests.reopen();
            self.barriers.clear();
        }
        self.phase = phase;
        self.reason = reason;
    }

    pub(super) fn detach(&mut self, reason: Reason) {
        if matches!(self.phase, Phase::Failed) {
            return;
        }
        if matches!(self.phase, Phase::Local(_)) && reason == Reason::GroupLost {
            return;
        }
        self.enter(Phase::Detached, reason);
        self.forget_group();
        self.outbox.reset();
    }

    /// The others may begin epochs without this replica from now on, so it is no longer a witness.
    pub(super) fn forget_group(&mut self) {
        self.group = None;
        self.start_at = None;
        self.votes.end_witness();
        self.recount();
    }
}
