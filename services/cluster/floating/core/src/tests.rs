//! A seeded exploration on a model of the ring, the quorum and the kernel: two kernels never have the address.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::*;

const STEP: Duration = Duration::from_millis(10);

/// `SplitMix64`.
struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    fn millis(&mut self, bound: usize) -> Duration {
        Duration::from_millis(self.below(bound) as u64)
    }
}

#[derive(Default)]
struct Host {
    /// Clock rate in thousandths.
    rate: u32,
    daemon: Option<Lease>,
    /// Distinguishes the connections to the group.
    connection: u32,
    joined: bool,
    paused_until: Duration,
    next_tick: Duration,
    inbox: VecDeque<Input>,
    /// Unanswered quorum queries.
    queries: VecDeque<u64>,
    /// Answers that the daemon has not read; they overtake the inbox or fall behind it.
    answers: VecDeque<Input>,
    /// When the kernel removes the address.
    address_until: Duration,
    side: usize,
    ring: usize,
    /// How much of the ring's log was delivered.
    cursor: usize,
}

/// A message, or the join of a connection.
type Entry = (usize, u32, Option<Message>);

#[derive(Default)]
struct RingLog {
    members: Vec<usize>,
    log: Vec<Entry>,
    /// How much of the log all members have.
    safe: usize,
}

struct World {
    seed: u64,
    dice: Dice,
    now: Duration,
    hosts: Vec<Host>,
    rings: Vec<RingLog>,
    /// With a QDevice: the ring that has its vote, and how often the vote has moved.
    device: Option<(usize, u128)>,
    /// When each side of a partition notices it.
    detection: [Duration; 2],
    /// Each thing that can happen in a step does so once in this many steps.
    slowness: usize,
    /// Every ring is quorate, and one that lacks a host is contested.
    is_two_node: bool,
    /// Every ring is quorate and uncontested, as after `pvecm expected 1`, so there can be two holders.
    is_overridden: bool,
    /// With an `lms` QDevice that votes for every ring: the hosts whose config store is writable.
    writers: Option<Vec<usize>>,
}

fn ids(hosts: &[usize]) -> BTreeSet<u32> {
    hosts.iter().map(|host| *host as u32).collect()
}

fn offer(fitness: Fitness) -> Input {
    Input::Offer(Offer { fitness, ..Offer::default() })
}

impl World {
    fn new(seed: u64, count: usize, has_device: bool) -> Self {
        let mut dice = Dice(seed);
        let hosts =
            (0..count).map(|_| Host { rate: [980, 1000, 1020][dice.below(3)], ..Host::default() }).collect();
        let rings = vec![RingLog { members: (0..count).collect(), ..RingLog::default() }];
        let (now, device) = (Duration::ZERO, has_device.then_some((0, 0)));
        let mut world = Self {
            seed,
            dice,
            now,
            hosts,
            rings,
            device,
            detection: [now; 2],
            slowness: 2,
            is_two_node: false,
            is_overridden: false,
            writers: None,
        };
        (0..count).for_each(|host| world.start(host));
        world
    }

    fn two_node(seed: u64) -> Self {
        Self { is_two_node: true, ..Self::new(seed, 2, false) }
    }

    fn start(&mut self, at: usize) {
        self.kill(at);
        self.hosts[at].daemon = Some(Lease::new(at as u32));
        self.hosts[at].inbox.push_back(offer(Fitness::Fit));
        self.connect(at);
    }

    fn kill(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        (host.daemon, host.joined, host.paused_until) = (None, false, Duration::ZERO);
        host.connection += 1;
        host.inbox.clear();
        host.queries.clear();
        host.answers.clear();
    }

    fn connect(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        (host.connection, host.joined) = (host.connection + 1, false);
        host.inbox.push_back(Input::Lost);
        self.rings[host.ring].log.push((at, host.connection, None));
    }

    fn partition(&mut self, side: impl Fn(usize) -> usize, detection: usize) {
        self.hosts.iter_mut().enumerate().for_each(|(at, host)| host.side = side(at));
        self.detection = [0, 1].map(|_| self.now + Duration::from_millis(300) + self.dice.millis(detection));
    }

    fn deliver(&mut self, at: usize, ring: usize, (sender, connection, message): Entry) {
        let members = ids(&self.rings[ring].members);
        let host = &mut self.hosts[at];
        if sender == at && connection != host.connection {
            return;
        }
        host.joined |= sender == at && message.is_none();
        if host.joined {
            let delivered =
                |message| Input::Delivered { sender: sender as u32, ring: (0, ring as u64), message };
            host.inbox.push_back(message.map_or(Input::Members(members), delivered));
        }
    }

