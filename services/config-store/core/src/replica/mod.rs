//! The Dfsm: one replica of the config store, from loading to synchronizing with the group.
//!
//! ```text
//!            LocalMode(true)
//!   Local <------------------ any
//!   Detached --Members--> Waiting --SyncStart--> Exchange --all States--> Update --all Ready--> Active
//!      ^                   ^  ^                     |  (left out)                               ^ |
//!      |                   |  +---- Excluded <------+                                           | |
//!      |                   |           +--the others' epoch begins--> (Learning) ---------------+ |
//!      +----GroupLost------+------------ Members, Transitional, SyncStart ------------------------+
//! ```
//!
//! - Whether a round may proceed: `verdict/`, called from `deciding.rs`, on the facts in `votes.rs`, `promises.rs` and `overriding.rs`.
//! - Rounds: `round.rs`, `update.rs`, `adopt.rs`, `transfer_window.rs`, `pacing.rs`, `phase.rs`; protocol levels: `levels.rs`; the lineage: `reporting.rs`.
//! - Operations: `active.rs`, `commits.rs`; linearizable reads: `barriers.rs`; durability: `storing.rs`, `reports.rs`.
//! - Slow members: `stragglers.rs`, `observer.rs`, `learner/`, `snapshots.rs`, `staging.rs`, `touch.rs`, `confirming.rs`.
//! - Leaving the group for a hung disk: `withdrawal.rs`, or for a long transfer: `demotion.rs`. Leaving a cluster: `separated.rs`.
//!
//! Each part of [`Replica`] is defined in the file that has its rules, and its fields are private to that file.

mod active;
mod adopt;
mod barriers;
mod commits;
mod confirming;
mod deciding;
mod demotion;
mod learner;
mod levels;
mod locks;
mod observer;
mod overriding;
mod pacing;
mod phase;
mod promises;
mod reporting;
mod reports;
mod round;
mod separated;
mod snapshots;
mod staging;
mod storing;
mod stragglers;
mod touch;
mod transfer_window;
mod update;
mod verdict;
mod votes;
mod withdrawal;

pub use locks::LOCK_LIFETIME;
pub use reports::{ORDERED_REPORT_DELAY, ORDERED_REPORT_DELAY_MAX};

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use self::{
    barriers::Barriers,
    commits::Commits,
    deciding::Blockers,
    demotion::OwnDemotion,
    levels::Levels,
    locks::LockAges,
    overriding::Overriding,
    pacing::Pacing,
    phase::{Group, Phase},
    promises::Promises,
    reporting::Reporting,
    round::Contacts,
    staging::Staging,
    storing::Disk,
    touch::Touches,
    update::LastEpoch,
    votes::Votes,
    withdrawal::Withdrawal,
};
use crate::{
    ack::Ledger,
    batch::{BatchBuilder, Meta, Space},
    confirmation::Confirmation,
    epoch::{Epoch, Epochs},
    history::{History, HistoryLimits},
    io::{Input, Output, Reason, State},
    level::{Announcement, Level},
    lineage::Lineage,
    load::Image,
    log::{Change, Compacted, Log},
    message::{MESSAGE_FORMAT, Message, Signed},
    operation::{Envelope, RequestId},
    outbox::Outbox,
    path::ConfigPath,
    quorum::QuorumView,
    request::{Handle, OperationRequest, RequestError, RequestKind, Requests},
    stats::Stats,
    tree::Tree,
    wire::WireError,
};

/// A replica's identity, timeouts and limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// This node.
    pub node: NodeId,
    /// Unique for each start of the process, such as a timestamp or a random number.
    pub incarnation: u64,
    /// The delay per rank, by node ID, before a member starts a round in place of those before it. Default 500 ms.
    pub step: Duration,
    /// Idle timeout of the exchange, after which the round restarts without the members that sent no state. It grows
    /// with the measured delivery time of a slow ring. Default 2 s.
    pub exchange_timeout: Duration,
    /// Idle timeout of the catch-up, including the disk write. It doubles with each expiry, up to 16 times its value.
    /// Default 4 s.
    pub update_timeout: Duration,
    /// How long a round waits for the last members once the others suffice, if all support learners. Default 150 ms.
    pub straggler_wait: Duration,
    /// How long a member's transfer may block a round that needs its vote, if the others could continue alone. Default 1 s.
    pub transfer_wait: Duration,
    /// The delay before an excluded member requests a new round. Default 5 s.
    pub rejoin_delay: Duration,
    /// Retention of the file history.
    pub history: HistoryLimits,
    /// Whether this member has lost its store. Its empty tree then never begins a new history. Default `false`.
    pub store_was_lost: bool,
    /// The highest protocol level to support. Default [`Level::OURS`].
    pub level: Level,
}

