//! Token handling, which is the same in the recovery and operational states, and the token hold of an idle ring.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use super::{
    Destination, Drop, Extensions, Output, OwnCopy, Reason, Ring, State, StateName,
    confirm::Confirming,
    linger::Demand,
    message::{Mcast, OrfToken, TokenHoldCancel},
    order::{Stored, seq_le, seq_lt, seq_min},
    pace::{FAST_QUIET_ROTATIONS, FEW_NODES},
    params::WINDOW_SEQS,
    retransmit::Retransmitted,
    timer::Timer,
    window::Window,
};

/// Minimum hold time of an idle token that carries retransmission requests.
const HOLD_FOR_RETRANSMIT_MIN: Duration = Duration::from_millis(10);

/// Per-node state between token visits, including the token's location.
#[derive(Debug)]
pub(super) struct Rotation {
    /// The sequence of the last token handled (my_token_seq).
    token_seq: u32,
    /// The aru of the last token as it arrived.
    pub(super) last_aru: u32,
    last_seq: u32,
    idle_visits: u32,
    /// Idle visits on which the token showed no missing message on any member.
    quiet_visits: u32,
    aru_unchanged: u32,
    /// Visits with a request for a packet that is no longer broadcast (`retransmit.rs`).
    pub(super) repair_visits: u32,
    /// The token may be held: a member with a message to send must cancel the hold.
    pub(super) token_held: bool,
    pub(super) demand: Demand,
    /// The negotiated extensions; none in recovery, which resets this whole struct.
    pub(super) extensions: Extensions,
    pub(super) window: Window,
    visited: bool,
    /// Set while the current rotation serves confirmation requests.
    pub(super) confirming: Option<Confirming>,
    location: TokenLocation,
}

/// The token's location, as known to this node.
#[derive(Debug)]
enum TokenLocation {
    /// Never seen on this ring, or lost.
    Unknown,
    /// Forwarded; the copy is retransmitted unless a later token arrives.
    Passed { to: NodeId, packet: Bytes },
    /// Held until the deadline at most, by the representative of an idle ring or by a member that has just sent.
    Kept(OrfToken, Instant),
    /// Looped back to this node, the only member.
    Own(OrfToken),
}

impl Rotation {
    /// Before the first token of a ring.
    pub(super) fn new(initial_seq: u32) -> Self {
        Self {
            token_seq: initial_seq.wrapping_sub(1),
            last_aru: initial_seq,
            last_seq: initial_seq,
            idle_visits: 0,
            quiet_visits: 0,
            aru_unchanged: 0,
            repair_visits: 0,
            token_held: false,
            demand: Demand::default(),
            extensions: Extensions::default(),
            window: Window::new(initial_seq),
            visited: false,
            confirming: None,
            location: TokenLocation::Unknown,
        }
    }

    /// Whether this node has the token.
    pub(super) fn has_token(&self) -> bool {
        matches!(self.location, TokenLocation::Kept(..) | TokenLocation::Own(_))
    }

    /// Whether the ring is idle, so that the representative holds the token between rotations.
    pub(super) fn is_held(&self) -> bool {
        self.token_held
    }

    /// Keeps the token rotating for a while, because a member has a message to send.
    fn reset_idle_count(&mut self) {
        self.idle_visits = 0;
        self.quiet_visits = 0;
    }

    /// Discards the token, which ends its retransmission.
    pub(super) fn forget_token(&mut self) {
        self.token_held = false;
        self.location = TokenLocation::Unknown;
    }

    /// Keeps a copy of the forwarded token for retransmission.
    pub(super) fn remember(&mut self, to: NodeId, packet: Bytes) {
        self.location = TokenLocation::Passed { to, packet };
    }

    fn take_token(&mut self) -> Option<OrfToken> {
        match std::mem::replace(&mut self.location, TokenLocation::Unknown) {
            TokenLocation::Kept(token, _) | TokenLocation::Own(token) => Some(token),
            other => {
                self.location = other;
                None
            }
        }
    }
}

