//! A busy or distant link is no failure: its node stays a member, and every node can renew its HA lease in time.

use std::time::Duration;

use ha_core::times;
use membership_core::srp::Pace;
use quorate_types::NodeId;
use simulator::{
    fault::Fault,
    history::{Change, Event, Outcome, WriteId},
    network::Quality,
    rng::{MILLION, Rng},
    scenario::Scenario,
    setup::Setup,
};

const MILLI: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(50);

/// A node's lease, renewed by writes as the HA agent does it.
struct Lease {
    node: u32,
    end: Duration,
    next_renewal: Duration,
    /// The write in flight, and the end of the lease if it succeeds.
    pending: Option<(WriteId, Duration)>,
}

/// A cluster whose leases are checked while time passes.
struct Run {
    scenario: Scenario,
    nodes: Vec<u32>,
    leases: Vec<Lease>,
    /// The length of the history when the cluster had formed.
    formed: usize,
}

impl Run {
    fn new(setup: Setup) -> Self {
        let nodes: Vec<u32> = setup.nodes().into_iter().map(NodeId::get).collect();
        let mut scenario = Scenario::formed_from(setup);
        scenario.pass(SECOND);
        let now = scenario.cluster().now();
        let lease = |&node| Lease { node, end: now + times::LEASE, next_renewal: now, pending: None };
        Self { leases: nodes.iter().map(lease).collect(), formed: scenario.history().len(), nodes, scenario }
    }

    /// Sets the delays in milliseconds to and from the nodes of a site, and the loss in parts per million.
    fn delay(&mut self, site: &[u32], inbound: u32, outbound: u32, loss: u32) {
        let id = |id| NodeId::new(id).expect("node ids start at 1");
        let quality = |ms| {
            let delay_max = MILLI * ms + Quality::PERFECT.delay_max;
            Some(Quality { delay_min: delay_max * 9 / 10, delay_max, loss, ..Quality::PERFECT })
        };
        for &far in site {
            for &near in self.nodes.iter().filter(|node| !site.contains(node)) {
                self.scenario.fault(Fault::Link(id(near), id(far), quality(inbound)));
                self.scenario.fault(Fault::Link(id(far), id(near), quality(outbound)));
            }
        }
    }

    /// Raises the round trip to a site to this many milliseconds, by 100 ms per second.
    fn recede(&mut self, site: &[u32], round_trip: u32) -> Result<(), String> {
        (0..=round_trip / 2).step_by(10).try_for_each(|one_way| {
            self.delay(site, one_way, one_way, 0);
            self.pass(4 * STEP)
        })
    }

    fn crash(&mut self, node: u32) {
        self.scenario.crash(node);
        self.leases.retain(|lease| lease.node != node);
    }

    fn pass(&mut self, span: Duration) -> Result<(), String> {
        for _ in 0..span.as_millis() / STEP.as_millis() {
            self.scenario.pass(STEP);
            let now = self.scenario.cluster().now();
            for lease in &mut self.leases {
                if now > lease.end {
                    return Err(format!("the lease of node {} expired at {now:?}", lease.node));
                }
                if let Some((write, end)) = lease.pending {
                    match self.scenario.outcome(write) {
                        None => continue,
                        Some(Outcome::Acknowledged { .. }) => lease.end = end,
                        Some(_) => lease.next_renewal = now + SECOND / 2,
                    }
                    lease.pending = None;
                }
                if now >= lease.next_renewal {
                    let pace = self.scenario.now().pace(lease.node).expect("the node runs");
                    let lifetime = times::lease(pace.detection_worst_case(), Duration::ZERO);
                    lease.pending = Some((self.scenario.write(lease.node), now + lifetime));
                    lease.next_renewal = now + times::RENEW;
                }
            }
        }
        Ok(())
    }

    fn check_all_kept(&self) -> Result<(), String> {
        let smaller = self.scenario.history()[self.formed..].iter().find(|seen| {
            matches!(&seen.event, Event::Ring(Change::Regular { members, .. }) if members.len() < self.nodes.len())
        });
        smaller.map_or(Ok(()), |seen| Err(format!("a member was lost: {seen}")))
    }

