//! The state machine that claims, renews and releases the lease.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use crate::{
    Fitness, Input, KERNEL_DELAY, LEASE, Message, Offer, Output, Quorum, RENEWAL, Readiness, Ring, WAIT,
};

/// Kernel lifetimes are whole seconds. A longer one would not fit into the lease.
const LIFETIMES: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(1)];
/// The kernel lifetime is refreshed only if that extends it by this much.
const REFRESH_GAIN: Duration = Duration::from_millis(250);
/// A later grant would leave no room for the shortest lifetime.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1700);
/// Interval at which a node repeats its status.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// A peer whose last status is older counts as unresponsive.
const SILENCE: Duration = Duration::from_secs(6);
/// The address counts as vacant after this time without a `Hold` or `Release`.
const VACANCY: Duration = Duration::from_millis(1500);

#[derive(Debug)]
struct Attempt {
    number: u64,
    began: Duration,
    /// The quorate ring, once the `Hold` is sent.
    ring: Option<Ring>,
}

#[derive(Debug)]
struct Peer {
    offer: Offer,
    readiness: Readiness,
    heard: Duration,
}

/// One node's part in the protocol. Times are readings of a monotonic clock.
#[derive(Debug, Default)]
pub struct Lease {
    node: u32,
    offer: Offer,
    joined: bool,
    is_stopping: bool,
    peers: BTreeMap<u32, Peer>,
    /// The latest expiry of each other node's lease.
    holds: BTreeMap<u32, Duration>,
    /// The latest expiry of a lease whose `Hold` this node may have missed.
    uncertain_until: Duration,
    last_activity: Duration,
    quorum: Quorum,
    attempts: u64,
    attempt: Option<Attempt>,
    next_attempt: Duration,
    /// Whether a `Hold` was sent since the last `Release`.
    claimed: bool,
    /// Whether this node may claim in a contested ring. At most one node may.
    is_incumbent: bool,
    /// The end of this node's lease.
    valid_until: Option<Duration>,
    /// The end of the address's kernel lifetime.
    installed_until: Option<Duration>,
    last_status: Option<(Message, Duration)>,
    outputs: VecDeque<Output>,
}

impl Lease {
    /// The state of a node that is unfit and not in the group.
    #[must_use]
    pub fn new(node: u32) -> Self {
        Self { node, ..Self::default() }
    }

    /// Processes an input.
    pub fn handle(&mut self, now: Duration, input: Input) {
        self.valid_until = self.valid_until.filter(|end| now < *end);
        match input {
            Input::Tick => {}
            Input::Offer(offer) => self.offer = offer,
            Input::Stopping => self.is_stopping = true,
            Input::Members(members) => self.on_members(now, &members),
            Input::Transitional(members) => {
                // A `Hold` that follows is not safe: a former member may lack it.
                self.attempt = None;
                self.next_attempt = now;
                if !self.quorum.is_majority(&members) {
                    self.uncertain_until = now + WAIT;
                }
            }
            Input::Lost => {
                // The node may miss a `Hold` from now on.
                (self.joined, self.is_incumbent, self.attempt) = (false, false, None);
                self.peers.clear();
            }
            Input::Delivered { sender, ring, message } => self.on_message(now, sender, ring, message),
            Input::Quorum { attempt, quorum } => self.on_quorum(now, attempt, quorum),
        }
        self.advance(now);
    }

    /// The next action.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Tick`] is due.
    #[must_use]
    pub fn next_tick(&self, now: Duration) -> Duration {
        let attempt = self.attempt.as_ref().map_or(self.next_attempt, |it| it.began + ATTEMPT_TIMEOUT);
        [self.joined.then_some(attempt), self.installed_until]
            .into_iter()
            .flatten()
            .fold(now + RENEWAL, Duration::min)
    }

    /// Whether this node has the address.
    #[must_use]
    pub fn is_holder(&self) -> bool {
        self.installed_until.is_some()
    }

