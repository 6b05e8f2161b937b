//! AES-256-GCM between nodes: negotiation, replays, restarts, downgrades and memory snapshots.

use membership_core::{
    knet::{AEAD_CIPHER, Cipher, CryptoConfig, Drop, Hash, Input, LinkMode, Output},
    srp::Destination,
};

use crate::knet::{
    network::{Network, Template, address, id, packet, to},
    pcap::aes256_sha256,
};

fn encrypted(nodes: u32) -> Template {
    Template { nodes, crypto: aes256_sha256(), ..Template::default() }
}

fn settled(template: Template) -> Network {
    let mut network = Network::new(template);
    network.settle();
    network.run(100);
    network
}

/// Every node broadcasts three fragments, and all others deliver the packet once.
fn exchange(network: &mut Network) {
    let nodes = 1..=network.config.nodes;
    for from in nodes.clone() {
        network.send(from, Destination::All, &packet(3000, 1));
        network.run(1);
        for node in nodes.clone().filter(|node| *node != from) {
            assert!(network.take_delivered(node) == [(from, to(0, &packet(3000, 1)))], "{from} to {node}");
        }
    }
}

/// Sends every datagram so far to nodes 1 and 2. None is delivered, and traffic continues at once.
fn replay_everything(network: &mut Network) {
    let recorded = network.recorded.clone();
    for input in &recorded {
        (1..=2).for_each(|node| network.input(node, input.clone()));
    }
    network.run(1);
    network.recorded = recorded;
    assert_eq!(network.delivered.len(), 0);
    exchange(network);
}

/// The node is back before its peers notice, and returns as soon as its own links are up.
fn restart(network: &mut Network, node: u32) {
    network.start(node);
    network.run(1502);
}

/// Replaces node 2 with that of `snapshot`.
fn restore(network: &mut Network, mut snapshot: Network) {
    network.now = network.now.max(snapshot.now);
    network.nodes.insert(2, snapshot.nodes.remove(&2).unwrap());
}

#[test]
fn replays_are_rejected_in_every_link_mode_and_after_either_end_restarts() {
    for mode in [LinkMode::Passive, LinkMode::Active, LinkMode::RoundRobin] {
        let mut network = settled(Template { links: 2, mode, ..encrypted(2) });
        exchange(&mut network);
        replay_everything(&mut network);
        let replayed = network.nodes[&1].stats().dropped(Drop::Replayed);
        assert_eq!(replayed, if mode == LinkMode::Active { 0 } else { 3 });

        for node in [2, 1] {
            restart(&mut network, node);
            exchange(&mut network);
            replay_everything(&mut network);
            assert!(network.nodes[&(3 - node)].stats().dropped(Drop::UnknownSession) >= 6);
        }
    }
}

#[test]
fn datagrams_that_a_partition_swallowed_are_rejected_afterwards() {
    let mut network = settled(encrypted(2));
    network.cut_link(1, 2, 0);
    network.send(1, Destination::All, &packet(80, 2));
    network.run(5000);
    network.cut.clear();
    network.settle();
    replay_everything(&mut network);
}

#[test]
fn a_node_is_downgraded_and_upgraded_under_its_id_without_a_link_failure() {
    let mut network = settled(encrypted(3));
    network.legacy = Some(3);
    restart(&mut network, 3);
    exchange(&mut network);
    assert_eq!([2, 3].map(|peer| network.status(1, peer, 0).cipher), [Some(AEAD_CIPHER), Some("aes256-cbc")]);

    network.legacy = None;
    restart(&mut network, 3);
    assert_eq!(network.status(1, 3, 0).cipher, Some(AEAD_CIPHER));
    assert_eq!(network.nodes[&1].stats().dropped_total(), 0);
    assert!(
        !network.changes.iter().any(|(.., change)| matches!(change, Output::LinkChanged { up: false, .. }))
    );

    replay_everything(&mut network);
    // Node 3's fragments to both others, and node 2's to node 3.
    assert_eq!(network.nodes[&1].stats().dropped(Drop::LegacyFormat), 9);
}