    fn check_whole(&self) -> Result<(), String> {
        let now = self.scenario.now();
        let is_whole = now.share_a_ring(&self.nodes) && now.all_writable();
        is_whole.then_some(()).ok_or_else(|| format!("not all are writable; members {:?}", now.members(1)))
    }
}

/// Runs all cases, and reports those that fail.
fn check<T: std::fmt::Debug + Copy>(
    cases: impl IntoIterator<Item = T>,
    run: impl Fn(T) -> Result<(), String>,
) {
    let failed: Vec<_> =
        cases.into_iter().filter_map(|case| Some(format!("{case:?}: {}", run(case).err()?))).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn a_queue_that_fills_and_drains_suddenly_costs_no_member() {
    check(1..=40, |seed| {
        let mut rng = Rng::new(seed);
        let mut run = Run::new(Setup { seed, ..Setup::created(*rng.pick(&[2, 3, 3, 4, 5, 8])) });
        let node = *rng.pick(&run.nodes);
        for _ in 0..8 {
            let (inbound, outbound) =
                *rng.pick(&[(0, 0), (0, 0), (40, 0), (130, 0), (0, 130), (95, 95), (190, 0)]);
            run.delay(&[node], inbound, outbound, *rng.pick(&[0, 5000]));
            run.pass(rng.span(STEP, 4 * SECOND))?;
        }
        run.check_all_kept()
    });
}

fn growing_queue(setup: Setup) -> Result<(), String> {
    let mut run = Run::new(setup);
    for delay in (0..=480).step_by(20) {
        run.delay(&[2], delay, 0, 0);
        run.pass(2 * STEP)?;
    }
    run.pass(20 * SECOND)?;
    run.check_all_kept()
}

#[test]
fn a_queue_may_grow_to_half_a_second() {
    check([2, 3, 5], |count| growing_queue(Setup::created(count)));
}

#[test]
fn timers_that_do_not_adapt_are_noticed() {
    let mut without_probes = Setup::created(3);
    without_probes.params.votes = None;
    assert!(growing_queue(without_probes).is_err());
}

#[test]
fn a_distant_node_is_admitted_and_survives_the_failure_of_another() {
    let round_trips = [40, 66, 130, 160, 190, 220, 300, 400, 480];
    check(round_trips.into_iter().flat_map(|ms| [(ms, 1), (ms, 3)]), |(ms, far)| {
        let mut run = Run::new(Setup::created(3));
        run.crash(far);
        run.delay(&[far], ms / 2, ms / 2, 0);
        run.pass(3 * SECOND + MILLI * (ms * 37 % 2000))?;
        run.scenario.boot(far);
        run.pass(35 * SECOND)?;
        run.check_whole()?;
        let now = run.scenario.cluster().now();
        run.leases.push(Lease { node: far, end: now + times::LEASE, next_renewal: now, pending: None });
        run.pass(5 * SECOND)?;
        run.crash(2);
        run.pass(30 * SECOND)
    });
}

#[test]
fn the_token_may_cross_between_two_sites_at_every_hop() {
    check([(5, 33), (7, 33), (5, 65), (7, 65)], |(count, one_way)| {
        let mut run = Run::new(Setup::created(count));
        let site: Vec<u32> = (2..count).step_by(2).collect();
        run.delay(&site, one_way, one_way, 0);
        run.pass(10 * SECOND)?;
        run.check_all_kept()?;
        run.crash(1);
        run.pass(25 * SECOND)?;
        run.scenario.boot(1);
        run.pass(25 * SECOND)?;
        run.check_whole()
    });
}

#[test]
fn a_sudden_long_delay_costs_the_other_nodes_no_lease() {
    check([260, 320, 400, 480, 520, 560, 600, 700, 1200, 1800, 2100], |ms| {
        let mut run = Run::new(Setup::created(3));
        run.leases.retain(|lease| lease.node != 3 || ms < 300);
        run.delay(&[3], ms, 0, 0);
        run.pass((40 * SECOND).max(MILLI * ms * 55))?;
        if ms < 1825 { run.check_whole() } else { Ok(()) }
    });
}

#[test]
fn a_failure_is_detected_within_the_stated_time() {
    check([(66, 2), (66, 3), (128, 2), (128, 3)], |(ms, dead)| {
        let mut run = Run::new(Setup::created(3));
        run.delay(&[3], ms / 2, ms / 2, 0);
        run.pass(5 * SECOND)?;
        let stated = [1, 2, 3].map(|node| run.scenario.now().pace(node).unwrap().detection_worst_case());
        assert!(stated.iter().all(|time| *time <= 2 * SECOND), "failover takes more than 13 s: {stated:?}");
        run.crash(dead);
        run.scenario.expect(stated[0], "a ring of two", |now| now.members(1) == [1, 5 - dead]);
        Ok(())
    });
}

#[test]
fn the_fast_timers_return_when_the_queue_has_drained() {
    let fast = Some(Pace::fast(&Setup::created(3).params));
    let mut run = Run::new(Setup::created(3));
    run.delay(&[3], 130, 0, 0);
    run.pass(3 * SECOND).unwrap();
    assert_ne!(run.scenario.now().pace(1), fast);
    run.delay(&[3], 0, 0, 0);
    run.scenario.expect(16 * SECOND, "fast timers", |now| (1..=3).all(|node| now.pace(node) == fast));
    run.scenario.ends_well();
}

#[test]
fn a_node_whose_vote_is_needed_stays_beyond_half_of_the_token() {
    let mut run = Run::new(Setup::created(2));
    for delay in (0..=800).step_by(40) {
        run.delay(&[2], delay, 0, 0);
        run.pass(SECOND / 2).unwrap();
    }
    run.pass(30 * SECOND).and_then(|()| run.check_all_kept()).unwrap();
}

/// The stall is the bound of `simulate --gray` for one slow node, and `had` retries a failed renewal after half a second.
#[test]
fn the_lease_outlasts_the_longest_stall_at_any_transit_time() {
    for (count, token) in
        [2, 3, 5, 8, 32].into_iter().flat_map(|count| [1000, 3000, 30_000].map(|ms| (count, ms)))
    {
        let params = Setup::with_token(count, token).params;
        let fast = Pace::fast(&params);
        for transit in (0..).map(Duration::from_millis).take_while(|it| *it <= Pace::transit_max(&params)) {
            let stall = fast.detection_worst_case() + transit * 35 + SECOND / 2;
            let lease = times::lease(fast.stretched(&params, transit).detection_worst_case(), Duration::ZERO);
            let write = transit * 4;
            assert!(
                lease >= times::RENEW.max(write) + stall + SECOND / 2,
                "{count} nodes, {transit:?}: {lease:?}"
            );
            assert!(times::write_timeout(lease) > write + SECOND, "{count} nodes, {transit:?}: {lease:?}");
        }
    }
}

#[test]
fn distant_nodes_that_return_together_cost_the_others_no_lease() {
    check([(5, 33), (5, 65), (5, 95), (5, 200), (7, 65), (7, 150)], |(count, one_way)| {
        let mut run = Run::new(Setup::created(count));
        let site: Vec<u32> = (2..count).step_by(2).collect();
        site.iter().for_each(|&node| run.crash(node));
        run.delay(&site, one_way, one_way, 0);
        run.pass(7 * SECOND)?;
        site.iter().for_each(|&node| run.scenario.boot(node));
        run.pass(60 * SECOND)?;
        run.check_whole()
    });
}

#[test]
fn several_distant_nodes_stay_while_their_delays_fit() {
    check([(3000, 7, 480), (6000, 5, 1150)], |(token, count, round_trip)| {
        let mut run = Run::new(Setup::with_token(count, token));
        run.recede(&Vec::from_iter((2..count).step_by(2)), round_trip)?;
        run.pass(10 * SECOND)?;
        run.check_all_kept()?;
        run.crash(1);
        run.pass(125 * SECOND)
    });
}

/// Checks that three nodes stay members while `far` recedes, then crashes node 2 and lets the survivors settle.
fn crash_beside_distant_node(token: u32, round_trip: u32, far: u32) -> Result<Run, String> {
    let mut run = Run::new(Setup::with_token(3, token));
    run.recede(&[far], round_trip)?;
    run.pass(20 * SECOND)?;
    run.check_all_kept()?;
    run.crash(2);
    run.pass(MILLI * round_trip * 45)?;
    Ok(run)
}

/// At 2.4 s, a step of the config store's round outlasts the default exchange timeout.
#[test]
fn a_node_stays_up_to_half_of_the_longest_token() {
    let limits = [(1000, 540), (1000, 1780), (3000, 1000), (3000, 1500), (6000, 2400)];
    check(limits.into_iter().flat_map(|limit| [(limit, 1), (limit, 3)]), |((token, round_trip), far)| {
        let mut run = crash_beside_distant_node(token, round_trip, far)?;
        run.scenario.boot(2);
        run.pass(MILLI * round_trip * 55)?;
        run.check_whole()
    });
}

#[test]
fn a_member_of_a_complete_ring_stays_as_far_as_with_corosyncs_defaults() {
    check([(1000, 800, 1), (1000, 800, 3), (1000, 2500, 3), (3000, 2200, 3)], |(token, round_trip, far)| {
        let mut run = crash_beside_distant_node(token, round_trip, far)?;
        run.nodes.retain(|node| *node != 2);
        let is_formed = run.scenario.now().share_a_ring(&run.nodes) && run.scenario.now().is_writable(1);
        is_formed.then_some(()).ok_or_else(|| "the survivors are not writable".to_owned())
    });
}

#[test]
fn the_leases_shrink_after_a_distant_node_has_shut_down() {
    let mut run = Run::new(Setup::created(3));
    run.recede(&[3], 400).unwrap();
    run.pass(10 * SECOND).unwrap();
    run.scenario.fault(Fault::Leave(NodeId::new(3).unwrap()));
    run.scenario.expect(30 * SECOND, "no transit time", |now| {
        [1, 2].into_iter().all(|node| now.pace(node).is_some_and(|pace| pace.transit.is_zero()))
    });
    run.scenario.pass(10 * SECOND);
    assert_eq!(run.scenario.now().pace(1), Some(Pace::fast(&Setup::created(3).params)));
}

fn setup_without_probes(has_corosync: bool, token: u32) -> Setup {
    let mut setup = Setup::with_token(3, token);
    if has_corosync {
        setup.levels.insert(NodeId::new(1).expect("node ids start at 1"), None);
    } else {
        setup.params.fast_detection = false;
    }
    setup
}

/// A ring of three that does not probe, whose node 3 has receded to this round trip.
fn without_probes(has_corosync: bool, token: u32, round_trip: u32) -> Result<Run, String> {
    let mut run = Run::new(setup_without_probes(has_corosync, token));
    // A corosync node holds no lease.
    run.leases.retain(|lease| !has_corosync || lease.node != 1);
    run.recede(&[3], round_trip)?;
    run.pass(20 * SECOND)?;
    run.check_all_kept()?;
    Ok(run)
}

#[test]
fn without_probes_the_leases_outlast_a_failure_beside_a_distant_node() {
    check(
        [(true, 1000, 400), (false, 1000, 400), (true, 3000, 1000)],
        |(has_corosync, token, round_trip)| {
            let mut run = without_probes(has_corosync, token, round_trip)?;
            run.crash(2);
            run.pass(MILLI * round_trip * 80)
        },
    );
}

#[test]
fn without_probes_the_leases_outlast_the_return_of_a_distant_node() {
    check([true, false], |has_corosync| {
        let mut run = without_probes(has_corosync, 1000, 400)?;
        run.crash(3);
        run.pass(30 * SECOND)?;
        run.scenario.boot(3);
        run.pass(40 * SECOND)?;
        run.check_whole()?;
        run.delay(&[3], 0, 0, 0);
        run.pass(20 * SECOND)?;
        let configured = Pace::configured(&Setup::created(3).params);
        assert_eq!(run.scenario.now().pace(2), Some(configured));
        Ok(())
    });
}

fn first_join(setup: Setup, round_trip: u32) -> Result<(), String> {
    let mut run = Run::new(setup);
    let usual = run.scenario.now().pace(2);
    // A restart makes the others forget node 3.
    (1..=3).for_each(|node| run.scenario.crash(node));
    run.delay(&[3], round_trip / 2, round_trip / 2, 0);
    (1..=2).for_each(|node| run.scenario.boot(node));
    run.scenario.expect(30 * SECOND, "a writable pair", |now| now.is_writable(1) && now.is_writable(2));
    let now = run.scenario.cluster().now();
    run.leases = vec![Lease { node: 2, end: now + times::LEASE, next_renewal: now, pending: None }];
    run.pass(5 * SECOND)?;
    run.scenario.boot(3);
    run.pass(MILLI * round_trip * 80)?;
    run.check_whole()?;
    run.delay(&[3], 0, 0, 0);
    run.pass(20 * SECOND)?;
    assert_eq!(run.scenario.now().pace(2), usual);
    Ok(())
}

#[test]
fn without_probes_the_leases_outlast_the_first_join_of_a_distant_node() {
    check(
        [(true, 1000, 400), (false, 1000, 540), (true, 3000, 1500)],
        |(has_corosync, token, round_trip)| first_join(setup_without_probes(has_corosync, token), round_trip),
    );
}

#[test]
fn a_lease_that_ignores_unknown_nodes_is_noticed() {
    let mut without_node_list = setup_without_probes(false, 1000);
    without_node_list.params.votes = None;
    assert!(first_join(without_node_list, 540).unwrap_err().contains("lease of node 2 expired"));
}

/// The nodes of `site` leave a ring on a LAN, and return at this round trip: after a reboot for odd seeds, else after a partition.
fn return_from_afar(setup: Setup, site: &[u32], round_trip: u32) -> Result<(), String> {
    let (reboots, absence) = (setup.seed % 2 == 1, Rng::new(setup.seed).span(15 * SECOND, 17 * SECOND));
    let corosync: Vec<u32> = setup.levels.keys().map(|node| node.get()).collect();
    let mut run = Run::new(setup);
    run.leases.retain(|lease| !site.contains(&lease.node) && !corosync.contains(&lease.node));
    run.pass(SECOND)?;
    run.delay(site, 0, 0, MILLION);
    site.iter().filter(|_| reboots).for_each(|&node| run.crash(node));
    run.pass(absence)?;
    run.delay(site, round_trip / 2, round_trip / 2, 0);
    site.iter().filter(|_| reboots).for_each(|&node| run.scenario.boot(node));
    run.pass(15 * SECOND + MILLI * round_trip * 55 * site.len() as u32)?;
    run.check_whole()
}

/// Seeds, `totem.token` and round trips up to half of the token timeout.
fn entries() -> impl Iterator<Item = (u64, u32, u32)> {
    let short = [190, 215, 300, 400, 480, 560].map(|round_trip| (1000, round_trip));
    let long = [700, 1000, 1300, 1560].map(|round_trip| (3000, round_trip));
    short.into_iter().chain(long).flat_map(|(token, round_trip)| [1, 2].map(|seed| (seed, token, round_trip)))
}

#[test]
fn entry_with_a_longer_delay_costs_no_lease_without_fast_detection() {
    // Without knet, a node can enter up to the whole token timeout.
    check(entries().chain([(1, 1000, 850), (2, 3000, 2300)]), |(seed, token, round_trip)| {
        let setup = Setup { seed, ..setup_without_probes(false, token) };
        (1..=3).try_for_each(|far| return_from_afar(setup.clone(), &[far], round_trip))
    });
}

#[test]
fn entry_with_a_longer_delay_costs_no_lease_beside_corosync() {
    check(entries(), |(seed, token, round_trip)| {
        return_from_afar(Setup { seed, ..setup_without_probes(true, token) }, &[3], round_trip)
    });
}

#[test]
fn entry_of_a_distant_corosync_node_costs_no_lease() {
    check(entries(), |(seed, token, round_trip)| {
        (1..=3).try_for_each(|far| {
            let levels = [(NodeId::new(far).unwrap(), None)].into();
            return_from_afar(Setup { seed, levels, ..Setup::with_token(3, token) }, &[far], round_trip)
        })
    });
}

#[test]
fn entry_of_two_distant_nodes_costs_no_lease_without_probes() {
    check([&[1][..], &[2, 4]].into_iter().flat_map(|it| [(1, it), (2, it)]), |(seed, corosync)| {
        let levels = corosync.iter().map(|&node| (NodeId::new(node).unwrap(), None)).collect();
        return_from_afar(Setup { seed, levels, ..Setup::created(5) }, &[2, 4], 520)
    });
}

#[test]
fn entry_into_half_of_a_cluster_costs_no_lease() {
    check(entries(), |(seed, token, round_trip)| {
        let mut setup = Setup { seed, ..Setup::with_token(2, token) };
        setup.quorum.auto_tie_breaker = true;
        return_from_afar(setup, &[2], round_trip)
    });
}

#[test]
fn entry_on_a_lan_is_immediate_and_an_unseen_node_lengthens_no_lease() {
    let setup = setup_without_probes(false, 1000);
    let configured = Some(Pace::configured(&setup.params));
    let mut scenario = Scenario::formed_from(setup);
    (1..=3).for_each(|node| scenario.crash(node));
    (1..=2).for_each(|node| scenario.boot(node));
    scenario.expect(30 * SECOND, "a writable pair", |now| now.is_writable(1) && now.is_writable(2));
    assert_eq!(scenario.now().pace(1), configured);
    scenario.boot(3);
    scenario.expect(2 * SECOND, "a ring of three", |now| now.share_a_ring(&[1, 2, 3]));
}

#[test]
fn entry_that_is_not_repeated_lengthens_the_leases_only_briefly() {
    let mut run = Run::new(setup_without_probes(false, 1000));
    let usual = run.scenario.now().pace(1);
    run.crash(3);
    run.delay(&[3], 250, 250, 0);
    run.pass(10 * SECOND).unwrap();
    run.scenario.boot(3);
    run.scenario.expect(10 * SECOND, "longer leases", |now| now.pace(1) != usual);
    assert_eq!(run.scenario.now().members(1), [1, 2]);
    run.crash(3);
    run.scenario.expect(25 * SECOND, "the usual leases", |now| now.pace(1) == usual);
}

#[test]
fn entry_whose_delay_grows_between_the_attempts_costs_no_lease() {
    check((1..=6).flat_map(|seed| [(seed, 230), (seed, 330)]), |(seed, one_way)| {
        let mut run = Run::new(Setup { seed, ..setup_without_probes(false, 1000) });
        let usual = run.scenario.now().pace(1);
        run.crash(3);
        run.delay(&[3], 200, 200, 0);
        run.pass(Rng::new(seed).span(10 * SECOND, 12 * SECOND))?;
        run.scenario.boot(3);
        run.pass(4 * SECOND)?;
        run.delay(&[3], one_way, one_way, 0);
        for _ in 0..200 {
            run.pass(4 * STEP)?;
            if run.scenario.now().pace(1) == usual {
                return Err("the leases shrank".into());
            }
        }
        run.check_whole()
    });
}

#[test]
fn entry_after_a_short_split_into_halves_costs_no_lease() {
    let cases = [2, 4].into_iter().flat_map(|count| [220, 300, 400].map(|ms| (count, ms)));
    check(cases.flat_map(|it| [(it, 2), (it, 3)]), |((count, round_trip), seconds)| {
        let mut run = Run::new(Setup::created(count));
        let site: Vec<u32> = (1..=count / 2).collect();
        run.recede(&site, round_trip)?;
        run.pass(10 * SECOND)?;
        run.delay(&site, 0, 0, MILLION);
        run.pass(SECOND * seconds)?;
        run.delay(&site, round_trip / 2, round_trip / 2, 0);
        run.pass(30 * SECOND)?;
        run.check_whole()
    });
}

/// Loses all packets of a distant site for a while, during which another node reboots for odd seeds. Only the return to one ring is checked.
fn reunite(setup: Setup, site: &[u32], round_trip: u32) -> Result<(), String> {
    let (reboots, bystander) = (setup.seed % 2 == 1, site[0] % 3 + 1);
    let outage = Rng::new(setup.seed).span(setup.params.token, setup.params.token * 6);
    let mut run = Run::new(setup);
    run.recede(site, round_trip)?;
    run.leases.clear();
    run.delay(site, 0, 0, MILLION);
    if reboots {
        run.crash(bystander);
    }
    run.pass(outage)?;
    if reboots {
        run.scenario.boot(bystander);
    }
    run.delay(site, round_trip / 2, round_trip / 2, 0);
    for _ in 0..30 + round_trip * 80 / 1000 {
        run.scenario.write(2);
        run.pass(SECOND)?;
    }
    run.check_whole()
}

#[test]
fn entry_after_an_outage_succeeds_in_a_very_slow_ring_without_probes() {
    let cases = [500, 700, 850].into_iter().flat_map(|ms| (1..=6).map(move |seed| (ms, seed)));
    check(cases.flat_map(|it| [(it, false), (it, true)]), |((round_trip, seed), has_corosync)| {
        reunite(
            Setup { seed, ..setup_without_probes(has_corosync, 1000) },
            &[1 + seed as u32 % 3],
            round_trip,
        )
    });
}

#[test]
fn entry_succeeds_if_both_halves_defer_it() {
    let cases = [2, 4, 6].into_iter().flat_map(|count| [300, 560].map(|ms| (count, ms)));
    let cases = cases.flat_map(|it| [(it, true), (it, false)]);
    check(cases, |((count, round_trip), probes)| {
        let mut setup = Setup::created(count);
        setup.params.fast_detection = probes;
        let mut run = Run::new(setup);
        let site: Vec<u32> = (1..=count / 2).collect();
        run.leases.clear();
        run.delay(&site, 0, 0, MILLION);
        run.pass(15 * SECOND)?;
        run.delay(&site, round_trip / 2, round_trip / 2, 0);
        run.pass(25 * SECOND + MILLI * round_trip * 55)?;
        run.check_whole()
    });
}

#[test]
fn entry_succeeds_if_only_some_members_expect_it() {
    check(1..=8, |seed| {
        let mut setup = Setup { seed, ..Setup::created(5) };
        setup.params.fast_detection = false;
        let mut run = Run::new(setup);
        run.crash(5);
        run.delay(&[5], 200, 200, 0);
        run.pass(10 * SECOND)?;
        run.scenario.boot(5);
        run.pass(4 * SECOND)?;
        // Node 2 forgets the attempt.
        run.crash(5);
        run.crash(2);
        run.scenario.boot(2);
        run.pass(Rng::new(seed).span(8 * SECOND, 10 * SECOND))?;
        run.scenario.boot(5);
        run.pass(28 * SECOND)?;
        run.check_whole()
    });
}

#[test]
fn an_excluded_node_stays_out_beyond_half_of_the_longest_token() {
    let mut run = Run::new(Setup::created(3));
    run.leases.retain(|lease| lease.node != 3);
    run.delay(&[3], 1000, 1000, 0);
    run.pass(30 * SECOND).unwrap();
    assert_eq!(run.scenario.now().members(1), [1, 2]);
}

#[test]
fn nodes_are_excluded_while_their_delays_exceed_the_longest_lease() {
    let cases = [
        (1000, 3, 2700, 2),
        (3000, 3, 2700, 2),
        (9000, 3, 2800, 2),
        (1000, 5, 1600, 4),
        (3000, 5, 1600, 4),
        (9000, 5, 2000, 4),
        (1000, 7, 1100, 6),
    ];
    check(cases, |(token, count, round_trip, kept)| {
        let mut run = Run::new(Setup::with_token(count, token));
        let site = Vec::from_iter((2..count).step_by(2));
        run.leases.retain(|lease| !site.contains(&lease.node));
        run.recede(&site, round_trip)?;
        run.pass(MILLI * round_trip * 60)?;
        let settled = run.scenario.history().len();
        run.pass(30 * SECOND)?;
        let is_change = |event: &Event| matches!(event, Event::Ring(Change::Regular { members, .. }) if members.len() > count as usize / 2);
        let changes = run.scenario.history()[settled..].iter().filter(|seen| is_change(&seen.event)).count();
        let members = run.scenario.now().members(1);
        if changes > 0 || members.len() != kept || !run.scenario.now().is_writable(1) {
            return Err(format!("members {members:?} after {changes} more changes"));
        }
        run.delay(&site, 0, 0, 0);
        run.pass(30 * SECOND)?;
        run.check_whole()
    });
}
