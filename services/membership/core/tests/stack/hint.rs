//! Hints: messages between group members that need no token.

use std::time::Duration;

use bytes::Bytes;
use membership_core::{
    srp::Guarantee,
    stack::{GroupEvent, HINT_MAX, Input},
};

use crate::stack::network::Network;

fn joined(count: u32) -> Network {
    let mut network = Network::formed(count);
    network.join_all("g", Guarantee::Safe);
    network.run_for(Duration::from_secs(1));
    network
}

fn hint(network: &mut Network, id: u32, length: usize) {
    network.input(id, Input::GroupHint { client: u64::from(id), payload: Bytes::from(vec![7; length]) });
}

/// How many hints, and how many messages, a node's client has got.
fn got(network: &Network, id: u32) -> (usize, usize) {
    let events = network.events(id, u64::from(id));
    let hints = events.iter().filter(|event| matches!(event, GroupEvent::Hint { .. })).count();
    (hints, network.messages(id).len())
}

#[test]
fn a_hint_takes_one_hop_and_is_not_delivered_to_its_sender() {
    let mut network = joined(3);
    hint(&mut network, 2, HINT_MAX);
    network.run_for(Duration::from_micros(150));
    assert_eq!([1, 2, 3].map(|id| got(&network, id)), [(1, 0), (0, 0), (1, 0)]);
}

#[test]
fn a_long_hint_and_one_in_a_large_ring_are_messages() {
    for (count, length) in [(3, HINT_MAX + 1), (9, 1)] {
        let mut network = joined(count);
        hint(&mut network, 2, length);
        network.run_for(Duration::from_secs(1));
        assert_eq!([1, 2, 3].map(|id| got(&network, id)), [(0, 1); 3], "{count} nodes");
    }
}

#[test]
fn a_hint_of_another_ring_or_from_a_non_member_is_dropped() {
    let mut network = joined(3);
    let stack = &mut network.nodes.get_mut(&2).expect("it runs").stack;
    stack.handle_input(network.now, Input::GroupHint { client: 2, payload: Bytes::from_static(b"x") });
    let Some(membership_core::stack::Output::Send { packet, .. }) = stack.poll_output() else {
        panic!("nothing is sent")
    };
    // Offsets of the sender's node, the ring's sequence, the process id, the group's name.
    for at in [6, 17, 26, 30] {
        let mut other = packet.to_vec();
        other[at] ^= 1;
        network.input(1, Input::Datagram(other.into()));
    }
    assert_eq!(got(&network, 1), (0, 0));

    network.input(1, Input::Datagram(packet));
    assert_eq!(got(&network, 1), (1, 0));
}
