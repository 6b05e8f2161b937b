//! Tests of one link with a simulated clock.

use super::*;

const MS: Duration = Duration::from_millis(1);

fn link(start: Instant) -> Link {
    let remote = SocketAddr::from(([10, 0, 0, 2], 5405));
    Link::new(start, remote, LinkSettings::default(), MtuPolicy::Discover(Duration::from_secs(30)))
}

/// A link that came up at `start`, twenty seconds old.
fn up(start: Instant) -> Link {
    let mut link = link(start - Duration::from_secs(20));
    for _ in 0..3 {
        link.handle_pong(start, MS);
    }
    assert!(link.is_up());
    link
}

#[test]
fn the_third_good_pong_brings_a_link_up() {
    let start = Instant::now();
    let mut link = link(start);

    assert_eq!(link.handle_pong(start, MS), Some(false));
    assert_eq!(link.handle_pong(start, MS), Some(false));
    assert!(!link.is_usable());
    assert_eq!(link.handle_pong(start, MS), Some(true));
    assert!(link.is_usable());
    assert_eq!(link.mtu(), Some(536));
}

#[test]
fn a_pong_that_is_too_late_does_not_count() {
    let start = Instant::now();
    let mut link = link(start);
    for _ in 0..9 {
        assert_eq!(link.handle_pong(start, 1501 * MS), None);
    }
    assert!(!link.is_up());
}

#[test]
fn pings_go_out_once_per_interval() {
    let start = Instant::now();
    let mut link = link(start);

    assert!(link.poll_ping(start));
    assert!(!link.poll_ping(start + 749 * MS));
    assert!(link.poll_ping(start + 750 * MS));
    assert_eq!(link.deadline(start + 750 * MS), start + 1500 * MS);
}

#[test]
fn silence_for_the_timeout_takes_an_old_link_down() {
    let start = Instant::now();
    let mut link = up(start);

    assert!(!link.check_timeout(start + 1501 * MS));
    assert!(link.check_timeout(start + 1502 * MS));
    assert!(!link.is_up() && !link.check_timeout(start + 9000 * MS));
    assert_eq!((link.stats.up_count, link.stats.down_count), (1, 1));
    // and three pongs are needed again
    let pongs = [0; 3].map(|_| link.handle_pong(start + 2000 * MS, MS));
    assert_eq!(pongs, [Some(false), Some(false), Some(true)]);
}

#[test]
fn shorter_timers_do_not_take_down_a_link_pinged_at_the_old_interval() {
    let start = Instant::now();
    let mut link = up(start);
    let now = start + 700 * MS;

    link.set_settings(now, LinkSettings { ping_timeout: 300 * MS, ..LinkSettings::default() });

    assert!(!link.check_timeout(now) && link.poll_ping(now));
    assert!(link.check_timeout(now + 303 * MS));
}

/// With the timers that `pvecm create` gives three nodes.
fn fast() -> LinkSettings {
    LinkSettings { last_link_timeout: 562 * MS, ..LinkSettings::derive(337 * MS, 2) }
}

fn only(start: Instant) -> Link {
    let mut link = up(start);
    link.is_last = true;
    link.set_settings(start, fast().as_only_link());
    link
}

#[test]
fn a_congested_link_counts_its_pongs_only_if_it_is_the_last_one() {
    let start = Instant::now();
    let mut link = only(start);
    assert_eq!([link.handle_pong(start, 400 * MS), link.handle_pong(start, 1125 * MS)], [Some(false), None]);
    link.is_last = false;
    assert_eq!(link.handle_pong(start, 400 * MS), None);
}

#[test]
fn a_tolerated_round_trip_does_not_delay_the_detection_of_silence() {
    let start = Instant::now();
    let mut link = only(start);
    link.set_settings(start, LinkSettings { last_link_latency: 1825 * MS, ..fast() });
    assert!(link.check_timeout(start + 600 * MS));
    let later = start + 9000 * MS;
    let pongs = [1826, 1825, 1825, 1825, 3650, 3651].map(|ms| link.handle_pong(later, ms * MS));
    assert_eq!(pongs, [None, Some(false), Some(false), Some(true), Some(false), None]);
    link.is_last = false;
    assert_eq!(link.handle_pong(later, 600 * MS), None);
}

#[test]
fn the_last_link_stays_up_beyond_the_round_trip_at_which_it_comes_up() {
    let start = Instant::now();
    let mut link = only(start);
    assert_eq!(link.handle_pong(start + 500 * MS, 1124 * MS), Some(false));
    assert!(!link.check_timeout(start + 1000 * MS));
    let later = start + 9000 * MS;
    assert!(link.check_timeout(later));
    assert_eq!([563, 562].map(|ms| link.handle_pong(later, ms * MS)), [None, Some(false)]);
}

