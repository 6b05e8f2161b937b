//! Conversions from the ring's types to protobuf messages.

use std::time::SystemTime;

use membership_core::{
    cpg,
    srp::StateName,
    stack::{self, ConfigurationKind},
};
use quorate_proto::membership::v1::{
    self as proto, GetStatusResponse, GroupProcess, Link, Member, RingState, group_event, service_event,
    watch_configurations_response::Kind,
};
use quorate_types::NodeId;

use crate::{
    handle::ServiceEvent,
    view::{LinkView, RingSnapshot, UnlistedSenderView, UpSnapshot},
};

pub(super) fn status(snapshot: RingSnapshot, node_name: &str) -> GetStatusResponse {
    let view = snapshot.view;
    let mut response = GetStatusResponse {
        node_name: node_name.to_owned(),
        state: RingState::Down.into(),
        ring: Some(view.ring.into()),
        members: view.members.iter().map(|node| node.get()).collect(),
        synchronised: view.synchronised,
        down_reason: snapshot.down_reason,
        ..GetStatusResponse::default()
    };
    if let Some(up) = snapshot.up {
        response.cluster_name = up.cluster_name;
        response.config_version = up.config_version;
        response.transport = up.transport.to_owned();
        response.secure = up.secure;
        response.node_id = up.me.get();
        response.state = state(up.state).into();
        response.installed = up.installed.map(timestamp);
        response.token_timeout = up.token_timeout.try_into().ok();
        response.detection_worst_case = up.detection_worst_case.try_into().ok();
        response.feature_level = up.feature_level;
        response.fast_detection = up.fast_detection;
        response.counters = up.counters.into_iter().collect();
        response.dropped = up.dropped.into_iter().collect();
        response.strangers = up.unlisted_senders.into_iter().map(unlisted_sender).collect();
        response.quarantined = up.quarantined;
    }
    response
}

fn state(state: StateName) -> RingState {
    match state {
        StateName::Stopped => RingState::Down,
        StateName::Operational => RingState::Operational,
        StateName::Gather => RingState::Gather,
        StateName::Commit => RingState::Commit,
        StateName::Recovery => RingState::Recovery,
    }
}

fn unlisted_sender(sender: UnlistedSenderView) -> proto::Stranger {
    proto::Stranger {
        address: sender.address.to_string(),
        packets: sender.packets,
        silence: sender.silence.try_into().ok(),
    }
}

fn timestamp(time: SystemTime) -> prost_types::Timestamp {
    time.into()
}

pub(super) fn members(up: UpSnapshot) -> Vec<Member> {
    let me = up.me;
    up.members
        .into_iter()
        .map(|member| Member {
            node_id: member.node.get(),
            name: member.name,
            addresses: member.addresses,
            online: member.online,
            local: member.node == me,
            since: member.since.map(timestamp),
            left_cleanly: member.left_cleanly,
            config_version: member.config_version,
            feature_level: member.feature_level,
        })
        .collect()
}

pub(super) fn link(view: LinkView) -> Link {
    let mut link = Link {
        node_id: view.node.get(),
        link: view.link.into(),
        local_address: view.local.to_string(),
        remote_address: view.remote.to_string(),
        connected: view.connected,
        cipher: if view.connected { view.cipher.unwrap_or("none") } else { "" }.to_owned(),
        tx_packets: view.counters.tx_packets,
        tx_bytes: view.counters.tx_bytes,
        rx_packets: view.counters.rx_packets,
        rx_bytes: view.counters.rx_bytes,
        tx_errors: view.counters.tx_errors,
        ..Link::default()
    };
    if let Some(pings) = view.pings {
        link.latency = pings.latency.try_into().ok();
        link.latency_min = pings.latency_min.try_into().ok();
        link.latency_recent_min = pings.latency_recent_min.try_into().ok();
        link.latency_max = pings.latency_max.try_into().ok();
        link.mtu = pings.mtu;
        link.data_mtu = pings.data_mtu;
        link.ups = pings.ups;
        link.downs = pings.downs;
    }
    link
}

pub(super) fn ids(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.get()).collect()
}

fn process(member: cpg::Member) -> GroupProcess {
    GroupProcess { node_id: member.node.get(), pid: member.pid }
}

pub(super) fn groups(table: &cpg::ProcessTable) -> Vec<proto::ProcessGroup> {
    table
        .groups()
        .map(|(name, members)| proto::ProcessGroup {
            name: name.as_bytes().to_vec().into(),
            processes: members.iter().copied().map(process).collect(),
        })
        .collect()
}

/// Converts group events, merging the messages of one sender and packet.
pub(super) fn packed_group_events(events: Vec<stack::GroupEvent>) -> Vec<proto::GroupEvent> {
    let mut packed: Vec<proto::GroupEvent> = Vec::new();
    for event in events {
        let stack::GroupEvent::Message { ring, seq, origin, pid, payload, .. } = event else {
            packed.extend(group_event(event));
            continue;
        };
        let (sender, ring) = (Some(GroupProcess { node_id: origin.get(), pid }), Some(ring.into()));
        if let Some(proto::GroupEvent { event: Some(group_event::Event::Messages(last)) }) = packed.last_mut()
            && (last.sequence, last.sender, last.ring) == (seq, sender, ring)
        {
            last.payloads.push(payload);
        } else {
            let messages = group_event::Messages { sender, payloads: vec![payload], ring, sequence: seq };
            packed.push(proto::GroupEvent { event: Some(group_event::Event::Messages(messages)) });
        }
    }
    packed
}