impl Ring {
    /// Handles a token. Source: corosync `totemsrp.c`, `message_handler_orf_token`, in its order of actions.
    pub(super) fn handle_orf_token(&mut self, mut token: OrfToken) {
        if let Err(reason) = self.check_token(&token) {
            return self.drop_packet(reason);
        }
        if self.abort_slow_entry() {
            return;
        }
        let same_ring = std::mem::replace(&mut self.rotation.visited, true);
        self.stats.count_token(self.now(), same_ring);
        self.measure_rotation(same_ring, token.seq == self.rotation.last_seq);
        let keep = self.note_idle(&token);
        let (token_aru, token_seq) = (token.aru, token.seq);
        let last_aru = std::mem::replace(&mut self.rotation.last_aru, token_aru);
        if matches!(self.state, State::Operational) {
            let bytes = self.order.release(token_aru, last_aru);
            self.note_throughput(bytes);
        }
        let keep = self.send_on_visit(&mut token, keep);
        let early = self.early_place(&token, token.seq.wrapping_sub(token_seq));
        self.lower_aru(&mut token);
        if self.has_failed_to_receive(&token, last_aru) {
            self.failed_list.insert(self.me);
            self.failed_to_recv = true;
            return self.enter_gather(Reason::FailedToReceive);
        }
        self.rotation.token_seq = token.token_seq;
        token.token_seq = token.token_seq.wrapping_add(1);
        self.recover_on_visit(&mut token);
        token.nodeid = self.me;
        let safe = seq_min(token_aru, last_aru);
        let has_sent = token.seq != token_seq;
        let was_sending = std::mem::replace(&mut self.rotation.demand.is_sending, has_sent);
        if let Some(until) = self.linger_until() {
            let used = has_sent || was_sending || self.confirmations.are_pending();
            self.deliver_on_visit(safe, token_seq);
            self.linger_or_pass_on(token, used.then_some(until), keep);
        } else {
            if keep {
                self.keep_token(token);
            } else {
                self.pass_on(token);
            }
            self.deliver_on_visit(safe, token_seq);
            if self.rotation.confirming.is_some() {
                self.cancel_token_hold();
            }
        }
        self.send_token_early(early);
        self.restart_token_timers();
        self.outputs.push_back(Output::TokenSent);
    }

    /// Outputs the messages, safe sequence and confirmations that follow from a token that arrived with `seq`.
    fn deliver_on_visit(&mut self, safe: u32, seq: u32) {
        if matches!(self.state, State::Operational) {
            self.deliver_contiguous();
            self.announce_safe(safe);
            self.confirm_on_visit(seq);
        }
    }

    fn check_token(&self, token: &OrfToken) -> Result<(), Drop> {
        match self.state.name() {
            StateName::Operational | StateName::Recovery => {}
            StateName::Stopped | StateName::Gather | StateName::Commit => return Err(Drop::WrongState),
        }
        if token.ring_id != self.ring_id {
            return Err(Drop::ForeignRing);
        }
        if seq_le(token.token_seq, self.rotation.token_seq) {
            return Err(Drop::DuplicateToken);
        }
        // Only the node that lowered the aru raises it, so one lowered by a non-member would never rise. Differs: corosync
        // accepts such a token.
        if NodeId::new(token.aru_addr).is_ok_and(|node| !self.ring_members().contains(&node)) {
            return Err(Drop::Malformed);
        }
        Ok(())
    }

    /// Counts idle visits; returns whether this node should hold the token.
    ///
    /// The other members cannot know whether the representative holds it, so they send hold cancels as soon as it might.
    ///
    /// Differs: copies of a token and tokens of other rings are not counted.
    fn note_idle(&mut self, token: &OrfToken) -> bool {
        let idle = token.seq == self.rotation.last_seq;
        let quiet = idle && token.aru == token.seq && token.rtr.is_empty();
        self.note_merge_timer(idle);
        self.timers.cancel(Timer::TokenHold);
        let rotation = &mut self.rotation;
        rotation.last_seq = token.seq;
        rotation.idle_visits = if idle { rotation.idle_visits.saturating_add(1) } else { 0 };
        rotation.quiet_visits = if quiet { rotation.quiet_visits.saturating_add(1) } else { 0 };
        let (most, most_quiet) = (self.params.seqno_unchanged_const, self.quiet_rotations());
        let representative = self.is_representative();
        let rotation = &mut self.rotation;
        rotation.token_held = match representative {
            true => rotation.idle_visits > most || rotation.quiet_visits > most_quiet,
            false => rotation.idle_visits >= most.min(most_quiet),
        };
        representative && rotation.token_held
    }

