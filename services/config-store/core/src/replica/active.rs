//! A synchronized replica: applies operations, commits them, and responds to callers.
//!
//! Every replica applies the group's messages in delivery order. Its own quorum view matters only for admitting a
//! request and for responding to it.

use std::time::Instant;

use bytes::Bytes;
use quorate_types::NodeId;

use super::{
    Replica,
    phase::{Active, Parts, Phase},
    reports::Mark,
};
use crate::{
    authorship::is_user_change,
    epoch::Epoch,
    io::{Output, Reason, State},
    log::{Change, Log, Record},
    message::{Message, PIECE_MAX},
    operation::{Envelope, RequestId},
    request::{Applied, RequestKind},
    reserve,
    tree::{COROSYNC_CONF, OperationError},
};

impl Replica {
    /// Handles a message of the current epoch, and drops those of any other.
    pub(super) fn epoch_message(&mut self, now: Instant, from: NodeId, incarnation: u64, message: Message) {
        let current = match &mut self.phase {
            Phase::Active(_) => self.epoch(),
            Phase::Learning(learner) => return learner.record(from, message),
            _ => return self.stats.operations_of_other_epochs += 1,
        };
        let mine = from == self.settings.node && incarnation == self.settings.incarnation;
        match message {
            Message::Operation { epoch, head, content } if epoch == current => {
                self.operation(now, from, mine, head, content);
            }
            Message::Part { epoch, request, index, content } if epoch == current => {
                self.active().parts.entry(from).or_default().add(request, index, &content);
            }
            Message::OperationOfParts { epoch, request, parts, head } if epoch == current => {
                let collected = self.take_parts(from).complete(request, parts);
                match collected {
                    Some(content) => self.operation(now, from, mine, head, content),
                    None => self.handle_undecodable(now, from, "parts are missing"),
                }
            }
            Message::Durable { epoch, position, version, checksum } if epoch == current => {
                self.member_durable(from, Mark { epoch, position, version, checksum });
            }
            // Others are in an epoch whose beginning this replica missed.
            Message::Durable { epoch, version, .. } if epoch > current => self.diverged(from, version),
            _ => self.stats.operations_of_other_epochs += 1,
        }
    }

    pub(super) fn active(&mut self) -> &mut Active {
        match &mut self.phase {
            Phase::Active(active) => active,
            phase => unreachable!("messages of an epoch are handled while it lasts, not in {phase:?}"),
        }
    }

    fn take_parts(&mut self, from: NodeId) -> Parts {
        self.active().parts.remove(&from).unwrap_or_default()
    }

    pub(super) fn operation(&mut self, now: Instant, from: NodeId, mine: bool, head: Bytes, content: Bytes) {
        let envelope = match Envelope::decode(head.clone(), content) {
            Ok(envelope) if envelope.origin == from.get() => envelope,
            Ok(_) => return self.handle_undecodable(now, from, "the origin differs from the sender"),
            Err(error) => return self.handle_undecodable(now, from, &error.to_string()),
        };
        let (epoch, touched) = (self.epoch(), self.touch_to_confirm(&envelope));
        let (request, result) = (envelope.request, self.perform(now, epoch, envelope, &head));
        let (version, checksum) = (self.tree.version(), self.tree.checksum());
        let position = self.active().ledger.advance(version, checksum);
        if let Some(touch) = touched {
            self.queue_confirmation(from, &touch, result.is_ok());
        }
        if mine {
            self.requests.record(request, position, result);
        }
        self.count_early_hints();
    }

    /// The result of a request that changes nothing.
    pub(super) fn unchanged(&self) -> Applied {
        Applied { version: self.tree.version(), epoch: self.epoch(), inode: 0 }
    }

    /// Applies an operation as the next version, unless its request ID is already in the log.
    fn perform(
        &mut self,
        now: Instant,
        epoch: Epoch,
        envelope: Envelope,
        head: &[u8],
    ) -> Result<Applied, OperationError> {
        let before = self.log.find(&envelope.request).map(Applied::of);
        let repeated = before.is_some();
        let result = match before {
            Some(applied) => Ok(applied),
            None => self.perform_new(now, epoch, &envelope, head),
        };
        match &result {
            Ok(_) if repeated => self.stats.operations_repeated += 1,
            Err(_) if [0, self.settings.node.get()].contains(&envelope.origin) => {
                self.break_old_lock(now, &envelope);
            }
            _ => {}
        }
        self.outputs.push_back(Output::Performed { envelope, result: result.clone(), repeated });
        result
    }

    fn perform_new(
        &mut self,
        now: Instant,
        epoch: Epoch,
        envelope: &Envelope,
        head: &[u8],
    ) -> Result<Applied, OperationError> {
        let steps = self.tree.transact_with(
            reserve::quota(envelope),
            envelope.origin,
            envelope.mtime,
            &envelope.operation,
        )?;
        let records = Record::of(epoch, self.log.chain(), envelope, head, &steps);
        let Some(applied) = records.last().map(Applied::of) else {
            return Ok(self.unchanged());
        };
        if records.iter().any(|record| record.change.path.as_str() == COROSYNC_CONF) {
            self.report_next_in_order();
        }
        self.commits.performed(&self.tree, &steps);
        self.promises.set_epoch(epoch);
        if self.epochs.note(epoch, records[0].version()) {
            self.builder.put_epochs(&self.epochs);
        }
        for (step, record) in steps.iter().zip(records) {
            self.builder.put_step(step);
            self.history.performed(&mut self.builder, step, &record.change);
            self.note_lock(now, &record.change);
            self.builder.put_record(&record);
            if let Some(old) = self.log.push(record) {
                self.builder.delete_record(old);
            }
        }
        self.lineage.follow(&self.log, &steps);
        Ok(applied)
    }

