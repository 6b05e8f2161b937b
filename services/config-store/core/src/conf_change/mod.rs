//! Two-phase activation of a new corosync.conf: every member stages it, then all activate it at the same point in the total order.
//!
//! **Why.** If one member activates the file before another has it, their addresses or keys can differ. They then cannot
//! communicate, and the ring splits.
//!
//! **How.** Each member validates the config store's file, stages it beside the active one, and votes *prepared* in the status
//! group. Votes are totally ordered, so all members receive the last one at the same point, and activate the file there.
//! A rejection aborts the change, and the lowest member rolls it back in the config store.
//! Only group members that the new file lists vote, so offline nodes and nodes that are being removed block nothing.
//!
//! **Afterwards.** A change that can break the ring has a trial period. If the members that activated it are partitioned or
//! inquorate at its end, each rolls back to the old content with the next `config_version`. All derive the same file without
//! communicating, and the lowest writable member commits it to the config store. A member that has
//! seen a restart during the trial repeats it once first, since operators restart the ring's daemons right after a change.
//!
//! **Two copies.** [`winner`] chooses between the local file and the config store's.
//!
//! **Contract.** Pass one [`ConfInput`], then drain [`ConfChange::poll_output`]. Pass the members' messages in total order,
//! including this node's own, and [`ConfInput::Timer`] when [`ConfChange::next_deadline`] has passed.
//!
//! pmxcfs sleeps for one second instead, which does not ensure that every node has the file.

mod copies;
mod state;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

pub use copies::{ConfCopy, ListedNode, LocalCopy, Objection, Winner, winner};
pub use state::{ConfId, MemberState, ParseStateError, Phase};

/// An input of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfInput {
    /// The active file of this node; `None` if it has none.
    Local(Option<ConfId>),
    /// The config store contains this file, which is not validated yet.
    Offered {
        /// The file.
        conf: ConfId,
        /// The nodes it lists.
        nodes: BTreeSet<NodeId>,
        /// Whether it can break the ring, and therefore needs a trial.
        is_risky: bool,
    },
    /// The file was staged, or rejected.
    Prepared {
        /// The file.
        conf: ConfId,
        /// The reason for a rejection.
        result: Result<(), String>,
    },
    /// The group has these members.
    Members(Vec<NodeId>),
    /// A member's message was delivered. This node's own messages are delivered too.
    Delivered {
        /// The sender.
        node: NodeId,
        /// The message.
        state: MemberState,
    },
    /// Whether this node is quorate.
    Quorate(bool),
    /// The deadline has passed.
    Timer,
}

/// An action for the driver, which executes them in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfOutput {
    /// Validate this file, and stage it beside the active one.
    Prepare(ConfId),
    /// Multicast this message to the group.
    Publish(MemberState),
    /// Activate this staged file.
    Activate(ConfId),
    /// Abort: write the active file back to the config store, with the version after the rejected file's.
    Abort {
        /// The rejected file.
        conf: ConfId,
        /// The reason.
        reason: String,
    },
    /// Roll back: activate the previous content, with the version after this file's.
    RollBack {
        /// The file that failed its trial.
        conf: ConfId,
        /// The reason.
        reason: String,
    },
    /// A file has passed its trial.
    Confirmed(ConfId),
}

/// A pending change.
#[derive(Debug)]
struct Offer {
    conf: ConfId,
    nodes: BTreeSet<NodeId>,
    is_risky: bool,
    prepared: bool,
    aborted: bool,
}

/// The trial of an active file that may break the ring. The driver persists it, because the other members roll back without
/// this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trial {
    /// The file.
    pub conf: ConfId,
    /// The members that activated it.
    pub together: BTreeSet<NodeId>,
    /// Whether they must still be quorate at the end.
    pub was_quorate: bool,
    /// Its duration.
    pub bound: Duration,
}

/// Whether a failed trial is repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repeat {
    /// No member has restarted.
    Unneeded,
    /// A member has restarted, which may be why one is missing.
    Allowed,
    /// It has been repeated.
    Used,
}

/// One member's state machine for changes of corosync.conf.
#[derive(Debug)]
pub struct ConfChange {
    me: Option<NodeId>,
    bound: Duration,
    local: Option<ConfId>,
    offer: Option<Offer>,
    /// With its deadline.
    trial: Option<(Trial, Instant)>,
    repeat: Repeat,
    members: BTreeSet<NodeId>,
    states: BTreeMap<NodeId, MemberState>,
    published: Option<MemberState>,
    quorate: bool,
    is_overridden: bool,
    outputs: VecDeque<ConfOutput>,
}

impl ConfChange {
    /// An idle state machine. `bound` is the time that a ring may take to form with a new file.
    #[must_use]
    pub fn new(bound: Duration) -> Self {
        Self {
            me: None,
            bound,
            local: None,
            offer: None,
            trial: None,
            repeat: Repeat::Unneeded,
            members: BTreeSet::new(),
            states: BTreeMap::new(),
            published: None,
            quorate: false,
            is_overridden: false,
            outputs: VecDeque::new(),
        }
    }