    /// The hosts of a side install a new ring, with extended virtual synchrony.
    fn form_ring(&mut self, members: &[usize]) {
        let old: Vec<usize> = self.hosts.iter().map(|host| host.ring).collect();
        for &at in members {
            let together: Vec<usize> =
                members.iter().copied().filter(|other| old[*other] == old[at]).collect();
            if self.hosts[at].joined {
                self.hosts[at].inbox.push_back(Input::Transitional(ids(&together)));
            }
            for index in self.hosts[at].cursor..self.rings[old[at]].log.len() {
                let entry = self.rings[old[at]].log[index].clone();
                if index < self.rings[old[at]].safe || together.contains(&entry.0) {
                    self.deliver(at, old[at], entry);
                }
            }
            let host = &mut self.hosts[at];
            (host.ring, host.cursor) = (self.rings.len(), 0);
            if host.joined {
                host.inbox.push_back(Input::Members(ids(members)));
            }
        }
        self.rings.push(RingLog { members: members.to_vec(), ..RingLog::default() });
    }

    fn quorum(&self, at: usize) -> Quorum {
        let ring = self.hosts[at].ring;
        let votes: BTreeMap<u32, u32> =
            self.rings[ring].members.iter().map(|host| (*host as u32, 1)).collect();
        let total = self.hosts.len() + usize::from(self.device.is_some());
        let present = votes.len() + usize::from(self.device.is_some_and(|(granted, _)| granted == ring));
        let epoch = self.device.map_or(0, |(_, moves)| moves);
        Quorum {
            quorate: self.is_two_node || self.is_overridden || self.writers.is_some() || present * 2 > total,
            ring: (0, ring as u64),
            epoch,
            votes,
            total: total as u32,
            is_contested: self.is_two_node && !self.is_overridden && present < total,
            awaits_store: self.writers.as_ref().is_some_and(|writers| !writers.contains(&at)),
        }
    }

    fn happens(&mut self) -> bool {
        self.dice.below(self.slowness) == 0
    }

    fn step(&mut self) {
        self.now += STEP;
        for side in 0..2 {
            let members: Vec<usize> =
                (0..self.hosts.len()).filter(|at| self.hosts[*at].side == side).collect();
            let Some(ring) = members.first().map(|first| self.hosts[*first].ring) else { continue };
            if self.rings[ring].members == members && members.iter().all(|at| self.hosts[*at].ring == ring) {
                if self.happens() {
                    self.rings[ring].safe = self.rings[ring].log.len();
                }
            } else if self.now >= self.detection[side] {
                self.form_ring(&members);
            }
        }
        for at in 0..self.hosts.len() {
            let ring = self.hosts[at].ring;
            if self.happens() {
                for index in self.hosts[at].cursor..self.rings[ring].safe {
                    self.deliver(at, ring, self.rings[ring].log[index].clone());
                    self.hosts[at].cursor = index + 1;
                }
            }
            if self.happens()
                && let Some(attempt) = self.hosts[at].queries.pop_front()
            {
                let quorum = self.quorum(at);
                self.hosts[at].answers.push_back(Input::Quorum { attempt, quorum });
            }
            if self.now >= self.hosts[at].paused_until {
                self.run_daemon(at);
            }
        }
    }

    fn run_daemon(&mut self, at: usize) {
        loop {
            let host = &mut self.hosts[at];
            let clock = self.now * host.rate / 1000;
            let Some(daemon) = &mut host.daemon else { return };
            let (first, second) = if self.dice.below(2) == 0 {
                (&mut host.inbox, &mut host.answers)
            } else {
                (&mut host.answers, &mut host.inbox)
            };
            let input = first.pop_front().or_else(|| second.pop_front());
            let Some(input) = input.or_else(|| (clock >= host.next_tick).then_some(Input::Tick)) else {
                return;
            };
            daemon.handle(clock, input);
            host.next_tick = daemon.next_tick(clock);
            assert!(host.next_tick > clock, "seed {}: a busy loop", self.seed);
            while let Some(output) = daemon.poll_output() {
                match output {
                    Output::QueryQuorum { attempt } => host.queries.push_back(attempt),
                    Output::Multicast(message) => {
                        self.rings[host.ring].log.push((at, host.connection, Some(message)))
                    }
                    Output::Install { lifetime, latest } => {
                        // The driver may take all the time that it is allowed.
                        host.address_until = (latest + lifetime + KERNEL_DELAY) * 1000 / host.rate;
                    }
                    Output::Withdraw => host.address_until = Duration::ZERO,
                }
            }
            assert!(
                self.is_overridden || self.holders().len() <= 1,
                "seed {}: {:?} at {:?}",
                self.seed,
                self.holders(),
                self.now
            );
        }
    }