    /// Whether this node is quorate and has seen no recent `Hold` or `Release`, so that no host should have the address.
    #[must_use]
    pub fn is_vacant(&self, now: Duration) -> bool {
        self.joined && self.quorum.quorate && !self.claimed && now >= self.last_activity + VACANCY
    }

    /// The offers and the readiness of this node and of the others that respond.
    #[must_use]
    pub fn offers(&self, now: Duration) -> BTreeMap<u32, (Offer, Readiness)> {
        let of_peer = |(node, peer): (&u32, &Peer)| {
            let may_hold = self.holds.get(node).is_some_and(|end| now < *end);
            let held_since = peer.offer.held_since.filter(|_| may_hold);
            (*node, (Offer { held_since, ..peer.offer.clone() }, peer.readiness))
        };
        let own = (self.node, (self.offer.clone(), self.readiness(now)));
        self.responding(now).map(of_peer).chain([own]).collect()
    }

    fn readiness(&self, now: Duration) -> Readiness {
        if self.is_blocked() {
            Readiness::Blocked
        } else if self.quorum.quorate && !self.quorum.awaits_store && self.uncertain_until <= now {
            Readiness::Ready
        } else {
            Readiness::Waiting
        }
    }

    fn responding(&self, now: Duration) -> impl Iterator<Item = (&u32, &Peer)> {
        self.peers.iter().filter(move |(_, peer)| now < peer.heard + SILENCE)
    }

    fn on_members(&mut self, now: Duration, members: &BTreeSet<u32>) {
        if !self.joined && members.contains(&self.node) {
            (self.joined, self.uncertain_until, self.last_activity) = (true, now + WAIT, now);
        }
        self.peers.retain(|node, _| members.contains(node));
        self.last_status = None;
        self.next_attempt = now;
    }

    fn on_message(&mut self, now: Duration, sender: u32, ring: Ring, message: Message) {
        if matches!(message, Message::Hold { .. } | Message::Release {}) {
            self.last_activity = now;
        }
        match message {
            Message::Hold { attempt, .. } if sender == self.node => {
                let Some(attempt) = self.attempt.take_if(|own| own.number == attempt) else { return };
                if attempt.ring == Some(ring) && self.may_hold(attempt.began) {
                    self.valid_until = Some(attempt.began + LEASE).filter(|end| now < *end);
                    self.is_incumbent |= self.valid_until.is_some();
                }
            }
            // Also at the sender, which may have become an heir again through an earlier handover.
            Message::Handover { heir } => {
                self.is_incumbent = heir == self.node;
                self.next_attempt = now;
            }
            _ if sender == self.node => {}
            Message::Hold { renews, .. } => {
                self.holds.insert(sender, now + WAIT);
                // Two quorate partitions have merged, or a clock was paused. Both holders may yield; a new claim decides.
                if renews && self.valid_until.take().is_some() {
                    self.attempt = None;
                }
                // A claim against a valid lease has failed.
                self.is_incumbent &= self.valid_until.is_some();
            }
            Message::Release {} => {
                self.holds.remove(&sender);
                self.next_attempt = now;
            }
            Message::Status { offer, readiness } => {
                _ = self.peers.insert(sender, Peer { offer, readiness, heard: now })
            }
        }
    }

    fn on_quorum(&mut self, now: Duration, number: u64, quorum: Quorum) {
        let Some(attempt) = self.attempt.take_if(|own| own.number == number) else { return };
        // Such a quorum need not share a node with the previous one.
        let is_new =
            !self.quorum.quorate || (quorum.ring, quorum.epoch) != (self.quorum.ring, self.quorum.epoch);
        if quorum.quorate && is_new && !quorum.is_majority(quorum.votes.keys()) {
            self.uncertain_until = now + WAIT;
        }
        // A ring that was writable excludes the others for as long as it stays quorate, also while configd restarts.
        let awaits_store = quorum.awaits_store && (is_new || self.quorum.awaits_store);
        self.quorum = Quorum { awaits_store, ..quorum };
        if self.quorum.quorate && self.wants(now) && self.may_hold(attempt.began) {
            self.claimed = true;
            self.attempt = Some(Attempt { ring: Some(self.quorum.ring), ..attempt });
            let renews = self.valid_until.is_some();
            self.outputs.push_back(Output::Multicast(Message::Hold { attempt: number, renews }));
        }
    }

