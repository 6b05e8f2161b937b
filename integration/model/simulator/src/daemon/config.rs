//! configd: a replica of the tree, its place in the process group, its callers.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use config_store_core::{
    Epoch, Expect, Extensions, Image, Input, Operation, OperationRequest, Output, Replica, Reply,
    RequestError, RequestId, Settings, Signed, State, Transaction, Tree,
};
use membership_core::{
    cpg::GroupName,
    stack::{ConfigurationKind, GroupEvent},
};
use quorate_types::NodeId;

use super::{ConnectionId, DaemonInput, DiskWrite, Effect, Link, Message};
use crate::{
    history::{EpochKey, Event, Outcome, Position, WriteId},
    mutation::Mutation,
    rng::{MILLION, Rng},
    workload::{Action, Change},
};

/// The process group of all replicas.
const GROUP: &str = "quorate_config_v1";
/// Files of writes that nobody else touches are called by this and their number.
const OWN: &str = "own-";
/// Between the number of a write and which of its files this is, and between that and how many there are.
const PART: char = '.';
const OF: char = '-';
/// How long callers are patient.
const PATIENCE: Duration = Duration::from_secs(30);
/// With one in so many reads the whole tree is judged: with each, that would be most of what a run costs.
const TREE_EVERY: u64 = 8;
/// Chance that a mutation strikes a message.
const STRIKE: u32 = MILLION / 50;

/// What a caller waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Waiting {
    Write { write: WriteId, attempt: u32 },
    Read { read: u64 },
    Client { id: u64 },
}

/// configd.
#[derive(Debug)]
pub struct ConfigDaemon {
    replica: Replica,
    membership: Option<ConnectionId>,
    /// It has joined the group on that connection.
    has_joined: bool,
    quorum: Option<ConnectionId>,
    /// The last writers that quorumd knows; `None` unless it has asked for them.
    last_writers: Option<BTreeSet<NodeId>>,
    waiting: BTreeMap<u64, Waiting>,
    /// The committed tree, which readers see. Kept only if other daemons use the store.
    view: Option<Tree>,
    /// Replies that other daemons have not taken yet.
    replies: BTreeMap<u64, Reply>,
    /// The same for touches.
    touched: BTreeMap<u64, Option<Bytes>>,
    next_handle: u64,
    position: Position,
    mutation: Option<Mutation>,
    rng: Rng,
    effects: VecDeque<Effect>,
}

/// The position of a replica.
#[must_use]
pub fn position(replica: &Replica) -> Position {
    let epoch = replica.epoch();
    let tree = replica.tree();
    let checksum = tree.checksum().to_bytes();
    Position {
        epoch: (epoch.seq, epoch.rep, epoch.round),
        version: tree.version(),
        checksum: u64::from_le_bytes(std::array::from_fn(|at| checksum[at])),
    }
}

impl ConfigDaemon {
    /// Starts the daemon with what its disk holds.
    #[must_use]
    pub fn start(mut settings: Settings, image: Image, mutation: Option<Mutation>, rng: Rng) -> Self {
        if mutation == Some(Mutation::WaitForStragglers) {
            settings.straggler_wait = Duration::from_secs(3600);
        }
        let replica = Replica::load(settings, image);
        let mut daemon = Self {
            position: position(&replica),
            replica,
            membership: None,
            has_joined: false,
            quorum: None,
            last_writers: None,
            waiting: BTreeMap::new(),
            view: None,
            replies: BTreeMap::new(),
            touched: BTreeMap::new(),
            next_handle: 1,
            mutation,
            rng,
            effects: VecDeque::new(),
        };
        daemon.observe_tree();
        daemon
    }

