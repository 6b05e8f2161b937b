//! Rings form without their members' disks, and no sequence is used twice.

use super::{
    super::{Input, Output, RING_SEQS_RESERVED, StateName, message::Packet},
    bench::{Bench, commit_token, ids, join, ms},
};

fn writes(bench: &Bench, node: u32) -> Vec<u64> {
    let written = |output: &Output| match output {
        Output::StoreRingSeq(seq) => Some(*seq),
        _ => None,
    };
    bench.outputs[&node].iter().filter_map(written).collect()
}

/// Node 2 starts a gathering that ends with the same members.
fn form_again(bench: &mut Bench) {
    let seq = bench.ring_id(1).seq;
    bench.packet(1, &join(2, seq, &[1, 2], &[]));
    bench.settle();
}

#[test]
fn rings_form_while_all_disks_hang_until_the_reservation_is_used_up() {
    let mut bench = Bench::operational(&[1, 2]);
    let first = bench.ring_id(1).seq;
    bench.stores = false;

    for _ in 0..RING_SEQS_RESERVED / 4 {
        form_again(&mut bench);
        assert_eq!((bench.state(1), bench.state(2)), (StateName::Operational, StateName::Operational));
    }
    assert_eq!(bench.ring_id(2).seq, first + RING_SEQS_RESERVED);
    assert_eq!(writes(&bench, 1), [first + 4 + RING_SEQS_RESERVED], "one write at a time");
    form_again(&mut bench);

    assert_eq!((bench.state(1), bench.state(2)), (StateName::Commit, StateName::Gather));
}

#[test]
fn a_restarted_node_is_silent_until_it_has_a_reservation() {
    let mut bench = Bench::new(&[2]);
    bench.stores = false;
    bench.input(2, Input::Start { stored_ring_seq: 8 });
    bench.packet(2, &join(1, 5, &[1, 2], &[]));
    bench.pass(ms(10_000));
    assert_eq!((bench.sent(), writes(&bench, 2)), (vec![], vec![9 + RING_SEQS_RESERVED]));

    bench.input(2, Input::Stored { ring_seq: 9 + RING_SEQS_RESERVED });
    assert_eq!(bench.sent(), [join(2, 9, &[2], &[])]);
    bench.settle();

    assert_eq!((bench.state(2), bench.ring_id(2).seq), (StateName::Operational, 13));
}

#[test]
fn a_node_that_leaves_before_its_first_reservation_never_starts() {
    let mut bench = Bench::new(&[2]);
    bench.stores = false;
    bench.input(2, Input::Start { stored_ring_seq: 8 });

    bench.input(2, Input::Leave);
    bench.input(2, Input::Stored { ring_seq: 9 + RING_SEQS_RESERVED });

    assert_eq!((bench.state(2), bench.sent()), (StateName::Stopped, vec![]));
}

#[test]
fn a_node_that_needs_its_hung_disk_stays_out_of_later_gatherings_until_the_write_completes() {
    let mut bench = Bench::new(&[2]);
    bench.input(2, Input::Start { stored_ring_seq: 4 });
    bench.settle();
    bench.stores = false;
    bench.packet(2, &join(1, 5000, &[1, 2], &[]));
    let mut far_ahead = commit_token(1, 5004, &[1, 2]);
    far_ahead.memb_index = 1;
    bench.packet(2, &Packet::MembCommitToken(far_ahead));
    bench.wire.clear();

    bench.pass(ms(10_000));
    bench.packet(2, &join(1, 5004, &[1, 2], &[]));
    assert_eq!((bench.state(2), bench.sent()), (StateName::Commit, vec![]));
    bench.input(2, Input::Stored { ring_seq: 5004 + RING_SEQS_RESERVED });

    assert_eq!(bench.sent(), [join(2, 5004, &[1, 2], &[])], "the commit token is out of date");
    assert_eq!(bench.rings[&2].status().members, ids(&[2]));
}
