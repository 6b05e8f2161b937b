//! Random clusters. The plans are checked against the rules as they were generated, without the planner's indexes.

use std::{collections::BTreeMap, sync::Arc};

use placement_core::{Cluster, Mode, Move, NodeState, Planner, RebalancingOptions, Request, Scheduler};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use quorate_formats::ha::rules::{Demand, Rule, Rules};

use crate::build::{GIB, apart, cluster, node, on_nodes, set_rules, together, vm};

#[derive(Debug, Clone)]
struct Case {
    cluster: Cluster,
    /// The rules in force.
    rules: Vec<Rule>,
}

fn case(guests_max: usize) -> impl Strategy<Value = Case> {
    let nodes = vec((4..20_u64, 0..10_u8), 2..6);
    let guests = vec((0..5_usize, 1..7_u64, 0..12_u8), 1..guests_max);
    let rules = vec((0..4_u8, vec(0..guests_max as u32, 1..4), vec((1..6_u8, 0..2_u8), 1..4)), 0..5);
    (nodes, guests, rules, any::<bool>()).prop_map(|(nodes, guests, rules, is_static)| {
        let mut cluster = cluster(&nodes.iter().map(|(gib, _)| *gib).collect::<Vec<_>>());
        cluster.scheduler = if is_static { Scheduler::Static } else { Scheduler::Basic };
        for (index, (_, quirk)) in nodes.iter().enumerate() {
            let node = node(&mut cluster, &format!("n{}", index + 1));
            match quirk {
                0 => node.state = NodeState::NotReady,
                1 => node.bridges = Some([].into()),
                _ => {}
            }
        }
        for (vmid, (node, gib, quirk)) in (100..).zip(guests) {
            let config =
                ["hostpci0: 01:00", "net0: virtio,bridge=vmbr0"].get(usize::from(quirk)).unwrap_or(&"");
            let guest = vm(&mut cluster, vmid, &format!("n{}", node % nodes.len() + 1), gib, config);
            (guest.is_active, guest.no_failback) = (quirk != 2, quirk == 3);
        }
        let mut text = String::new();
        for (index, (kind, guests, nodes)) in rules.into_iter().enumerate() {
            let name = format!("r{index}");
            let guests: Vec<String> = guests.iter().map(|index| (100 + index).to_string()).collect();
            let nodes: Vec<String> =
                nodes.iter().map(|(node, priority)| format!("n{node}:{priority}")).collect();
            text += &match kind {
                0 => together(&name, &guests.join(",")),
                1 => apart(&name, &guests.join(",")),
                _ => on_nodes(&name, &guests.join(","), &nodes.join(","), kind == 2),
            };
        }
        set_rules(&mut cluster, &text, &[]);
        let (mut rules, _) = Rules::parse(&text).expect("valid syntax").enabled();
        rules.retain(|rule| cluster.affinity.errors().iter().all(|error| error.rule != rule.name));
        Case { cluster, rules }
    })
}

impl Case {
    fn apply(&mut self, vmid: u32, to: &str) {
        self.cluster.guests.get_mut(&vmid).expect("a guest").node = to.to_owned();
    }

    /// What is wrong with the place of a guest that has been moved.
    fn fault(&self, vmid: u32) -> Option<String> {
        let guests = &self.cluster.guests;
        let (guest, node) = (&guests[&vmid], &self.cluster.nodes[&guests[&vmid].node]);
        let neighbors = guests.values().filter(|other| other.is_active && other.node == guest.node);
        let memory: u64 = neighbors.map(|other| other.needs.memory).sum();
        let lacks_bridge = node.bridges.is_some() && !guest.needs.bridges.is_empty();
        if memory > node.memory?.capacity {
            return Some(format!("{} holds {} GiB", guest.node, memory / GIB));
        }
        if node.state != NodeState::Available || lacks_bridge || !guest.needs.host_devices.is_empty() {
            return Some(format!("{} cannot run it", guest.node));
        }
        let is_broken = |rule: &&Rule| {
            let others =
                rule.guests.iter().filter(|other| **other != vmid).filter_map(|other| guests.get(other));
            let mut others = others.filter(|other| other.is_active);
            match &rule.demand {
                Demand::Nodes { nodes, strict } => *strict && !nodes.contains_key(&guest.node),
                Demand::Apart => others.any(|other| other.node == guest.node),
                Demand::Together => others.any(|other| other.node != guest.node),
            }
        };
        self.rules
            .iter()
            .filter(|rule| rule.guests.contains(&vmid))
            .find(is_broken)
            .map(|rule| rule.name.clone())
    }