    /// Takes an input.
    pub fn handle(&mut self, now: Instant, input: DaemonInput) {
        match input {
            DaemonInput::Timer => self.input(now, Input::Timer),
            DaemonInput::Stored(DiskWrite::Store(batch, _)) => {
                self.input(now, Input::Stored { batch: batch.id })
            }
            DaemonInput::StoreFailed(batch) => {
                self.input(now, Input::StoreFailed { batch });
                self.effects.push_back(Effect::Exit("the disk refused a write".to_owned()));
            }
            DaemonInput::Connected(connection, Link::ConfigToMembership) => {
                (self.membership, self.has_joined) = (Some(connection), false);
            }
            DaemonInput::Connected(connection, Link::ConfigToQuorum) => {
                self.quorum = Some(connection);
                self.effects.push_back(Effect::Tell(connection, Message::Watch));
            }
            DaemonInput::Message(connection, Message::Gone) => self.gone(now, connection),
            DaemonInput::Message(connection, Message::Group(events))
                if self.membership == Some(connection) =>
            {
                self.batch(now, events);
            }
            DaemonInput::Message(connection, Message::Quorum(view)) if self.quorum == Some(connection) => {
                self.input(now, view.map_or(Input::QuorumLost, Input::Quorum));
            }
            DaemonInput::Message(connection, Message::WatchLastWriters)
                if self.quorum == Some(connection) =>
            {
                self.last_writers = Some(BTreeSet::new());
            }
            DaemonInput::Serve(call, request) => {
                let response = self.replica.serve(request).ok();
                self.effects.push_back(Effect::Respond(call, response));
            }
            DaemonInput::Fetched(transfer, response) => {
                self.input(now, Input::Fetched { transfer, response })
            }
            DaemonInput::Act(action) => self.act(now, action),
            DaemonInput::Client { id, operation, timeout, sync_timeout } => {
                self.submit(now, id, operation, timeout, sync_timeout)
            }
            DaemonInput::Touch { id, path, timeout } => {
                let (handle, id, deadline) = (id, request_id(3, id), now + timeout);
                self.input(now, Input::Touch { handle, id, path, mtime: 0, deadline });
            }
            _ => {}
        }
        self.follow_replica(now);
        self.report_last_writers();
        self.look();
    }

    fn report_last_writers(&mut self) {
        if let (Some(connection), Some(reported)) = (self.quorum, &mut self.last_writers)
            && *reported != self.replica.last_writers()
        {
            *reported = self.replica.last_writers();
            self.effects.push_back(Effect::Tell(connection, Message::LastWriters(reported.clone())));
        }
    }

    /// Joins or leaves the group, as [`Replica::wants_group`] requires. A failed replica leaves by exiting.
    fn follow_replica(&mut self, now: Instant) {
        let Some(connection) = self.membership else { return };
        if self.replica.wants_group() == self.has_joined || self.replica.state() == State::Failed {
            return;
        }
        if !self.has_joined {
            self.has_joined = true;
            let group = GroupName::new(GROUP).expect("a short name that is not empty is a group name");
            self.effects.push_back(Effect::Tell(connection, Message::GroupJoin(group)));
        } else if self.mutation != Some(Mutation::StayInGroup) {
            self.effects.push_back(Effect::Disconnect(connection));
            self.gone(now, connection);
        }
    }

    /// What is to be done.
    pub fn effects(&mut self) -> &mut VecDeque<Effect> {
        &mut self.effects
    }