/// Converts a group event; `None` for the join itself, which the first `Members` also reports.
pub(super) fn group_event(event: stack::GroupEvent) -> Option<proto::GroupEvent> {
    let event = match event {
        stack::GroupEvent::Joined { .. } => return None,
        stack::GroupEvent::Message { ring, seq, origin, pid, payload, .. } => {
            let sender = Some(GroupProcess { node_id: origin.get(), pid });
            group_event::Event::Message(group_event::Message {
                sender,
                payload,
                ring: Some(ring.into()),
                sequence: seq,
            })
        }
        stack::GroupEvent::Hint { origin, pid, payload } => {
            let sender = Some(GroupProcess { node_id: origin.get(), pid });
            group_event::Event::Hint(group_event::Hint { sender, payload })
        }
        stack::GroupEvent::Members { ring, members, joined, left, .. } => {
            group_event::Event::Members(group_event::Members {
                members: members.into_iter().map(process).collect(),
                joined: joined.into_iter().map(|(member, _)| process(member)).collect(),
                left: left.into_iter().map(|(member, _)| process(member)).collect(),
                ring: Some(ring.into()),
            })
        }
        stack::GroupEvent::Confirmed { ring, request } => {
            group_event::Event::Confirmed(group_event::Confirmed {
                question: request,
                ring: Some(ring.into()),
            })
        }
        stack::GroupEvent::Configuration { ring, kind, members } => {
            let kind = match kind {
                ConfigurationKind::Transitional => Kind::Transitional,
                ConfigurationKind::Regular => Kind::Regular,
            };
            let (ring, members) = (Some(ring.into()), ids(&members));
            group_event::Event::Configuration(group_event::Configuration { kind: kind.into(), ring, members })
        }
    };
    Some(proto::GroupEvent { event: Some(event) })
}

pub(super) fn service_event(event: ServiceEvent) -> proto::ServiceEvent {
    use service_event as wire;
    let event = match event {
        ServiceEvent::RingDown(reason) => wire::Event::RingDown(wire::RingDown { reason }),
        ServiceEvent::ConfigurationReloaded { config_version } => {
            wire::Event::ConfigurationReloaded(wire::ConfigurationReloaded { config_version })
        }
        ServiceEvent::Stack(stack::ServiceEvent::SyncStarted { ring, members, transitional }) => {
            let (members, transitional) = (ids(&members), ids(&transitional));
            wire::Event::SyncStarted(wire::SyncStarted { ring: Some(ring.into()), members, transitional })
        }
        ServiceEvent::Stack(stack::ServiceEvent::Message { from, message }) => {
            wire::Event::Message(wire::Message { from: from.get(), message })
        }
        ServiceEvent::Stack(stack::ServiceEvent::SyncActivated { ring }) => {
            wire::Event::SyncActivated(wire::SyncActivated { ring: Some(ring.into()) })
        }
        ServiceEvent::Stack(stack::ServiceEvent::SyncAborted) => {
            wire::Event::SyncAborted(wire::SyncAborted {})
        }
    };
    proto::ServiceEvent { event: Some(event) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use quorate_types::RingId;

    use super::*;

    /// Few values per field, so that adjacent events often differ in only one field.
    fn event() -> impl Strategy<Value = stack::GroupEvent> {
        let message = (0..2_u64, 0..2_u32, 1..3_u32, 0..2_u32, any::<[u8; 2]>()).prop_map(
            |(ring, seq, origin, pid, payload)| stack::GroupEvent::Message {
                ring: RingId { seq: ring, ..RingId::default() },
                seq,
                origin: NodeId::new(origin).unwrap(),
                pid,
                payload: Bytes::copy_from_slice(&payload),
                spans_change: false,
            },
        );
        let other = stack::GroupEvent::Confirmed { ring: RingId::default(), request: 1 };
        prop_oneof![4 => message, 1 => Just(other)]
    }

    fn unpacked(event: proto::GroupEvent) -> Vec<proto::GroupEvent> {
        let Some(group_event::Event::Messages(messages)) = event.event else { return vec![event] };
        let group_event::Messages { sender, payloads, ring, sequence } = messages;
        let message =
            |payload| group_event::Event::Message(group_event::Message { sender, payload, ring, sequence });
        payloads.into_iter().map(|payload| proto::GroupEvent { event: Some(message(payload)) }).collect()
    }

    proptest! {
        #[test]
        fn packed_events_are_equivalent_to_single_ones(events in prop::collection::vec(event(), 0..100)) {
            let single: Vec<_> = events.iter().cloned().filter_map(group_event).collect();
            let packed: Vec<_> = packed_group_events(events).into_iter().flat_map(unpacked).collect();
            prop_assert_eq!(packed, single);
        }

        #[test]
        fn messages_of_one_sender_and_packet_are_one_event(event in event(), count in 1..9_usize) {
            let is_message = matches!(event, stack::GroupEvent::Message { .. });
            prop_assert_eq!(packed_group_events(vec![event; count]).len(), if is_message { 1 } else { count });
        }
    }
}