#[test]
fn without_fast_timers_the_last_link_counts_no_pong_beyond_its_timeout() {
    let start = Instant::now();
    let mut link = up(start);
    link.is_last = true;
    link.set_settings(start, LinkSettings { last_link_timeout: 1500 * MS, ..LinkSettings::default() });
    assert_eq!([1500, 1501].map(|ms| link.handle_pong(start, ms * MS)), [Some(false), None]);
}

#[test]
fn a_long_spare_link_comes_up_under_the_fast_timers() {
    let start = Instant::now();
    let mut link = link(start);
    link.set_settings(start, fast());
    let outcomes = [300 * MS; 4].map(|latency| link.handle_pong(start, latency));
    assert_eq!(outcomes, [None, Some(false), Some(false), Some(true)]);
}

/// Advances time, with a pong for each ping that `gets_pong` accepts by its number and time. Returns the number of
/// pings, or `None` if the link went down.
fn pings(link: &mut Link, start: Instant, millis: u32, gets_pong: impl Fn(u32, u32) -> bool) -> Option<u32> {
    let mut pings = 0;
    for at in 0..millis {
        let now = start + at * MS;
        if link.check_timeout(now) {
            return None;
        }
        if link.poll_ping(now) {
            if gets_pong(pings, at) {
                link.handle_pong(now, Duration::ZERO);
            }
            pings += 1;
        }
    }
    Some(pings)
}

#[test]
fn the_only_link_is_pinged_seven_times_a_second_and_not_twelve() {
    let start = Instant::now();
    let mut one_of_two = up(start);
    one_of_two.set_settings(start, fast());

    assert_eq!(pings(&mut only(start), start, 990, |_, _| true), Some(7));
    assert_eq!(pings(&mut one_of_two, start, 990, |_, _| true), Some(12));
}

#[test]
fn only_a_responsive_link_begins_a_round_or_joins_one_in_the_second_half_of_its_interval() {
    let start = Instant::now();
    let mut link = only(start);
    assert!(link.poll_ping(start));
    assert!(!link.begins_round(start + 200 * MS));

    link.handle_pong(start, MS);
    assert_eq!([140, 142].map(|ms| link.begins_round(start + ms * MS)), [false, true]);
    let joins = [70, 72].map(|ms| {
        link.join_round(start + ms * MS);
        link.poll_ping(start + ms * MS)
    });
    assert_eq!(joins, [false, true]);
}

#[test]
fn the_only_link_outlasts_nine_lost_pings_and_any_silence_that_the_token_outlasts_but_not_its_timeout() {
    let start = Instant::now();
    let outlasts =
        |gets_pong: &dyn Fn(u32, u32) -> bool| pings(&mut only(start), start, 2000, gets_pong).is_some();

    assert!(outlasts(&|number, _| !(2..11).contains(&number)));
    for begin in 1..300 {
        assert!(outlasts(&|_, at| !(begin..begin + 375).contains(&at)), "from {begin} ms on");
        assert!(!outlasts(&|_, at| !(begin..begin + 570).contains(&at)), "from {begin} ms on");
    }
}

#[test]
fn at_half_the_ping_rate_the_only_link_survives_the_same_outage() {
    let start = Instant::now();
    let run = |millis, silence: std::ops::Range<u32>| {
        let mut link = only(start);
        link.set_settings(start, fast().as_only_link().with_halved_ping_rate());
        pings(&mut link, start, millis, |_, at| !silence.contains(&at))
    };

    assert_eq!(run(1980, 0..0), Some(7));
    for begin in 1..600 {
        assert!(run(2000, begin..begin + 375).is_some(), "from {begin} ms on");
        assert!(run(2000, begin..begin + 710).is_none(), "from {begin} ms on");
    }
}

#[test]
fn the_only_link_stays_up_for_24_hours_while_each_way_loses_one_packet_in_a_hundred() {
    use rand_chacha::{
        ChaCha8Rng,
        rand_core::{Rng as _, SeedableRng as _},
    };

    let start = Instant::now();
    let (mut link, mut now, mut rng) = (only(start), start, ChaCha8Rng::seed_from_u64(1));
    while now < start + Duration::from_hours(24) {
        assert!(!link.check_timeout(now), "after {:?}", now - start);
        if link.poll_ping(now) && rng.next_u32() % 100 >= 2 {
            link.handle_pong(now + MS, MS);
        }
        now = link.deadline(now);
    }
}

