//! A participant confirms a learner's [touch](super::touch) once it is committed.

use std::collections::{BTreeMap, VecDeque};

use quorate_types::NodeId;

use super::{
    Replica,
    phase::Phase,
    touch::{CONFIRMERS_TAG, Content, KNOWN_DIGEST_TAG},
};
use crate::{
    confirmation::{Body, Confirmation},
    message::{Message, PIECE_MAX},
    operation::{Envelope, Operation, RequestId},
    path::ConfigPath,
};

/// The confirmations of one epoch.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    /// The touches that are not committed yet, by position.
    due: VecDeque<DueConfirmation>,
    /// The last content that was sent to each learner: its digest, and the serial of its last part.
    sent: BTreeMap<NodeId, ([u8; 32], u64)>,
}

/// A touch that names this replica as a confirmer.
pub(super) struct Touch {
    request: RequestId,
    path: ConfigPath,
    /// The digest of the content that the learner has.
    known: Option<[u8; 32]>,
}

#[derive(Debug)]
struct DueConfirmation {
    position: u64,
    learner: NodeId,
    request: RequestId,
    /// The learner has the file's content, or was about to receive it when the touch arrived.
    has_content: bool,
    /// `None` if the touch was rejected, or its path is not a file.
    file: Option<Content>,
}

impl Replica {
    /// The touch in this operation, if this replica is to confirm it.
    pub(super) fn touch_to_confirm(&self, envelope: &Envelope) -> Option<Touch> {
        let Operation::SetMtime { path, .. } = &envelope.operation else { return None };
        let (confirmers, me) =
            (envelope.extensions.get(CONFIRMERS_TAG)?, self.settings.node.get().to_le_bytes());
        confirmers.chunks(me.len()).any(|node| node == me).then(|| Touch {
            request: envelope.request,
            path: path.clone(),
            known: envelope.extensions.get(KNOWN_DIGEST_TAG).and_then(|digest| digest[..].try_into().ok()),
        })
    }

    /// Records the file of a touch that has just been performed.
    pub(super) fn queue_confirmation(&mut self, learner: NodeId, touch: &Touch, is_applied: bool) {
        let file = Content::of(&self.tree, &touch.path).filter(|_| is_applied);
        let has_content = file
            .as_ref()
            .is_some_and(|file| touch.known == Some(file.digest) || self.is_in_flight(learner, file));
        let active = self.active();
        let (position, request) = (active.ledger.position(), touch.request);
        active.confirmations.due.push_back(DueConfirmation { position, learner, request, has_content, file });
    }

    /// Sends the confirmations up to this committed position.
    pub(super) fn send_confirmations(&mut self, committed: u64) {
        while let Phase::Active(active) = &mut self.phase
            && let Some(due) = active.confirmations.due.pop_front_if(|due| due.position <= committed)
        {
            let body = match &due.file {
                Some(file) => Body::Committed { digest: file.digest, parts: self.send_content(&due, file) },
                None => Body::Rejected,
            };
            self.send_control(due.message(body));
        }
    }

    /// Whether this replica is still sending this content to a learner. On a slow ring, further touches arrive meanwhile.
    fn is_in_flight(&mut self, learner: NodeId, file: &Content) -> bool {
        let sent = self.active().confirmations.sent.get(&learner).copied();
        sent.is_some_and(|(digest, serial)| digest == file.digest && self.outbox.is_in_flight(serial))
    }

    /// Sends the content unless the learner has it or is about to receive it. Returns the number of parts.
    fn send_content(&mut self, due: &DueConfirmation, file: &Content) -> u16 {
        if due.has_content || self.is_in_flight(due.learner, file) {
            return 0;
        }
        let (mut rest, mut parts) = (file.bytes.clone(), 0);
        while parts == 0 || !rest.is_empty() {
            let content = rest.split_to(rest.len().min(PIECE_MAX));
            self.send_bulk(due.message(Body::Part { index: parts, content }));
            parts += 1;
        }
        let serial = self.outbox.serial();
        self.active().confirmations.sent.insert(due.learner, (file.digest, serial));
        parts
    }
}

impl DueConfirmation {
    fn message(&self, body: Body) -> Message {
        Message::Fetched { to: self.learner, response: Confirmation { request: self.request, body }.encode() }
    }
}
