//! The answers of `PlacementService` for a given model. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use placement_core::{Cluster, Explanation, Mode, Needs, NodeState, Outcome, Plan, Planner, Request};
use quorate_proto::ha::v1::{self as api, explain_guest_request::Scenario};

use super::convert;
use crate::error::{Error, Result};

fn check_node(model: &Cluster, node: &str) -> Result<()> {
    if model.nodes.contains_key(node) { Ok(()) } else { Err(Error::UnknownNode(node.to_owned())) }
}

fn explanation_in(plan: Plan, vmid: u32) -> Option<Explanation> {
    let mut all = plan.moves.into_iter().map(|planned| planned.explanation).chain(plan.unplaced);
    all.find(|explanation| explanation.vmid == vmid)
}

pub(super) fn explain(
    model: &Cluster,
    request: api::ExplainGuestRequest,
) -> Result<api::ExplainGuestResponse> {
    let (vmid, scenario) = (request.vmid, request.scenario());
    let guest = model.guests.get(&vmid).ok_or(Error::UnknownVm(vmid))?;
    let (node, is_to_start) = (guest.node.as_str(), !guest.is_active && !request.as_it_is);
    let mut planner = Planner::new(model);
    if scenario != Scenario::Unspecified {
        planner.set_guest(vmid, node, None, guest.is_active || is_to_start);
    }
    // The guest competes with the others of its node, so the answer is the one in the whole plan.
    let planned = match scenario {
        Scenario::Unspecified => None,
        Scenario::Drain if request.as_it_is => {
            planner.set_state(node, NodeState::Maintenance);
            explanation_in(planner.place(&[vmid], Mode::Run, &[]), vmid)
        }
        Scenario::Drain => explanation_in(planner.drain(node, &[], false), vmid),
        Scenario::Failure if guest.is_ha && !request.as_it_is => explanation_in(planner.failover(node), vmid),
        Scenario::Failure => Some(planner.explain(&Request::new(vmid, Mode::Recover))),
    };
    let mode = if is_to_start { Mode::Start } else { Mode::Run };
    let explanation = planned.unwrap_or_else(|| planner.explain(&Request::new(vmid, mode)));
    let mut nodes = convert::verdicts(model, &explanation);
    for (verdict, judged) in nodes.iter_mut().zip(&explanation.nodes) {
        match (scenario, &judged.outcome) {
            (Scenario::Drain, Outcome::Rejected(_)) if judged.node == node => {
                "it is drained".clone_into(&mut verdict.summary)
            }
            (Scenario::Failure, Outcome::Rejected(_)) if judged.node == node => {
                "it has failed".clone_into(&mut verdict.summary)
            }
            _ => {}
        }
    }
    let warning = (scenario == Scenario::Failure && explanation.chosen.is_none()).then(|| {
        format!(
            "HA could not recover guest {vmid} if node '{node}' failed: {}",
            convert::why_nowhere(model, &explanation)
        )
    });
    Ok(api::ExplainGuestResponse {
        guest: convert::guest(model, vmid),
        chosen: explanation.chosen.unwrap_or_default(),
        nodes,
        warnings: warning.into_iter().collect(),
        partners: planner.partners(vmid).into_iter().map(|partner| convert::sid(model, partner)).collect(),
    })
}

pub(super) fn drain(model: &Cluster, request: &api::PlanDrainRequest) -> Result<api::Plan> {
    request.targets.iter().chain([&request.node]).try_for_each(|node| check_node(model, node))?;
    let staying: BTreeSet<&u32> = request.staying.iter().collect();
    let (mut planner, mut vmids) = (Planner::new(model), Vec::new());
    for (vmid, guest) in model.guests.iter().filter(|(_, guest)| guest.node == request.node) {
        if !staying.contains(vmid) && (guest.is_active || !request.only_active) {
            // A migration that is under way may still fail, so its guest is planned like the others.
            planner.set_guest(*vmid, &guest.node, None, guest.is_active);
            vmids.push(*vmid);
        }
    }
    planner.set_state(&request.node, NodeState::Maintenance);
    Ok(convert::plan(model, &planner.place(&vmids, Mode::Run, &request.targets)))
}

