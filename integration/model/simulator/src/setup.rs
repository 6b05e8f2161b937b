//! The cluster that a seed stands for: how many nodes, which parameters, how much goes wrong.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use membership_core::{
    feature,
    srp::{Params, TotemSettings, Votes},
};
use qdevice_core::Algorithm;
use quorate_types::NodeId;

use crate::{
    checker::{QuorumRule, StallLimit, StoreRule},
    disk::DiskSpeed,
    fault::{Plan, Profile},
    mutation::Mutation,
    network::Quality,
    rng::{MILLION, Rng},
    workload::{Load, Workload},
};

/// Options of votequorum, the same on all nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QuorumOptions {
    /// `two_node`.
    pub two_node: bool,
    /// `wait_for_all`.
    pub wait_for_all: bool,
    /// `auto_tie_breaker`, lowest node.
    pub auto_tie_breaker: bool,
    /// `last_man_standing`.
    pub last_man_standing: bool,
    /// A QDevice with `ffsplit` or `lms`.
    pub device: Option<Algorithm>,
    /// Whether quorumd ends an override that the QDevice makes obsolete. Only [`crate::outages::OverrideScenario`] sets it.
    pub ends_overrides: bool,
    /// Whether quorumd requests the QDevice's vote even for a ring that cannot write, as release 0.2.0 does.
    pub skips_standby: bool,
}

impl QuorumOptions {
    /// The QDevice's votes in a cluster of this many nodes; 0 without one.
    #[must_use]
    pub fn device_votes(self, nodes: usize) -> u32 {
        match self.device {
            None => 0,
            Some(Algorithm::Lms) => nodes as u32 - 1,
            Some(_) => 1,
        }
    }

    /// What these options promise.
    #[must_use]
    pub fn rule(self) -> QuorumRule {
        match self {
            Self { device: Some(_), .. } => QuorumRule::External,
            Self { two_node: true, .. } => QuorumRule::TwoNode,
            Self { auto_tie_breaker: true, .. } => QuorumRule::Concurrent,
            Self { last_man_standing: true, .. } => QuorumRule::LastManStanding,
            _ => QuorumRule::Majority,
        }
    }
}

/// Where the operator lowers the expected votes: checkers ask only for what is promised then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Override {
    /// At nodes that have everything, while the others are down: one history, on fewer disks.
    Survivors,
    /// In one part while another one goes on: two histories.
    Split,
}

/// Everything that is fixed before a run begins.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The seed of all chance during the run.
    pub seed: u64,
    /// Every node with its votes.
    pub votes: BTreeMap<NodeId, u32>,
    /// The feature level of a node's membershipd from its next start on, if it is not the present one; `None`: it
    /// takes no part, as corosync.
    pub levels: BTreeMap<NodeId, Option<u32>>,
    /// Parameters of the ring.
    pub params: Params,
    /// What every node's ring-sequence file holds before its first start.
    pub ring_seq: u64,
    /// Options of votequorum.
    pub quorum: QuorumOptions,
    /// Whether the scenario is going to lower the expected votes.
    pub overridden: Option<Override>,
    /// Whether running nodes may lose contact. If not, `two_node` has one history too.
    pub may_split: bool,
    /// Links at the start.
    pub quality: Quality,
    /// Bytes per second that each node can send; `None`: sending takes no time.
    pub bandwidth: Option<u32>,
    /// Disks at the start.
    pub disk: DiskSpeed,
    /// Longest way of a message between two daemons of a node.
    pub ipc_delay_max: Duration,
    /// How far each node's clock is ahead after a million seconds, in seconds.
    pub clock_ppm: BTreeMap<NodeId, i64>,
    /// What goes wrong, and when.
    pub plan: Plan,
    /// How hard the run is: for what goes wrong in response to what happens.
    pub profile: Profile,
    /// What users do, and when.
    pub workload: Workload,
    /// Length of the first phase.
    pub safety_length: Duration,
    /// Nodes that do not boot with the others.
    pub joining: BTreeSet<NodeId>,
    /// Whether learners can call their peers; if not, as without certificates, they fetch through the ring.
    pub direct_fetch: bool,
    /// Whether other daemons read and write the config store: see [`crate::services`].
    pub store_clients: bool,
    /// How long callers at healthy nodes may wait, if faults strike only a minority.
    pub stall_limit: Option<StallLimit>,
    /// A deliberate bug.
    pub mutation: Option<Mutation>,
}

