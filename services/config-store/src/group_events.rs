//! Converts process group events to inputs of the replica or the status store.

use bytes::Bytes;
use config_store_core::{Input, status::StatusInput};
use quorate_proto::membership::v1::{GroupEvent, group_event::Event, watch_configurations_response::Kind};
use quorate_types::{NodeId, RingId};

/// A decoded process group event.
#[derive(Debug)]
pub(crate) enum DecodedEvent {
    /// A message was delivered.
    Message { from: NodeId, payload: Bytes },
    /// A hint was received.
    Hint { from: NodeId, payload: Bytes },
    /// The group has these members, each node once.
    Members { ring: RingId, members: Vec<NodeId> },
    /// The ring is changing.
    Transitional,
    /// The ring was intact after this confirmation request.
    Confirmed { ring: RingId, request: u64 },
}

/// Decodes an event; `None` if it is irrelevant or malformed.
pub(crate) fn decode(event: GroupEvent) -> Option<DecodedEvent> {
    match event.event? {
        Event::Message(message) => {
            let from = NodeId::new(message.sender?.node_id).ok()?;
            Some(DecodedEvent::Message { from, payload: message.payload })
        }
        // Not subscribed to.
        Event::Messages(_) => None,
        Event::Hint(hint) => {
            Some(DecodedEvent::Hint { from: NodeId::new(hint.sender?.node_id).ok()?, payload: hint.payload })
        }
        Event::Members(members) => {
            let mut nodes: Vec<_> =
                members.members.iter().filter_map(|process| NodeId::new(process.node_id).ok()).collect();
            // A daemon that was restarted may be listed twice until its old process has left.
            nodes.dedup();
            Some(DecodedEvent::Members { ring: members.ring?.into(), members: nodes })
        }
        Event::Confirmed(confirmed) => {
            Some(DecodedEvent::Confirmed { ring: confirmed.ring?.into(), request: confirmed.question })
        }
        Event::Configuration(configuration) => {
            (configuration.kind() == Kind::Transitional).then_some(DecodedEvent::Transitional)
        }
    }
}

impl From<DecodedEvent> for Input {
    fn from(event: DecodedEvent) -> Self {
        match event {
            DecodedEvent::Message { from, payload } => Self::Message { from, payload },
            DecodedEvent::Hint { from, payload } => Self::Hint { from, payload },
            DecodedEvent::Members { ring, members } => Self::Members { ring, members },
            DecodedEvent::Transitional => Self::Transitional,
            DecodedEvent::Confirmed { ring, request } => Self::Confirmed { ring, request },
        }
    }
}

impl DecodedEvent {
    /// Converts the event for the status store, which uses neither hints nor confirmations.
    pub(crate) fn for_status(self) -> Option<StatusInput> {
        Some(match self {
            Self::Message { from, payload } => StatusInput::Message { from, payload },
            Self::Members { members, .. } => StatusInput::Members(members),
            Self::Transitional => StatusInput::Transitional,
            Self::Hint { .. } | Self::Confirmed { .. } => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::membership::v1::{GroupProcess, group_event};

    use super::*;

    #[test]
    fn a_node_with_two_processes_counts_once() {
        let process = |node_id, pid| GroupProcess { node_id, pid };
        let members = group_event::Members {
            members: vec![process(1, 10), process(1, 11), process(2, 20)],
            ring: Some(RingId { rep: 1, seq: 4 }.into()),
            ..group_event::Members::default()
        };
        let event = GroupEvent { event: Some(Event::Members(members)) };
        match decode(event) {
            Some(DecodedEvent::Members { members, .. }) => assert_eq!(members.len(), 2),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_empty_event_is_ignored() {
        assert!(decode(GroupEvent { event: None }).is_none());
    }
}
