//! Converts process group events to inputs of the replica or the status store.

use config_store_core::{Input, status::StatusInput};
use quorate_proto::membership::v1::{GroupEvent, group_event::Event, watch_configurations_response::Kind};
use quorate_types::NodeId;

/// Decodes an event; `None` if it is irrelevant or malformed.
pub(crate) fn decode(event: GroupEvent) -> Option<Input> {
    match event.event? {
        Event::Message(message) => {
            let from = NodeId::new(message.sender?.node_id).ok()?;
            Some(Input::Message { from, payload: message.payload })
        }
        // Not subscribed to.
        Event::Messages(_) => None,
        Event::Hint(hint) => {
            Some(Input::Hint { from: NodeId::new(hint.sender?.node_id).ok()?, payload: hint.payload })
        }
        Event::Members(members) => {
            let mut nodes: Vec<_> =
                members.members.iter().filter_map(|process| NodeId::new(process.node_id).ok()).collect();
            // A daemon that was restarted may be listed twice until its old process has left.
            nodes.dedup();
            Some(Input::Members { ring: members.ring?.into(), members: nodes })
        }
        Event::Confirmed(confirmed) => {
            Some(Input::Confirmed { ring: confirmed.ring?.into(), request: confirmed.question })
        }
        Event::Configuration(configuration) => {
            (configuration.kind() == Kind::Transitional).then_some(Input::Transitional)
        }
    }
}

/// The same event for the status store; `None` if it needs no such events.
pub(crate) fn for_status(input: Input) -> Option<StatusInput> {
    match input {
        Input::Message { from, payload } => Some(StatusInput::Message { from, payload }),
        Input::Members { members, .. } => Some(StatusInput::Members(members)),
        Input::Transitional => Some(StatusInput::Transitional),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::membership::v1::{GroupProcess, group_event};
    use quorate_types::RingId;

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
            Some(Input::Members { members, .. }) => assert_eq!(members.len(), 2),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_empty_event_is_ignored() {
        assert!(decode(GroupEvent { event: None }).is_none());
    }
}
