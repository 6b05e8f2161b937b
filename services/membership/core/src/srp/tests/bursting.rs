//! Long visits: the accelerated token and adaptive windows. Time only advances explicitly.

use super::{
    super::{
        EXTRA_MAX, Extensions, Input, Output, Params,
        message::{OrfToken, Packet, RtrItem},
    },
    bench::{Bench, ids, ms, token},
};

const PLAIN: Extensions = Extensions {
    lingering: false,
    accelerated_token: false,
    window_bytes: None,
    deferred_entry: false,
    early_hold: false,
};
const EARLY: Extensions = Extensions { accelerated_token: true, ..PLAIN };
const WIDE: Extensions = Extensions { window_bytes: Some(4 << 20), ..PLAIN };

fn agree(bench: &mut Bench, node: u32, extensions: Extensions) {
    bench.input(node, Input::SetExtensions { ring: bench.ring_id(node), extensions });
}

/// Three nodes, of which the second has so many packets waiting.
fn loaded(extensions: Extensions, packets: usize) -> Bench {
    let mut bench = Bench::operational(&[1, 2, 3]);
    (1..=3).for_each(|node| agree(&mut bench, node, extensions));
    // The rest of the idle ring would count as a long rotation.
    bench.input(2, Input::NewMessage);
    bench.settle();
    bench.wire.clear();
    (0..packets).for_each(|_| bench.multicast(2, "load"));
    bench
}

/// Passes a healthy token, modified by `change`, to node 2. Returns the messages sent before and after it.
fn visit(bench: &mut Bench, change: impl FnOnce(&mut OrfToken)) -> (usize, usize) {
    let last = bench.sent().into_iter().find_map(|packet| match packet {
        Packet::OrfToken(token) => Some(token),
        _ => None,
    });
    let mut token = last.unwrap_or_else(|| token(1, bench.ring_id(2), 0, 10_000, 0));
    (token.aru, token.aru_addr) = (token.seq, 0);
    change(&mut token);
    bench.packet(2, &Packet::OrfToken(token));
    let before = bench.wire.iter().position(|(_, packet)| matches!(packet, Packet::OrfToken(_))).unwrap();
    (before, bench.wire.len() - before - 1)
}

fn visits<const N: usize>(bench: &mut Bench) -> [usize; N] {
    std::array::from_fn(|_| visit(bench, |_| {}).0)
}

fn request_last(token: &mut OrfToken) {
    token.rtr.push(RtrItem { ring_id: token.ring_id, seq: token.seq });
}

#[test]
fn the_token_leaves_early_only_if_negotiated_on_a_long_visit_with_a_waiting_sender() {
    for (extensions, packets, elsewhere, sent) in [
        (EARLY, 40, 0, (5, 12)),
        (PLAIN, 40, 0, (17, 0)),
        (EARLY, 8, 1, (2, 6)),
        (EARLY, 7, 1, (7, 0)),
        (EARLY, 17, 0, (17, 0)),
    ] {
        assert_eq!(visit(&mut loaded(extensions, packets), |token| token.backlog = elsewhere), sent);
    }
}

#[test]
fn retransmissions_are_sent_before_the_token() {
    let mut bench = loaded(EARLY, 100);
    visit(&mut bench, |_| {});
    assert_eq!(visit(&mut bench, request_last), (5, 12));
    assert!(matches!(&bench.sent()[0], Packet::Mcast(mcast) if mcast.seq == 17));
}

#[test]
fn only_nodes_unaware_of_acceleration_request_post_token_messages_and_all_become_safe() {
    for (successor, is_requested) in [(EARLY, false), (PLAIN, true)] {
        let mut bench = loaded(EARLY, 100);
        agree(&mut bench, 3, successor);
        bench.input(3, Input::SetParams(Box::new(Params { miss_count_const: 0, ..Params::default() })));
        bench.settle();
        assert_eq!(bench.rings.values().any(|ring| ring.stats().mcast_retx > 0), is_requested);
        for outputs in bench.outputs.values() {
            assert!(outputs.iter().any(|output| matches!(output, Output::SafeUpTo { seq: 100, .. })));
        }
    }
}

#[test]
fn visits_grow_to_a_share_of_the_smallest_buffer() {
    let buffer = |packets: u32| Extensions { window_bytes: Some(packets * 1500), ..PLAIN };
    assert_eq!(visits(&mut loaded(buffer(50 + 3 * 15), 500)), [17, 23, 29, 32, 32]);
    assert_eq!(visits(&mut loaded(buffer(40), 500)), [17; 5]);
    assert_eq!(visits(&mut loaded(PLAIN, 500)), [17; 5]);
    assert_eq!(visits::<20>(&mut loaded(WIDE, 2000))[19], 17 + EXTRA_MAX as usize);
}

#[test]
fn a_request_a_lagging_aru_and_a_long_rotation_each_halve_the_extra_packets() {
    let mut bench = loaded(WIDE, 1000);
    assert_eq!(visits(&mut bench), [17, 23, 29, 35]);
    assert_eq!(visit(&mut bench, request_last).0, 17 + 12);
    assert_eq!(visit(&mut bench, |token| token.aru = 20).0, 17 + 6);
    bench.now += ms(21);
    assert_eq!(visits(&mut bench), [17 + 3, 17 + 3, 17 + 9]);
    assert_eq!(bench.rings[&2].stats().window_shrunk, 3);
}

#[test]
fn extra_packets_take_nothing_from_the_others_and_end_with_the_agreement() {
    let mut bench = loaded(WIDE, 1000);
    assert_eq!(visits(&mut bench), [17, 23, 29]);
    assert!(matches!(bench.wire.last(), Some((_, Packet::OrfToken(token))) if token.fcc == 17));
    agree(&mut bench, 2, PLAIN);
    assert_eq!(visits(&mut bench), [17, 17]);
}

#[test]
fn an_agreement_holds_for_its_own_ring_only() {
    let extensions = Extensions { accelerated_token: true, ..WIDE };
    let mut bench = loaded(extensions, 0);
    let ring = bench.ring_id(2);
    bench.input(3, Input::Leave);
    bench.settle();
    assert_eq!(bench.rings[&2].status().members, ids(&[1, 2]));
    bench.input(2, Input::SetExtensions { ring, extensions });
    bench.input(2, Input::TransitionalAck);
    (0..100).for_each(|_| bench.multicast(2, "load"));
    bench.settle();
    let stats = bench.rings[&2].stats();
    assert_eq!((stats.mcast.tx, stats.token_accelerated, stats.mcast_extra), (100, 0, 0));
}
