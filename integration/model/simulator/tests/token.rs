//! The token and the commit token: what other implementations of Totem got wrong (scenarios 33 to 41 in
//! `integration/model/simulator/README.md`), with the token as it was seen on the wire.

use std::{collections::BTreeSet, time::Duration};

use membership_core::srp::StateName;
use quorate_types::RingId;
use simulator::{
    fault::{Daemon, Fault},
    history::{Change, Event, Holdings, Probe, Token},
    network::Quality,
    rng::MILLION,
    scenario::Scenario,
    setup::Setup,
    simulation::{Options, run},
};

const SECOND: Duration = Duration::from_secs(1);

fn lossy(per_cent: u32) -> Quality {
    Quality { loss: per_cent * 10_000, ..Quality::PERFECT }
}

/// The tokens of a ring, as they were sent.
fn tokens(scenario: &Scenario, ring: RingId) -> Vec<Token> {
    let of_ring = scenario.wire().iter().filter_map(|observation| match observation.event {
        Event::Token(token) if token.ring == ring => Some(token),
        _ => None,
    });
    of_ring.collect()
}

/// Scenario 33: recovery counts the messages of the new ring from the beginning, whatever the old one had come
/// to, and its tokens as well.
#[test]
fn recovery_begins_with_an_aru_and_a_token_number_of_its_own() {
    // given: a ring that has come far, and messages that only some of its members have
    let mut setup = Setup::healthy(4);
    setup.params.initial_seq = 1000;
    let mut scenario = Scenario::formed_from(setup);
    (0..400).for_each(|count| {
        scenario.send(1 + count % 4, 1300);
    });
    scenario.pass(10 * SECOND);
    scenario.links(lossy(60));
    let messages: Vec<_> = (0..40).map(|count| scenario.send(1 + count % 3, 1300)).collect();
    scenario.pass(Duration::from_millis(3));
    let before: Vec<_> = messages.iter().map(|message| scenario.delivered(*message)).collect();
    assert!(before.iter().any(|nodes| (1..3).contains(&nodes.len())), "nothing to recover: {before:?}");
    // when
    scenario.crash(4);
    scenario.links(Quality::PERFECT);
    scenario.expect(20 * SECOND, "the others go on", |now| now.share_a_ring(&[1, 2, 3]));
    scenario.pass(10 * SECOND);
    // then
    let first = tokens(&scenario, scenario.now().ring(1).unwrap())[0];
    assert_eq!((first.seq, first.aru, first.token_seq), (1000, 999, 1000));
    for (message, before) in messages.into_iter().zip(before) {
        let expected: &[u32] = if before.contains(&4) { &[1, 2, 3, 4] } else { &[1, 2, 3] };
        assert_eq!(scenario.delivered(message), expected);
    }
    scenario.ends_well();
}

/// Scenario 34: the ring that recovers breaks as well, and all go back to the messages of the old one.
#[test]
fn a_recovery_that_breaks_loses_no_message_of_the_old_ring() {
    for step in 0..20 {
        // given: a member is lost, and the others have different parts of what was sent
        let mut setup = Setup { seed: step, ..Setup::healthy(4) };
        // The configured timers say when the ring recovers.
        setup.params.fast_detection = false;
        let mut scenario = Scenario::formed_from(setup);
        scenario.links(lossy(50));
        let messages: Vec<_> = (0..60).map(|count| scenario.send(1 + count as u32 % 4, 1300)).collect();
        scenario.pass(Duration::from_millis(2));
        scenario.crash(4);
        scenario.links(Quality::PERFECT);
        let token = scenario.cluster().setup().params.token;
        scenario.pass(token + SECOND);
        scenario.expect_state(2, StateName::Recovery);
        // when: the token is lost in the middle of it
        scenario.pass(u32::try_from(step).unwrap() * Duration::from_micros(100));
        scenario.block(&[1, 2, 3], &[1, 2, 3]);
        scenario.pass(5 * SECOND);
        scenario.join_again();
        scenario.expect(60 * SECOND, "the others go on", |now| now.share_a_ring(&[1, 2, 3]));
        scenario.pass(10 * SECOND);
        // then: whatever one delivered, all did
        for message in messages {
            let by = scenario.delivered(message);
            let survivors: Vec<u32> = by.into_iter().filter(|id| *id != 4).collect();
            assert!(survivors.is_empty() || survivors == [1, 2, 3], "#{message} at {survivors:?} only");
        }
        scenario.ends_well();
    }
}