    /// When [`DaemonInput::Timer`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.replica.next_deadline()
    }

    /// The replica.
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Keeps a view for readers. Call it before the first input.
    pub(crate) fn keep_view(&mut self) {
        self.view = Some(self.replica.tree().clone());
    }

    pub(crate) fn view(&self) -> Option<&Tree> {
        self.view.as_ref()
    }

    pub(crate) fn take_reply(&mut self, id: u64) -> Option<Reply> {
        self.replies.remove(&id)
    }

    pub(crate) fn take_touched(&mut self, id: u64) -> Option<Option<Bytes>> {
        self.touched.remove(&id)
    }

    fn submit(
        &mut self,
        now: Instant,
        id: u64,
        operation: Option<Operation>,
        timeout: Duration,
        sync_timeout: Option<Duration>,
    ) {
        let (handle, deadline) = (self.next_handle, now + timeout);
        self.next_handle += 1;
        self.waiting.insert(handle, Waiting::Client { id });
        let id = request_id(3, id);
        let Some(operation) = operation else {
            return self.input(now, Input::Barrier { handle, id, deadline });
        };
        let request = OperationRequest {
            sync_deadline: sync_timeout.map(|timeout| now + timeout),
            id,
            mtime: 0,
            trace: None,
            extensions: Extensions::default(),
            operation,
        };
        self.input(now, Input::Request { handle, request, deadline });
    }

    /// Test writes whose effect the tree holds, ascending; and those of several files of which it holds some only.
    #[must_use]
    pub fn own_and_torn_writes(&self) -> (Vec<WriteId>, Vec<WriteId>) {
        let entries = self.replica.tree().entries();
        let mut files: Vec<(WriteId, u64)> = entries.filter_map(|entry| share(&entry.head().name)).collect();
        files.sort_unstable();
        let (mut writes, mut torn) = (Vec::new(), Vec::new());
        for held in files.chunk_by(|one, other| one.0 == other.0) {
            let (write, made) = held[0];
            writes.push(write);
            if held.len() as u64 != made {
                torn.push(write);
            }
        }
        (writes, torn)
    }

    fn gone(&mut self, now: Instant, connection: ConnectionId) {
        if self.membership == Some(connection) {
            self.membership = None;
            self.input(now, Input::GroupLost);
        } else if self.quorum == Some(connection) {
            self.quorum = None;
            self.input(now, Input::QuorumLost);
        }
    }

    fn batch(&mut self, now: Instant, events: Vec<GroupEvent>) {
        for event in events {
            let input = match event {
                GroupEvent::Members { ring, members, .. } => {
                    Input::Members { ring, members: members.into_iter().map(|member| member.node).collect() }
                }
                GroupEvent::Configuration { kind: ConfigurationKind::Transitional, .. } => {
                    Input::Transitional
                }
                GroupEvent::Message { .. }
                    if self.mutation == Some(Mutation::DropStoreMessage) && self.rng.chance(STRIKE) =>
                {
                    continue;
                }
                GroupEvent::Message { origin, payload, .. } => {
                    Input::Message { from: origin, payload: self.forged(payload) }
                }
                GroupEvent::Hint { payload, .. } if self.mutation == Some(Mutation::HintOfAll) => {
                    for from in self.replica.members().to_vec() {
                        self.input(now, Input::Hint { from, payload: payload.clone() });
                    }
                    continue;
                }
                GroupEvent::Hint { origin, payload, .. } => Input::Hint { from: origin, payload },
                GroupEvent::Confirmed { ring, request } => Input::Confirmed { ring, request },
                GroupEvent::Joined { .. } | GroupEvent::Configuration { .. } => continue,
            };
            self.input(now, input);
            self.look();
        }
        self.input(now, Input::EndOfBatch);
    }

    /// What [`Mutation::VersionWins`] and [`Mutation::TrustBlank`] make of a message: the same at every replica.
    fn forged(&self, payload: Bytes) -> Bytes {
        if self.mutation == Some(Mutation::RingDecides)
            && let Ok(mut signed) = Signed::decode(payload.clone())
            && let config_store_core::Message::Piece { round, to, .. } = &mut signed.message
            && to.is_empty()
        {
            // The report of a lineage then belongs to no state.
            round.incarnation = !round.incarnation;
            return signed.encode();
        }
        let Some(mutation @ (Mutation::VersionWins | Mutation::TrustBlank)) = self.mutation else {
            return payload;
        };
        let Ok(mut signed) = Signed::decode(payload.clone()) else { return payload };
        let config_store_core::Message::State { state, .. } = &mut signed.message else { return payload };
        if mutation == Mutation::VersionWins {
            // The promise stays, so nobody looks blank and the next epoch is still a new one.
            state.epoch = Epoch::LOCAL;
        } else if state.promised == Epoch::LOCAL {
            state.promised.round = 1;
        }
        signed.encode()
    }

    /// What [`Mutation::ReportOtherTree`] makes of a message.
    fn misreported(&mut self, payload: Bytes) -> Bytes {
        if self.mutation == Some(Mutation::ReportOtherTree)
            && self.rng.chance(STRIKE)
            && let Ok(mut signed) = Signed::decode(payload.clone())
            && let config_store_core::Message::Durable { checksum, .. } = &mut signed.message
        {
            *checksum = Default::default();
            return signed.encode();
        }
        payload
    }

    fn act(&mut self, now: Instant, action: Action) {
        let handle = self.next_handle;
        self.next_handle += 1;
        let deadline = now + PATIENCE;
        match action {
            Action::Write { write, attempt, change } => {
                self.waiting.insert(handle, Waiting::Write { write, attempt });
                let lasting = matches!(change, Change::Own { .. } | Change::Together { .. });
                self.observe(Event::Submitted { write, attempt, lasting });
                let mut id = request_id(1, write);
                if self.mutation == Some(Mutation::ForgetRequestId) {
                    id.0[12..].copy_from_slice(&attempt.to_be_bytes());
                }
                let request = OperationRequest {
                    sync_deadline: None,
                    id,
                    mtime: write as u32,
                    trace: None,
                    extensions: Extensions::default(),
                    operation: self.torn(operation(write, change)),
                };
                if self.mutation == Some(Mutation::AcknowledgeAtOnce) {
                    self.waiting.remove(&handle);
                    let Position { epoch, version, .. } = self.position;
                    let outcome = Outcome::Acknowledged { epoch, version: version + 1 };
                    self.observe(Event::Replied { write, attempt, outcome });
                }
                self.input(now, Input::Request { handle, request, deadline });
            }
            Action::Read { read } => {
                self.waiting.insert(handle, Waiting::Read { read });
                self.observe(Event::ReadSubmitted(read));
                if self.mutation == Some(Mutation::ReadAtOnce) {
                    self.waiting.remove(&handle);
                    let version = Some(self.position.version);
                    return self.observe(Event::ReadReplied { read, version });
                }
                self.input(now, Input::Barrier { handle, id: request_id(2, read), deadline });
            }
            Action::Multicast { .. } => {}
        }
    }

    /// What [`Mutation::TearTransaction`] makes of an operation.
    fn torn(&self, operation: Operation) -> Operation {
        match operation {
            Operation::Transaction(all) if self.mutation == Some(Mutation::TearTransaction) => {
                all.operations()[0].clone()
            }
            operation => operation,
        }
    }

    fn input(&mut self, now: Instant, input: Input) {
        let adopted = self.replica.stats().snapshots_adopted;
        self.replica.handle_input(now, input);
        if self.replica.stats().snapshots_adopted > adopted {
            self.observe(Event::SnapshotAdopted);
        }
        while let Some(output) = self.replica.poll_output() {
            self.output(output);
        }
    }

    fn output(&mut self, output: Output) {
        match output {
            Output::Multicast(payload) => {
                let payload = self.misreported(payload);
                self.send(Message::GroupMulticast(payload));
            }
            Output::Hint(payload) => self.send(Message::GroupHint(payload)),
            Output::Confirm { request } => self.send(Message::GroupConfirm(request)),
            Output::Fetch { peer, transfer, request, .. } => {
                self.effects.push_back(Effect::Fetch { peer, transfer, request });
            }
            Output::Store(batch) => {
                let position = position(&self.replica);
                self.effects.push_back(Effect::Write(DiskWrite::Store(batch, position)));
            }
            Output::Reply { handle, reply } => self.reply(handle, reply),
            Output::Touched { handle, content } => _ = self.touched.insert(handle, content),
            Output::StateChanged { from, to, reason } => {
                let note = format!("replica {from:?} -> {to:?} ({reason:?})");
                self.effects.push_back(Effect::Critical(note));
                if (from == State::Synced) != (to == State::Synced) {
                    self.look();
                    self.observe(Event::StoreWritable(to == State::Synced));
                    self.observe_tree();
                }
            }
            Output::ConflictKept { .. } if self.mutation == Some(Mutation::DropConflictCopy) => {}
            Output::ConflictKept { header, paths } => {
                self.note(format!("conflict copy {header:?} of {} entries", paths.len()));
                let writes = paths.iter().filter_map(|path| own_write(path.as_str())).collect();
                self.observe(Event::ConflictKept(writes));
            }
            Output::DivergenceDetected { node, version } => {
                self.observe(Event::Divergence { with: node, version });
            }
            Output::WatchReset { version } => self.observe(Event::WatchReset(version)),
            Output::Changed(_)
                if self.mutation == Some(Mutation::SkipWatchers) && self.rng.chance(STRIKE) => {}
            Output::Changed(changes) => {
                if let Some(cut) = changes.last().filter(|change| change.more) {
                    self.observe(Event::Torn(own_write(cut.path.as_str()).into_iter().collect()));
                }
                self.observe(Event::Watched(changes.iter().map(|change| change.version).collect()));
            }
            Output::Performed { envelope, result: Ok(_), repeated: false } => {
                let paths = envelope.operation.each().iter().map(Operation::path);
                if let Some(write) = paths.filter_map(|path| own_write(path.as_str())).next() {
                    self.observe(Event::Performed(write));
                }
            }
            Output::Committed(steps) => {
                if let Some(view) = &mut self.view {
                    for step in steps {
                        view.follow(step);
                    }
                }
            }
            Output::Performed { .. } | Output::Adopted { .. } => {}
        }
    }

    fn send(&mut self, message: Message) {
        if let Some(connection) = self.membership.filter(|_| self.has_joined) {
            self.effects.push_back(Effect::Tell(connection, message));
        }
    }

    fn reply(&mut self, handle: u64, reply: Reply) {
        let Some(waiting) = self.waiting.remove(&handle) else {
            if self.mutation == Some(Mutation::AcknowledgeAtOnce) {
                return;
            }
            return self.observe(Event::StrayReply(handle));
        };
        match waiting {
            Waiting::Write { write, attempt } => {
                let mut outcome = outcome(&reply);
                match (self.mutation, &mut outcome) {
                    (Some(Mutation::RefuseDone), _) if self.rng.chance(STRIKE) => outcome = Outcome::Refused,
                    (Some(Mutation::AnswerTwice), _) if self.rng.chance(STRIKE) => {
                        self.observe(Event::Replied { write, attempt, outcome });
                    }
                    (Some(Mutation::EarlierVersion), Outcome::Acknowledged { version, .. })
                        if self.rng.chance(STRIKE) =>
                    {
                        *version -= 1;
                    }
                    _ => {}
                }
                if let Err(error) = &reply {
                    self.note(format!("write {write}: {error}"));
                }
                self.observe(Event::Replied { write, attempt, outcome });
            }
            Waiting::Client { id } => _ = self.replies.insert(id, reply),
            Waiting::Read { read } => {
                let version = reply.ok().map(|applied| applied.version);
                self.look();
                self.observe(Event::ReadReplied { read, version });
                if version.is_some() && read.is_multiple_of(TREE_EVERY) {
                    self.observe_tree();
                }
            }
        }
    }

    fn note(&mut self, note: String) {
        self.effects.push_back(Effect::Note(note));
    }

    fn observe(&mut self, event: Event) {
        self.effects.push_back(Effect::Observe(event));
    }

    /// Reports the position if it is another one than before.
    fn look(&mut self) {
        let now = position(&self.replica);
        if now != self.position {
            self.position = now;
            self.observe(Event::Applied(now));
        }
    }

    fn observe_tree(&mut self) {
        let (position, (writes, torn)) = (position(&self.replica), self.own_and_torn_writes());
        self.observe(Event::Tree { position, writes, last: false });
        if !torn.is_empty() {
            self.observe(Event::Torn(torn));
        }
    }
}