    /// While this node's lease is valid, every other claim has failed at its sender.
    fn may_hold(&self, began: Duration) -> bool {
        !self.quorum.awaits_store
            && (self.valid_until.is_some() || (self.free_at() <= began && !self.is_blocked()))
    }

    fn is_blocked(&self) -> bool {
        self.quorum.is_contested && !self.is_incumbent && self.valid_until.is_none()
    }

    fn free_at(&self) -> Duration {
        self.holds.values().copied().fold(self.uncertain_until, Duration::max)
    }

    fn wants(&self, now: Duration) -> bool {
        match self.offer.fitness {
            Fitness::Fit => true,
            Fitness::LastResort => !self
                .responding(now)
                .any(|(_, peer)| peer.readiness == Readiness::Ready && peer.offer.fitness == Fitness::Fit),
            Fitness::Unfit => false,
        }
    }

    fn advance(&mut self, now: Duration) {
        self.attempt.take_if(|attempt| now >= attempt.began + ATTEMPT_TIMEOUT);
        let is_claiming = self.attempt.as_ref().is_some_and(|attempt| attempt.ring.is_some());
        let releases = self.claimed && !(self.wants(now) && (self.valid_until.is_some() || is_claiming));
        if self.installed_until.take_if(|end| releases || now >= *end).is_some() {
            self.outputs.push_back(Output::Withdraw);
        }
        if releases {
            (self.claimed, self.valid_until, self.attempt) = (false, None, None);
        }
        self.refresh(now);
        if self.joined {
            // The status comes first, so that an heir knows why it should keep that role.
            self.report(now);
            if releases {
                self.outputs.push_back(Output::Multicast(Message::Release {}));
            }
            self.hand_over(now);
            self.begin_attempt(now);
        }
    }

    /// An incumbent whose lease has merely lapsed keeps its role, since the ring may be splitting.
    fn hand_over(&mut self, now: Duration) {
        if !self.is_incumbent || self.wants(now) {
            return;
        }
        // A peer that is no fitter would hand the role back at once.
        let is_heir = |peer: &Peer| self.is_stopping || peer.offer.fitness < self.offer.fitness;
        let Some(heir) = self.responding(now).find(|(_, peer)| is_heir(peer)).map(|(node, _)| *node) else {
            return;
        };
        self.is_incumbent = false;
        self.outputs.push_back(Output::Multicast(Message::Handover { heir }));
    }

    fn refresh(&mut self, now: Duration) {
        let Some(end) = self.valid_until.and_then(|end| end.checked_sub(KERNEL_DELAY)) else { return };
        let Some(lifetime) = LIFETIMES.into_iter().find(|lifetime| now + *lifetime <= end) else { return };
        if self.installed_until.is_none_or(|current| now + lifetime >= current + REFRESH_GAIN) {
            self.installed_until = Some(now + lifetime);
            self.outputs.push_back(Output::Install { lifetime, latest: end.saturating_sub(lifetime) });
        }
    }

    fn report(&mut self, now: Duration) {
        let status = Message::Status { offer: self.offer.clone(), readiness: self.readiness(now) };
        if self.last_status.as_ref().is_none_or(|(last, at)| *last != status || now >= *at + HEARTBEAT) {
            self.outputs.push_back(Output::Multicast(status.clone()));
            self.last_status = Some((status, now));
        }
    }

    /// Nodes that do not claim also query the quorum: they need its history.
    fn begin_attempt(&mut self, now: Duration) {
        if self.attempt.is_some() || now < self.next_attempt {
            return;
        }
        self.attempts += 1;
        self.attempt = Some(Attempt { number: self.attempts, began: now, ring: None });
        self.outputs.push_back(Output::QueryQuorum { attempt: self.attempts });
        let free_at = Some(self.free_at()).filter(|at| *at > now);
        self.next_attempt = free_at.map_or(now + RENEWAL, |at| at.min(now + RENEWAL));
    }
}