impl Settings {
    /// The defaults for a node.
    #[must_use]
    pub fn new(node: NodeId, incarnation: u64) -> Self {
        Self {
            node,
            incarnation,
            step: Duration::from_millis(500),
            exchange_timeout: Duration::from_secs(2),
            update_timeout: Duration::from_secs(4),
            straggler_wait: Duration::from_millis(150),
            transfer_wait: Duration::from_secs(1),
            rejoin_delay: Duration::from_secs(5),
            history: HistoryLimits::default(),
            store_was_lost: false,
            level: Level::OURS,
        }
    }
}

/// One replica of the config store.
#[derive(Debug)]
pub struct Replica {
    settings: Settings,

    // The stored state.
    tree: Tree,
    log: Log,
    epochs: Epochs,
    promises: Promises,
    lineage: Lineage,
    history: History,
    /// The number of the next conflict copy.
    conflicts: u64,
    commits: Commits,
    staging: Staging,
    builder: BatchBuilder,
    disk: Disk,

    // The group and its rounds.
    phase: Phase,
    group: Option<Group>,
    /// When this replica starts or requests the next round.
    start_at: Option<Instant>,
    last_epoch: Option<LastEpoch>,
    /// This replica has begun to copy another one's history, so the cluster is not new.
    has_seen_history: bool,
    votes: Votes,
    overriding: Overriding,
    reporting: Reporting,
    levels: Levels,
    contacts: Contacts,
    pacing: Pacing,
    blockers: Blockers,
    demotion: OwnDemotion,
    withdrawal: Withdrawal,
    outbox: Outbox,
    address_file: Option<ConfigPath>,

    // The callers and the driver.
    requests: Requests,
    barriers: Barriers,
    touches: Touches,
    lock_ages: LockAges,
    outputs: VecDeque<Output>,
    /// The state that was last announced, and the reason for the next change of it.
    state: State,
    reason: Reason,
    stats: Stats,
}

impl Replica {
    /// Creates a replica from its stored state. It is detached until [`Input::Members`] arrives.
    #[must_use]
    pub fn load(settings: Settings, image: Image) -> Self {
        let mut history = image.history;
        history.set_limits(settings.history);
        let mut builder = BatchBuilder::default();
        image.garbage.into_iter().for_each(|key| builder.delete(Space::Content, key));
        Self {
            settings,
            commits: Commits::loaded(image.committed, image.tree.version()),
            tree: image.tree,
            log: image.log,
            epochs: image.epochs,
            promises: Promises::stored(image.epoch, image.promised, image.electorates),
            lineage: image.lineage,
            history,
            conflicts: image.conflicts,
            staging: Staging::default(),
            builder,
            disk: Disk::default(),
            phase: Phase::Detached,
            group: None,
            start_at: None,
            last_epoch: None,
            has_seen_history: false,
            votes: Votes::default(),
            overriding: Overriding::default(),
            reporting: Reporting::default(),
            levels: Levels::loaded(image.level),
            contacts: Contacts::default(),
            pacing: Pacing::default(),
            blockers: Blockers::default(),
            demotion: OwnDemotion::default(),
            withdrawal: Withdrawal::default(),
            outbox: Outbox::new(settings.incarnation),
            address_file: None,
            requests: Requests::default(),
            barriers: Barriers::default(),
            touches: Touches::default(),
            lock_ages: LockAges::default(),
            outputs: VecDeque::new(),
            state: State::Alone,
            reason: Reason::Loaded,
            stats: Stats::default(),
        }
    }