/// 1 Gbit/s in bytes per second.
pub const GIGABIT: u32 = 125_000_000;
/// Bytes that the sockets of a node hold.
const SOCKET_BUFFER: u32 = 1 << 20;

/// So many faults of a seed strike under full load.
const FLOODS: usize = 3;
/// Nodes get this long to find each other before anything goes wrong; less than that now and then.
const WARM_UP_MAX: Duration = Duration::from_secs(15);

impl Setup {
    /// A healthy cluster of nodes 1 to `count` with a vote each and corosync's default timers: the
    /// beginning of every named scenario.
    ///
    /// # Panics
    /// If `count` is 0.
    #[must_use]
    pub fn healthy(count: u32) -> Self {
        let votes: BTreeMap<NodeId, u32> = node_ids(1..=count).into_iter().map(|node| (node, 1)).collect();
        let params = Params::derive(&TotemSettings::default(), votes.len());
        let mut params = params.expect("the default settings are valid");
        params.alone_first = 2 * params.join;
        params.socket_buffer = SOCKET_BUFFER;
        params.votes = Some(ring_votes(&votes, QuorumOptions::default()));
        Self {
            seed: 1,
            votes,
            levels: BTreeMap::new(),
            params,
            ring_seq: 0,
            quorum: QuorumOptions::default(),
            overridden: None,
            may_split: true,
            quality: Quality::PERFECT,
            bandwidth: None,
            disk: DiskSpeed::FAST,
            ipc_delay_max: Duration::from_micros(500),
            clock_ppm: BTreeMap::new(),
            plan: Plan::default(),
            profile: Profile::CALM,
            workload: Workload::default(),
            safety_length: Duration::ZERO,
            joining: BTreeSet::new(),
            direct_fetch: true,
            store_clients: false,
            stall_limit: None,
            mutation: None,
        }
    }

    /// The same with the timers that `pvecm create` writes. Source:
    /// `services/cluster/src/corosync.rs`.
    ///
    /// # Panics
    /// If `count` is 0.
    #[must_use]
    pub fn created(count: u32) -> Self {
        Self::with_token(count, 1000)
    }

    /// The same with another `totem.token`, in milliseconds. Proxmox VE has 3000.
    ///
    /// # Panics
    /// If `count` is 0, or the token timeout is invalid.
    #[must_use]
    pub fn with_token(count: u32, token: u32) -> Self {
        let setup = Self::healthy(count);
        let settings =
            TotemSettings { token: Some(token), token_coefficient: Some(125), ..TotemSettings::default() };
        let params = Params::derive(&settings, setup.votes.len()).map(Params::tolerating_slow_links);
        let Params { alone_first, socket_buffer, votes, .. } = setup.params.clone();
        Self {
            params: Params { alone_first, socket_buffer, votes, ..params.expect("these settings are valid") },
            ..setup
        }
    }