#[test]
fn a_recent_pong_of_the_previous_process_does_not_bring_its_format_back() {
    let mut network = Network::new(encrypted(2));
    network.legacy = Some(2);
    network.run(3100);
    let recorded = network.recorded.clone();
    network.legacy = None;
    network.start(2);
    network.run(700);

    recorded.into_iter().for_each(|input| network.input(1, input));

    assert_eq!(network.status(1, 2, 0).cipher, Some(AEAD_CIPHER));
}

#[test]
fn a_node_restored_from_a_memory_snapshot_repeats_no_nonce_and_is_accepted_again() {
    let mut network = settled(encrypted(2));
    exchange(&mut network);
    exchange(&mut network);
    // The same seed gives the same session, with a lower counter. It sends before it learns that.
    let mut snapshot = settled(encrypted(2));
    snapshot.nodes.get_mut(&2).unwrap().set_nonce_salt(|| [9; 8]);
    exchange(&mut snapshot);
    let first_header = |network: &Network| {
        let header = network.recorded.iter().find_map(|input| match input {
            Input::Datagram { datagram, .. } if datagram.starts_with(b"QGC1\x02") => {
                Some(datagram.slice(..26))
            }
            _ => None,
        });
        header.unwrap()
    };
    let (original, copy) = (first_header(&network), first_header(&snapshot));
    assert_eq!((&original[..10], &original[18..]), (&copy[..10], &copy[18..]));
    assert_ne!(original[10..22], copy[10..22]);

    restore(&mut network, snapshot);
    network.settle();

    replay_everything(&mut network);
}

#[test]
fn a_snapshot_from_before_a_restart_does_not_reopen_its_session() {
    let mut network = settled(encrypted(2));
    exchange(&mut network);
    restart(&mut network, 2);
    exchange(&mut network);

    restore(&mut network, settled(encrypted(2)));
    network.settle();
    network.run(5000);

    replay_everything(&mut network);
}

#[test]
fn a_node_that_detects_its_rollback_accepts_only_pongs_for_new_pings() {
    let mut network = settled(encrypted(2));
    exchange(&mut network);
    restore(&mut network, settled(encrypted(2)));
    let rejected = |network: &Network| network.nodes[&2].stats().dropped(Drop::BadTime);

    // Each datagram to node 2 is repeated at once. Only the pong that reveals the rollback is invalid the second time.
    for _ in 0..5000 {
        network.recorded.clear();
        network.run(1);
        network.recorded.clone().into_iter().for_each(|input| network.input(2, input));
    }

    assert_eq!(rejected(&network), 1);
    exchange(&mut network);
}

#[test]
fn a_copy_from_another_address_does_not_displace_the_original() {
    let mut network = settled(encrypted(3));
    network.send(2, Destination::Node(id(1)), &packet(80, 1));
    let Some(Input::Datagram { datagram, .. }) = network.recorded.pop() else { panic!("a datagram") };
    network.input(1, Input::Datagram { link: 0, from: address(3, 0), datagram });
    assert_eq!(network.take_delivered(1), []);
    network.run(1);
    assert_eq!(network.take_delivered(1).len(), 1);
}

#[test]
fn a_peer_that_misses_a_whole_cycle_of_sequence_numbers_sees_no_false_duplicate() {
    for legacy in [None, Some(3)] {
        let mut network = Network::new(encrypted(3));
        network.legacy = legacy;
        network.settle();
        exchange(&mut network);
        let (sender, packet) = (network.nodes.get_mut(&1).unwrap(), packet(20, 1));
        for _ in 1..u16::MAX {
            sender.handle_input(
                network.now,
                Input::Send { to: Destination::Node(id(3)), packet: packet.clone() },
            );
            while sender.poll_output().is_some() {}
        }
        network.send(1, Destination::All, &packet);
        network.run(1);
        assert_eq!(network.take_delivered(2), [(1, to(0, &packet))], "{legacy:?}");
    }
}

#[test]
fn fragments_fit_the_mtu_that_was_probed_with_knets_smallest_overhead() {
    for (cipher, expected) in [(Cipher::Aes128, Some(AEAD_CIPHER)), (Cipher::None, None)] {
        let crypto = CryptoConfig { cipher, hash: Hash::Md5, ..aes256_sha256() };
        let mut network = settled(Template { crypto, ..Template::default() });
        let status = network.status(1, 2, 0);
        assert_eq!((status.cipher, status.mtu), (expected, Some(1500)));
        exchange(&mut network);
    }
}