    /// Sets this node's ID; `None` while it is in no cluster.
    pub fn set_node(&mut self, node: Option<NodeId>) {
        self.me = node;
    }

    /// How long a ring may take to form with a new file, from the next change on.
    pub fn set_bound(&mut self, bound: Duration) {
        self.bound = bound;
    }

    /// Whether an operator has overridden the expected votes, from the next change on. The quorum then depends on the
    /// override, which can end at any time, so its loss is not blamed on the file.
    pub fn set_overridden(&mut self, is_overridden: bool) {
        self.is_overridden = is_overridden;
    }

    /// Processes one input.
    pub fn handle_input(&mut self, now: Instant, input: ConfInput) {
        match input {
            ConfInput::Local(local) => self.set_local(local),
            ConfInput::Offered { conf, nodes, is_risky } => self.offered(conf, nodes, is_risky),
            ConfInput::Prepared { conf, result } => self.prepared(conf, result),
            ConfInput::Members(members) => {
                let has_lost_group = members.is_empty();
                let has_returned = members.iter().any(|node| !self.members.contains(node));
                if self.repeat == Repeat::Unneeded && (has_lost_group || has_returned) {
                    self.repeat = Repeat::Allowed;
                }
                self.members = members.into_iter().collect();
                self.states.retain(|node, _| self.members.contains(node));
            }
            ConfInput::Delivered { node, state } => drop(self.states.insert(node, state)),
            ConfInput::Quorate(quorate) => self.quorate = quorate,
            ConfInput::Timer => self.end_trial(now),
        }
        self.decide(now);
    }

    /// The next output, or `None` if there is none.
    pub fn poll_output(&mut self) -> Option<ConfOutput> {
        self.outputs.pop_front()
    }