#[test]
fn a_second_link_does_not_take_down_the_one_that_was_pinged_rarely() {
    let start = Instant::now();
    let mut link = only(start);
    pings(&mut link, start, 140, |_, _| true);

    link.set_settings(start + 140 * MS, fast());
    link.is_last = false;

    assert!(pings(&mut link, start + 140 * MS, 1000, |number, _| number > 0).is_some());
}

/// A link that went down and immediately came up again, and the time of that.
fn back_up() -> (Link, Instant) {
    let begin = Instant::now();
    let mut link = up(begin);
    let start = begin + 1502 * MS;
    assert!(link.check_timeout(start) && link.poll_ping(start));
    for _ in 0..3 {
        link.handle_pong(start, MS);
    }
    (link, start)
}

#[test]
fn a_link_that_went_down_has_ten_times_the_timeout() {
    let (mut link, start) = back_up();
    assert_eq!(link.adjusted_timeout(start), 15_002 * MS);
    assert_eq!(link.adjusted_timeout(start + 8500 * MS), 3002 * MS);
    assert_eq!(link.adjusted_timeout(start + 60_000 * MS), 1502 * MS);
    // 7 seconds after the last pong the backoff is 3: 4.5 seconds
    assert!(!link.check_timeout(start + 5900 * MS));
    assert!(link.check_timeout(start + 7000 * MS));
}

#[test]
fn the_deadline_never_misses_the_link_timeout() {
    let (mut link, start) = back_up();
    let mut now = start;
    while !link.check_timeout(now) {
        let next = link.deadline(now);
        link.poll_ping(next);
        assert!(next >= now && next <= start + 7000 * MS);
        now = next;
    }
    assert!(now > start + 5000 * MS);
}

#[test]
fn a_discovery_without_any_reply_makes_the_link_unusable_and_a_later_one_usable() {
    let start = Instant::now();
    let mut link = up(start);
    assert_eq!(link.begin_discovery(start), Some(65_535));
    let mut now = start;
    while link.is_usable() {
        now += 100 * MS;
        link.handle_pong(now, MS);
        link.poll_probe(now);
        assert!(now < start + Duration::from_secs(40));
    }
    assert!(now > start + Duration::from_secs(20));
    assert_eq!((link.is_up(), link.mtu()), (true, None));
    // when the next one finds something
    now += Duration::from_secs(30);
    assert_eq!(link.poll_probe(now), Some(65_535));
    assert_eq!(link.handle_probe_rejected(now, Some(1500)), Some(1500));
    assert_eq!(link.handle_probe_reply(now, 1500), Ok(None));
    assert_eq!((link.is_usable(), link.mtu()), (true, Some(1500)));
    assert_eq!(link.handle_probe_reply(now, 1500), Err(()));
}

#[test]
fn a_reduced_path_mtu_is_detected_at_the_next_discovery() {
    let start = Instant::now();
    let mut link = up(start);
    link.begin_discovery(start);
    link.handle_probe_rejected(start, Some(1500));
    assert_eq!(link.handle_probe_reply(start, 1500), Ok(None));
    let mut now = start + Duration::from_secs(30);
    assert_eq!(link.poll_probe(now), Some(65_535));
    assert_eq!(link.handle_probe_rejected(now, Some(1500)), Some(1500));
    // one lost probe is no change
    now += 1600 * MS;
    assert_eq!(link.poll_probe(now), Some(1500));
    assert_eq!(link.mtu(), Some(1500));
    // two are
    now += 1600 * MS;
    assert!(link.poll_probe(now).is_some());
    assert_eq!(link.mtu(), Some(536));
}

#[test]
fn data_that_the_kernel_rejects_lowers_the_mtu_at_once() {
    let start = Instant::now();
    let mut link = up(start);
    link.begin_discovery(start);
    link.handle_probe_rejected(start, Some(9000));
    assert_eq!(link.handle_probe_reply(start, 9000), Ok(None));

    assert_eq!(link.handle_data_rejected(start, Some(1500)), Some(65_535));
    assert_eq!(link.mtu(), Some(1500));
    link.handle_data_rejected(start, None);
    assert_eq!(link.mtu(), Some(536));
}

#[test]
fn a_fixed_mtu_disables_discovery() {
    let start = Instant::now();
    let mut link = up(start);
    link.set_policy(MtuPolicy::Fixed(1200));

    assert_eq!((link.mtu(), link.begin_discovery(start)), (Some(1200), None));
    link.set_policy(MtuPolicy::Discover(Duration::from_secs(30)));
    assert_eq!((link.mtu(), link.begin_discovery(start)), (Some(536), Some(65_535)));
}