/// Scenario 35: the token is lost just when some have installed the ring and others have not.
#[test]
fn a_token_lost_between_recovery_and_operational_is_sent_again_and_the_ring_stays() {
    for step in 0..20 {
        // given
        let mut scenario = Scenario::formed(3);
        scenario.partition(&[&[1], &[2, 3]]);
        scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1]) && now.share_a_ring(&[2, 3]));
        scenario.join_again();
        scenario.expect_state(1, StateName::Recovery);
        scenario.expect_state(1, StateName::Operational);
        let ring = scenario.cluster().states().next().unwrap().ring;
        // when
        scenario.pass(step * Duration::from_micros(20));
        scenario.block(&[1, 2, 3], &[1, 2, 3]);
        scenario.pass(SECOND / 2);
        scenario.join_again();
        // then
        scenario.expect(3 * SECOND, "one ring", |now| now.share_a_ring(&[1, 2, 3]));
        assert_eq!(scenario.now().ring(1), ring, "the same one, step {step}");
        scenario.ends_well();
    }
}

/// Scenarios 36 and 39: copies of every token and commit token arrive long after, in rings and attempts that
/// they do not belong to, and commit tokens overtake each other.
#[test]
fn tokens_of_earlier_rings_and_attempts_are_not_taken_for_the_present_one() {
    // given
    let quality =
        Quality { stale: MILLION, duplicate: MILLION / 2, reorder: MILLION / 10, ..Quality::PERFECT };
    let mut scenario = Scenario::formed_from(Setup { quality, ..Setup::healthy(4) });
    // when
    for round in 0..6 {
        scenario.partition(&[&[1, 2], &[3, 4]]);
        scenario.send(1 + round % 4, 100);
        scenario.pass(10 * SECOND);
        scenario.join_again();
        scenario.pass(Duration::from_millis(u64::from(50 * round)));
        scenario.kill(1 + round % 4, Daemon::Membership);
        scenario.start(1 + round % 4, Daemon::Membership);
        scenario.pass(10 * SECOND);
    }
    // then: the checker of the token has seen nothing, and a message still gets through
    scenario.links(Quality::PERFECT);
    scenario.pass(25 * SECOND);
    scenario.expect(60 * SECOND, "one ring", |now| now.share_a_ring(&[1, 2, 3, 4]));
    let message = scenario.send(3, 100);
    scenario.pass(5 * SECOND);
    assert_eq!(scenario.delivered(message), [1, 2, 3, 4]);
    scenario.ends_well();
}

/// Scenario 37: the aru goes down for whoever lacks something, and up again, but never above what all have;
/// that it does not is what the checker of the token watches at each visit.
#[test]
fn the_aru_falls_with_a_loss_and_rises_when_it_is_made_good() {
    // given
    let mut scenario = Scenario::formed(4);
    scenario.links(lossy(20));
    // when
    (0..300).for_each(|count| {
        scenario.send(1 + count % 4, 1300);
    });
    scenario.pass(20 * SECOND);
    scenario.links(Quality::PERFECT);
    scenario.pass(5 * SECOND);
    // then
    let ring = scenario.now().ring(1).unwrap();
    let tokens = tokens(&scenario, ring);
    let falls = tokens.windows(2).filter(|pair| pair[1].aru < pair[0].aru).count();
    assert!(falls > 0, "something was lost");
    let last = tokens.last().unwrap();
    assert_eq!((last.aru, last.own), (last.seq, Some(Holdings { aru: last.seq, released: last.seq })));
    scenario.ends_well();
}