    /// When [`ConfInput::Timer`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.trial.as_ref().map(|(_, deadline)| *deadline)
    }

    /// The trial in progress.
    #[must_use]
    pub fn trial(&self) -> Option<&Trial> {
        self.trial.as_ref().map(|(trial, _)| trial)
    }

    /// Begins a trial, or repeats one that a restart has interrupted. It is dropped if the node uses another file.
    pub fn begin_trial(&mut self, now: Instant, trial: Trial) {
        let deadline = now + trial.bound;
        (self.trial, self.repeat) = (Some((trial, deadline)), Repeat::Unneeded);
    }

    /// The pending file, and the members that have not staged it.
    #[must_use]
    pub fn waits_for(&self) -> Option<(ConfId, Vec<NodeId>)> {
        let offer = self.offer.as_ref()?;
        Some((offer.conf, self.voters(offer).filter(|node| !self.is_ready(offer, *node)).collect()))
    }

    /// The pending file and the reason for its rejection, if a member has rejected it and none has activated it.
    #[must_use]
    pub fn rejection(&self) -> Option<(ConfId, String)> {
        let offer = self.offer.as_ref().filter(|offer| !self.is_decided(offer))?;
        Some((offer.conf, self.rejection_reason(offer)?))
    }

    /// The pending file, if this node has rejected it. Another [`ConfInput::Prepared`] withdraws the rejection.
    #[must_use]
    pub fn rejected_here(&self) -> Option<ConfId> {
        let published = self.published.as_ref().filter(|state| matches!(state.phase, Phase::Rejected(_)))?;
        self.offer.as_ref().map(|offer| offer.conf).filter(|conf| *conf == published.conf)
    }

    /// The members of the group.
    #[must_use]
    pub fn members(&self) -> &BTreeSet<NodeId> {
        &self.members
    }

    /// The last message of each member.
    pub fn states(&self) -> impl Iterator<Item = (NodeId, &MemberState)> {
        self.states.iter().map(|(node, state)| (*node, state))
    }

    /// The active file, if any.
    #[must_use]
    pub fn local(&self) -> Option<ConfId> {
        self.local
    }

    /// Members whose active file differs from this node's while no change is pending, each with its file.
    pub fn differing(&self) -> impl Iterator<Item = (NodeId, ConfId)> + '_ {
        let settled = self.offer.is_none();
        self.states.iter().filter_map(move |(node, state)| {
            let differs = state.phase == Phase::Active && self.local.is_some_and(|local| local != state.conf);
            (settled && differs).then_some((*node, state.conf))
        })
    }

    fn publish(&mut self, conf: ConfId, phase: Phase) {
        let state = MemberState { conf, phase };
        if self.published.as_ref() != Some(&state) {
            self.published = Some(state.clone());
            self.outputs.push_back(ConfOutput::Publish(state));
        }
    }

    fn set_local(&mut self, local: Option<ConfId>) {
        self.local = local;
        self.trial.take_if(|(trial, _)| Some(trial.conf) != local);
        if self.offer.as_ref().is_some_and(|offer| !self.is_newer(offer.conf)) {
            self.offer = None;
        }
        if self.offer.is_none()
            && let Some(conf) = local
        {
            self.publish(conf, Phase::Active);
        }
    }

    /// As in pmxcfs: higher, or equal with other bytes.
    fn is_newer(&self, conf: ConfId) -> bool {
        self.local.is_none_or(|local| conf != local && conf.version >= local.version)
    }

    fn offered(&mut self, conf: ConfId, nodes: BTreeSet<NodeId>, is_risky: bool) {
        if self.offer.as_ref().is_some_and(|offer| offer.conf == conf) {
            return;
        }
        self.offer = None;
        if self.is_newer(conf) {
            self.offer = Some(Offer { conf, nodes, is_risky, prepared: false, aborted: false });
            self.outputs.push_back(ConfOutput::Prepare(conf));
        } else if let Some(local) = self.local {
            self.publish(local, Phase::Active);
        }
    }

    fn prepared(&mut self, conf: ConfId, result: Result<(), String>) {
        let Some(offer) = self.offer.as_mut().filter(|offer| offer.conf == conf) else { return };
        offer.prepared = result.is_ok();
        match result {
            Ok(()) => self.publish(conf, Phase::Prepared),
            Err(reason) => self.publish(conf, Phase::Rejected(reason)),
        }
    }

    /// Members that the new file lists.
    fn voters<'a>(&'a self, offer: &'a Offer) -> impl Iterator<Item = NodeId> + 'a {
        self.members.intersection(&offer.nodes).copied()
    }

    /// A member that has already activated a later file ignores this one, and is not awaited.
    fn is_ready(&self, offer: &Offer, node: NodeId) -> bool {
        self.states.get(&node).is_some_and(|state| match state.phase {
            Phase::Prepared => state.conf == offer.conf,
            Phase::Active => state.conf == offer.conf || state.conf.version > offer.conf.version,
            Phase::Rejected(_) => false,
        })
    }

    fn decide(&mut self, now: Instant) {
        let Some(offer) = &self.offer else { return };
        if let Some((conf, reason)) = self.rejection() {
            let is_lowest = self.voters(offer).next() == self.me && self.me.is_some();
            // Only the lowest member aborts. If it leaves before its write commits, the next one does.
            if let Some(offer) = self.offer.as_mut().filter(|offer| is_lowest && !offer.aborted)
                && self.local.is_some()
            {
                offer.aborted = true;
                self.outputs.push_back(ConfOutput::Abort { conf, reason });
            }
            return;
        }
        let voters: Vec<NodeId> = self.voters(offer).collect();
        let all = !voters.is_empty() && voters.iter().all(|node| self.is_ready(offer, *node));
        if offer.prepared && (self.is_decided(offer) || all) {
            self.activate(now);
        }
    }

    /// A file that any member has activated is never aborted: a returning node would replace it with its outdated one.
    fn is_decided(&self, offer: &Offer) -> bool {
        self.states.values().any(|state| state.conf == offer.conf && state.phase == Phase::Active)
    }

    /// The reason, if a member has rejected the file.
    fn rejection_reason(&self, offer: &Offer) -> Option<String> {
        self.voters(offer).find_map(|node| match self.states.get(&node) {
            Some(MemberState { conf, phase: Phase::Rejected(reason) }) if *conf == offer.conf => {
                Some(format!("node {node}: {reason}"))
            }
            _ => None,
        })
    }

    fn activate(&mut self, now: Instant) {
        let Some(offer) = self.offer.take() else { return };
        let together: BTreeSet<NodeId> = self.voters(&offer).collect();
        let was_quorate = self.quorate && !self.is_overridden;
        let is_watched = offer.is_risky && self.local.is_some() && (was_quorate || together.len() > 1);
        self.trial = None;
        if is_watched {
            self.begin_trial(now, Trial { conf: offer.conf, together, was_quorate, bound: self.bound });
        }
        self.local = Some(offer.conf);
        self.outputs.push_back(ConfOutput::Activate(offer.conf));
        self.publish(offer.conf, Phase::Active);
    }

    fn end_trial(&mut self, now: Instant) {
        let Some((trial, _)) = self.trial.take_if(|(_, deadline)| *deadline <= now) else { return };
        let missing: Vec<String> =
            trial.together.difference(&self.members).map(ToString::to_string).collect();
        let reason = if !missing.is_empty() {
            format!("the ring did not re-form with it; missing: node {}", missing.join(", "))
        } else if trial.was_quorate && !self.quorate {
            "the cluster has no quorum with it".to_owned()
        } else {
            self.outputs.push_back(ConfOutput::Confirmed(trial.conf));
            return;
        };
        if self.repeat == Repeat::Allowed {
            self.begin_trial(now, trial);
            self.repeat = Repeat::Used;
        } else {
            self.outputs.push_back(ConfOutput::RollBack { conf: trial.conf, reason });
        }
    }
}

#[cfg(test)]
mod tests;