    fn holders(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|at| self.now < self.hosts[*at].address_until).collect()
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// The next holder other than `except`, which must appear within `limit` milliseconds.
    fn next_holder(&mut self, except: Option<usize>, limit: u64) -> usize {
        let end = self.now + Duration::from_millis(limit);
        loop {
            self.step();
            if let Some(holder) = self.holders().pop().filter(|holder| Some(*holder) != except) {
                return holder;
            }
            assert!(self.now < end, "seed {}: no new holder within {limit} ms", self.seed);
        }
    }

    fn stays_with(&mut self, holder: usize) {
        for _ in 0..1000 {
            self.step();
            assert_eq!(self.holders(), [holder], "seed {}", self.seed);
        }
    }

    fn strike(&mut self) {
        let anybody = self.dice.below(self.hosts.len());
        let at = self.holders().pop().filter(|_| self.dice.below(2) == 0).unwrap_or(anybody);
        match self.dice.below(12) {
            0 => self.kill(at),
            1 | 2 => self.start(at),
            3 => self.hosts[at].paused_until = self.now + self.dice.millis(9000),
            4 => self.connect(at),
            5 => {
                let fitness = [Fitness::Fit, Fitness::LastResort, Fitness::Unfit][self.dice.below(3)];
                self.hosts[at].inbox.push_back(offer(fitness));
            }
            6 => self.slowness = [1, 2, 5, 40][self.dice.below(4)],
            7 => self.partition(|_| 0, 2000),
            8 => self.partition(|host| usize::from(host == at), 6000),
            9 | 10 => {
                let sides = self.dice.below(32);
                self.partition(|host| (sides >> host) & 1, 1000);
            }
            _ => {}
        }
        if self.dice.below(2) == 0 {
            self.device = self.device.map(|(_, moves)| (self.hosts[anybody].ring, moves + 1));
        }
    }
}

#[test]
fn two_nodes_never_have_the_address_and_one_has_it_after_the_faults() {
    let mut moves = 0;
    for seed in 0..400 {
        let count = 2 + seed as usize % 4;
        let mut world =
            if seed < 240 { World::new(seed, count, count.is_multiple_of(2)) } else { World::two_node(seed) };
        let count = world.hosts.len();
        let mut last = None;
        for _ in 0..40 {
            let time = world.dice.millis([300, 3000, 7000][seed as usize % 3]);
            world.run(time);
            let holder = world.holders().pop().or(last);
            moves += usize::from(std::mem::replace(&mut last, holder) != holder);
            world.strike();
        }
        world.slowness = 2;
        world.partition(|_| 0, 1);
        (0..count).for_each(|at| world.hosts[at].inbox.push_back(offer(Fitness::Fit)));
        (0..count)
            .filter(|at| world.hosts[*at].daemon.is_none())
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|at| world.start(at));
        world.run(Duration::from_secs(15));
        let holder = world.next_holder(None, 0);
        world.stays_with(holder);
    }
    assert!(moves > 500, "the address moved only {moves} times");
}

#[test]
fn the_address_moves_within_5_s_of_a_death_and_does_not_return() {
    for seed in 0..30 {
        let mut world = World::new(seed, 3, false);
        let first = world.next_holder(None, 5000);
        world.run(Duration::from_millis(1000 + 37 * seed));
        match seed % 3 {
            0 => world.kill(first),
            1 => world.hosts[first].paused_until = Duration::MAX,
            _ => world.partition(|host| usize::from(host == first), 400),
        }
        let second = world.next_holder(Some(first), 5000);
        world.partition(|_| 0, 1);
        world.start(first);
        world.stays_with(second);
    }
}

#[test]
fn the_holder_keeps_the_address_when_another_node_dies() {
    for seed in 0..10 {
        let mut world = World::new(seed, 3, false);
        let holder = world.next_holder(None, 5000);
        world.partition(|host| usize::from(host == (holder + 1) % 3), 400);
        world.stays_with(holder);
    }
}

#[test]
fn a_holder_in_maintenance_hands_over_at_once_unless_it_is_the_last_node() {
    for seed in 0..10 {
        let mut world = World::new(seed, 3, false);
        let mut holder = world.next_holder(None, 5000);
        world.run(Duration::from_secs(1));
        for fitness in [Fitness::Unfit, Fitness::LastResort] {
            world.hosts[holder].inbox.push_back(offer(fitness));
            holder = world.next_holder(Some(holder), 500);
            world.run(Duration::from_secs(1));
        }
        world.hosts[holder].inbox.push_back(offer(Fitness::LastResort));
        world.stays_with(holder);
    }
}