    /// Rotations without new or missing messages after which the representative holds the token.
    pub(super) fn quiet_rotations(&self) -> u32 {
        let limit = if self.rotation.extensions.early_hold { FAST_QUIET_ROTATIONS } else { u32::MAX };
        self.pace.quiet_rotations.min(limit)
    }

    /// The representative, if no other member can hold the token.
    fn sole_holder(&self) -> Option<NodeId> {
        let applies = self.rotation.extensions.early_hold && self.params.nodes > FEW_NODES;
        NodeId::new(self.ring_id.rep).ok().filter(|_| applies)
    }

    /// Retransmits, requests missing messages, then sends new ones; returns whether to hold the token.
    fn send_on_visit(&mut self, token: &mut OrfToken, keep: bool) -> bool {
        let backlog = self.backlog();
        self.stats.backlog = token.backlog;
        self.open_window(token);
        let mut allowed = self.flow.allowed(token, backlog, &self.params);
        let Retransmitted { packets: retransmitted, is_congested } = self.serve_requests(token, allowed);
        allowed -= retransmitted;
        if is_congested {
            (allowed, self.rotation.window.unused) = (allowed.min(1), 0);
        }
        let window_end = token.seq;
        self.order.request_missing(window_end, self.misses_before_request(), &mut token.rtr);
        let mut keep = keep;
        if self.params.cancel_token_hold_on_retransmit && (retransmitted > 0 || !token.rtr.is_empty()) {
            self.rotation.token_held = false;
            keep = false;
        }
        let sent = self.send_queued(token, allowed);
        self.flow.settle(token, retransmitted + sent.min(allowed));
        if sent > 0 {
            // Keep the token rotating, so that the others acknowledge the messages soon.
            self.rotation.token_held = false;
            keep = false;
        }
        keep
    }

    pub(super) fn backlog(&self) -> u32 {
        let packets = match &self.state {
            State::Recovery(recovery) => recovery.backlog(),
            _ if self.waiting_trans_ack => self.transitional_queue.len(),
            _ => self.normal_queue.len(),
        };
        u32::try_from(packets).unwrap_or(u32::MAX)
    }

    /// Assigns sequence numbers to queued messages and sends them: the `plain` ones that flow control allows, plus the
    /// window's extra ones.
    fn send_queued(&mut self, token: &mut OrfToken, plain: u32) -> u32 {
        let allowed = plain + self.rotation.window.unused;
        let room = WINDOW_SEQS.wrapping_sub(allowed).wrapping_sub(self.params.window_size);
        if seq_lt(self.order.last_released.wrapping_add(room), token.seq) {
            return 0;
        }
        let mut sent = 0;
        while sent < allowed && self.order.in_window(token.seq.wrapping_add(1)) {
            let Some(mcast) = self.next_to_send(token.seq.wrapping_add(1)) else { break };
            token.seq = mcast.seq;
            let raw = mcast.encode();
            if let Err(reason) = self.order.receive(Stored { raw: raw.clone(), mcast }) {
                // A faulty peer has already used this sequence number. Send this message anyway.
                self.drop_packet(reason);
            }
            self.stats.mcast.tx += 1;
            self.send(Destination::All, raw);
            sent += 1;
        }
        self.use_window(sent.saturating_sub(plain));
        sent
    }

    fn next_to_send(&mut self, seq: u32) -> Option<Mcast> {
        let (payload, encapsulated, guarantee) = match &mut self.state {
            State::Recovery(recovery) => {
                let payload = recovery.next_to_send()?;
                self.stats.recovered_tx += 1;
                (payload, true, 0)
            }
            _ => {
                let transitional = self.waiting_trans_ack;
                let queue = if transitional { &mut self.transitional_queue } else { &mut self.normal_queue };
                let queued = queue.pop_front()?;
                (queued.payload, false, queued.guarantee as u32)
            }
        };
        let this_seqno = self.this_seqno;
        self.this_seqno = this_seqno.wrapping_add(1);
        Some(Mcast {
            nodeid: self.me,
            target_nodeid: 0,
            encapsulated,
            system_from: self.me,
            seq,
            this_seqno,
            ring_id: self.ring_id,
            node_id: 0,
            guarantee,
            payload,
        })
    }