    fn assert_sound(&self, moves: &[Move]) {
        let mut after = self.clone();
        moves.iter().for_each(|it| after.apply(it.vmid, &it.to));
        for it in moves {
            assert_eq!(it.from, self.cluster.guests[&it.vmid].node);
            assert_eq!(it.explanation.chosen.as_ref(), Some(&it.to));
            assert_eq!(it.explanation.nodes.len(), self.cluster.nodes.len());
            assert_eq!(after.fault(it.vmid), None, "guest {}", it.vmid);
        }
    }

    /// Puts the guests of each positive rule on one node, as the HA manager would have.
    fn joined(mut self) -> Self {
        for _ in 0..self.rules.len() {
            for rule in self.rules.clone().iter().filter(|rule| rule.demand == Demand::Together) {
                let members =
                    || rule.guests.iter().filter_map(|vmid| self.cluster.guests.get_key_value(vmid));
                let Some(node) = members().map(|(_, guest)| guest.node.clone()).min() else { continue };
                let vmids: Vec<u32> = members().map(|(vmid, _)| *vmid).collect();
                vmids.iter().for_each(|vmid| self.apply(*vmid, &node));
            }
        }
        self
    }

    fn active_on(&self, node: &str) -> Vec<u32> {
        let guests = self.cluster.guests.iter().filter(|(_, guest)| guest.is_active && guest.node == node);
        guests.map(|(vmid, _)| *vmid).collect()
    }

    /// Whether any assignment of these guests to nodes other than `n1` is sound.
    fn has_solution(&mut self, all: &[u32], rest: &[u32]) -> bool {
        let Some((vmid, rest)) = rest.split_first() else {
            return all.iter().all(|it| self.fault(*it).is_none());
        };
        (2..=self.cluster.nodes.len()).any(|node| {
            self.apply(*vmid, &format!("n{node}"));
            self.has_solution(all, rest)
        })
    }

    /// Whether up to `count` sound moves of guests other than `moved`, each of which lowers the imbalance, reach the threshold.
    fn can_balance(&self, count: usize, threshold: f64, moved: Option<u32>) -> bool {
        let before = Planner::new(&self.cluster).imbalance();
        let sources = self.cluster.nodes.iter().filter(|(_, node)| node.state == NodeState::Available);
        let mut guests =
            sources.flat_map(|(name, _)| self.active_on(name)).filter(|vmid| Some(*vmid) != moved);
        let leads_there = |vmid: u32, node: &String| {
            let mut after = self.clone();
            after.apply(vmid, node);
            after.fault(vmid).is_none()
                && Planner::new(&after.cluster).imbalance() < before - 1e-4
                && after.can_balance(count - 1, threshold, Some(vmid))
        };
        before < threshold
            || (count > 0 && guests.any(|vmid| self.cluster.nodes.keys().any(|node| leads_there(vmid, node))))
    }

    /// Whether one guest is in both a positive rule and another rule, whose effect on its partners `fault` does not model.
    fn has_inheritance(&self) -> bool {
        let positive = || self.rules.iter().filter(|rule| rule.demand == Demand::Together);
        positive()
            .any(|one| self.rules.iter().any(|other| one != other && !one.guests.is_disjoint(&other.guests)))
    }
}