/// A representative that was paused with the token in a recovery that cannot end sends it on and loses patience
/// at once. What it has then are the messages of the old ring: nothing that this token could be judged by.
#[test]
fn a_token_sent_in_the_moment_of_giving_up_its_ring_is_not_judged_by_the_old_one() {
    // given: a message too long for the network, which 2 and 3 therefore lack, in a ring that has forgotten others
    let mut scenario = Scenario::formed(3);
    scenario.send(1, 100);
    scenario.pass(5 * SECOND);
    scenario.links(Quality { bytes_max: 1000, ..Quality::PERFECT });
    scenario.send(1, 1300);
    scenario.pass(SECOND);
    scenario.crash(3);
    scenario.expect(20 * SECOND, "1 and 2 try to recover it", |now| {
        [1, 2].iter().all(|id| now.ring_state(*id) == Some(StateName::Recovery))
    });
    scenario.pass(SECOND);
    // when
    scenario.pause(1);
    scenario.pass(20 * SECOND);
    scenario.resume(1);
    scenario.pass(Duration::from_millis(1));
    // then
    let last = scenario.wire().iter().rev().find_map(|observation| match observation.event {
        Event::Token(token) if observation.node.get() == 1 => Some(token),
        _ => None,
    });
    assert_eq!(last.unwrap().own, None);
    scenario.links(Quality::PERFECT);
    scenario.expect(60 * SECOND, "one ring", |now| now.share_a_ring(&[1, 2]));
    scenario.ends_well();
}

/// Scenario 38: who left with the last ring is not waited for when the next one is formed.
#[test]
fn a_node_that_left_is_not_in_the_next_gathering() {
    // given
    let mut scenario = Scenario::formed(3);
    scenario.crash(3);
    scenario.expect(15 * SECOND, "the others go on", |now| now.share_a_ring(&[1, 2]));
    let before = scenario.wire().len();
    // when
    scenario.kill(2, Daemon::Membership);
    scenario.start(2, Daemon::Membership);
    // then: without the consensus timeout that waiting for 3 would cost
    let bound = scenario.cluster().setup().params.consensus / 2;
    scenario.expect(bound, "the two share a ring", |now| now.share_a_ring(&[1, 2]));
    let known: BTreeSet<u32> = scenario.wire()[before..]
        .iter()
        .filter_map(|observation| match &observation.event {
            Event::Join { known, .. } => Some(known.iter().map(|node| node.get())),
            _ => None,
        })
        .flatten()
        .collect();
    assert_eq!(known.into_iter().collect::<Vec<_>>(), [1, 2]);
    scenario.ends_well();
}

/// Scenario 40: copies of messages behind a gap, which the aru has not reached, are copies all the same.
#[test]
fn every_message_is_delivered_once_though_all_come_twice_and_some_not_at_first() {
    // given
    let quality =
        Quality { loss: MILLION / 5, duplicate: MILLION, reorder: MILLION / 10, ..Quality::PERFECT };
    let mut scenario = Scenario::formed(3);
    scenario.links(quality);
    // when
    let messages: Vec<_> = (0..300).map(|count| scenario.send(1 + count % 3, 1000)).collect();
    scenario.pass(30 * SECOND);
    scenario.links(Quality::PERFECT);
    scenario.pass(10 * SECOND);
    // then
    for message in messages {
        assert_eq!(scenario.delivered(message), [1, 2, 3], "#{message}");
    }
    scenario.ends_well();
}

/// Scenario 41: what the application sends is not delivered before the groups are synchronised.
#[test]
fn no_message_of_a_new_ring_is_delivered_before_its_services_have_synchronised() {
    // given
    let mut scenario = Scenario::formed(4);
    scenario.partition(&[&[1, 2], &[3, 4]]);
    scenario.expect(30 * SECOND, "apart", |now| now.share_a_ring(&[1, 2]) && now.share_a_ring(&[3, 4]));
    // when: all of them have much to say while the ring changes
    scenario.join_again();
    for _ in 0..40 {
        for id in 1..=4 {
            (0..5).for_each(|_| {
                scenario.send_by(id, Probe::Agreed, 1500);
                scenario.send_by(id, Probe::Safe, 100);
            });
        }
        scenario.pass(Duration::from_millis(20));
    }
    scenario.expect(30 * SECOND, "one ring", |now| now.share_a_ring(&[1, 2, 3, 4]));
    scenario.pass(30 * SECOND);
    // then
    let mut synchronised: BTreeSet<(u32, RingId)> = BTreeSet::new();
    let mut delivered = 0;
    for observation in scenario.history() {
        let node = observation.node.get();
        match &observation.event {
            Event::SyncCompleted(ring) => drop(synchronised.insert((node, *ring))),
            Event::Delivered { ring, .. } => {
                delivered += 1;
                assert!(synchronised.contains(&(node, *ring)), "{observation}");
            }
            _ => {}
        }
    }
    assert!(delivered > 1000, "{delivered}");
    scenario.ends_well();
}