    /// Counts a tree that differs from another node's despite an equal history, and notifies the driver.
    pub(super) fn report_divergence(&mut self, node: NodeId, version: u64) {
        self.stats.divergences += 1;
        self.outputs.push_back(Output::DivergenceDetected { node, version });
    }

    /// Requests a round, once per epoch.
    pub(super) fn diverged(&mut self, from: NodeId, version: u64) {
        let first = !std::mem::replace(&mut self.active().sync_requested, true);
        if first {
            tracing::error!(node = %self.settings.node, other = %from, version, "replicas diverged");
            self.report_divergence(from, version);
            self.send_control(Message::SyncRequest);
        }
    }

    /// Leaves the epoch after an undecodable operation. The other replicas may have applied it, so this one must
    /// resynchronize.
    fn handle_undecodable(&mut self, now: Instant, from: NodeId, reason: &str) {
        tracing::error!(node = %self.settings.node, %from, reason, "cannot decode an operation");
        self.stats.messages_malformed += 1;
        self.enter(Phase::Excluded(None), Reason::CannotRead);
        self.start_at = Some(now);
    }

    /// Sends queued requests while the replica is in sync and the send window is open.
    pub(super) fn send_requests(&mut self, now: Instant) {
        match &self.phase {
            Phase::Local(_) => self.perform_local(now),
            Phase::Active(_) if self.state == State::Synced => {
                let epoch = self.epoch();
                while self.outbox.has_room()
                    && let Some(kind) = self.requests.send_next()
                {
                    self.send_request(epoch, kind);
                }
                self.request_confirmation(now);
            }
            _ => {}
        }
    }

    /// Completes an envelope for one attempt. A retry in another epoch decides on the exemption again.
    fn outgoing(&self, origin: u32, mut envelope: Envelope) -> Envelope {
        reserve::mark(&mut envelope, &self.tree);
        Envelope { origin, ..envelope }
    }

    fn send_request(&mut self, epoch: Epoch, kind: RequestKind) {
        let envelope = match kind {
            RequestKind::Barrier(request) => return self.barriers.add(request),
            RequestKind::Operation(envelope) => self.outgoing(self.settings.node.get(), envelope),
        };
        let (head, content) = (envelope.encode_head(), envelope.operation.content());
        if content.len() <= PIECE_MAX {
            return self.send_bulk(Message::Operation { epoch, head, content });
        }
        let (request, mut parts) = (envelope.request, 0);
        let mut rest = content;
        while !rest.is_empty() {
            let content = rest.split_to(rest.len().min(PIECE_MAX));
            self.send_bulk(Message::Part { epoch, request, index: parts, content });
            parts += 1;
        }
        self.send_bulk(Message::OperationOfParts { epoch, request, parts, head });
    }

    fn perform_local(&mut self, now: Instant) {
        while let Some(kind) = self.requests.send_next() {
            let id = kind.id();
            let result = match kind {
                RequestKind::Operation(envelope) => {
                    let envelope = self.outgoing(0, envelope);
                    let head = envelope.encode_head();
                    self.perform(now, Epoch::LOCAL, envelope, &head)
                }
                RequestKind::Barrier(_) => Ok(self.unchanged()),
            };
            let (version, checksum) = (self.tree.version(), self.tree.checksum());
            if let Phase::Local(ledger) = &mut self.phase {
                let position = ledger.advance(version, checksum);
                self.requests.record(id, position, result);
            }
        }
        self.flush();
    }

    /// Responds to committed requests, and notifies watchers.
    ///
    /// A replica that has lost quorum within the ring sends no responses, but still commits and publishes by its last quorate
    /// view. The change may be the corosync.conf that restores quorum, such as a new node's first votes.
    pub(super) fn commit(&mut self) {
        self.commit_with((!self.disk.is_stalled()).then_some(self.settings.node));
    }

    /// Publishes committed changes without waiting for the local disk. This node may have no next epoch: the change may be
    /// the corosync.conf that removes it.
    pub(super) fn commit_before_group_change(&mut self) {
        self.commit_with(None);
    }

    fn commit_with(&mut self, also: Option<NodeId>) {
        let quorate = self.may_start();
        let ring = self.settled_ring();
        let view = if quorate { self.votes.counted() } else { self.votes.last_writable() };
        let view = view.filter(|view| Some(view.ring) == ring);
        let (ledger, may_reply) = match (&mut self.phase, view) {
            (Phase::Local(ledger), _) => (ledger, true),
            (Phase::Active(active), Some(view)) => {
                active.ledger.commit(view, also);
                self.lineage.committed =
                    self.lineage.committed.max(active.ledger.committed_version().unwrap_or(0));
                (&mut active.ledger, quorate)
            }
            _ => return,
        };
        let (Some(position), Some(version)) = (ledger.committed(), ledger.committed_version()) else {
            return;
        };
        self.advance_committed(version);
        self.store_first_commit();
        if may_reply {
            let (log, stored) = (&self.log, self.unproven_after(self.disk.stored_commit()));
            let is_held = |id: &RequestId| stored.is_some_and(|stored| is_user_write_after(log, id, stored));
            let replies = self.requests.commit(position, is_held);
            self.reply_all(replies);
            self.send_confirmations(position);
        }
    }
}

/// Whether this request made a user's change after `version`.
fn is_user_write_after(log: &Log, request: &RequestId, version: u64) -> bool {
    let Some(last) = log.find(request) else { return false };
    let records = (version.saturating_add(1)..=last.version()).rev().map_while(|version| log.get(version));
    let changes: Vec<&Change> =
        records.take_while(|record| record.request == *request).map(|record| &record.change).collect();
    is_user_change(&changes, &[])
}