/// Whether the guests that a positive rule joins, directly or through absent members, are on one node.
fn is_joined(case: &Case) -> bool {
    let planner = Planner::new(&case.cluster);
    let node = |vmid: &u32| &case.cluster.guests[vmid].node;
    let mut active = case.cluster.guests.iter().filter(|(_, guest)| guest.is_active);
    active.all(|(vmid, _)| planner.partners(*vmid).iter().all(|partner| node(partner) == node(vmid)))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: std::env::var("PROPTEST_CASES").map_or(1500, |cases| cases.parse().expect("a number")),
        max_global_rejects: u32::MAX,
        rng_seed: RngSeed::Fixed(29),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_drain_or_failover_breaks_a_rule_or_overcommits_a_node(case in case(14)) {
        let case = case.joined();
        let planner = Planner::new(&case.cluster);
        for name in case.cluster.nodes.keys() {
            for plan in [planner.drain(name, &[], false), planner.failover(name)] {
                case.assert_sound(&plan.moves);
                let moved = plan.moves.iter().map(|it| it.vmid);
                let mut handled: Vec<u32> = moved.chain(plan.unplaced.iter().map(|it| it.vmid)).collect();
                handled.sort_unstable();
                prop_assert_eq!(handled, case.active_on(name));
                prop_assert!(plan.unplaced.iter().all(|it| it.chosen.is_none()), "{:?}", plan.unplaced);
            }
        }
    }

    #[test]
    fn with_measured_memory_no_node_gets_more_than_is_free(
        case in case(14),
        measured in vec(0..16_u64, 5),
        quirks in vec((any::<bool>(), 0..7_u64), 14),
    ) {
        let mut case = case.joined();
        for (node, gib) in case.cluster.nodes.values_mut().zip(measured) {
            node.memory.as_mut().expect("a capacity").measured_free = Some(gib * GIB);
        }
        for (guest, (is_ha, spare)) in case.cluster.guests.values_mut().zip(quirks) {
            let needs = Arc::make_mut(&mut guest.needs);
            needs.spare_memory = (spare * GIB).min(needs.memory - GIB);
            (guest.is_ha, guest.is_settled) = (is_ha, true);
        }
        let (planner, guests) = (Planner::new(&case.cluster), &case.cluster.guests);
        for source in case.cluster.nodes.keys() {
            for (plan, is_recovery) in [(planner.drain(source, &[], false), false), (planner.failover(source), true)] {
                for (name, node) in &case.cluster.nodes {
                    let arriving = || plan.moves.iter().filter(|it| it.to == *name).map(|it| &guests[&it.vmid].needs);
                    let full: u64 = arriving().map(|needs| needs.memory).sum();
                    // Only a recovery may count on a balloon.
                    let spare: u64 = arriving().filter(|_| is_recovery).map(|needs| needs.spare_memory).sum();
                    let assigned: u64 = case.active_on(name).iter().map(|vmid| guests[vmid].needs.memory).sum();
                    let memory = node.memory.expect("a capacity");
                    let free = memory.capacity.saturating_sub(assigned).max(memory.measured_free.expect("a figure"));
                    prop_assert!(full - spare <= free, "{name} gets {full} - {spare} bytes, and has {free}");
                }
            }
        }
    }

    #[test]
    fn a_small_plan_is_complete_whenever_a_solution_exists(case in case(12)) {
        let case = case.joined();
        let leaving = case.active_on("n1");
        prop_assume!(leaving.len() <= 5 && !case.has_inheritance());
        let is_complete = Planner::new(&case.cluster).failover("n1").is_complete();
        prop_assert_eq!(is_complete, case.clone().has_solution(&leaving, &leaving));
    }

    #[test]
    fn following_the_selected_nodes_comes_to_rest(mut case in case(14)) {
        let mut moves = BTreeMap::<u32, usize>::new();
        loop {
            let planner = Planner::new(&case.cluster);
            let mut next = None;
            for (vmid, guest) in case.cluster.guests.iter().filter(|(_, guest)| guest.is_active) {
                let request = Request::new(*vmid, Mode::Run);
                let selected = planner.select(&request).map(str::to_owned);
                prop_assert_eq!(&selected, &planner.explain(&request).chosen);
                next = next.or(selected.filter(|node| *node != guest.node).map(|node| (*vmid, node)));
            }
            let Some((vmid, node)) = next else { break };
            case.apply(vmid, &node);
            let fault = case.fault(vmid);
            // Its partners follow in later steps.
            let is_joining = |name: &str| case.rules.iter().any(|it| it.name == name && it.demand == Demand::Together);
            prop_assert!(fault.as_deref().is_none_or(is_joining), "guest {vmid}: {fault:?}");
            *moves.entry(vmid).or_default() += 1;
            prop_assert!(moves[&vmid] <= 4, "guest {vmid} keeps moving");
        }
    }

    #[test]
    fn rebalancing_is_sound_at_every_step_and_never_returns_to_a_placement(case in case(20)) {
        let mut case = case.joined();
        prop_assume!(is_joined(&case));
        let options = RebalancingOptions { threshold: 0.05, margin: 0.0, ..RebalancingOptions::default() };
        for round in 0.. {
            let proposal = Planner::new(&case.cluster).rebalance(&options);
            if proposal.moves.is_empty() {
                break;
            }
            prop_assert!(proposal.after < proposal.before && round < 10);
            let planner = Planner::new(&case.cluster);
            let units = proposal.moves.chunk_by(|one, next| planner.partners(one.vmid).contains(&next.vmid));
            for unit in units.collect::<Vec<_>>() {
                case.assert_sound(unit);
                unit.iter().for_each(|it| case.apply(it.vmid, &it.to));
            }
            prop_assert!((Planner::new(&case.cluster).imbalance() - proposal.after).abs() < 1e-6);
        }
    }

    #[test]
    fn rebalancing_takes_one_or_two_migrations_if_they_are_enough(mut case in case(10)) {
        set_rules(&mut case.cluster, "", &[]);
        case.rules.clear();
        let options = RebalancingOptions { margin: 0.0, ..RebalancingOptions::default() };
        let proposal = Planner::new(&case.cluster).rebalance(&options);
        if let Some(count) = (1..=2).find(|count| case.can_balance(*count, options.threshold - 1e-6, None)) {
            prop_assert!(proposal.moves.len() <= count && proposal.after <= options.threshold, "{proposal:?}");
        }
    }
}
