//! What the accelerated token and adaptive windows gain where sending takes time, and that they cost nothing elsewhere.

use std::time::Duration;

use membership_core::srp::Params;
use quorate_types::NodeId;
use simulator::{
    checker::Visits,
    history::{Event, Probe},
    scenario::Scenario,
    setup::{GIGABIT, Setup},
    simulation::{Options, run},
};

const MS: Duration = Duration::from_millis(1);

/// Three nodes, 50 to 150 microseconds apart, that with the accelerated token ask for a missing message as soon as they may.
fn setup(bandwidth: u32, accelerated_token: bool, adaptive_windows: bool) -> Setup {
    let setup = Setup::created(3);
    let miss_count_const = if accelerated_token { 0 } else { setup.params.miss_count_const };
    let params = Params { accelerated_token, adaptive_windows, miss_count_const, ..setup.params.clone() };
    Setup { params, bandwidth: Some(bandwidth), ..setup }
}

fn idle(setup: Setup) -> Scenario {
    let mut scenario = Scenario::formed_from(setup);
    scenario.pass(1000 * MS);
    scenario
}

/// 3 MB from each.
fn load(scenario: &mut Scenario, senders: &[u32]) {
    for id in senders.repeat(100) {
        scenario.send(id, 30_000);
    }
}

fn deliveries(scenario: &Scenario) -> Vec<Duration> {
    let all = scenario.history().iter().filter(|it| matches!(it.event, Event::Delivered { .. }));
    all.map(|it| it.at).collect()
}

/// In MB/s.
fn throughput(setup: Setup, senders: &[u32]) -> (f64, Visits) {
    let mut scenario = idle(setup);
    let (begin, before) = (scenario.cluster().now(), scenario.cluster().tally());
    load(&mut scenario, senders);
    scenario.pass(10_000 * MS);
    let (times, after) = (deliveries(&scenario), scenario.cluster().tally());
    assert_eq!((times.len(), after.rings), (300 * senders.len(), before.rings));
    scenario.ends_well();
    let visits = Visits { requesting: after.visits.requesting - before.visits.requesting, ..after.visits };
    (3.0 * senders.len() as f64 / (times[times.len() - 1] - begin).as_secs_f64(), visits)
}

#[test]
fn each_carries_more_than_the_plain_ring_and_nothing_is_asked_for() {
    for (gigabits, senders, least) in [
        (1, &[2][..], [1.4, 1.3, 1.6]),
        (1, &[1, 2, 3], [1.7, 1.2, 2.0]),
        (10, &[2], [1.03, 2.5, 3.0]),
        (10, &[1, 2, 3], [1.08, 2.5, 3.0]),
    ] {
        let [plain, rates @ ..] =
            [(false, false), (true, false), (false, true), (true, true)].map(|(early, wide)| {
                let (rate, visits) = throughput(setup(gigabits * GIGABIT, early, wide), senders);
                assert_eq!((visits.accelerated > 0, visits.widened > 0), (early, wide));
                assert_eq!(visits.requesting, 0);
                rate
            });
        println!(
            "{gigabits} Gbit/s from {senders:?}: {plain:.0} MB/s; accelerated, adaptive, both: {rates:.0?}"
        );
        assert!(rates.iter().zip(least).all(|(rate, least)| *rate > plain * least));
    }
}

#[test]
fn with_the_long_packets_of_knet_several_senders_gain() {
    let [plain, both] = [false, true].map(|on| {
        let mut setup = setup(10 * GIGABIT, on, on);
        (setup.params.net_mtu, setup.params.socket_buffer) = (65_446, 4 << 20);
        throughput(setup, &[1, 2, 3]).0
    });
    println!("{plain:.0} MB/s; with both {both:.0}");
    assert!(both > 1.5 * plain);
}

#[test]
fn a_light_load_is_delivered_at_the_very_same_moments() {
    let [plain, both] = [false, true].map(|on| {
        let mut setup = setup(GIGABIT, on, on);
        setup.params.miss_count_const = Params::default().miss_count_const;
        let mut scenario = idle(setup);
        for round in 0..60 {
            scenario.send_by(1 + round % 3, Probe::ALL[round as usize % 2], 4000);
            scenario.write(1 + round % 2);
            scenario.read(3);
            scenario.pass(MS * (1 + round % 9));
        }
        scenario.pass(100 * MS);
        assert_eq!(deliveries(&scenario).len(), 180);
        scenario.history().iter().map(|it| it.at).collect::<Vec<_>>()
    });
    assert_eq!(plain, both);
}

#[test]
fn on_a_slow_network_windows_stay_so_small_that_no_token_is_late() {
    let mut scenario = idle(setup(GIGABIT / 20, false, true));
    let from = scenario.wire().len();
    load(&mut scenario, &[1, 2, 3]);
    scenario.pass(1000 * MS);
    let passed: Vec<_> = scenario.wire()[from..].iter().filter(|it| it.node.get() == 2).collect();
    let longest = passed.windows(2).map(|pair| pair[1].at - pair[0].at).max().unwrap();
    assert!(longest < scenario.now().pace(2).unwrap().token_retransmit / 2, "{longest:?}");
    scenario.ends_well();
}

#[test]
fn beside_corosync_nothing_changes() {
    let [plain, offered] = [false, true].map(|on| {
        let levels = [(NodeId::new(3).unwrap(), None)].into();
        let mut setup = Setup { levels, ..setup(GIGABIT, on, on) };
        setup.params.miss_count_const = 0;
        throughput(setup, &[1, 2])
    });
    assert_eq!(plain, offered);
}

#[test]
fn one_member_switches_both_off_and_on_under_load_within_one_ring() {
    let mut scenario = idle(setup(GIGABIT / 2, true, true));
    let ring = scenario.now().ring(1);
    load(&mut scenario, &[1, 2]);
    for on in [true, false, true, false] {
        scenario.cluster().set_params(NodeId::new(3).unwrap(), setup(GIGABIT, on, on).params);
        scenario.pass(20 * MS);
        let before = scenario.cluster().tally();
        scenario.pass(10 * MS);
        let after = scenario.cluster().tally();
        assert!(after.delivered > before.delivered);
        assert_eq!(after.visits.accelerated > before.visits.accelerated, on);
        assert_eq!(after.visits.widened > before.visits.widened, on);
    }
    assert_eq!(scenario.now().ring(1), ring);
    scenario.ends_well();
}

/// One in five of the seeds that `make test` runs.
#[test]
fn many_seeds_have_both() {
    let visits: Vec<_> = (1..=50).map(|seed| run(Options::of(seed)).tally.visits).collect();
    assert!(visits.iter().filter(|it| it.accelerated > 0).count() >= 10, "{visits:?}");
    assert!(visits.iter().filter(|it| it.widened > 0).count() >= 10, "{visits:?}");
}