#[test]
fn a_hold_counts_only_in_the_ring_that_was_quorate() {
    for (ring, is_granted) in [((1, 4), true), ((1, 8), false)] {
        let mut lease = Lease::new(1);
        lease.handle(Duration::ZERO, Input::Members([1].into()));
        lease.handle(WAIT, offer(Fitness::Fit));
        let votes = [(1, 1), (2, 1)].into();
        let quorum = Quorum { quorate: true, ring: (1, 4), votes, total: 3, ..Quorum::default() };
        lease.handle(WAIT, Input::Quorum { attempt: 2, quorum });
        lease.handle(
            WAIT,
            Input::Delivered { sender: 1, ring, message: Message::Hold { attempt: 2, renews: false } },
        );
        assert_eq!(lease.is_holder(), is_granted);
    }
}

#[test]
fn with_two_node_the_holder_keeps_the_address_in_a_split_and_only_an_override_replaces_it() {
    for seed in 0..20 {
        let mut world = World::two_node(seed);
        let holder = world.next_holder(None, 5000);
        // The longest detection outlasts the lease.
        world.partition(|host| host, 6000);
        world.run(Duration::from_secs(12));
        world.stays_with(holder);
        world.hosts[holder].inbox.push_back(offer(Fitness::Unfit));
        world.run(Duration::from_secs(10));
        assert_eq!(world.holders(), [0; 0], "seed {seed}");
        world.hosts[holder].inbox.push_back(offer(Fitness::Fit));
        assert_eq!(world.next_holder(None, 1000), holder, "seed {seed}");
        world.kill(holder);
        world.run(Duration::from_secs(10));
        assert_eq!(world.holders(), [0; 0], "seed {seed}");
        world.is_overridden = true;
        world.next_holder(Some(holder), 1000);
    }
}

#[test]
fn with_two_node_a_stopping_holder_names_its_heir_even_if_that_is_not_ready() {
    for seed in 0..30 {
        let mut world = World::two_node(seed);
        let holder = world.next_holder(None, 5000);
        world.start(1 - holder);
        let fitness = [Fitness::Fit, Fitness::LastResort, Fitness::Unfit][seed as usize % 3];
        world.hosts[1 - holder].inbox.push_back(offer(fitness));
        world.run(Duration::from_secs(1));
        world.hosts[holder].inbox.extend([offer(Fitness::Unfit), Input::Stopping]);
        world.step();
        world.kill(holder);
        world.run(Duration::from_millis(500));
        world.hosts[1 - holder].inbox.push_back(offer(Fitness::Fit));
        world.partition(|host| host, 1);
        assert_eq!(world.holders(), [0; 0], "seed {seed}");
        world.next_holder(Some(holder), 6000);
    }
}

#[test]
fn of_two_partitions_with_the_vote_of_lms_only_the_writable_one_has_the_address() {
    for seed in 0..10 {
        // The device's vote makes a majority of the nodes no majority of the votes.
        let mut world = World::new(seed, 3, true);
        let first = world.next_holder(None, 6000);
        let writer = (first + 1) % 3;
        world.writers = Some(Vec::new());
        world.partition(|host| usize::from(host == writer), 400);
        world.run(Duration::from_secs(10));
        assert_eq!(world.holders(), [0; 0], "seed {seed}");
        world.writers = Some(vec![writer]);
        assert_eq!(world.next_holder(None, 2000), writer, "seed {seed}");
        // Its configd stops.
        world.writers = Some(Vec::new());
        world.stays_with(writer);
    }
}

#[test]
fn of_two_crossing_handovers_the_later_one_counts() {
    for (heirs, expected) in [([2, 1], Readiness::Waiting), ([1, 2], Readiness::Blocked)] {
        let mut lease = Lease::new(1);
        lease.handle(Duration::ZERO, offer(Fitness::Fit));
        lease.handle(Duration::ZERO, Input::Members([1, 2].into()));
        let quorum = Quorum { quorate: true, is_contested: true, ..Quorum::default() };
        lease.handle(Duration::ZERO, Input::Quorum { attempt: 1, quorum });
        for heir in heirs {
            let message = Message::Handover { heir };
            lease.handle(Duration::ZERO, Input::Delivered { sender: 3 - heir, ring: (1, 4), message });
        }
        assert_eq!(lease.offers(Duration::ZERO)[&1].1, expected);
    }
}

#[test]
fn one_holder_remains_when_two_quorate_partitions_merge() {
    for seed in 0..20 {
        let mut world = World::new(seed, 2, false);
        world.is_overridden = true;
        world.partition(|host| host, 400);
        world.run(Duration::from_millis(10_000 + 37 * seed));
        assert_eq!(world.holders(), [0, 1]);
        world.partition(|_| 0, 1);
        world.run(Duration::from_millis(1500));
        world.is_overridden = false;
        let holder = world.next_holder(None, 5000);
        world.stays_with(holder);
    }
}
