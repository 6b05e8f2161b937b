//! votequorum in another process: attached, late, silent, gone.

use std::time::Duration;

use membership_core::stack::{EXTERNAL_SYNC_WAIT, Input, ServiceEvent};

use crate::stack::network::{Network, VOTEQUORUM, Votes, node, nodeinfo};

/// Sender and first payload byte of each message that a service received since the last sync started.
fn received(network: &Network, id: u32) -> Vec<(u32, u8)> {
    let events = network.service_events(id);
    let started = events.iter().rposition(|event| matches!(event, ServiceEvent::SyncStarted { .. }));
    let message = |event: &ServiceEvent| match event {
        ServiceEvent::Message { from, message } => Some((from.get(), message[16])),
        _ => None,
    };
    events[started.expect("a synchronisation began")..].iter().filter_map(message).collect()
}

#[test]
fn every_service_receives_the_records_of_all_members_before_it_is_activated() {
    let network = Network::formed(3);
    for id in 1..=3 {
        let mut records = received(&network, id);
        records.sort_unstable();
        assert_eq!(records, [(1, 0), (1, 1), (2, 0), (2, 2), (3, 0), (3, 3)]);
        let activated = ServiceEvent::SyncActivated { ring: network.ring(id) };
        assert_eq!(network.service_events(id).last(), Some(&activated));
    }
}

#[test]
fn messages_of_a_service_come_back_in_the_same_order_everywhere() {
    let mut network = Network::formed(3);
    let before = received(&network, 1).len();
    for id in 1..=3 {
        let message = nodeinfo(id, 1);
        network.input(id, Input::ServiceMulticast { service: VOTEQUORUM, message });
    }
    network.run_until("received", |network| (1..=3).all(|id| received(network, id).len() == before + 3));
    let tails: Vec<_> = (1..=3).map(|id| received(&network, id).split_off(before)).collect();
    assert!(tails.iter().all(|tail| *tail == tails[0]), "{tails:?}");
}

#[test]
fn a_silent_service_delays_the_ring_by_half_a_second_only() {
    let mut network = Network::new(2);
    network.start(1, Votes::Responds);
    network.form(&[1]);
    network.start(2, Votes::Silent);
    network.form(&[1, 2]);
    // two rounds: node 2 alone or not, then with node 1
    assert!(network.nodes[&2].stack.stats().external_timeouts >= 1);
    let mut records = received(&network, 1);
    records.sort_unstable();
    assert_eq!(records, [(1, 0), (1, 1)]);
    assert!(EXTERNAL_SYNC_WAIT <= Duration::from_millis(500));
}

#[test]
fn a_service_that_detaches_while_it_is_awaited_is_not_awaited_any_more() {
    let mut network = Network::new(1);
    network.start(1, Votes::Silent);
    network.run_until("awaited", |network| {
        network.nodes[&1].stack.status().sync.is_some_and(|sync| sync.service == Some(5))
    });
    network.run_for(Duration::from_millis(20));
    assert!(!network.nodes[&1].stack.status().synchronised);
    let before = network.now;
    network.input(1, Input::ServiceDetach { service: VOTEQUORUM });
    network.form(&[1]);
    assert!(network.now - before < Duration::from_millis(100));
    assert_eq!(network.nodes[&1].stack.stats().external_timeouts, 0);
}

#[test]
fn a_node_without_the_service_synchronises_with_nodes_that_have_it() {
    let mut network = Network::new(2);
    network.start(1, Votes::Responds);
    network.start(2, Votes::Absent);
    network.form(&[1, 2]);
    assert_eq!(network.service_events(2), []);
    assert_eq!(received(&network, 1), [(1, 1), (1, 0)]);
}

#[test]
fn a_service_that_attaches_late_receives_the_missed_events() {
    // given a ring that is synchronised, where node 1 changed its record since
    let mut network = Network::new(2);
    network.start(1, Votes::Responds);
    network.start(2, Votes::Absent);
    network.form(&[1, 2]);
    network.input(1, Input::ServiceMulticast { service: VOTEQUORUM, message: nodeinfo(1, 1) });
    network.run_for(Duration::from_secs(1));
    // when the service of node 2 attaches and responds
    network.nodes.get_mut(&2).unwrap().votes = Votes::Responds;
    network.input(2, Input::ServiceAttach { service: VOTEQUORUM });
    // then it immediately receives the compacted history
    let members = vec![node(1), node(2)];
    let events = network.service_events(2);
    assert!(
        matches!(&events[0], ServiceEvent::SyncStarted { members: reported, .. } if *reported == members)
    );
    let message = |message| ServiceEvent::Message { from: node(1), message };
    assert_eq!(events[1..3], [message(nodeinfo(0, 0)), message(nodeinfo(1, 1))]);
    assert_eq!(events[3], ServiceEvent::SyncActivated { ring: network.ring(2) });
    // and its own response reaches the others as ordinary messages
    network.run_until("received", |network| received(network, 1).contains(&(2, 2)));
}

#[test]
fn a_service_of_our_own_takes_part_once_it_is_attached_everywhere() {
    // given service 41 on one of two nodes
    let mut network = Network::new(2);
    network.start(1, Votes::Responds);
    network.input(1, Input::ServiceAttach { service: 41 });
    network.start(2, Votes::Responds);
    // then the ring still synchronises; the service does not respond, so it is awaited
    network.form(&[1, 2]);
    let reported = network.nodes[&2]
        .log
        .iter()
        .any(|output| matches!(output, membership_core::stack::Output::Service { service: 41, .. }));
    assert!(!reported);
}

#[test]
fn a_lost_node_aborts_the_synchronisation_that_it_was_part_of() {
    // given a synchronisation held up by the silent service of node 3
    let mut network = Network::formed(2);
    network.start(3, Votes::Silent);
    network.run_until("awaited", |network| {
        let status = network.nodes[&3].stack.status();
        status.ring.members.len() <= 1 && network.nodes[&3].stack.status().sync.is_some()
    });
    network.run_until("together", |network| {
        let status = network.nodes[&1].stack.status();
        status.ring.members.len() == 3 && status.sync.is_some_and(|sync| sync.service == Some(5))
    });
    // when node 3 dies
    network.crash(3);
    network.form(&[1, 2]);
    // then the service is notified of the end of that round before the next begins
    let events = network.service_events(1);
    let aborted = events.iter().rposition(|event| *event == ServiceEvent::SyncAborted);
    let aborted = aborted.expect("the round was given up");
    assert!(matches!(events[aborted + 1], ServiceEvent::SyncStarted { .. }), "{events:?}");
    assert!(matches!(events.last(), Some(ServiceEvent::SyncActivated { .. })));
}