    /// The cluster of a seed; `count` fixes the number of nodes, otherwise it is 2 to 7.
    #[must_use]
    pub fn generate(seed: u64, count: Option<u32>) -> Self {
        let mut rng = Rng::new(seed);
        let drawn = *rng.pick(&[2, 3, 3, 3, 4, 5, 5, 6, 7]);
        let count = count.unwrap_or(drawn);
        let nodes = if rng.chance(MILLION / 4) { sparse_ids(&mut rng, count) } else { node_ids(1..=count) };
        let weighted = rng.chance(MILLION / 6);
        let votes = nodes.iter().map(|node| (*node, if weighted { rng.between(1, 3) as u32 } else { 1 }));
        let votes: BTreeMap<NodeId, u32> = votes.collect();
        let profile = Profile::generate(&mut rng);
        let load = Load::generate(&mut rng);
        let begin = rng.span(Duration::ZERO, WARM_UP_MAX);
        let end = begin + rng.span(Duration::from_secs(20), Duration::from_secs(120));
        let quorum = quorum_options(&mut rng, &votes, weighted);
        // Chance of its own, so that a seed stands for the same faults whatever programs its nodes run.
        let mut programs = Rng::new(!seed);
        let fast_detection = !programs.chance(MILLION / 8);
        let mut params = params(&mut rng, nodes.len());
        let ring_seq = if rng.chance(MILLION / 2) { begin_near_wrap(&mut rng, &mut params) } else { 0 };
        let levels = levels(&mut programs, &nodes);
        params.accelerated_token = !programs.chance(MILLION / 8);
        // Also on top of windows that were drawn: small ones are full more often.
        params.adaptive_windows = !programs.chance(MILLION / 4);
        params.socket_buffer = *programs.pick(&[SOCKET_BUFFER / 5, SOCKET_BUFFER, 4 * SOCKET_BUFFER]);
        // A quarter of the seeds run as 0.1.0 does, without quarantine.
        let quarantine = (seed % 4 != 2).then(|| ring_votes(&votes, quorum));
        let mut setup = Self {
            params: Params { fast_detection, votes: quarantine, ..params },
            levels,
            ring_seq,
            quorum,
            overridden: None,
            may_split: true,
            quality: profile.base,
            bandwidth: *programs.pick(&[None, None, Some(10 * GIGABIT)]),
            disk: DiskSpeed::FAST,
            ipc_delay_max: rng.span(Duration::from_micros(50), Duration::from_millis(20)),
            clock_ppm: clocks(&mut rng, &nodes),
            plan: Plan::generate(&mut rng, &profile, &nodes, begin, end),
            profile,
            workload: Workload::generate(&mut rng, load, &nodes, begin, end),
            safety_length: end,
            joining: BTreeSet::new(),
            direct_fetch: !seed.is_multiple_of(4),
            store_clients: false,
            stall_limit: None,
            seed: rng.next_u64(),
            mutation: None,
            votes,
        };
        let size = (70 * setup.params.net_mtu as usize).min(100_000);
        let faults: Vec<_> = setup.plan.faults.iter().map(|(at, _)| end.min(*at)).chain([end]).collect();
        for _ in 0..FLOODS {
            let fault = *programs.pick(&faults);
            setup.workload.flood(&mut programs, &nodes, fault, size);
        }
        setup
    }

    /// What is promised about quorate rings.
    #[must_use]
    pub fn quorum_rule(&self) -> QuorumRule {
        match self.quorum.rule() {
            rule if self.overridden.is_none() => rule,
            QuorumRule::TwoNode | QuorumRule::External => QuorumRule::External,
            _ => QuorumRule::SameExpectedVotes,
        }
    }

    /// What the options promise about writes.
    #[must_use]
    pub fn store_rule(&self) -> StoreRule {
        let all: u32 = self.votes.values().sum();
        let votes_needed = match self.quorum {
            _ if self.overridden.is_some() => 1,
            QuorumOptions { two_node: true, .. } | QuorumOptions { last_man_standing: true, .. } => 1,
            QuorumOptions { auto_tie_breaker: true, .. } => all.div_ceil(2),
            QuorumOptions { device: Some(Algorithm::Lms), .. } => 1,
            QuorumOptions { device: Some(_), .. } => all.div_ceil(2),
            _ => all / 2 + 1,
        };
        let may_fork = (self.quorum.two_node && self.may_split) || self.overridden == Some(Override::Split);
        StoreRule { votes_needed, single_history: !may_fork }
    }

    /// The feature level of a node's membershipd; `None` if it takes no part.
    #[must_use]
    pub fn level(&self, node: NodeId) -> Option<u32> {
        self.levels.get(&node).copied().unwrap_or(Some(feature::LEVEL))
    }

    /// The nodes, ascending.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.votes.keys().copied().collect()
    }
}

pub(crate) fn ring_votes(votes: &BTreeMap<NodeId, u32>, options: QuorumOptions) -> Votes {
    Votes::new(votes.clone(), votes.values().sum(), options.wait_for_all)
}

fn node_ids(ids: impl IntoIterator<Item = u32>) -> Vec<NodeId> {
    ids.into_iter().map(|id| NodeId::new(id).expect("node ids start at 1")).collect()
}

fn sparse_ids(rng: &mut Rng, count: u32) -> Vec<NodeId> {
    let mut ids = BTreeSet::new();
    while ids.len() < count as usize {
        ids.insert(rng.between(1, 60_000) as u32);
    }
    node_ids(ids)
}

