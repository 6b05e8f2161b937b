//! Backoff for a node that keeps failing.

use super::{
    super::{Input, Params, StateName, TotemSettings},
    bench::{Bench, ids, join, leave, ms},
};

/// Nodes 1 and 2 of a cluster of this size.
fn two_of(nodes: usize) -> Bench {
    let mut bench = Bench::operational(&[1, 2]);
    let params = Params::derive(&TotemSettings::default(), nodes).unwrap();
    [1, 2].into_iter().for_each(|node| bench.input(node, Input::SetParams(Box::new(params.clone()))));
    bench
}

fn is_operational(bench: &Bench) -> bool {
    [1, 2].into_iter().all(|node| bench.state(node) == StateName::Operational)
}

/// Node 3 sends a join every 100 ms until one is accepted, and then falls silent. Returns for how many milliseconds it was ignored.
fn node_3_fails(bench: &mut Bench) -> u64 {
    let mut ignored = 0;
    loop {
        bench.packet(1, &join(3, 5, &[3], &[]));
        if !is_operational(bench) {
            break;
        }
        idle(bench, 100);
        ignored += 100;
    }
    bench.step_until(is_operational);
    assert_eq!(bench.rings[&1].status().members, ids(&[1, 2]));
    ignored
}

fn idle(bench: &mut Bench, millis: u64) {
    for _ in 0..millis / 50 {
        bench.settle();
        bench.pass(ms(50));
    }
    bench.settle();
}

#[test]
fn the_delay_starts_with_the_second_failure_doubles_up_to_a_limit_and_is_forgotten() {
    let mut bench = two_of(3);

    let delays: Vec<u64> = (0..6).map(|_| node_3_fails(&mut bench)).collect();
    assert_eq!(delays, [0, 0, 1000, 2000, 4000, 4000]);
    idle(&mut bench, 14_000);

    assert_eq!([node_3_fails(&mut bench), node_3_fails(&mut bench)], [0, 0]);
}

#[test]
fn a_ring_without_a_majority_ignores_no_node() {
    let mut bench = two_of(4);

    assert!((0..4).all(|_| node_3_fails(&mut bench) == 0));
}

#[test]
fn a_member_without_backoff_brings_the_node_in() {
    let mut bench = two_of(3);
    (0..2).for_each(|_| _ = node_3_fails(&mut bench));

    bench.packet(1, &join(2, bench.ring_id(1).seq, &[1, 2, 3], &[]));

    assert_eq!(bench.rings[&1].status().gathering, ids(&[1, 2, 3]));
}

#[test]
fn an_orderly_leave_ends_the_backoff() {
    let mut bench = two_of(3);
    (0..2).for_each(|_| _ = node_3_fails(&mut bench));

    bench.packet(1, &leave(3, 5, &[], &[3]));
    bench.step_until(is_operational);

    assert_eq!(node_3_fails(&mut bench), 0);
}