    /// Caps the token's aru at this node's. Only the node that lowered it raises it again.
    fn lower_aru(&mut self, token: &mut OrfToken) {
        let aru = self.order.aru;
        let me = self.me.get();
        if seq_lt(aru, token.aru) || token.aru_addr == me || token.aru_addr == 0 {
            token.aru = aru;
            token.aru_addr = if aru == token.seq { 0 } else { me };
        }
    }

    fn has_failed_to_receive(&mut self, token: &OrfToken, last_aru: u32) -> bool {
        let stuck = token.aru == last_aru && token.aru_addr != 0;
        self.rotation.aru_unchanged = if stuck { self.rotation.aru_unchanged.saturating_add(1) } else { 0 };
        self.rotation.aru_unchanged > self.params.fail_recv_const && token.aru_addr == self.me.get()
    }

    fn announce_safe(&mut self, aru: u32) {
        let safe = seq_min(aru, self.order.high_delivered);
        if seq_lt(self.order.safe, safe) {
            self.order.safe = safe;
            self.outputs.push_back(Output::SafeUpTo { ring: self.ring_id, seq: safe });
        }
    }

    /// Forwards the token to the next member; on a single-node ring it returns with the next timer.
    pub(super) fn pass_on(&mut self, mut token: OrfToken) {
        self.stats.orf_token.tx += 1;
        self.rotation.demand.passed();
        let to = match &self.state {
            State::Recovery(recovery) => self.next_in(&recovery.commit_token.members),
            _ => self.next_member(),
        };
        if to == self.me {
            self.rotation.location = TokenLocation::Own(token);
            self.set_timer(Timer::OwnToken, Duration::ZERO);
        } else {
            // For knet, which routes by it; elsewhere the field has no meaning.
            token.target_nodeid = to.get();
            let packet = token.encode();
            self.send(Destination::Node(to), packet.clone());
            // A lost token costs a retransmit timeout, and forming a ring takes some 30 rotations.
            if self.has_missed_probes(to) {
                self.send(Destination::Node(to), packet.clone());
            }
            self.rotation.remember(to, packet);
        }
    }

    fn next_member(&self) -> NodeId {
        let after = self.members.range(self.me..).nth(1).or(self.members.first());
        *after.expect("this node is a member of its own ring")
    }

    /// Differs: while messages are missing an idle token is held for a tenth of the time, so that
    /// they arrive soon and the token still does not spin.
    pub(super) fn keep_token(&mut self, token: OrfToken) {
        let hold = if token.rtr.is_empty() {
            self.pace.hold
        } else {
            (self.pace.hold / 10).max(HOLD_FOR_RETRANSMIT_MIN)
        };
        self.keep_token_until(token, self.now() + hold);
    }

    pub(super) fn keep_token_until(&mut self, token: OrfToken, until: Instant) {
        self.rotation.location = TokenLocation::Kept(token, until);
        self.timers.set(Timer::TokenHold, until);
    }

    /// Resumes the visit when the hold expires or is cancelled: sends the messages queued meanwhile, and forwards the token
    /// unless it lingers.
    ///
    /// Differs: corosync forwards it unchanged, so that a message of the representative waits for one more rotation. No
    /// other node has seen this token, so the visit can safely continue.
    pub(super) fn resume_visit(&mut self) {
        let TokenLocation::Kept(_, kept_until) = self.rotation.location else { return };
        let Some(mut token) = self.rotation.take_token() else { return };
        self.timers.cancel(Timer::TokenHold);
        let mut early = None;
        if matches!(self.state, State::Operational) {
            self.begin_to_confirm(token.seq);
            if self.backlog() > 0 {
                let allowed = self.flow.still_allowed(&token, &self.params);
                let sent = self.send_queued(&mut token, allowed);
                self.flow.add(&mut token, sent.min(allowed));
                self.rotation.demand.is_sending |= sent > 0;
                early = self.early_place(&token, sent);
                self.lower_aru(&mut token);
            }
            self.deliver_contiguous();
        }
        match self.linger_until() {
            Some(until) => self.linger_or_pass_on(token, Some(until.min(kept_until)), false),
            None => self.pass_on(token),
        }
        self.send_token_early(early);
    }