/// Also returns why each guest has no place in the plan of its own node, by VMID.
pub(super) fn capacity(
    model: &Cluster,
    request: &api::GetCapacityRequest,
) -> Result<(api::GetCapacityResponse, BTreeMap<u32, String>)> {
    if !request.node.is_empty() {
        check_node(model, &request.node)?;
    }
    let mut assigned: BTreeMap<&String, u64> = BTreeMap::new();
    for guest in model.guests.values().filter(|guest| guest.is_active) {
        for node in std::iter::once(&guest.node).chain(&guest.target) {
            *assigned.entry(node).or_default() += guest.needs.memory;
        }
    }
    let count = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
    let (planner, mut explained) = (Planner::new(model), convert::EXPLAINED_MAX);
    let has_ha_guests = model.guests.values().any(|guest| guest.is_ha && guest.is_active);
    let mut response = api::GetCapacityResponse { sufficient: true, ..Default::default() };
    let mut unplaced = BTreeMap::new();
    for (name, node) in &model.nodes {
        if has_ha_guests && node.state == NodeState::Available && node.memory.is_none() {
            response.warnings.push(format!(
                "node '{name}' does not report its resources, or its clock is behind, so any guest is assumed to fit there"
            ));
        }
        if !request.node.is_empty() && *name != request.node {
            continue;
        }
        let plan = if has_ha_guests { planner.failover(name) } else { Plan::default() };
        response.sufficient &= plan.is_complete();
        let own = plan
            .unplaced
            .iter()
            .filter(|it| model.guests.get(&it.vmid).is_some_and(|guest| guest.node == *name));
        unplaced.extend(own.map(|it| (it.vmid, convert::why_nowhere(model, it))));
        response.nodes.push(api::NodeCapacity {
            node: name.clone(),
            online: node.state != NodeState::Offline,
            maintenance: node.state == NodeState::Maintenance,
            memory_capacity_bytes: node.memory.map(|memory| memory.capacity),
            memory_assigned_bytes: assigned.get(name).copied().unwrap_or_default(),
            memory_free_bytes: planner.free_memory(name),
            ha_guests: count(plan.moves.len() + plan.unplaced.len()),
            unplaced_guests: count(plan.unplaced.len()),
            quorum_loss: String::new(),
            plan: (!request.summary_only).then(|| convert::plan_explaining(model, &plan, explained)),
        });
        explained = explained.saturating_sub(plan.unplaced.len());
    }
    Ok((response, unplaced))
}

/// Records that none of a node's HA guests is recovered, because the other nodes would have no quorum.
pub(super) fn lose_quorum(response: &mut api::GetCapacityResponse, name: &str, loss: String) {
    let Some(node) = response.nodes.iter_mut().find(|node| node.node == name) else {
        return;
    };
    (response.sufficient, node.unplaced_guests, node.quorum_loss) = (false, node.ha_guests, loss);
    if let Some(plan) = &mut node.plan {
        let reason = "the other nodes would have no quorum; add a node or a QDevice";
        let unplaced = |planned: api::PlannedMove| api::UnplacedGuest {
            guest: planned.guest,
            reason: reason.to_owned(),
            ..Default::default()
        };
        plan.unplaced.extend(plan.moves.drain(..).map(unplaced));
    }
}

/// How the start of a guest reduces the failover capacity; `None` if it does not. A cluster that is already short may start
/// what makes it no worse.
pub(super) fn loss_by_start(model: &Cluster, vmid: u32) -> Result<Option<String>> {
    loss_by_running(model, vmid, true)
}

/// Like [`loss_by_start`], with the memory of `next` if that is more. An active guest gets that memory on its own node.
pub(super) fn loss_with_pending(mut model: Cluster, vmid: u32, next: &Needs) -> Result<Option<String>> {
    let guest = model.guests.get_mut(&vmid).ok_or(Error::UnknownVm(vmid))?;
    let added = next.memory.saturating_sub(guest.needs.memory);
    if added == 0 {
        return loss_by_start(&model, vmid);
    }
    let needs = Arc::make_mut(&mut guest.needs);
    (needs.memory, needs.spare_memory) = (next.memory, next.spare_memory);
    // The node's measurement does not include the added memory yet.
    if guest.is_active
        && guest.is_settled
        && let Some(memory) = model.nodes.get_mut(&guest.node).and_then(|node| node.memory.as_mut())
    {
        memory.measured_free = memory.measured_free.map(|free| free.saturating_sub(added));
    }
    let may_move = !guest.is_active;
    loss_by_running(&model, vmid, may_move)
}

fn loss_by_running(model: &Cluster, vmid: u32, may_move: bool) -> Result<Option<String>> {
    let guest = model.guests.get(&vmid).ok_or(Error::UnknownVm(vmid))?;
    let mut before = Planner::new(model);
    before.set_guest(vmid, &guest.node, None, false);
    // HA starts it elsewhere if its own node has no room or is not permitted.
    let chosen = before.select(&Request::new(vmid, Mode::Start)).filter(|_| guest.is_ha && may_move);
    let mut after = before.clone();
    after.set_guest(vmid, chosen.unwrap_or(&guest.node), None, true);
    let loss = |node: &String| {
        let unplaced = Some(after.failover(node).unplaced).filter(|unplaced| !unplaced.is_empty())?;
        let known: BTreeSet<u32> = before.failover(node).unplaced.iter().map(|it| it.vmid).collect();
        let victim =
            unplaced.iter().find(|it| !known.contains(&it.vmid)).filter(|_| unplaced.len() > known.len())?;
        Some(format!("if node '{node}' then failed, HA guest {} would fit on no other node", victim.vmid))
    };
    Ok(model.nodes.keys().find_map(loss))
}