    /// Processes one input.
    pub fn handle_input(&mut self, now: Instant, input: Input) {
        // A burst of messages is stored in one batch, at its end.
        let in_burst = matches!(input, Input::Message { .. } | Input::Hint { .. });
        if matches!(input, Input::Members { .. } | Input::Transitional) {
            self.commit_before_group_change();
        }
        match input {
            Input::Members { ring, members } => self.group_changed(now, ring, members),
            Input::Transitional => self.transitional(),
            Input::Message { from, payload } => self.message(now, from, payload),
            Input::Hint { from, payload } => self.hint(from, payload),
            Input::Confirmed { ring, request } => self.confirmed(now, ring, request),
            Input::EndOfBatch => self.flush(),
            Input::GroupLost => self.detach(Reason::GroupLost),
            Input::Quorum(view) => self.quorum(now, Some(view)),
            Input::QuorumLost => self.quorum(now, None),
            Input::Request { handle, request, deadline } => self.request(handle, request, deadline),
            Input::Barrier { handle, id, deadline } => {
                self.admit(handle, RequestKind::Barrier(id), deadline, None)
            }
            Input::Touch { handle, id, path, mtime, deadline } => {
                self.touch(handle, id, path, mtime, deadline)
            }
            Input::Stored { batch } => self.stored(batch),
            Input::StoreFailed { batch } => self.store_failed(batch),
            Input::Fetched { transfer, response } => self.fetched_directly(now, transfer, response),
            Input::Timer => {}
            Input::LocalMode(local) => self.local_mode(local),
            Input::Separated => self.separated(),
            Input::LocalOverride(edit) => self.set_local_override(now, edit),
        }
        self.disk.update_timer(now);
        self.settle(now);
        if !in_burst {
            self.flush_waiting();
            // Not within a burst, which may still contain the awaited messages.
            self.watch_stragglers(now);
            self.learn(now);
            self.demote_if_overdue(now);
            self.update_withdrawal(now);
        }
        self.expire_touches(now);
        self.report_in_order(now);
        self.disk.update_timer(now);
        self.assert_invariants();
    }

    /// Checks what must hold between the parts after each input. A replica that breaks this must not store or acknowledge more.
    fn assert_invariants(&self) {
        assert_eq!(self.log.tip(), self.tree.version(), "the log ends at the tree's version");
        let is_outside = matches!(self.phase, Phase::Detached | Phase::Local(_) | Phase::Failed);
        assert_eq!(self.group.is_none(), is_outside, "a replica has a group exactly while it is a member");
        if matches!(self.phase, Phase::Active(_)) {
            assert_eq!(self.epoch(), self.promises.promised(), "a replica writes only in its promised epoch");
        }
    }

