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
//! - Rounds: `round.rs`, `update.rs`, `transfer_window.rs`, `phase.rs`; protocol levels: `levels.rs`.
//! - Operations: `active.rs`; linearizable reads: `barriers.rs`; durability: `storing.rs`, `reports.rs`.
//! - Electorates and the QDevice: `succession.rs`, `witness.rs`; the lineage: `reporting.rs`.
//! - Slow members: `stragglers.rs`, `observer.rs`, `learner/`, `snapshots.rs`, `staging.rs`, `touch.rs`, `confirming.rs`.
//! - Members without a replica: `reduced.rs`, `overriding.rs`; becoming one for a hung disk: `withdrawal.rs`, or for a long transfer: `demotion.rs`.
//! - Leaving a cluster: `separated.rs`.

mod active;
mod adopt;
mod barriers;
mod blank;
mod confirming;
mod demotion;
mod learner;
mod levels;
mod locks;
mod observer;
mod overriding;
mod phase;
mod reduced;
mod reporting;
mod reports;
mod round;
mod separated;
mod snapshots;
mod staging;
mod storing;
mod stragglers;
mod succession;
mod touch;
mod transfer_window;
mod uncommitted;
mod update;
mod withdrawal;
mod witness;

pub use locks::LOCK_LIFETIME;
pub use reports::{ORDERED_REPORT_DELAY, ORDERED_REPORT_DELAY_MAX};

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use self::{
    barriers::Barriers,
    levels::Levels,
    locks::LockAges,
    phase::{Group, Phase},
    reporting::{LocalEdit, Reported},
    staging::Staging,
    storing::InFlight,
    touch::Touches,
    uncommitted::Uncommitted,
    withdrawal::Withdrawal,
    witness::Tenure,
};
use crate::{
    ack::Ledger,
    batch::{BatchBuilder, BatchId, Meta, Space},
    confirmation::Confirmation,
    electorate::Electorates,
    epoch::{Epoch, Epochs},
    history::{History, HistoryLimits},
    io::{Input, Output, Reason, State},
    level::{Announcement, Level},
    lineage::{Lineage, Report},
    load::Image,
    log::{Change, Compacted, Log},
    message::{MESSAGE_FORMAT, Message, RoundId, Signed},
    operation::{Envelope, RequestId},
    outbox::Outbox,
    path::ConfigPath,
    quorum::{DeviceView, QuorumView, Shortfall, TwoNodeView},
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
    tree: Tree,
    log: Log,
    epochs: Epochs,
    epoch: Epoch,
    /// The last epoch that this process began, and its participants.
    begun: Option<(Epoch, BTreeSet<NodeId>)>,
    /// The possible members of that epoch: its participants and late entrants.
    epoch_members: BTreeSet<NodeId>,
    promised: Epoch,
    electorates: Electorates,
    lineage: Lineage,
    /// The epoch and the committed version of the last lineage that this process has stored.
    stored_commit: (Epoch, u64),
    /// Reports whose `State` message has not been delivered yet.
    pending_reports: BTreeMap<NodeId, (RoundId, Box<Report>)>,
    reported: Reported,
    /// The last ring in which this replica saw an operator lower the expected votes.
    overridden_in: Option<RingId>,
    /// The ring in which the local corosync.conf overrides the config store's, and that edit.
    local_override: Option<(RingId, LocalEdit)>,
    /// The ring that this replica saw gain quorum from another member's corosync.conf, until an epoch has recorded that.
    edited_in: Option<RingId>,
    /// The QDevice of the last view. Its rule still applies while quorumd is unreachable.
    device: Option<DeviceView>,
    /// The same for `two_node`.
    two_node: Option<TwoNodeView>,
    /// Rises with each view that follows one without quorum.
    quorate_periods: u64,
    /// The tenure that this replica had in its last completed round, unless it has left the group since.
    synced_tenure: Option<Tenure>,
    levels: Levels,
    conflicts: u64,
    committed: u64,
    /// The version at startup. The stored `committed` lags, so any write up to here may have been acknowledged.
    loaded_version: u64,
    uncommitted: Uncommitted,
    lock_ages: LockAges,
    history: History,
    phase: Phase,
    group: Option<Group>,
    view: Option<QuorumView>,
    /// With a QDevice or `two_node`, the view plus the replicas that it lacks; otherwise the view.
    group_view: Option<QuorumView>,
    /// That view without the members that run no replica, if the group may continue without their votes.
    reduced: Option<QuorumView>,
    /// The group that wrote with lowered expected votes, while it stays quorate and no other group begins an epoch.
    overriding_group: Option<Vec<NodeId>>,
    /// False once a round has shown that the current replica group would not continue that group's history.
    may_extend_override: bool,
    withdrawal: Withdrawal,
    /// When this replica last left the group because of its disk.
    withdrew_at: Option<Instant>,
    /// False from a demotion until an epoch begins or the group changes, so that a useless demotion is not repeated.
    may_demote: bool,
    /// The first round that may have ended in a demotion, since this replica last had a winner's state.
    behind_since: Option<Instant>,
    /// The last view in which this replica could write.
    quorate_view: Option<QuorumView>,
    rounds: u64,
    /// Doublings of `update_timeout` since all members last began an epoch.
    update_doublings: u32,
    /// The exchanges that this replica has restarted since the last epoch or group change.
    exchange_timeouts: u32,
    delivery: round::DeliveryTime,
    start_at: Option<Instant>,
    /// A round since the last group change had this replica as a participant.
    was_invited: bool,
    /// The members that have responded in such a round. Their later starts are for the current group.
    responders: BTreeSet<NodeId>,
    /// The start of the current round, or of the first in its series of narrower ones.
    first_start: Option<Instant>,
    /// This replica has sent a state, and with it its levels, since the last group change.
    has_announced: bool,
    /// The last round since the last epoch or group change left members out.
    was_narrow: bool,
    /// No such round was restarted with all members yet.
    may_widen: bool,
    staging: Staging,
    /// Counts this learner's snapshot transfers.
    transfers: u64,
    address_file: Option<ConfigPath>,
    /// This replica has begun to copy another one's history, so the cluster is not new.
    has_seen_history: bool,
    /// Blank replicas that blocked the last round (rule 7).
    wiped_nodes: BTreeSet<NodeId>,
    /// Absent nodes that blocked the last round (rules 8 and 10).
    awaited_nodes: Vec<NodeId>,
    /// Members whose messages have a format that this replica does not know.
    incompatible: BTreeMap<NodeId, u64>,
    requests: Requests,
    barriers: Barriers,
    touches: Touches,
    outbox: Outbox,
    builder: BatchBuilder,
    in_flight: Option<InFlight>,
    /// The next batch waits until the last one is committed.
    batch_waits: bool,
    last_batch: BatchId,
    outputs: VecDeque<Output>,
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
        let loaded_version = image.tree.version();
        let mut builder = BatchBuilder::default();
        image.garbage.into_iter().for_each(|key| builder.delete(Space::Content, key));
        Self {
            settings,
            tree: image.tree,
            log: image.log,
            epochs: image.epochs,
            epoch: image.epoch,
            begun: None,
            epoch_members: BTreeSet::new(),
            promised: image.promised,
            electorates: image.electorates,
            lineage: image.lineage,
            stored_commit: (Epoch::LOCAL, 0),
            pending_reports: BTreeMap::new(),
            reported: Reported::default(),
            overridden_in: None,
            local_override: None,
            edited_in: None,
            device: None,
            two_node: None,
            quorate_periods: 0,
            synced_tenure: None,
            levels: Levels::default(),
            conflicts: image.conflicts,
            committed: image.committed,
            loaded_version,
            uncommitted: Uncommitted::default(),
            lock_ages: LockAges::default(),
            history,
            phase: Phase::Detached,
            group: None,
            view: None,
            group_view: None,
            reduced: None,
            overriding_group: None,
            may_extend_override: true,
            withdrawal: Withdrawal::default(),
            withdrew_at: None,
            may_demote: true,
            behind_since: None,
            quorate_view: None,
            rounds: 0,
            update_doublings: 0,
            exchange_timeouts: 0,
            delivery: round::DeliveryTime::default(),
            start_at: None,
            was_invited: false,
            responders: BTreeSet::new(),
            first_start: None,
            has_announced: false,
            was_narrow: false,
            may_widen: true,
            staging: Staging::default(),
            transfers: 0,
            address_file: None,
            has_seen_history: false,
            wiped_nodes: BTreeSet::new(),
            awaited_nodes: Vec::new(),
            incompatible: BTreeMap::new(),
            requests: Requests::default(),
            barriers: Barriers::default(),
            touches: Touches::default(),
            outbox: Outbox::new(settings.incarnation),
            builder,
            in_flight: None,
            batch_waits: false,
            last_batch: 0,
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
        self.update_disk_timer(now);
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
        self.update_disk_timer(now);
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
        let disk = [self.disk_deadline(), self.withdrawal_deadline()].into_iter().flatten().min();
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
        self.epoch
    }

    /// The committed version. Watchers have been notified up to it.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.committed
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
        self.log.changes(version, self.committed)
    }

    /// Checks that the group has the votes to write.
    ///
    /// # Errors
    /// [`Shortfall`] with the vote counts.
    pub fn check_quorum(&self) -> Result<(), Shortfall> {
        match (&self.group, self.counted_view()) {
            (Some(group), Some(view)) if view.ring == group.ring => view.check(&group.members),
            (_, Some(view)) => view.check(&[]),
            (_, None) => Err(Shortfall::default()),
        }
    }

    /// The reason why the store is read-only: missing votes, blank replicas, or absent members of the last electorate.
    #[must_use]
    pub fn shortfall(&self) -> Shortfall {
        if let (Some(view), Some(_)) = (&self.group_view, &self.reduced)
            && let Err(shortfall) = view.check(self.members())
            && self.wiped_nodes.is_empty()
            && self.awaited_nodes.iter().all(|node| view.votes.contains_key(node))
        {
            // An override cannot exclude a member of the ring, so the remedy is to start its replica.
            return shortfall;
        }
        let shortfall = self.check_quorum().err().unwrap_or_else(|| {
            let absent = self.view.as_ref().map(|view| view.absent.clone());
            Shortfall { absent: absent.unwrap_or_default(), ..Shortfall::default() }
        });
        Shortfall {
            wiped_nodes: self.wiped_nodes.iter().copied().collect(),
            awaited_nodes: self.awaited_nodes.clone(),
            ..shortfall
        }
    }

    /// The group's current members, without those that are demoted while they catch up.
    #[must_use]
    pub fn members(&self) -> &[NodeId] {
        self.group.as_ref().map_or(&[], |group| &group.members)
    }

    /// Members that run an incompatible release, each with its message format.
    #[must_use]
    pub fn incompatible(&self) -> &BTreeMap<NodeId, u64> {
        &self.incompatible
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
        if self.incompatible.insert(from, value) != Some(value) {
            tracing::error!(%from, format = value, "a member runs an incompatible version: cannot decode its messages");
            self.announce_format();
        }
    }

    fn dispatch(&mut self, now: Instant, from: NodeId, incarnation: u64, serial: u64, message: Message) {
        match message {
            Message::State { .. } if Announcement::from_serial(serial).supported < Level::FLOOR => {
                self.reject_outdated(from);
            }
            // Its operations are still applied: a member of release 0.2.1 may have admitted it, and applies them too.
            Message::SyncStart { .. } | Message::SyncRequest if self.levels.outdated.contains(&from) => {}
            Message::SyncStart { round, ring, participants, proposal } => {
                self.sync_start(now, round, ring, participants, proposal);
            }
            Message::Piece { round, to, bytes, .. } if to.is_empty() => {
                self.member_report(from, round, bytes);
            }
            Message::State { round, mut state } => {
                let report = self.pending_reports.remove(&from).filter(|(of, _)| *of == round);
                state.report = report.map(|(_, report)| report);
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
        let was_exclusive = self.device.as_ref().is_some_and(|device| device.is_exclusive);
        if let Some(view) = &view {
            self.device.clone_from(&view.device);
            self.two_node.clone_from(&view.two_node);
            self.note_override(view);
        }
        let before = std::mem::replace(&mut self.view, view);
        self.quorate_periods += u64::from(!before.as_ref().is_some_and(|view| view.quorate));
        if could {
            self.quorate_view = before;
        }
        self.recount();
        self.reason = Reason::QuorumChanged;
        let is_due = self.start_at.is_some() && !matches!(self.phase, Phase::Excluded(Some(_)));
        let is_exclusive = self.device.as_ref().is_some_and(|device| device.is_exclusive);
        let may_succeed_now = !self.awaited_nodes.is_empty()
            || (is_exclusive && !was_exclusive && matches!(self.phase, Phase::Waiting));
        if (!could || may_succeed_now) && self.may_start() && is_due {
            self.arm(now, Duration::ZERO);
        }
        self.follow_votes(now);
        self.update_level_nodes();
        self.send_withheld_state(awaited);
        if matches!(self.phase, Phase::Update(_)) {
            self.promise_if_due();
            self.batch_waits = true;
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
            promised: self.promised,
            epoch: self.epoch,
            root: self.tree.root(),
            chain: *self.log.chain(),
            checksum: self.tree.checksum(),
            conflicts: self.conflicts,
            committed: self.committed,
            electorates: self.electorates.clone(),
        }
    }
}
