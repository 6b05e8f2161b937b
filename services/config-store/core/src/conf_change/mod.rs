//! How a new corosync.conf comes into force: stored by every member first, used by all at one place of the order then.
//!
//! **Why.** A member that uses the new file while another one does not have it yet sees another cluster than that one:
//! with other addresses or keys they do not hear each other, and the ring breaks.
//!
//! **How.** Each member looks at the file that the tree has, stores it beside the one it uses, and says so in the status
//! group: *prepared*. The group delivers what members say in one order, so all see the last of them at the same place:
//! there each one takes the new file. Who refuses stops the change, and the lowest member takes it back in the tree.
//! Only members of the group that the new file lists count: nobody waits for who is off or is being removed.
//!
//! **Afterwards.** A change that can break the ring is watched: if those who took the file together are not together, or
//! not quorate, within a bound, each takes the old content back, with the next `config_version`. All make the same file
//! of it, whether they hear each other or not, and the lowest one that may write puts it into the tree. A member that has
//! seen a restart during the trial repeats it once first, since operators restart the ring's daemons right after a change.
//!
//! **Two copies.** Whether the local file or the tree's is the one to use is decided by [`winner`].
//!
//! **Contract.** Hand in one [`ConfInput`], then drain [`ConfChange::poll_output`]; what members say in the group's order,
//! this node's own words included. [`ConfInput::Timer`] when [`ConfChange::next_deadline`] has passed.
//!
//! pmxcfs sleeps for one second instead, which does not ensure that every node has the file.

mod copies;
mod word;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

pub use copies::{ConfCopy, ListedNode, LocalCopy, Objection, Winner, winner};
pub use word::{ConfId, Phase, Word, WordError};

/// What happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfInput {
    /// The file that this node uses is this one; `None` if it has none.
    Local(Option<ConfId>),
    /// The tree has this file, which this node can use or not.
    Offered {
        /// Which file.
        conf: ConfId,
        /// The nodes it lists.
        nodes: BTreeSet<NodeId>,
        /// Whether it can break the ring, and is watched for that.
        is_risky: bool,
    },
    /// The file was stored, or cannot be used.
    Prepared {
        /// Which file.
        conf: ConfId,
        /// Why not.
        result: Result<(), String>,
    },
    /// The group has these members.
    Members(Vec<NodeId>),
    /// A member said this; this node's own words come back as the others'.
    Said {
        /// Who.
        node: NodeId,
        /// What.
        word: Word,
    },
    /// Whether this node is quorate.
    Quorate(bool),
    /// The deadline has passed.
    Timer,
}

/// What must be done, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfOutput {
    /// Store this file beside the one in use and see whether it can be used.
    Prepare(ConfId),
    /// Say this to the group.
    Say(Word),
    /// Use this file: it was stored.
    Activate(ConfId),
    /// Put the file in use into the tree again, with the version after this one's, which is not used because.
    TakeBack {
        /// The file that is not used.
        conf: ConfId,
        /// Why.
        reason: String,
    },
    /// Use the file from before this one again, with the version after this one's.
    RollBack {
        /// The file that is given up.
        conf: ConfId,
        /// Why.
        reason: String,
    },
    /// A watched file works.
    Confirmed(ConfId),
}

/// A file that is on its way.
#[derive(Debug)]
struct Offer {
    conf: ConfId,
    nodes: BTreeSet<NodeId>,
    is_risky: bool,
    prepared: bool,
    refused: bool,
}

/// A file in use that may turn out to break the ring. The driver persists it, because the other members roll back without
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

/// One member's part in changes of corosync.conf.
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
    said: BTreeMap<NodeId, Word>,
    told: Option<Word>,
    quorate: bool,
    is_overridden: bool,
    outputs: VecDeque<ConfOutput>,
}

