//! Whether the ring is still whole: questions that a rotation of the token answers.

use std::time::Duration;

use membership_core::{
    srp::Guarantee,
    stack::{GroupEvent, Input},
};
use quorate_types::RingId;

use crate::stack::network::Network;

fn ask(network: &mut Network, id: u32, question: u64) {
    network.input(id, Input::GroupConfirm { client: u64::from(id), question });
}

fn answers(network: &Network, id: u32) -> Vec<(RingId, u64)> {
    let answer = |event| match event {
        GroupEvent::Confirmed { ring, question } => Some((ring, question)),
        _ => None,
    };
    network.events(id, u64::from(id)).into_iter().filter_map(answer).collect()
}

#[test]
fn a_question_is_answered_by_one_or_two_rotations_of_an_idle_ring_without_a_message() {
    let mut network = Network::formed(3);
    network.join_all("g", Guarantee::Agreed);
    network.run_for(Duration::from_secs(1));
    for (id, question) in [(1, 1), (2, 1), (3, 1), (1, 2)] {
        let (begun, ring) = (network.now, network.ring(id));
        let sent = network.nodes[&id].stack.ring_stats().mcast.tx;
        ask(&mut network, id, question);
        network.run_until("answered", |network| answers(network, id).last() == Some(&(ring, question)));
        // A way takes 100 us: one to the representative, which lets the token go, and two rotations.
        assert!(network.now - begun <= Duration::from_micros(800), "{:?}", network.now - begun);
        assert_eq!(network.nodes[&id].stack.ring_stats().mcast.tx, sent);
        network.run_for(Duration::from_secs(1));
    }
}

#[test]
fn whoever_is_cut_off_gets_no_answer_from_the_ring_that_the_others_have_left() {
    let mut network = Network::formed(3);
    network.join_all("g", Guarantee::Agreed);
    let old = network.ring(3);
    network.partition(&[&[1, 2], &[3]]);
    ask(&mut network, 3, 1);
    network.form(&[1, 2]);
    assert!(!answers(&network, 3).iter().any(|(ring, _)| *ring == old));
    // The ring that follows answers: of that one it is true.
    network.form(&[3]);
    let alone = network.ring(3);
    network.run_until("answered", |network| answers(network, 3) == [(alone, 1)]);
}

#[test]
fn what_any_member_had_delivered_before_the_question_comes_before_the_answer() {
    for seed in 1..=40 {
        let mut network = Network::formed(3);
        network.join_all("g", Guarantee::Agreed);
        network.chance = crate::stack::network::Chance::new(seed);
        network.loss = 100;
        network.multicast(2, "written");
        network.run_until("delivered to its sender", |network| !network.messages(2).is_empty());
        ask(&mut network, 1, 1);
        network.run_until("answered", |network| !answers(network, 1).is_empty());
        assert_eq!(network.messages(1).len(), 1, "seed {seed}");
    }
}

#[test]
fn who_asks_without_end_is_answered_with_every_rotation() {
    let mut network = Network::formed(3);
    network.join_all("g", Guarantee::Agreed);
    for question in 1..=1000 {
        ask(&mut network, 2, question);
        if question % 100 == 0 {
            network.run_for(Duration::from_micros(300));
        }
    }
    network.run_until("all answered", |network| {
        answers(network, 2).last().is_some_and(|(_, question)| *question == 1000)
    });
    let answered: Vec<_> = answers(&network, 2).into_iter().map(|(_, question)| question).collect();
    assert!(answered.is_sorted() && (5..=20).contains(&answered.len()), "{answered:?}");
}