/// The write that made this file, if it is one that nobody else touches.
fn own_write(name: &str) -> Option<WriteId> {
    share(name).map(|(write, _)| write)
}

/// The same, and how many files that write made.
fn share(name: &str) -> Option<(WriteId, u64)> {
    let rest = name.strip_prefix(OWN)?;
    let Some((number, part)) = rest.split_once(PART) else { return Some((rest.parse().ok()?, 1)) };
    Some((number.parse().ok()?, part.rsplit_once(OF)?.1.parse().ok()?))
}

fn request_id(kind: u8, number: u64) -> RequestId {
    let mut id = [kind; 16];
    id[..8].copy_from_slice(&number.to_be_bytes());
    RequestId(id)
}

fn epoch_key(epoch: config_store_core::Epoch) -> EpochKey {
    (epoch.seq, epoch.rep, epoch.round)
}

fn outcome(reply: &Reply) -> Outcome {
    match reply {
        Ok(applied) => Outcome::Acknowledged { epoch: epoch_key(applied.epoch), version: applied.version },
        Err(RequestError::OutcomeUnknown | RequestError::StoreFailed) => Outcome::Unknown,
        Err(_) => Outcome::Refused,
    }
}

fn operation(write: WriteId, change: Change) -> Operation {
    let path = |name: String| name.parse().expect("the names of test files are valid");
    let shared = |file: u64| path(format!("shared-{file}"));
    let content = |size: usize| Bytes::from(vec![write as u8; size]);
    match change {
        Change::Own { size } => {
            let expect = if write.is_multiple_of(2) { Expect::Absent } else { Expect::Any };
            Operation::Put { path: path(format!("{OWN}{write}")), expect, content: content(size) }
        }
        Change::Together { files, size, needs } => {
            let name = |part: u64| path(format!("{OWN}{write}{PART}{part}{OF}{files}"));
            let put = |part| Operation::Put { path: name(part), expect: Expect::Any, content: content(size) };
            let need = |file| Operation::Check { path: shared(file), expect: Expect::Present };
            let operations = (1..=files).map(put).chain(needs.map(need)).collect();
            Operation::Transaction(Transaction::new(operations).expect("a few short files"))
        }
        Change::Shared { file, size } => {
            Operation::Put { path: shared(file), expect: Expect::Any, content: content(size) }
        }
        Change::Delete { file } => Operation::Delete { path: shared(file), expect: Expect::Any },
        Change::Rename { from, to } => {
            let (from, to) = (shared(from), shared(to));
            Operation::Rename { from, to, expect: Expect::Any, no_replace: false }
        }
    }
}
