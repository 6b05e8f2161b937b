//! Evens out the load with few migrations.
//!
//! The imbalance is the standard deviation of the available nodes' loads divided by their mean. Each step takes the move that
//! lowers it most per migration; a bounded search then looks for a shorter plan. As every move lowers it, and none goes to a node
//! of lower priority, from which failback would undo it, no sequence of plans returns to an earlier placement while the guests'
//! loads stay the same.

mod search;

use std::collections::BTreeSet;

use crate::{
    Explanation, Mode, Move, NodeState, Planner, Scheduler, batch::Item, planner::Spot, rank::Wishes,
};

/// Once a step has a move, it looks at the guests of further, less loaded nodes only up to this many candidates.
const SCAN: usize = 4096;
/// A cluster whose busiest node has a lower measured load than this is left alone: its imbalance is noise.
const LOAD_MIN: f64 = 0.1;
/// A smaller gain is rounding error.
const GAIN_MIN: f64 = 1e-9;

/// The limits of a rebalancing.
#[derive(Debug, Clone, PartialEq)]
pub struct RebalancingOptions {
    /// The imbalance that is good enough, such as 0.3.
    pub threshold: f64,
    /// The share by which the whole plan must lower the imbalance, such as 0.1. Otherwise nothing moves.
    pub margin: f64,
    /// The most migrations.
    pub moves_max: usize,
    /// The most steps that the search for a shorter plan evaluates. The default covers about three migrations among 20 guests
    /// on four nodes.
    pub search_steps: usize,
    /// Guests that HA does not manage may move, too.
    pub includes_non_ha: bool,
    /// Containers may move, which restarts them.
    pub includes_containers: bool,
    /// Guests with local disks may move, which copies those. A replicated guest moves only to its replica, and to a
    /// synchronous one in any case.
    pub includes_local_disks: bool,
    /// Guests that must stay.
    pub fixed: BTreeSet<u32>,
}

impl Default for RebalancingOptions {
    fn default() -> Self {
        Self {
            threshold: 0.3,
            margin: 0.1,
            moves_max: 1000,
            search_steps: 200_000,
            includes_non_ha: true,
            includes_containers: false,
            includes_local_disks: true,
            fixed: BTreeSet::new(),
        }
    }
}

/// A proposal.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rebalancing {
    /// The imbalance now.
    pub before: f64,
    /// The imbalance after the moves.
    pub after: f64,
    /// The moves. Each may need the room that an earlier one frees. No guest moves twice, and partners are adjacent.
    pub moves: Vec<Move>,
}

/// The sums from which the imbalance follows.
#[derive(Clone, Copy)]
struct Loads {
    count: f64,
    sum: f64,
    squares: f64,
}

impl Loads {
    fn with_change(self, load: f64, change: f64) -> Self {
        Self { sum: self.sum + change, squares: self.squares + change * (2.0 * load + change), ..self }
    }

    /// The square of the imbalance.
    fn variance(self) -> f64 {
        if self.sum > 0.0 { (self.count * self.squares / (self.sum * self.sum) - 1.0).max(0.0) } else { 0.0 }
    }
}

/// A unit that may move, and its weight.
struct Movable {
    item: Item,
    weight: (i64, i64),
}

/// The move of a unit.
#[derive(Clone, Copy)]
struct Step<'a> {
    movable: &'a Movable,
    from: usize,
    to: usize,
}

impl<'p> Planner<'p> {
    /// How unevenly the available nodes are loaded: 0 if all have the same load.
    #[must_use]
    pub fn imbalance(&self) -> f64 {
        self.loads().variance().sqrt()
    }

    /// Proposes migrations until the imbalance is at most the threshold, or no move lowers it. No move breaks a rule.
    #[must_use]
    pub fn rebalance(&self, options: &RebalancingOptions) -> Rebalancing {
        let before = self.imbalance();
        let unchanged = Rebalancing { before, after: before, moves: Vec::new() };
        let is_idle = self.cluster.scheduler == Scheduler::Dynamic
            && self.available().all(|host| self.hosts[host].load() < LOAD_MIN);
        if before <= options.threshold || is_idle {
            return unchanged;
        }
        let movable = self.movable(options);
        let (mut steps, is_enough) = self.greedy(&movable, options);
        let count: usize = steps.iter().map(|step| step.movable.item.unit.guests.len()).sum();
        let limit = if is_enough { count - 1 } else { options.moves_max };
        let goal = options.threshold.min(before * (1.0 - options.margin));
        steps = search::shortest(self, &movable, goal, limit, options.search_steps).unwrap_or(steps);
        let (mut planner, mut moves) = (self.clone(), Vec::new());
        for step in steps {
            let (unit, Step { from, to, .. }) = (&step.movable.item.unit, step);
            let explanation = planner.judge(unit, Wishes::default(), &|host| host == from, Some(to));
            for guest in &unit.guests {
                let vmid = self.spots[*guest].vmid;
                moves.push(self.planned_move(from, to, Explanation { vmid, ..explanation.clone() }));
            }
            planner.take(step);
        }
        let after = planner.imbalance();
        if after > before * (1.0 - options.margin) { unchanged } else { Rebalancing { before, after, moves } }
    }

