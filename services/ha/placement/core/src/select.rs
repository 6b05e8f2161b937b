//! The node for one guest.

use crate::{
    Explanation, NodeState, Obstacle, Outcome, Planner, Preference, Verdict,
    fit::Unit,
    rank::{Rank, Wishes},
};

/// The situation in which a guest is placed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// It keeps its run state, and stays on its node unless there is a reason to move. A running VM migrates live.
    #[default]
    Run,
    /// It is stopped and about to start, on its node if it fits there.
    Start,
    /// Its node has failed.
    Recover,
}

/// A question about one guest.
#[derive(Debug, Clone, Copy, Default)]
pub struct Request<'a> {
    /// The guest.
    pub vmid: u32,
    /// Its situation.
    pub mode: Mode,
    /// Nodes that it must not go to, such as those on which its start failed.
    pub excluded: &'a [String],
    /// The node that it left for maintenance.
    pub home: Option<&'a str>,
    /// Its own node has no advantage over the others: `ha-rebalance-on-start`.
    pub ignores_current: bool,
}

impl Request<'_> {
    /// A request without exclusions and wishes.
    #[must_use]
    pub fn new(vmid: u32, mode: Mode) -> Self {
        Self { vmid, mode, ..Self::default() }
    }
}

impl<'a> Planner<'a> {
    /// The best node for a guest, which may be its own; `None` if it fits nowhere. That node also has room for the guest's
    /// [partners](Self::partners), for each of which the answer is the same.
    #[must_use]
    pub fn select(&self, request: &Request<'_>) -> Option<&'a str> {
        let unit = self.unit_of(self.spot_index(request.vmid)?, request.mode);
        let fits = |host: &usize| {
            !self.is_excluded(request, *host)
                && self.has_room(&unit, *host)
                && self.is_candidate(&unit, *host)
        };
        let (own, wishes) = (self.spots[unit.guests[0]].destination(), self.wishes(request));
        // Most guests have neither rules nor a reason to move.
        let is_free =
            self.bundle(unit.guests[0]).is_none() && wishes.home.is_none() && !wishes.ignores_current;
        if is_free && fits(&own) {
            return Some(self.hosts[own].name);
        }
        let mut ranks: Vec<Rank> = (0..self.hosts.len()).map(|host| self.rank(&unit, host, wishes)).collect();
        ranks.sort_unstable();
        ranks.iter().map(|rank| rank.host).find(fits).map(|host| self.hosts[host].name)
    }

    /// The answer of [`select`](Self::select), with a verdict on every node.
    #[must_use]
    pub fn explain(&self, request: &Request<'_>) -> Explanation {
        let Some(guest) = self.spot_index(request.vmid) else {
            return Explanation { vmid: request.vmid, chosen: None, nodes: Vec::new() };
        };
        let unit = self.unit_of(guest, request.mode);
        self.judge(&unit, self.wishes(request), &|host| self.is_excluded(request, host), None)
    }

    /// What keeps a guest and its [partners](Self::partners), which come along, from going to a node; empty if nothing does.
    #[must_use]
    pub fn check(&self, vmid: u32, node: &str, mode: Mode) -> Vec<Obstacle> {
        let (Some(guest), Some(host)) = (self.spot_index(vmid), self.host_index(node)) else {
            return vec![Obstacle::Unknown];
        };
        self.obstacles(&self.unit_of(guest, mode), host)
    }

    /// A guest with the partners that follow it. The HA manager moves the running HA partners of a running guest. Any other
    /// partner stays, and ties the guest to its node.
    fn unit_of(&self, guest: usize, mode: Mode) -> Unit {
        let is_ha = self.spots[guest].guest.is_ha;
        self.unit_with(guest, mode, |partner| mode == Mode::Run && self.spots[partner].guest.is_ha == is_ha)
    }

    /// A guest with the partners that `can_follow`, or that have to leave their node anyway.
    pub(crate) fn unit_with(&self, guest: usize, mode: Mode, can_follow: impl Fn(usize) -> bool) -> Unit {
        let is_active = self.spots[guest].is_active || mode == Mode::Start;
        let mut unit = Unit { guests: vec![guest], mode, is_active, anchor: None, is_last_resort: false };
        if !is_active {
            return unit;
        }
        let mut staying = vec![0; self.hosts.len()];
        for partner in self.unit(guest).into_iter().skip(1) {
            let host = self.spots[partner].destination();
            let is_lost = mode == Mode::Recover && host == self.spots[guest].node;
            let state = if is_lost { NodeState::Offline } else { self.hosts[host].state };
            match state {
                // Nothing restarts it.
                NodeState::Offline if !self.spots[partner].guest.is_ha => {}
                NodeState::Available | NodeState::NotReady if !can_follow(partner) => staying[host] += 1,
                _ => unit.guests.push(partner),
            }
        }
        unit.anchor =
            (0..staying.len()).rev().filter(|host| staying[*host] > 0).max_by_key(|host| staying[*host]);
        unit
    }

    /// The verdicts on all nodes. `planned` overrides the choice.
    pub(crate) fn judge(
        &self,
        unit: &Unit,
        wishes: Wishes,
        is_excluded: &dyn Fn(usize) -> bool,
        planned: Option<usize>,
    ) -> Explanation {
        let verdict = |host: usize, outcome| Verdict { node: self.hosts[host].name.to_owned(), outcome };
        let (mut ranks, mut rejected) = (Vec::new(), Vec::new());
        for host in 0..self.hosts.len() {
            let is_open = matches!(self.hosts[host].state, NodeState::Available | NodeState::NotReady);
            let obstacles = if is_open && is_excluded(host) {
                vec![Obstacle::Excluded]
            } else {
                self.obstacles(unit, host)
            };
            if obstacles.is_empty() || planned == Some(host) {
                ranks.push(self.rank(unit, host, wishes));
            } else {
                rejected.push(verdict(host, Outcome::Rejected(obstacles)));
            }
        }
        ranks.sort_unstable_by_key(|rank| (planned != Some(rank.host), *rank));
        let mut nodes = Vec::new();
        if let Some((chosen, others)) = ranks.split_first() {
            let why = match others.first() {
                _ if self.unprotects(unit, chosen.host) => Preference::WithoutReplica,
                Some(next) => self.preference(unit, *chosen, *next),
                None => Preference::OnlyFit,
            };
            nodes.push(verdict(chosen.host, Outcome::Chosen(why)));
            let outranked = |other: &Rank| Outcome::Outranked(self.preference(unit, *chosen, *other));
            nodes.extend(others.iter().map(|other| verdict(other.host, outranked(other))));
        }
        let chosen = nodes.first().map(|verdict| verdict.node.clone());
        nodes.append(&mut rejected);
        Explanation { vmid: self.spots[unit.guests[0]].vmid, chosen, nodes }
    }

    fn is_excluded(&self, request: &Request<'_>, host: usize) -> bool {
        request.excluded.iter().any(|name| name == self.hosts[host].name)
    }

    fn wishes(&self, request: &Request<'_>) -> Wishes {
        let home = request.home.and_then(|name| self.host_index(name));
        Wishes { home, ignores_current: request.ignores_current }
    }
}
