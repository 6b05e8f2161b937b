//! Replayed packets, which need no key, and forged ones, which need the key or an unencrypted ring.

use std::time::Duration;

use bytes::Bytes;
use membership_core::srp::{
    Input, Params,
    message::{MembJoin, MembMergeDetect},
};
use quorate_types::{NodeId, RingId};

use crate::ring::{
    SECOND, checks,
    network::{Network, id},
    settled, text,
};

/// Packets of a flood, and the time between two of them.
const FLOOD: u32 = 10_000;
const GAP: Duration = Duration::from_micros(100);

/// Three nodes that are down, and all that they sent while they formed rings, exchanged messages and left.
fn after_a_recorded_run() -> (Network, Vec<(NodeId, Bytes)>) {
    let mut network = Network::new(3, 1, Params::default());
    network.recorded = Some(Vec::new());
    network.start_all();
    for leaving in [3, 2, 1] {
        network.settle(20 * SECOND);
        network.run(2 * SECOND);
        for node in network.up() {
            network.multicast(node, format!("of {node} in an earlier life, before {leaving} left"));
        }
        network.run(2 * SECOND);
        network.leave(id(leaving));
    }
    network.run(SECOND);
    let recorded = network.recorded.take().unwrap();
    assert_eq!(network.packets.len(), 6, "every type of packet is among them");
    (network, recorded)
}

/// Gives each node that is up its packets, while node 1 sends messages; all must deliver these, and nothing else.
fn attack(network: &mut Network, packets: impl IntoIterator<Item = (NodeId, Bytes)>) {
    let mut sent = Vec::new();
    for (number, (to, packet)) in (0..).zip(packets) {
        if number % 500 == 0 {
            sent.push(text(1, number));
            network.multicast(id(1), text(1, number));
        }
        if network.nodes[&to].up {
            network.input(to, Input::Datagram(packet));
        }
        network.run(GAP);
    }
    network.settle(20 * SECOND);
    network.run(SECOND);

    checks::check(network);
    for node in network.up() {
        assert_eq!(network.delivered(node), sent, "node {node}");
    }
}

#[test]
fn packets_from_before_a_restart_are_not_delivered_and_do_not_disturb_the_ring() {
    let (mut network, recorded) = after_a_recorded_run();
    network.start_all();
    network.settle(2 * SECOND);
    let ring = network.nodes[&id(1)].ring.status().ring;

    attack(&mut network, recorded);

    assert_eq!(network.nodes[&id(1)].ring.status().ring, ring);
}

#[test]
fn recorded_packets_of_a_node_that_is_down_do_not_make_it_a_member() {
    let (mut network, recorded) = after_a_recorded_run();
    network.start_node(id(1));
    network.start_node(id(2));
    network.settle(2 * SECOND);
    let epochs = checks::epochs(&network);
    let latest = epochs.iter().map(|epoch| epoch.ring.seq).max().unwrap();

    attack(&mut network, recorded);

    let epochs = checks::epochs(&network);
    let later: Vec<_> =
        epochs.iter().filter(|epoch| epoch.ring.seq > latest).map(|epoch| &epoch.members).collect();
    // They do cause a new ring: a packet from an unknown node starts a gather.
    assert!(!later.is_empty() && later.iter().all(|members| **members == [id(1), id(2)]), "{later:?}");
}

/// Datagrams that three nodes send from the beginning of a flood at one of them until their ring is whole again.
fn responses(packet: impl Fn(u32) -> Bytes) -> u64 {
    let mut network = settled(3, 1);
    let before = network.sent;
    attack(&mut network, (0..FLOOD).map(|number| (id(2), packet(number))));
    network.sent - before
}

#[test]
fn a_flood_of_joins_from_non_members_is_not_amplified_and_loses_no_message() {
    let responses = responses(|number| {
        let non_member = id(100 + number);
        let (proc_list, failed_list) = (vec![non_member], Vec::new());
        MembJoin {
            nodeid: Some(non_member),
            target_nodeid: 0,
            system_from: non_member,
            ring_seq: 4,
            proc_list,
            failed_list,
        }
        .encode()
    });

    assert!(responses < u64::from(FLOOD) / 2, "{responses}");
}

#[test]
fn a_flood_of_merge_detects_is_not_amplified() {
    let detect = |non_member| {
        let ring_id = RingId { seq: 4, ..RingId::default() };
        MembMergeDetect { nodeid: non_member, target_nodeid: 0, system_from: non_member, ring_id }.encode()
    };

    let (of_one, of_many) = (responses(|_| detect(id(100))), responses(|number| detect(id(100 + number))));

    assert!(of_one < u64::from(FLOOD) / 5 && of_many < u64::from(FLOOD) / 2, "{of_one}, {of_many}");
}