/// Scenario 7: a node that can receive 10 000 packets a second, for as long as the load lasts; it neither stays
/// behind for ever nor stays a member that never catches up.
#[test]
fn a_receiver_of_ten_thousand_packets_a_second_catches_up_or_leaves() {
    // given
    let mut scenario = Scenario::formed(3);
    scenario.fault(Fault::Receiver(3.try_into().unwrap(), Some(Duration::from_micros(100))));
    // when
    let mut last = 0;
    for _ in 0..120 {
        for id in 1..=2 {
            for _ in 0..60 {
                last = scenario.send(id, 1300);
            }
        }
        scenario.pass(SECOND / 2);
    }
    // then: within the time that it takes to notice, not an hour
    let done = |scenario: &Scenario| {
        scenario.delivered(last) == [1, 2, 3] || !scenario.now().members(1).contains(&3)
    };
    for _ in 0..60 {
        if done(&scenario) {
            break;
        }
        scenario.pass(SECOND);
    }
    assert!(done(&scenario));
    scenario.ends_well();
}

/// Scenario 7 with twice as much offered as the node can take: the ring goes at its pace, and leaves it behind by no more
/// than its buffer holds.
#[test]
fn a_receiver_of_ten_thousand_packets_a_second_that_is_offered_twice_that_sets_the_pace() {
    // given
    let mut scenario = Scenario::formed(3);
    scenario.fault(Fault::Receiver(3.try_into().unwrap(), Some(Duration::from_micros(100))));
    let (ring, mut seen, mut delivered) = (scenario.now().ring(3), 0, [0_usize; 3]);
    // when
    for _ in 0..300 {
        for message in 0..200 {
            scenario.send(1 + message % 2, 1300);
        }
        scenario.pass(SECOND / 100);
        for observation in &scenario.history()[seen..] {
            if matches!(observation.event, Event::Delivered { message: Some(_), .. }) {
                delivered[observation.node.get() as usize - 1] += 1;
            }
        }
        seen = scenario.history().len();
        assert!(delivered[0] <= delivered[2] + 700, "{delivered:?}");
    }
    // then: of the 60 000 in these three seconds about half got through, and what the senders' queues took follows
    assert!(delivered.iter().all(|count| (24_000..=33_000).contains(count)), "{delivered:?}");
    scenario.pass(3 * SECOND);
    let last = scenario.send(1, 1300);
    scenario.pass(SECOND / 2);
    assert_eq!(scenario.delivered(last), [1, 2, 3]);
    assert_eq!(scenario.now().ring(3), ring);
    scenario.ends_well();
}

/// Scenario 7 for the whole hour, in bursts: no lag adds up.
#[test]
fn a_receiver_of_ten_thousand_packets_a_second_is_not_left_behind_in_an_hour() {
    let mut scenario = Scenario::formed(3);
    scenario.fault(Fault::Receiver(3.try_into().unwrap(), Some(Duration::from_micros(100))));
    for minute in 0..60 {
        let mut last = 0;
        for _ in 0..6 {
            for message in 0..120 {
                last = scenario.send(1 + message % 2, 1300);
            }
            scenario.pass(10 * SECOND);
        }
        assert_eq!(scenario.delivered(last), [1, 2, 3], "minute {minute}");
    }
    scenario.ends_well();
}

/// Scenario 14 in every run: half of the seeds begin close to the end of all numbers, and get there.
#[test]
fn numbers_go_past_their_end_in_many_seeds() {
    let tallies: Vec<_> = (1..=30).map(|seed| run(Options::of(seed)).tally).collect();
    let past = |wraps: fn(&simulator::cluster::Tally) -> u64| {
        tallies.iter().filter(|tally| wraps(tally) > 0).count()
    };
    assert!(past(|tally| tally.message_wraps) >= 8, "{tallies:?}");
    assert!(past(|tally| tally.token_wraps) >= 8, "{tallies:?}");
    assert!(past(|tally| tally.ring_wraps) >= 4, "{tallies:?}");
}

