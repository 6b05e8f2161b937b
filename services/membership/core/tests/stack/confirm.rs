//! Confirmation requests: a token rotation confirms that the ring is still intact.

use std::time::Duration;

use membership_core::{
    srp::Guarantee,
    stack::{GroupEvent, Input},
};
use quorate_types::RingId;

use crate::stack::network::Network;

fn request_confirmation(network: &mut Network, id: u32, request: u64) {
    network.input(id, Input::GroupConfirm { client: u64::from(id), request });
}

fn confirmations(network: &Network, id: u32) -> Vec<(RingId, u64)> {
    let confirmation = |event| match event {
        GroupEvent::Confirmed { ring, request } => Some((ring, request)),
        _ => None,
    };
    network.events(id, u64::from(id)).into_iter().filter_map(confirmation).collect()
}

#[test]
fn an_idle_ring_confirms_within_two_rotations_without_a_message() {
    let mut network = Network::formed(3);
    network.join_all("g", Guarantee::Agreed);
    network.run_for(Duration::from_secs(1));
    for (id, request) in [(1, 1), (2, 1), (3, 1), (1, 2)] {
        let (begun, ring) = (network.now, network.ring(id));
        let sent = network.nodes[&id].stack.ring_stats().mcast.tx;
        request_confirmation(&mut network, id, request);
        network.run_until("confirmed", |network| confirmations(network, id).last() == Some(&(ring, request)));
        // A hop takes 100 us: one hop to the representative, which releases the token, then two rotations.
        assert!(network.now - begun <= Duration::from_micros(800), "{:?}", network.now - begun);
        assert_eq!(network.nodes[&id].stack.ring_stats().mcast.tx, sent);
        network.run_for(Duration::from_secs(1));
    }
}

#[test]
fn a_partitioned_node_gets_no_confirmation_from_its_old_ring() {
    let mut network = Network::formed(3);
    network.join_all("g", Guarantee::Agreed);
    let old = network.ring(3);
    network.partition(&[&[1, 2], &[3]]);
    request_confirmation(&mut network, 3, 1);
    network.form(&[1, 2]);
    assert!(!confirmations(&network, 3).iter().any(|(ring, _)| *ring == old));
    // The next ring confirms the request, with its own ring id.
    network.form(&[3]);
    let alone = network.ring(3);
    network.run_until("confirmed", |network| confirmations(network, 3) == [(alone, 1)]);
}

#[test]
fn messages_delivered_anywhere_before_a_request_precede_its_confirmation() {
    for seed in 1..=40 {
        let mut network = Network::formed(3);
        network.join_all("g", Guarantee::Agreed);
        network.rng = crate::stack::network::Rng::new(seed);
        network.loss = 100;
        network.multicast(2, "written");
        network.run_until("delivered to its sender", |network| !network.messages(2).is_empty());
        request_confirmation(&mut network, 1, 1);
        network.run_until("confirmed", |network| !confirmations(network, 1).is_empty());
        assert_eq!(network.messages(1).len(), 1, "seed {seed}");
    }
}

#[test]
fn continuous_requests_are_confirmed_in_every_rotation() {
    let mut network = Network::formed(3);
    network.join_all("g", Guarantee::Agreed);
    for request in 1..=1000 {
        request_confirmation(&mut network, 2, request);
        if request % 100 == 0 {
            network.run_for(Duration::from_micros(300));
        }
    }
    network.run_until("all confirmed", |network| {
        confirmations(network, 2).last().is_some_and(|(_, request)| *request == 1000)
    });
    let confirmed: Vec<_> = confirmations(&network, 2).into_iter().map(|(_, request)| request).collect();
    assert!(confirmed.is_sorted() && (5..=20).contains(&confirmed.len()), "{confirmed:?}");
}
