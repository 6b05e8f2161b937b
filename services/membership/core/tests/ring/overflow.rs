//! Links whose buffer is smaller than a broadcast.

use std::time::Duration;

use membership_core::srp::Params;

use super::network::{Event, Network, id};

const PACKETS: u8 = 16;

/// A ring with knet's packet size, and the fast timers for a lost or idle token.
fn ring(count: u32) -> Network {
    let (token_retransmit, hold) = (Duration::from_millis(64), Duration::from_millis(41));
    let params = Params { net_mtu: 65_446, token_retransmit, hold, ..Params::default() };
    let mut network = Network::new(count, 1, params);
    network.start_all();
    network.settle(Duration::from_secs(2));
    network.nodes.values_mut().for_each(|node| node.log.clear());
    network
}

fn send(network: &mut Network, size: usize) {
    (0..PACKETS).for_each(|mark| network.multicast(id(1), vec![mark; size]));
}

/// Whether the node has delivered all packets, and nothing else has happened to it.
fn has_all(network: &Network, node: u32) -> bool {
    let log = &network.nodes[&id(node)].log;
    assert!(!log.iter().any(|event| matches!(event, Event::Change(_))), "node {node} left the ring");
    log.iter().filter(|event| matches!(event, Event::Deliver(_))).count() == usize::from(PACKETS)
}

#[test]
fn large_packets_pass_a_buffer_that_holds_one_copy() {
    for (count, size, buffer) in [(3, 65_000, 80_000), (5, 65_000, 80_000), (8, 10_000, 16_000)] {
        for slow_nodes in [1, count] {
            let mut network = ring(count);
            network.buffers = (1..=slow_nodes).map(|node| (id(node), buffer)).collect();
            send(&mut network, size);
            let limit = Duration::from_secs(if slow_nodes == 1 { 2 } else { 20 });
            let what = format!("{count} nodes, {slow_nodes} with a small buffer");
            network.run_until(limit, &what, |network| (1..=count).all(|node| has_all(network, node)));
        }
    }
}

#[test]
fn a_member_that_receives_no_large_packet_does_not_keep_them_from_another() {
    let mut network = ring(3);
    network.narrow = [id(2), id(3)].into();
    send(&mut network, 65_000);
    let retransmissions = |network: &Network| network.nodes[&id(1)].ring.stats().mcast_retx;
    network.run_until(Duration::from_secs(1), "retransmissions", |it| {
        retransmissions(it) > 3 * u64::from(PACKETS)
    });
    network.narrow = [id(2)].into();
    network.run_until(Duration::from_secs(10), "all packets", |network| has_all(network, 3));
}

/// A loss of 2% of the datagrams is one of 61% of such packets.
#[test]
fn large_packets_arrive_despite_random_loss() {
    for count in [2, 5] {
        let mut network = ring(count);
        network.large_loss = 61;
        send(&mut network, 65_000);
        network.run_until(Duration::from_millis(500), "all packets", |network| {
            (1..=count).all(|node| has_all(network, node))
        });
    }
}