    /// Returns the next output, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        let output = self.outputs.pop_front()?;
        if let Output::Confirm { request } = &output {
            self.barriers.mark_sent(*request);
        }
        Some(output)
    }

    /// The deadline for the next [`Input::Timer`].
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        let start = self.start_at.filter(|_| self.may_act_on_timer());
        let round = match &self.phase {
            Phase::Learning(learner) => learner.deadline(),
            _ => self.straggler_deadline(),
        };
        let disk = [self.disk.deadline(), self.withdrawal_deadline()].into_iter().flatten().min();
        let unsent = self.requests.next_sync_deadline().filter(|_| self.state == State::Synchronising);
        [
            start,
            round,
            disk,
            unsent,
            self.demotion_deadline(),
            self.report_deadline(),
            self.requests.next_deadline(),
            self.touches.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The tree with all applied operations, including uncommitted ones.
    #[must_use]
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// The current state.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// The epoch that the replica was last in sync in.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.promises.epoch()
    }

    /// The committed version. Watchers have been notified up to it.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.commits.committed()
    }

    /// The log, which deduplicates retries and records the origin of each change.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The retained versions of each path. Those up to [`Replica::committed`] are committed.
    #[must_use]
    pub fn file_history(&self) -> &History {
        &self.history
    }

    /// The committed changes after a version, for resuming a watch; empty for a future version.
    ///
    /// # Errors
    /// [`Compacted`] when some of them are no longer kept.
    pub fn changes_since(&self, version: u64) -> Result<Vec<Change>, Compacted> {
        self.log.changes(version, self.committed())
    }

    /// The members of this replica's last epoch and of all later ones that it promised; empty if some were not recorded.
    #[must_use]
    pub fn last_writers(&self) -> BTreeSet<NodeId> {
        self.promises.voters().unwrap_or_default()
    }

    /// The group's current members, without those that are demoted while they catch up.
    #[must_use]
    pub fn members(&self) -> &[NodeId] {
        self.group.as_ref().map_or(&[], |group| &group.members)
    }

    fn ring(&self) -> Option<RingId> {
        self.group.as_ref().map(|group| group.ring)
    }

    /// The group's ring, unless it is changing.
    fn settled_ring(&self) -> Option<RingId> {
        self.group.as_ref().filter(|group| group.settled).map(|group| group.ring)
    }

    /// quorumd's view, if it belongs to the group's ring.
    fn view_of_ring(&self) -> Option<&QuorumView> {
        self.votes.of_ring(self.ring())
    }

    /// The number of pending requests.
    #[must_use]
    pub fn pending_requests(&self) -> usize {
        self.requests.pending_count()
    }

    /// Counters.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    fn message(&mut self, now: Instant, from: NodeId, payload: Bytes) {
        let Signed { incarnation, serial, message } = match Signed::decode(payload) {
            Ok(signed) => signed,
            Err(error) => return self.unreadable(from, &error),
        };
        if from == self.settings.node {
            self.outbox.returned(incarnation, serial);
        }
        match &self.group {
            Some(group) if !group.settled => self.stats.messages_out_of_place += 1,
            Some(group) if group.admits(from, &message) => {
                self.dispatch(now, from, incarnation, serial, message);
            }
            _ => self.stats.messages_of_non_members += 1,
        }
    }

    fn unreadable(&mut self, from: NodeId, error: &WireError) {
        self.stats.messages_malformed += 1;
        let &WireError::Unknown { what: MESSAGE_FORMAT, value } = error else {
            return tracing::warn!(%from, %error, "cannot decode a message");
        };
        if self.levels.note_incompatible(from, value) {
            tracing::error!(%from, format = value, "a member runs an incompatible version: cannot decode its messages");
            self.announce_format();
        }
    }

    fn dispatch(&mut self, now: Instant, from: NodeId, incarnation: u64, serial: u64, message: Message) {
        match message {
            Message::State { .. } if Announcement::from_serial(serial).supported < Level::FLOOR => {
                self.levels.reject_outdated(from);
            }
            // Its operations are still applied: a member of release 0.2.1 may have admitted it, and applies them too.
            Message::SyncStart { .. } | Message::SyncRequest if self.outdated().contains(&from) => {}
            Message::SyncStart { round, ring, participants, proposal } => {
                self.sync_start(now, round, ring, participants, proposal);
            }
            Message::Piece { round, to, bytes, .. } if to.is_empty() => {
                self.member_report(from, round, bytes);
            }
            Message::State { round, mut state } => {
                state.report = self.contacts.take_report(from, round);
                self.member_state(now, from, round, state, Announcement::from_serial(serial));
            }
            Message::SyncRequest if self.is_demoted(from) => self.end_demotions(now),
            Message::Promote { round } => self.promote(now, from, round),
            Message::SyncRequest => self.sync_request(now, from),
            Message::Demote { round, epoch } => self.demote(now, from, round, epoch),
            Message::Fetch { to, request } => self.fetch_message(now, from, to, request),
            Message::Fetched { to, response } if to == self.settings.node => {
                match Confirmation::decode(response.clone()) {
                    Some(confirmation) => self.touch_confirmed(from, confirmation),
                    None => self.fetched(now, response),
                }
            }
            Message::Fetched { .. } => {}
            Message::Operation { .. }
            | Message::Part { .. }
            | Message::OperationOfParts { .. }
            | Message::Durable { .. } => self.epoch_message(now, from, incarnation, message),
            _ => self.round_message(now, from, message),
        }
    }

    fn request(&mut self, handle: Handle, request: OperationRequest, deadline: Instant) {
        let OperationRequest { id, mtime, trace, extensions, operation, sync_deadline } = request;
        let envelope = Envelope { request: id, origin: 0, mtime, trace, extensions, operation };
        self.admit(handle, RequestKind::Operation(envelope), deadline, sync_deadline);
    }

    fn admit(
        &mut self,
        handle: Handle,
        kind: RequestKind,
        deadline: Instant,
        sync_deadline: Option<Instant>,
    ) {
        let admitted = match self.phase_state() {
            State::Failed => Err(RequestError::StoreFailed),
            State::Alone | State::NotQuorate => Err(self.not_quorate()),
            State::Local | State::Synchronising | State::Synced => {
                self.requests.admit(handle, kind, deadline, sync_deadline)
            }
        };
        if let Err(error) = admitted {
            self.outputs.push_back(Output::Reply { handle, reply: Err(error) });
        }
    }

    fn not_quorate(&self) -> RequestError {
        RequestError::NotQuorate(self.shortfall())
    }

    fn quorum(&mut self, now: Instant, view: Option<QuorumView>) {
        let (could, awaited) = (self.may_start(), self.awaits_view());
        let is_exclusive = |votes: &Votes| votes.device().is_some_and(|device| device.is_exclusive);
        let was_exclusive = is_exclusive(&self.votes);
        if let Some((previous, next)) = self.votes.last().zip(view.as_ref()) {
            self.reporting.note_view(previous, next);
        }
        self.votes.set_view(view, could);
        self.recount();
        self.reason = Reason::QuorumChanged;
        let is_due = self.start_at.is_some() && !matches!(self.phase, Phase::Excluded(Some(_)));
        let may_succeed_now = self.blockers.awaits_absent_nodes()
            || (is_exclusive(&self.votes) && !was_exclusive && matches!(self.phase, Phase::Waiting));
        if (!could || may_succeed_now) && self.may_start() && is_due {
            self.arm(now, Duration::ZERO);
        }
        self.follow_votes(now);
        self.update_level_nodes();
        if awaited {
            self.send_own_state();
        }
        if matches!(self.phase, Phase::Update(_)) {
            self.promise_if_due();
            self.disk.flush_later();
        }
        self.follow_level(now);
        self.follow_report(now);
    }

    fn local_mode(&mut self, local: bool) {
        if local == matches!(self.phase, Phase::Local(_)) || matches!(self.phase, Phase::Failed) {
            return;
        }
        self.detach(Reason::Mode);
        if local {
            self.has_seen_history = false;
            self.staging.release(&mut self.builder, &self.tree);
            self.phase = Phase::Local(Ledger::new(self.tree.version(), self.tree.checksum()));
            self.resolve_requests(false);
        }
    }

    /// Runs timers, commits and sends after every input.
    fn settle(&mut self, now: Instant) {
        self.act_on_timer(now);
        self.commit();
        self.announce_state();
        self.send_requests(now);
        self.send_pieces();
        self.commit();
        let mut expired = self.requests.expire(now);
        if self.state == State::Synchronising {
            expired.extend(self.requests.expire_unsent(now));
        }
        self.reply_all(expired);
    }

    fn announce_state(&mut self) {
        let to = self.phase_state();
        if to == self.state {
            return;
        }
        let (from, reason) = (std::mem::replace(&mut self.state, to), self.reason);
        tracing::info!(node = %self.settings.node, ?from, ?to, ?reason, "replica state");
        self.outputs.push_back(Output::StateChanged { from, to, reason });
        if matches!(to, State::Alone | State::NotQuorate) {
            let rejected = self.requests.reject_unsent(&self.not_quorate());
            self.reply_all(rejected);
        }
    }

    fn resolve_requests(&mut self, is_whole: bool) {
        let log = &self.log;
        self.requests.resolve(is_whole, |id: &RequestId| log.find(id).map(crate::request::Applied::of));
    }

    fn reply_all(&mut self, replies: Vec<(Handle, crate::request::Reply)>) {
        let replies = replies.into_iter().filter(|(handle, _)| *handle != locks::INTERNAL_HANDLE);
        self.outputs.extend(replies.map(|(handle, reply)| Output::Reply { handle, reply }));
    }

    fn send_control(&mut self, message: Message) {
        let bytes = self.outbox.control(message);
        self.outputs.push_back(Output::Multicast(bytes));
    }

    fn send_bulk(&mut self, message: Message) {
        let bytes = self.outbox.bulk(message);
        self.outputs.push_back(Output::Multicast(bytes));
    }

    fn meta(&self) -> Meta {
        Meta {
            promised: self.promises.promised(),
            epoch: self.epoch(),
            root: self.tree.root(),
            chain: *self.log.chain(),
            checksum: self.tree.checksum(),
            conflicts: self.conflicts,
            committed: self.committed(),
            electorates: self.promises.electorates().clone(),
        }
    }
}