#[cfg(test)]
mod tests {
    use placement_core::{Guest, Memory, Node};

    use super::*;

    /// Nodes `a` and `b` with 100 MiB each, and guests given as VMID, node, MiB and whether HA runs them. The rest are stopped.
    fn model(guests: &[(u32, &str, u64, bool)]) -> Cluster {
        let node =
            Node { memory: Some(Memory { capacity: 100 << 20, measured_free: None }), ..Node::default() };
        let guest = |&(vmid, node, mib, is_ha): &(u32, &str, u64, bool)| {
            let needs = Arc::new(Needs { memory: mib << 20, ..Needs::default() });
            (vmid, Guest { node: node.to_owned(), is_ha, is_active: is_ha, needs, ..Guest::default() })
        };
        Cluster {
            nodes: ["a", "b"].map(|name| (name.to_owned(), node.clone())).into(),
            guests: guests.iter().map(guest).collect(),
            ..Cluster::default()
        }
    }

    #[test]
    fn a_start_is_a_loss_only_if_it_leaves_more_guests_without_a_place() {
        let stopped = [(200, "b", 40, false), (201, "b", 41, false), (202, "a", 90, false)];
        let enough = model(&[&[(100, "a", 60, true)], &stopped[..]].concat());
        let losses = [200, 201, 202].map(|vmid| loss_by_start(&enough, vmid).unwrap());
        let expected = "if node 'a' then failed, HA guest 100 would fit on no other node";
        assert_eq!(losses, [None, Some(expected.to_owned()), None]);

        let short = model(&[&[(100, "a", 101, true)], &stopped[..]].concat());
        assert_eq!(loss_by_start(&short, 201).unwrap(), None);
        assert!(matches!(loss_by_start(&short, 999), Err(Error::UnknownVm(999))));
    }

    #[test]
    fn memory_that_a_running_guest_is_to_get_counts() {
        let loss = |mib: u64| {
            let running = model(&[(100, "a", 60, true), (200, "b", 20, true)]);
            loss_with_pending(running, 200, &Needs { memory: mib << 20, ..Needs::default() }).unwrap()
        };
        assert_eq!([10, 20, 40, 41].map(|mib| loss(mib).is_some()), [false, false, false, true]);
    }

    #[test]
    fn without_quorum_no_guest_has_a_place() {
        let (mut answer, _) =
            capacity(&model(&[(100, "a", 60, true)]), &api::GetCapacityRequest::default()).unwrap();
        lose_quorum(&mut answer, "b", "1 of 2".to_owned());
        assert!(
            !answer.sufficient && answer.nodes[1].quorum_loss == "1 of 2",
            "the guest of a needs the vote of b"
        );
        lose_quorum(&mut answer, "a", "1 of 2".to_owned());
        let plan = answer.nodes[0].plan.as_ref().unwrap();
        assert_eq!((answer.sufficient, answer.nodes[0].unplaced_guests, plan.moves.len()), (false, 1, 0));
        assert!(plan.unplaced[0].reason.contains("no quorum"));
    }

    #[test]
    fn an_explanation_agrees_with_the_plan_of_the_whole_node() {
        let model = model(&[(100, "a", 60, true), (101, "a", 50, true)]);
        let (answer, unplaced) = capacity(&model, &api::GetCapacityRequest::default()).unwrap();
        let plan = answer.nodes[0].plan.as_ref().unwrap();
        assert_eq!((answer.sufficient, plan.moves.len(), answer.nodes[1].ha_guests), (false, 1, 0));
        assert!(plan.unplaced[0].reason.starts_with("b: it has "), "{plan:?}");
        assert_eq!(Vec::from_iter(unplaced.values()), [&plan.unplaced[0].reason]);

        let chosen = |guest: Option<&api::PlacementGuest>, scenario: Scenario, as_it_is| {
            let request =
                api::ExplainGuestRequest { vmid: guest.unwrap().vmid, scenario: scenario.into(), as_it_is };
            explain(&model, request).unwrap().chosen
        };
        let (moved, left) = (plan.moves[0].guest.as_ref(), plan.unplaced[0].guest.as_ref());
        assert_eq!(chosen(moved, Scenario::Failure, false), "b");
        assert_eq!(chosen(left, Scenario::Failure, false), "");
        assert_eq!(chosen(left, Scenario::Drain, true), "b", "alone it fits");
    }
}