    /// The steps that each lower the imbalance most, and whether they reach the threshold.
    fn greedy<'a>(&self, movable: &'a [Vec<Movable>], options: &RebalancingOptions) -> (Vec<Step<'a>>, bool) {
        let mut unmoved: Vec<Vec<&Movable>> = movable.iter().map(|units| units.iter().collect()).collect();
        let (mut planner, mut steps, mut left) = (self.clone(), Vec::new(), options.moves_max);
        while planner.imbalance() > options.threshold {
            let Some((from, index, to)) = planner.best_move(&unmoved, left) else { return (steps, false) };
            let step = Step { movable: unmoved[from].remove(index), from, to };
            left -= step.movable.item.unit.guests.len();
            planner.take(step);
            steps.push(step);
        }
        (steps, true)
    }

    fn take(&mut self, step: Step<'_>) {
        step.movable.item.unit.guests.iter().for_each(|guest| self.update(*guest, step.to, None, true));
    }

    fn available(&self) -> impl Iterator<Item = usize> {
        (0..self.hosts.len()).filter(|host| self.hosts[*host].state == NodeState::Available)
    }

    fn loads(&self) -> Loads {
        let add = |loads: Loads, host: usize| {
            Loads { count: loads.count + 1.0, ..loads }.with_change(0.0, self.hosts[host].load())
        };
        self.available().fold(Loads { count: 0.0, sum: 0.0, squares: 0.0 }, add)
    }

    /// The units that may move, by node.
    fn movable(&self, options: &RebalancingOptions) -> Vec<Vec<Movable>> {
        let mut movable: Vec<Vec<Movable>> = self.hosts.iter().map(|_| Vec::new()).collect();
        let mut is_seen = vec![false; self.spots.len()];
        for (guest, first) in self.spots.iter().enumerate().filter(|(_, spot)| spot.is_active) {
            if is_seen[guest] {
                continue;
            }
            let unit = self.unit_with(guest, Mode::Run, |_| true);
            unit.guests.iter().for_each(|guest| is_seen[*guest] = true);
            let spots = || unit.guests.iter().map(|guest| &self.spots[*guest]);
            let may_move = spots().all(|spot| {
                spot.node == first.node
                    && spot.target.is_none()
                    && (spot.guest.is_ha || options.includes_non_ha)
                    && (!spot.guest.needs.is_container || options.includes_containers)
                    && (options.includes_local_disks
                        || spot.guest.replicas.is_some()
                        || !self.cluster.has_local_volumes(spot.vmid))
                    && !options.fixed.contains(&spot.vmid)
            });
            if !may_move {
                continue;
            }
            // A better balance is not worth a guest's protection.
            let has_disks = |spot: &Spot<'p>, host: usize| match &spot.guest.replicas {
                Some(_) if self.swaps_roles(spot, host) => true,
                Some(replicas) => {
                    options.includes_local_disks
                        && !replicas.is_synchronous
                        && self.replica(spot, host).is_some()
                }
                None => true,
            };
            let is_candidate = |host: &usize| {
                *host != first.node
                    && spots().all(|spot| has_disks(spot, *host))
                    && self.priority(guest, *host) >= self.priority(guest, first.node)
                    && !self.is_one_way(&unit, *host)
                    && self.is_candidate(&unit, *host)
            };
            let candidates: Vec<usize> = self.available().filter(is_candidate).collect();
            let weight = spots().fold((0, 0), |sum, spot| (sum.0 + spot.weight.0, sum.1 + spot.weight.1));
            let memory = spots().map(|spot| spot.memory()).sum();
            if !candidates.is_empty() {
                movable[first.node].push(Movable { item: Item { unit, candidates, memory }, weight });
            }
        }
        movable
    }

    /// The source, the index among its units, and the target of the best move of at most `guests_max` guests.
    fn best_move(&self, movable: &[Vec<&Movable>], guests_max: usize) -> Option<(usize, usize, usize)> {
        let loads = self.loads();
        let host_loads: Vec<f64> = self.hosts.iter().map(|host| host.load()).collect();
        let mut sources: Vec<usize> = self.available().collect();
        sources.sort_by(|one, other| host_loads[*other].total_cmp(&host_loads[*one]));
        let (variance, mut best, mut best_gain, mut scanned) = (loads.variance(), None, 0.0, 0);
        for from in sources {
            if best.is_some() && scanned >= SCAN {
                break;
            }
            for (index, Movable { item, weight }) in movable[from].iter().enumerate() {
                let count = item.unit.guests.len();
                let without = loads.with_change(host_loads[from], -self.hosts[from].share(*weight));
                scanned += item.candidates.len();
                for to in item.candidates.iter().filter(|_| count <= guests_max) {
                    let after = without.with_change(host_loads[*to], self.hosts[*to].share(*weight));
                    let gain = (variance - after.variance()) / count as f64;
                    if gain > best_gain + GAIN_MIN && self.has_room(&item.unit, *to) {
                        (best, best_gain) = (Some((from, index, *to)), gain);
                    }
                }
            }
        }
        best
    }
}
