//! A learner touches a file, which keeps its node's HA lease alive. See `docs/internals/replication.md`, "A learner's touch".
//!
//! The touch is an ordinary operation of the epoch. A learner cannot compute its result, so the operation names members that return
//! the file's content once it is committed.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Instant,
};

use bytes::Bytes;
use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{
    fetch::Confirmation,
    io::{Output, State},
    level::Feature,
    message::{Message, PIECE_MAX},
    operation::{Envelope, Extensions, Operation, RequestId},
    path::ConfigPath,
    request::Handle,
};

/// The envelope extension that lists the node IDs of the confirming members, with 4 bytes each.
const CONFIRMERS_TAG: u16 = 17;
/// How many members confirm a touch, so that one of them may hang.
const CONFIRMERS: usize = 2;
/// The most touches that a learner awaits. They bypass the send window.
const PENDING_MAX: usize = 16;

/// The touches that a learner awaits, each with its caller and deadline.
#[derive(Debug, Default)]
pub(super) struct PendingTouches(BTreeMap<RequestId, (Handle, Instant)>);

impl PendingTouches {
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().map(|(_, deadline)| *deadline).min()
    }
}

/// The participants that can confirm a touch. The one that has most recently sent a message comes first.
#[derive(Debug)]
pub(super) struct Confirmers(pub(super) VecDeque<NodeId>);

impl Confirmers {
    pub(super) fn message_from(&mut self, node: NodeId) {
        if let Some(index) = self.0.iter().position(|known| *known == node) {
            self.0.remove(index);
            self.0.push_front(node);
        }
    }
}

/// A confirmation that this replica sends when its position is committed.
#[derive(Debug)]
pub(super) struct DueConfirmation {
    position: u64,
    learner: NodeId,
    confirmation: Confirmation,
}

impl Replica {
    /// Handles [`Input::Touch`](crate::Input::Touch).
    pub(super) fn touch(
        &mut self,
        handle: Handle,
        id: RequestId,
        path: ConfigPath,
        mtime: u32,
        deadline: Instant,
    ) {
        let is_admitted = self.phase_state() == State::Synchronising
            && self.touches.0.len() < PENDING_MAX
            && !self.touches.0.contains_key(&id);
        let (epoch, confirmers) = match &self.phase {
            // The lease of a discarded history may cover guests that run elsewhere in the other one.
            Phase::Learning(learner)
                if is_admitted && learner.continues(self.committed) && !learner.confirmers.0.is_empty() =>
            {
                (learner.epoch(), learner.confirmers.0.iter().take(CONFIRMERS))
            }
            _ => return self.outputs.push_back(Output::Touched { handle, content: None }),
        };
        let confirmers: Vec<u8> = confirmers.flat_map(|node| node.get().to_le_bytes()).collect();
        let mut extensions = Extensions::default();
        extensions.push(CONFIRMERS_TAG, &confirmers).expect("a few bytes are the first extension");
        let (origin, operation) = (self.settings.node.get(), Operation::SetMtime { path, mtime });
        let envelope = Envelope { request: id, origin, mtime, trace: None, extensions, operation };
        self.touches.0.insert(id, (handle, deadline));
        self.send_control(Message::Operation { epoch, head: envelope.encode_head(), content: Bytes::new() });
    }

    /// Handles a confirmation. All but the first of a touch are ignored.
    pub(super) fn touch_confirmed(&mut self, Confirmation { request, content }: Confirmation) {
        if let Some((handle, _)) = self.touches.0.remove(&request) {
            self.outputs.push_back(Output::Touched { handle, content });
        }
    }

    /// Fails the touches whose deadline has passed, and all once this replica is no longer a learner.
    pub(super) fn expire_touches(&mut self, now: Instant) {
        let is_learner = matches!(self.phase, Phase::Learning(_));
        let ended = self.touches.0.extract_if(.., |_, (_, deadline)| !is_learner || *deadline <= now);
        self.outputs.extend(ended.map(|(_, (handle, _))| Output::Touched { handle, content: None }));
    }

    /// The path of a touch that this replica is to confirm.
    pub(super) fn path_to_confirm(&self, envelope: &Envelope) -> Option<ConfigPath> {
        let Operation::SetMtime { path, .. } = &envelope.operation else { return None };
        let (confirmers, me) =
            (envelope.extensions.get(CONFIRMERS_TAG)?, self.settings.node.get().to_le_bytes());
        let is_supported = self.settings.level >= Feature::LearnerTouches.level();
        (is_supported && confirmers.chunks(me.len()).any(|node| node == me)).then(|| path.clone())
    }

    /// Records the file of a touch that has just been performed, or `None` if that was rejected.
    pub(super) fn queue_confirmation(
        &mut self,
        learner: NodeId,
        request: RequestId,
        path: Option<ConfigPath>,
    ) {
        let file = path.and_then(|path| self.tree.get(&path)).filter(|entry| !entry.is_directory());
        let content = file.map(|file| file.content().clone()).filter(|content| content.len() <= PIECE_MAX);
        let active = self.active();
        let (position, confirmation) = (active.ledger.position(), Confirmation { request, content });
        active.confirmations.push_back(DueConfirmation { position, learner, confirmation });
    }

    /// Sends the confirmations up to this committed position.
    pub(super) fn send_confirmations(&mut self, committed: u64) {
        while let Phase::Active(active) = &mut self.phase
            && let Some(due) = active.confirmations.pop_front_if(|due| due.position <= committed)
        {
            self.send_control(Message::Fetched { to: due.learner, response: due.confirmation.encode() });
        }
    }
}
