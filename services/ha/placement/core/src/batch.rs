//! Plans for many guests at once: draining a node, and recovering from its failure.

use std::{cmp::Reverse, collections::BTreeSet};

use crate::{Explanation, Mode, NodeState, Planner, fit::Unit, packing, rank::Wishes};

/// Moves, and the guests for which there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The moves. They hold whether or not the plan is complete.
    pub moves: Vec<Move>,
    /// The guests that fit nowhere once the moves are made, by VMID.
    pub unplaced: Vec<Explanation>,
}

/// One guest's move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The guest.
    pub vmid: u32,
    /// Its node.
    pub from: String,
    /// Its target.
    pub to: String,
    /// Why that target and not the others, given the moves before this one. A guest that comes along with a partner has that
    /// partner's verdicts.
    pub explanation: Explanation,
    /// It is a running VM with `cpu: host` that could not migrate back.
    pub is_one_way: bool,
}

impl Plan {
    /// Whether every guest has a place.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.unplaced.is_empty()
    }
}

/// A unit, and the nodes that it could go to if they had room.
pub(crate) struct Item {
    pub(crate) unit: Unit,
    pub(crate) candidates: Vec<usize>,
    /// What its active guests need.
    pub(crate) memory: i64,
}

impl Planner<'_> {
    /// Plans to empty a node: of its active guests, and of the stopped ones too if `includes_stopped`. `targets` limits the
    /// nodes that receive them; empty means all. Guests that are already being moved are left out.
    #[must_use]
    pub fn drain(&self, node: &str, targets: &[String], includes_stopped: bool) -> Plan {
        let host = self.host_index(node);
        let spots = self.spots.iter().filter(|spot| Some(spot.node) == host && spot.target.is_none());
        let vmids: Vec<u32> =
            spots.filter(|spot| spot.is_active || includes_stopped).map(|it| it.vmid).collect();
        let mut planner = self.clone();
        planner.set_state(node, NodeState::Maintenance);
        planner.place(&vmids, Mode::Run, targets)
    }

    /// Plans the recovery of a node's active HA guests, and of those on their way to it, as if the node failed now.
    #[must_use]
    pub fn failover(&self, node: &str) -> Plan {
        let Some(host) = self.host_index(node) else { return Plan::default() };
        let mut planner = self.clone();
        planner.hosts[host].state = NodeState::Offline;
        let mut vmids = Vec::new();
        for (guest, spot) in self.spots.iter().enumerate() {
            // The node may fail just before or just after a migration ends.
            if spot.is_active && spot.guest.is_ha && (spot.node == host || spot.target == Some(host)) {
                planner.update(guest, host, None, true);
                vmids.push(spot.vmid);
            }
        }
        planner.place(&vmids, Mode::Recover, &[])
    }

    /// The [`failover`](Self::failover) plan of each node that is not offline, by name.
    #[must_use]
    pub fn capacity(&self) -> Vec<(String, Plan)> {
        let hosts = self.hosts.iter().filter(|host| host.state != NodeState::Offline);
        hosts.map(|host| (host.name.to_owned(), self.failover(host.name))).collect()
    }

    /// Plans to move these guests off their nodes, to `targets` (empty means all). The moves can run in any order and at the
    /// same time. Guests are spread by preference, those with the fewest candidates and the most memory first. If that leaves
    /// one out, a bounded search looks for a tighter packing.
    #[must_use]
    pub fn place(&self, vmids: &[u32], mode: Mode, targets: &[String]) -> Plan {
        let wanted: BTreeSet<usize> = vmids.iter().filter_map(|vmid| self.spot_index(*vmid)).collect();
        let is_excluded = |unit: &Unit, host: usize| {
            let is_target = targets.is_empty() || targets.iter().any(|name| name == self.hosts[host].name);
            !is_target || self.spots[unit.guests[0]].node == host
        };
        let (mut items, mut seen) = (Vec::new(), BTreeSet::new());
        for guest in &wanted {
            if seen.contains(guest) {
                continue;
            }
            let unit = self.unit_with(*guest, mode, |partner| wanted.contains(&partner));
            seen.extend(unit.guests.iter().copied());
            let is_candidate = |host: &usize| !is_excluded(&unit, *host) && self.is_candidate(&unit, *host);
            let candidates = (0..self.hosts.len()).filter(is_candidate).collect();
            let memory = unit.guests.iter().map(|guest| self.spots[*guest].memory()).sum();
            items.push(Item { unit, candidates, memory });
        }
        items.sort_by_key(|item| (!item.unit.is_active, item.candidates.len(), Reverse(item.memory)));
        let mut choices = self.clone().spread(&items);
        if choices.contains(&None) {
            choices = packing::improve(self, &items, choices);
        }
        if mode == Mode::Recover && choices.contains(&None) {
            self.clone().place_as_last_resort(&mut items, &mut choices);
        }

        let (mut planner, mut plan) = (self.clone(), Plan::default());
        // The guests without a place come last, so that their explanation counts all moves.
        let mut decided: Vec<(&Item, Option<usize>)> = items.iter().zip(choices).collect();
        decided.sort_by_key(|(item, choice)| (choice.is_none(), item.unit.is_last_resort));
        for (Item { unit, .. }, choice) in decided {
            let explanation = planner.judge(unit, Wishes::default(), &|host| is_excluded(unit, host), choice);
            for spot in
                unit.guests.iter().filter(|guest| wanted.contains(guest)).map(|guest| &self.spots[*guest])
            {
                let explanation = Explanation { vmid: spot.vmid, ..explanation.clone() };
                match choice {
                    Some(host) if host == spot.node => {}
                    Some(host) => plan.moves.push(self.planned_move(spot.node, host, explanation)),
                    None => plan.unplaced.push(explanation),
                }
            }
            choice.into_iter().for_each(|host| planner.send(unit, host));
        }
        plan.unplaced.sort_by_key(|explanation| explanation.vmid);
        plan
    }

    pub(crate) fn planned_move(&self, from: usize, to: usize, explanation: Explanation) -> Move {
        let is_one_way = self.hosts[from].state != NodeState::Offline
            && self.spot_index(explanation.vmid).is_some_and(|guest| self.cannot_return(guest, to));
        let (from, to) = (self.hosts[from].name.to_owned(), self.hosts[to].name.to_owned());
        Move { vmid: explanation.vmid, from, to, explanation, is_one_way }
    }

    /// Gives each item the best node that has room.
    fn spread(&mut self, items: &[Item]) -> Vec<Option<usize>> {
        let mut choose = |Item { unit, candidates, .. }: &Item| {
            let open = candidates.iter().filter(|host| self.has_room(unit, **host));
            let host = open.map(|host| self.rank(unit, *host, Wishes::default())).min()?.host;
            self.send(unit, host);
            Some(host)
        };
        items.iter().map(&mut choose).collect()
    }

    /// Gives the items without a place another try, with less memory.
    fn place_as_last_resort(&mut self, items: &mut [Item], choices: &mut [Option<usize>]) {
        for (item, host) in items.iter().zip(&*choices).filter_map(|(item, host)| Some((item, (*host)?))) {
            self.send(&item.unit, host);
        }
        for (item, choice) in items.iter_mut().zip(choices).filter(|(_, choice)| choice.is_none()) {
            item.unit.is_last_resort = true;
            *choice = self.spread(std::slice::from_ref(item))[0];
        }
    }

    /// Reserves a node for a unit.
    pub(crate) fn send(&mut self, unit: &Unit, host: usize) {
        for guest in &unit.guests {
            self.update(*guest, self.spots[*guest].node, Some(host), unit.is_active);
        }
    }
}