/// Scenario 11, second part: the loss of two members is one change for each group, and not two.
#[test]
fn two_nodes_that_are_lost_at_once_are_one_change_for_a_group() {
    // given
    let mut scenario = Scenario::formed(5);
    scenario.pass(2 * SECOND);
    let before = scenario.history().len();
    // when
    scenario.crash(4);
    scenario.crash(5);
    scenario.expect(20 * SECOND, "the others go on", |now| now.share_a_ring(&[1, 2, 3]));
    scenario.pass(2 * SECOND);
    // then
    for id in 1..=3_u32 {
        let seen = scenario.history()[before..].iter().filter(|observation| observation.node.get() == id);
        let rings = seen.clone().filter(|o| matches!(o.event, Event::Ring(Change::Regular { .. }))).count();
        let changes: Vec<_> = seen
            .filter_map(|observation| match &observation.event {
                Event::GroupMembers { probe: Probe::Agreed, members, .. } => Some(members.len()),
                _ => None,
            })
            .collect();
        assert_eq!((rings, &changes[..]), (1, &[3][..]), "node {id}");
    }
    scenario.ends_well();
}

/// Scenario 13: who finds its ring-sequence file damaged learns from the others what was used.
#[test]
fn a_node_whose_ring_sequence_is_lost_gets_a_ring_id_above_all_that_were_used() {
    // given
    let mut scenario = Scenario::formed(3);
    scenario.crash(3);
    scenario.expect(15 * SECOND, "the others go on", |now| now.share_a_ring(&[1, 2]));
    let before = scenario.now().ring(1).unwrap();
    // when
    scenario.fault(Fault::LoseRingSeq(3.try_into().unwrap()));
    scenario.boot(3);
    // then
    scenario.expect(15 * SECOND, "one ring", |now| now.share_a_ring(&[1, 2, 3]));
    assert!(scenario.now().ring(3).unwrap().seq > before.seq);
    scenario.ends_well();
}

/// Scenario 8, third part: a message that a change of the ring cuts in two does not hold up the synchronisation.
#[test]
fn a_message_that_is_cut_by_a_change_of_the_ring_does_not_hold_up_the_synchronisation() {
    for step in 0..10 {
        // given
        let mut scenario = Scenario::formed(4);
        let message = scenario.send(1, 500_000);
        // when
        scenario.pass(step * Duration::from_millis(3));
        scenario.crash(4);
        // then
        scenario.expect(20 * SECOND, "the others go on", |now| now.share_a_ring(&[1, 2, 3]));
        scenario.pass(20 * SECOND);
        let by: Vec<u32> = scenario.delivered(message).into_iter().filter(|id| *id != 4).collect();
        assert_eq!(by, [1, 2, 3], "step {step}");
        scenario.ends_well();
    }
}

/// Scenario 9, last part: a message that is sent again in recovery has a header more, and still fits.
#[test]
fn a_recovered_message_of_full_size_fits_into_a_datagram() {
    // given: nothing longer passes than what a packet of full size and two headers take
    let mut setup = Setup::healthy(4);
    setup.quality.bytes_max = setup.params.net_mtu as usize + 90;
    let (quality, loss) = (setup.quality, 600_000);
    let mut scenario = Scenario::formed_from(setup);
    scenario.links(Quality { loss, ..quality });
    let messages: Vec<_> = (0..60).map(|_| scenario.send(1, 3000)).collect();
    scenario.pass(Duration::from_millis(3));
    // when
    scenario.crash(4);
    scenario.links(quality);
    scenario.expect(20 * SECOND, "the others go on", |now| now.share_a_ring(&[1, 2, 3]));
    scenario.pass(20 * SECOND);
    // then
    for message in messages {
        assert_eq!(scenario.delivered(message), [1, 2, 3], "#{message}");
    }
    scenario.ends_well();
}

/// Scenario 12: more nodes than fit into anybody's buffer.
#[test]
fn forty_nodes_form_one_ring() {
    let mut setup = Setup::healthy(40);
    setup.params.send_join = Duration::from_millis(80);
    let mut scenario = Scenario::booting(setup);
    let all: Vec<u32> = (1..=40).collect();
    scenario.expect(90 * SECOND, "one ring", |now| now.share_a_ring(&all));
    // The subscribers join their group once the ring is there.
    scenario.pass(SECOND);
    let message = scenario.send(17, 100);
    scenario.pass(5 * SECOND);
    assert_eq!(scenario.delivered(message), all);
}