    /// Handles the looped-back token of a single-node ring.
    pub(super) fn take_own_token(&mut self) {
        if let Some(token) = self.rotation.take_token() {
            self.stats.orf_token.rx += 1;
            self.handle_orf_token(token);
        }
    }

    /// Retransmits the last token or the commit token, because no later one has arrived.
    pub(super) fn retransmit_token(&mut self) {
        match (&self.state, &self.rotation.location) {
            (State::Commit(_), _) => self.retransmit_commit_token(),
            (State::Recovery(_) | State::Operational, TokenLocation::Passed { to, packet }) => {
                let (to, packet) = (Destination::Node(*to), packet.clone());
                self.stats.token_retx += 1;
                self.send(to, packet);
            }
            (State::Recovery(_) | State::Operational, TokenLocation::Kept(..)) => self.resume_visit(),
            _ => return,
        }
        self.note_degradation();
        self.set_timer(Timer::TokenRetransmit, self.pace.token_retransmit);
    }

    /// Wakes an idle ring, because a message is waiting to be sent.
    pub(super) fn cancel_token_hold(&mut self) {
        if !self.rotation.token_held {
            return;
        }
        match &self.rotation.location {
            // Defer to the next timer, so that all queued messages are sent together.
            TokenLocation::Kept(..) => self.set_timer(Timer::TokenHold, Duration::ZERO),
            // The token arrives with the next timer anyway.
            TokenLocation::Own(_) => self.rotation.reset_idle_count(),
            TokenLocation::Unknown => {}
            // No other member can be holding it.
            TokenLocation::Passed { .. } if self.is_representative() && self.linger_until().is_none() => {
                self.rotation.token_held = false;
                self.rotation.reset_idle_count();
            }
            TokenLocation::Passed { .. } => {
                self.rotation.token_held = false;
                self.stats.token_hold_cancel.tx += 1;
                let holder = self.sole_holder();
                let target_nodeid = holder.map_or(0, NodeId::get);
                let cancel = TokenHoldCancel { nodeid: self.me, target_nodeid, ring_id: self.ring_id };
                self.send(holder.map_or(Destination::All, Destination::Node), cancel.encode());
                self.own_copies.push_back(OwnCopy::HoldCancel(self.ring_id));
            }
        }
    }

    /// Handles a token hold cancel: `from` has a message to send.
    ///
    /// Differs: a representative that does not hold the token does not send a second copy of it.
    pub(super) fn handle_hold_cancel(&mut self, from: NodeId, ring_id: RingId) {
        if !matches!(self.state, State::Operational | State::Recovery(_)) || ring_id != self.ring_id {
            return self.drop_packet(Drop::ForeignRing);
        }
        self.rotation.reset_idle_count();
        if from != self.me && self.members.contains(&from) {
            self.rotation.demand.requested(from);
        }
        self.resume_visit();
    }

    /// Restarts the token timers after a token or commit token was accepted.
    pub(super) fn restart_token_timers(&mut self) {
        let storing = matches!(self.state, State::Commit(_));
        let timeout = if storing { self.params.token.max(self.pace.token) } else { self.pace.token };
        self.set_timer(Timer::Token, timeout);
        let first = (self.pace.token_retransmit + self.pace.transit).min(self.params.token_retransmit);
        self.set_timer(Timer::TokenRetransmit, first);
        match self.pace.token_warning {
            Some(after) => self.set_timer(Timer::TokenWarning, after),
            None => self.timers.cancel(Timer::TokenWarning),
        }
        match self.pace.heartbeat {
            Some(after) => self.set_timer(Timer::Heartbeat, after),
            None => self.timers.cancel(Timer::Heartbeat),
        }
    }
}
