//! The token stays at the last sender without delaying other nodes. Time only advances explicitly.

use bytes::Bytes;

use super::{
    super::{Extensions, Guarantee, Input, Output, Phase, message::Packet},
    bench::{Bench, ms},
    pacing::fast_ring,
};

/// Three nodes, of which the second has just sent a message.
fn used_by_2() -> Bench {
    let mut bench = fast_ring(&[1, 2, 3]);
    bench.multicast(2, "first");
    bench.settle();
    assert!(bench.rings[&2].has_token());
    bench.wire.clear();
    bench.outputs.clear();
    bench
}

fn count(bench: &Bench, which: impl Fn(&Output) -> bool) -> [usize; 3] {
    [1, 2, 3].map(|node| bench.outputs.get(&node).into_iter().flatten().filter(|it| which(it)).count())
}

fn delivered(bench: &Bench) -> [usize; 3] {
    count(bench, |output| matches!(output, Output::Deliver(_)))
}

#[test]
fn the_next_message_of_the_same_node_is_one_packet() {
    let mut bench = used_by_2();
    bench.multicast(2, "second");
    bench.settle();
    assert!(matches!(bench.sent()[..], [Packet::Mcast(_)]));
    assert_eq!(delivered(&bench), [1; 3]);
}

#[test]
fn the_token_returns_to_a_steady_sender_after_one_rotation_and_rests_when_it_stops() {
    let mut bench = used_by_2();
    for _ in 0..3 {
        bench.multicast(2, "more");
        bench.settle();
        bench.pass(ms(5));
        bench.settle();
        let sent = bench.sent();
        let is_token = |packet: &Packet| matches!(packet, Packet::OrfToken(_));
        assert!(matches!(sent[0], Packet::Mcast(_)) && sent[1..].iter().all(is_token), "{sent:?}");
        assert_eq!(sent.len(), 1 + 3);
        assert!(bench.rings[&2].has_token());
        bench.wire.clear();
    }
    bench.pass(ms(5));
    bench.settle();
    assert!(bench.rings[&1].has_token());
}

#[test]
fn a_sender_that_pauses_for_one_linger_time_need_not_request_the_token() {
    let mut bench = used_by_2();
    for _ in 0..3 {
        bench.pass(ms(5));
        bench.settle();
        bench.multicast(2, "more");
        bench.settle();
        assert_eq!(bench.sent().len(), 3 + 1, "{:?}", bench.sent());
        bench.wire.clear();
    }
}

#[test]
fn all_others_that_want_the_token_get_it_at_once_and_as_often_as_they_need() {
    let mut bench = used_by_2();
    for _ in 0..40 {
        bench.multicast(1, "of the representative");
        bench.multicast(3, "of another");
    }
    bench.settle();
    assert_eq!(delivered(&bench), [80; 3]);
}

#[test]
fn a_continuous_sender_does_not_starve_a_node_whose_token_request_was_lost() {
    let mut bench = used_by_2();
    bench.multicast(3, "unheard");
    bench.lose();
    for _ in 0..5 {
        assert_eq!(bench.rings[&3].status().backlog, 1);
        bench.multicast(2, "more");
        bench.pass(ms(1));
        bench.settle();
    }
    assert_eq!(delivered(&bench), [6; 3]);
}

#[test]
fn a_long_visit_has_no_more_messages_than_a_short_one() {
    let mut bench = used_by_2();
    for _ in 0..20 {
        bench.multicast(2, "more");
        bench.settle();
    }
    assert_eq!(bench.sent().iter().position(|packet| matches!(packet, Packet::OrfToken(_))), Some(17 - 1));
}

#[test]
fn a_last_message_that_is_lost_is_sent_again_and_the_token_comes_to_rest() {
    let mut bench = used_by_2();
    bench.multicast(2, "lost");
    bench.pass(ms(0));
    bench.lose();
    bench.pass(ms(5));
    bench.settle();
    assert_eq!(delivered(&bench), [1; 3]);
    assert!(bench.rings[&1].has_token());
}

#[test]
fn confirmation_needs_a_rotation_even_when_holding_the_token() {
    let confirmations = |bench: &Bench| count(bench, |output| matches!(output, Output::Confirmed { .. }));
    let mut bench = used_by_2();
    bench.input(2, Input::Confirm);
    bench.pass(ms(0));
    assert_eq!(confirmations(&bench), [0; 3]);
    bench.settle();
    assert_eq!((confirmations(&bench), bench.sent().len()), ([0, 1, 0], 3));
}

#[test]
fn a_safe_message_keeps_the_token_going_until_it_is_safe_everywhere() {
    let mut bench = used_by_2();
    bench.input(
        2,
        Input::Multicast { payload: Bytes::new(), phase: Phase::Normal, guarantee: Guarantee::Safe },
    );
    bench.settle();
    let last = bench.rings[&2].status().aru;
    assert_eq!(
        count(&bench, |output| matches!(output, Output::SafeUpTo { seq, .. } if *seq == last)),
        [1; 3]
    );
}

#[test]
fn a_ring_that_has_not_agreed_keeps_its_token_at_the_representative_only() {
    let mut bench = Bench::operational(&[1, 2, 3]);
    bench.multicast(2, "first");
    bench.settle();
    assert!(bench.rings[&1].has_token());
}

#[test]
fn the_fast_timers_alone_do_not_make_the_token_linger() {
    let mut bench = used_by_2();
    for node in 1..=3 {
        bench.input(
            node,
            Input::SetExtensions { ring: bench.ring_id(node), extensions: Extensions::default() },
        );
    }
    bench.multicast(2, "second");
    bench.settle();
    assert_eq!(delivered(&bench), [1; 3]);
    assert!(bench.rings[&1].has_token());
}