/// In half of the clusters all nodes are alike; the others have nodes of a later level, nodes that take no part as
/// corosync, or both.
fn levels(rng: &mut Rng, nodes: &[NodeId]) -> BTreeMap<NodeId, Option<u32>> {
    let others: &[Option<u32>] = match rng.below(8) {
        0..=3 => return BTreeMap::new(),
        4 => &[Some(feature::LEVEL + 1)],
        5 => &[Some(feature::LEVEL + 1), None],
        _ => &[None],
    };
    let drawn: Vec<_> =
        nodes.iter().map(|node| rng.chance(MILLION / 2).then(|| (*node, *rng.pick(others)))).collect();
    drawn.into_iter().flatten().collect()
}

/// Half of the clusters have perfect clocks, in the others each is wrong by up to half a percent.
fn clocks(rng: &mut Rng, nodes: &[NodeId]) -> BTreeMap<NodeId, i64> {
    let most = *rng.pick(&[0, 5000]);
    nodes.iter().map(|node| (*node, rng.between(0, 2 * most) as i64 - most as i64)).collect()
}

fn quorum_options(rng: &mut Rng, votes: &BTreeMap<NodeId, u32>, weighted: bool) -> QuorumOptions {
    let mut options = QuorumOptions { wait_for_all: rng.chance(MILLION / 4), ..QuorumOptions::default() };
    match rng.below(6) {
        0 if votes.len() == 2 && !weighted => {
            options.two_node = true;
            options.wait_for_all = true;
        }
        1 if votes.len().is_multiple_of(2) && !weighted => options.auto_tie_breaker = true,
        2 if votes.len() > 2 && !weighted => options.last_man_standing = true,
        _ => {}
    }
    options
}

fn params(rng: &mut Rng, nodes: usize) -> Params {
    let defaults = rng.chance(MILLION / 3);
    let mut one_of = |values: &[u32]| (!defaults).then_some(*rng.pick(values));
    let settings = TotemSettings {
        token: one_of(&[500, 1000, 3000, 5000]),
        token_coefficient: one_of(&[0, 100, 650]),
        join: one_of(&[30, 50, 100]),
        merge: one_of(&[50, 200, 1000]),
        fail_recv_const: one_of(&[50, 500, 2500]),
        seqno_unchanged_const: one_of(&[3, 10, 30]),
        window_size: one_of(&[4, 50, 300]),
        max_messages: one_of(&[1, 17, 60]),
        miss_count_const: one_of(&[0, 5]),
        cancel_token_hold_on_retransmit: one_of(&[0, 1]).map(|value| value == 1),
        send_join: one_of(&[0, 0, 80]),
        net_mtu: one_of(&[300, 1410, 1410, 65_446]),
        ..TotemSettings::default()
    };
    Params::derive(&settings, nodes).expect("every drawn value is valid")
}

/// Numbers of messages and tokens begin so close to their end that most rings get there; the ring sequence,
/// which has 64 bits, is about to need more than 32. Returns the latter.
fn begin_near_wrap(rng: &mut Rng, params: &mut Params) -> u64 {
    let most = *rng.pick(&[3, 30, 300]);
    params.initial_seq = u32::MAX - rng.below(most) as u32;
    u64::from(u32::MAX) - rng.below(30)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_cover_every_size_and_half_of_them_begin_near_the_wrap() {
        let setups: Vec<Setup> = (0..300).map(|seed| Setup::generate(seed, None)).collect();
        for count in 2..=7 {
            assert!(setups.iter().any(|setup| setup.votes.len() == count), "{count}");
        }
        let near_wrap =
            setups.iter().filter(|setup| setup.params.initial_seq != 0 && setup.ring_seq != 0).count();
        assert!((100..200).contains(&near_wrap), "{near_wrap}");
    }

    #[test]
    fn half_of_the_clusters_are_all_alike_and_the_others_mixed() {
        let setups: Vec<Setup> = (0..300).map(|seed| Setup::generate(seed, None)).collect();
        let level = |level: Option<u32>| {
            setups.iter().filter(|setup| setup.levels.values().any(|other| *other == level)).count()
        };
        let alike = setups.iter().filter(|setup| setup.levels.is_empty()).count();
        assert!((130..210).contains(&alike), "{alike}");
        assert!(level(None) > 60 && level(Some(2)) > 30, "{} {}", level(None), level(Some(2)));
    }

    #[test]
    fn a_fixed_number_of_nodes_is_kept() {
        assert!((0..20).all(|seed| Setup::generate(seed, Some(4)).votes.len() == 4));
    }
}
