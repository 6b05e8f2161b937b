//! A learner touches a file, which keeps its node's HA lease alive. See `services/config-store/core/README.md`, "A learner's touch".
//!
//! The touch is an ordinary operation of the epoch. A learner cannot compute its result, so the operation names members that
//! [confirm](super::confirming) it. They return the file's digest, and its content if the learner does not have that.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Instant,
};

use bytes::Bytes;
use quorate_types::NodeId;

use super::{
    Replica,
    phase::{Parts, Phase},
};
use crate::{
    confirmation::{Body, Confirmation},
    io::{Output, State},
    message::Message,
    operation::{Envelope, Extensions, Operation, RequestId},
    path::ConfigPath,
    request::Handle,
    sha256::sha256,
    tree::Tree,
};

/// The envelope extension that lists the node IDs of the confirming members, with 4 bytes each.
pub(super) const CONFIRMERS_TAG: u16 = 17;
/// The envelope extension with the SHA-256 of the content that the learner has.
pub(super) const KNOWN_DIGEST_TAG: u16 = 18;
/// How many members confirm a touch, so that one of them may hang.
const CONFIRMERS: usize = 2;
/// The most touches that a learner awaits. They bypass the send window.
const PENDING_MAX: usize = 16;

/// A file's content with its SHA-256.
#[derive(Debug, Clone)]
pub(super) struct Content {
    pub(super) digest: [u8; 32],
    pub(super) bytes: Bytes,
}

impl Content {
    pub(super) fn of(tree: &Tree, path: &ConfigPath) -> Option<Self> {
        let file = tree.get(path).filter(|entry| !entry.is_directory())?;
        Some(Self { digest: *file.digest(), bytes: file.content().clone() })
    }
}

/// The touches of this replica.
#[derive(Debug, Default)]
pub(super) struct Touches {
    pending: BTreeMap<RequestId, PendingTouch>,
    /// Partially received contents, one per confirmer.
    parts: BTreeMap<NodeId, Parts>,
    /// The last content that a confirmer has sent. It is kept until this replica's own tree is current.
    received: Option<Content>,
}

#[derive(Debug)]
struct PendingTouch {
    handle: Handle,
    deadline: Instant,
    /// The content whose digest the touch carries.
    known: Option<Content>,
}

impl Touches {
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.pending.values().map(|touch| touch.deadline).min()
    }
}

/// The participants, which confirm a touch. The one that has most recently sent a message comes first.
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
            && self.touches.pending.len() < PENDING_MAX
            && !self.touches.pending.contains_key(&id);
        let (epoch, mut confirmers) = match &self.phase {
            // The lease of a discarded history may cover guests that run elsewhere in the other one.
            Phase::Learning(learner) if is_admitted && learner.continues(self.committed()) => {
                (learner.epoch(), Vec::from_iter(learner.confirmers.0.iter().copied()))
            }
            _ => return self.outputs.push_back(Output::Touched { handle, content: None }),
        };
        // Any other confirmer would send another copy of the file.
        confirmers.sort_by_key(|node| !self.touches.parts.contains_key(node));
        let confirmers: Vec<u8> =
            confirmers.iter().take(CONFIRMERS).flat_map(|node| node.get().to_le_bytes()).collect();
        let mut extensions = Extensions::default();
        extensions.push(CONFIRMERS_TAG, &confirmers).expect("a few bytes are the first extension");
        let known = self.touches.received.clone().or_else(|| Content::of(&self.tree, &path));
        if let Some(known) = &known {
            extensions.push(KNOWN_DIGEST_TAG, &known.digest).expect("there is room for a digest");
        }
        let (origin, operation) = (self.settings.node.get(), Operation::SetMtime { path, mtime });
        let envelope = Envelope { request: id, origin, mtime, trace: None, extensions, operation };
        self.touches.pending.insert(id, PendingTouch { handle, deadline, known });
        self.send_control(Message::Operation { epoch, head: envelope.encode_head(), content: Bytes::new() });
    }

    /// Handles a message of a confirmer. A rejection, or the first confirmation whose content is available, completes a touch.
    pub(super) fn touch_confirmed(&mut self, from: NodeId, Confirmation { request, body }: Confirmation) {
        let touches = &mut self.touches;
        let content = match body {
            Body::Part { index, content } => {
                return touches.parts.entry(from).or_default().add(request, index, &content);
            }
            Body::Rejected => None,
            Body::Committed { digest, parts } => {
                // Content that arrives after its touch has expired serves the next one.
                if let Some(bytes) = touches.parts.remove(&from).and_then(|all| all.complete(request, parts))
                {
                    touches.received = Some(Content { digest: sha256(&bytes), bytes });
                }
                let known = touches.pending.get(&request).and_then(|touch| touch.known.as_ref());
                let mut contents = known.into_iter().chain(&touches.received);
                // Without a match, the other confirmer may still send the content.
                let Some(content) = contents.find(|content| content.digest == digest) else { return };
                Some(content.bytes.clone())
            }
        };
        if let Some(PendingTouch { handle, .. }) = touches.pending.remove(&request) {
            self.outputs.push_back(Output::Touched { handle, content });
        }
    }

    /// Fails the touches whose deadline has passed, and all once this replica is no longer a learner.
    pub(super) fn expire_touches(&mut self, now: Instant) {
        let is_learner = matches!(self.phase, Phase::Learning(_));
        let ended = self.touches.pending.extract_if(.., |_, touch| !is_learner || touch.deadline <= now);
        self.outputs.extend(ended.map(|(_, touch)| Output::Touched { handle: touch.handle, content: None }));
        if matches!(self.phase, Phase::Active(_) | Phase::Local(_)) {
            self.touches = Touches::default();
        }
    }
}