impl ConfChange {
    /// Nothing is on its way. `bound`: how long a ring may take to form with a new file.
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
            said: BTreeMap::new(),
            told: None,
            quorate: false,
            is_overridden: false,
            outputs: VecDeque::new(),
        }
    }

    /// Says which node this is; `None` while it is in no cluster.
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

    /// Takes one input.
    pub fn handle_input(&mut self, now: Instant, input: ConfInput) {
        match input {
            ConfInput::Local(local) => self.local_is(local),
            ConfInput::Offered { conf, nodes, is_risky } => self.offered(conf, nodes, is_risky),
            ConfInput::Prepared { conf, result } => self.prepared(conf, result),
            ConfInput::Members(members) => {
                let has_lost_group = members.is_empty();
                let has_returned = members.iter().any(|node| !self.members.contains(node));
                if self.repeat == Repeat::Unneeded && (has_lost_group || has_returned) {
                    self.repeat = Repeat::Allowed;
                }
                self.members = members.into_iter().collect();
                self.said.retain(|node, _| self.members.contains(node));
            }
            ConfInput::Said { node, word } => drop(self.said.insert(node, word)),
            ConfInput::Quorate(quorate) => self.quorate = quorate,
            ConfInput::Timer => self.judge(now),
        }
        self.decide(now);
    }

    /// The next thing to do, until there is none.
    pub fn poll_output(&mut self) -> Option<ConfOutput> {
        self.outputs.pop_front()
    }

    /// When to hand in [`ConfInput::Timer`].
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

    /// The file that is on its way, and the members that have not stored it.
    #[must_use]
    pub fn waits_for(&self) -> Option<(ConfId, Vec<NodeId>)> {
        let offer = self.offer.as_ref()?;
        Some((offer.conf, self.counting(offer).filter(|node| !self.is_ready(offer, *node)).collect()))
    }

    /// The file that is on its way and why it is not used, if a member cannot and none has activated it.
    #[must_use]
    pub fn rejection(&self) -> Option<(ConfId, String)> {
        let offer = self.offer.as_ref().filter(|offer| !self.is_decided(offer))?;
        Some((offer.conf, self.refusal(offer)?))
    }

    /// The file that is on its way, if this node has refused it. Another [`ConfInput::Prepared`] withdraws the refusal.
    #[must_use]
    pub fn refused_here(&self) -> Option<ConfId> {
        let told = self.told.as_ref().filter(|word| matches!(word.phase, Phase::Refused(_)))?;
        self.offer.as_ref().map(|offer| offer.conf).filter(|conf| *conf == told.conf)
    }

    /// The members of the group.
    #[must_use]
    pub fn members(&self) -> &BTreeSet<NodeId> {
        &self.members
    }

    /// The last word of each member.
    pub fn words(&self) -> impl Iterator<Item = (NodeId, &Word)> {
        self.said.iter().map(|(node, word)| (*node, word))
    }

    /// The file in use, as far as one is.
    #[must_use]
    pub fn local(&self) -> Option<ConfId> {
        self.local
    }

    /// Members that use another file than this node while none is on its way, each with its file.
    pub fn differing(&self) -> impl Iterator<Item = (NodeId, ConfId)> + '_ {
        let settled = self.offer.is_none();
        self.said.iter().filter_map(move |(node, word)| {
            let differs = word.phase == Phase::Active && self.local.is_some_and(|local| local != word.conf);
            (settled && differs).then_some((*node, word.conf))
        })
    }

    fn say(&mut self, conf: ConfId, phase: Phase) {
        let word = Word { conf, phase };
        if self.told.as_ref() != Some(&word) {
            self.told = Some(word.clone());
            self.outputs.push_back(ConfOutput::Say(word));
        }
    }

    fn local_is(&mut self, local: Option<ConfId>) {
        self.local = local;
        self.trial.take_if(|(trial, _)| Some(trial.conf) != local);
        if self.offer.as_ref().is_some_and(|offer| !self.is_news(offer.conf)) {
            self.offer = None;
        }
        if self.offer.is_none()
            && let Some(conf) = local
        {
            self.say(conf, Phase::Active);
        }
    }

    /// As in pmxcfs: higher, or equal with other bytes.
    fn is_news(&self, conf: ConfId) -> bool {
        self.local.is_none_or(|local| conf != local && conf.version >= local.version)
    }

    fn offered(&mut self, conf: ConfId, nodes: BTreeSet<NodeId>, is_risky: bool) {
        if self.offer.as_ref().is_some_and(|offer| offer.conf == conf) {
            return;
        }
        self.offer = None;
        if self.is_news(conf) {
            self.offer = Some(Offer { conf, nodes, is_risky, prepared: false, refused: false });
            self.outputs.push_back(ConfOutput::Prepare(conf));
        } else if let Some(local) = self.local {
            self.say(local, Phase::Active);
        }
    }

    fn prepared(&mut self, conf: ConfId, result: Result<(), String>) {
        let Some(offer) = self.offer.as_mut().filter(|offer| offer.conf == conf) else { return };
        offer.prepared = result.is_ok();
        match result {
            Ok(()) => self.say(conf, Phase::Prepared),
            Err(reason) => self.say(conf, Phase::Refused(reason)),
        }
    }

    /// Members that the new file lists.
    fn counting<'a>(&'a self, offer: &'a Offer) -> impl Iterator<Item = NodeId> + 'a {
        self.members.intersection(&offer.nodes).copied()
    }

    /// Who uses a later file already does not follow this one, and is not waited for.
    fn is_ready(&self, offer: &Offer, node: NodeId) -> bool {
        self.said.get(&node).is_some_and(|word| match word.phase {
            Phase::Prepared => word.conf == offer.conf,
            Phase::Active => word.conf == offer.conf || word.conf.version > offer.conf.version,
            Phase::Refused(_) => false,
        })
    }

    fn decide(&mut self, now: Instant) {
        let Some(offer) = &self.offer else { return };
        if let Some((conf, reason)) = self.rejection() {
            let speaks = self.counting(offer).next() == self.me && self.me.is_some();
            // Only who speaks has done it: if it leaves before the tree has it, the next one does.
            if let Some(offer) = self.offer.as_mut().filter(|offer| speaks && !offer.refused)
                && self.local.is_some()
            {
                offer.refused = true;
                self.outputs.push_back(ConfOutput::TakeBack { conf, reason });
            }
            return;
        }
        let counting: Vec<NodeId> = self.counting(offer).collect();
        let all = !counting.is_empty() && counting.iter().all(|node| self.is_ready(offer, *node));
        if offer.prepared && (self.is_decided(offer) || all) {
            self.activate(now);
        }
    }

    /// Once a member uses a file, nobody takes it back: a returning node would replace it with its outdated one.
    fn is_decided(&self, offer: &Offer) -> bool {
        self.said.values().any(|word| word.conf == offer.conf && word.phase == Phase::Active)
    }

    /// Why the file is not used, if a member cannot.
    fn refusal(&self, offer: &Offer) -> Option<String> {
        self.counting(offer).find_map(|node| match self.said.get(&node) {
            Some(Word { conf, phase: Phase::Refused(reason) }) if *conf == offer.conf => {
                Some(format!("node {node}: {reason}"))
            }
            _ => None,
        })
    }

    fn activate(&mut self, now: Instant) {
        let Some(offer) = self.offer.take() else { return };
        let together: BTreeSet<NodeId> = self.counting(&offer).collect();
        let was_quorate = self.quorate && !self.is_overridden;
        let is_watched = offer.is_risky && self.local.is_some() && (was_quorate || together.len() > 1);
        self.trial = None;
        if is_watched {
            self.begin_trial(now, Trial { conf: offer.conf, together, was_quorate, bound: self.bound });
        }
        self.local = Some(offer.conf);
        self.outputs.push_back(ConfOutput::Activate(offer.conf));
        self.say(offer.conf, Phase::Active);
    }

    fn judge(&mut self, now: Instant) {
        let Some((trial, _)) = self.trial.take_if(|(_, deadline)| *deadline <= now) else { return };
        let away: Vec<String> = trial.together.difference(&self.members).map(ToString::to_string).collect();
        let reason = if !away.is_empty() {
            format!("the ring did not re-form with it; missing: node {}", away.join(", "))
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
