//! The engine's plans and explanations as API messages.

use placement_core::{Cluster, Explanation, Move, NodeState, Obstacle, Outcome, Plan};
use quorate_proto::ha::v1::{self as api, node_verdict};

/// The unplaced guests of one response that come with their verdicts.
pub(super) const EXPLAINED_MAX: usize = 100;

/// A guest of the model.
pub(crate) fn guest(model: &Cluster, vmid: u32) -> Option<api::PlacementGuest> {
    let guest = model.guests.get(&vmid)?;
    Some(api::PlacementGuest {
        vmid,
        r#type: if guest.needs.is_container { "lxc" } else { "qemu" }.to_owned(),
        node: guest.node.clone(),
        memory_bytes: guest.needs.memory,
        active: guest.is_active,
        ha: guest.is_ha,
    })
}

/// The resource ID of a guest of the model, such as `vm:100`.
pub(super) fn sid(model: &Cluster, vmid: u32) -> String {
    let is_container = model.guests.get(&vmid).is_some_and(|guest| guest.needs.is_container);
    format!("{}:{vmid}", if is_container { "ct" } else { "vm" })
}

/// A move without its verdicts.
pub(crate) fn planned_move(model: &Cluster, planned: &Move) -> api::PlannedMove {
    let replicas = model.guests.get(&planned.vmid).and_then(|guest| guest.replicas.as_ref());
    let replicas = replicas.filter(|it| it.usable().any(|(node, _)| node == planned.to));
    let first = planned.explanation.nodes.first();
    api::PlannedMove {
        guest: guest(model, planned.vmid),
        target: planned.to.clone(),
        reason: first.map(|verdict| verdict.outcome.to_string()).unwrap_or_default(),
        nodes: Vec::new(),
        one_way: planned.is_one_way,
        local_volumes: model.has_local_volumes(planned.vmid),
        replica: replicas.map(|it| it.mode().to_owned()).unwrap_or_default(),
    }
}

/// A plan that is the only one in its response.
pub(crate) fn plan(model: &Cluster, plan: &Plan) -> api::Plan {
    plan_explaining(model, plan, EXPLAINED_MAX)
}

/// A plan in which the first `explained` unplaced guests have their verdicts.
pub(crate) fn plan_explaining(model: &Cluster, plan: &Plan, explained: usize) -> api::Plan {
    let moves = plan.moves.iter().map(|planned| planned_move(model, planned));
    let unplaced = plan.unplaced.iter().enumerate().map(|(index, explanation)| api::UnplacedGuest {
        guest: guest(model, explanation.vmid),
        reason: why_nowhere(model, explanation),
        pinned: explanation.is_pinned(),
        nodes: if index < explained { verdicts(model, explanation) } else { Vec::new() },
    });
    api::Plan { moves: moves.collect(), unplaced: unplaced.collect() }
}

/// The first obstacle of a few of the other nodes.
pub(super) fn why_nowhere(model: &Cluster, explanation: &Explanation) -> String {
    let own = model.guests.get(&explanation.vmid).map(|guest| &guest.node);
    let nodes = explanation.nodes.iter().filter(|verdict| Some(&verdict.node) != own).cloned().collect();
    let text = Explanation { vmid: explanation.vmid, chosen: None, nodes }.to_string();
    text.split_once(": ").map_or("there is no other node", |(_, obstacles)| obstacles).to_owned()
}

/// The verdict on each node.
pub(crate) fn verdicts(model: &Cluster, explanation: &Explanation) -> Vec<api::NodeVerdict> {
    let verdicts = explanation.nodes.iter().map(|verdict| {
        let (outcome, obstacles) = match &verdict.outcome {
            Outcome::Chosen(_) => (node_verdict::Outcome::Chosen, &[][..]),
            Outcome::Outranked(_) => (node_verdict::Outcome::Possible, &[][..]),
            Outcome::Rejected(obstacles) => (node_verdict::Outcome::Excluded, &obstacles[..]),
        };
        api::NodeVerdict {
            node: verdict.node.clone(),
            outcome: outcome.into(),
            summary: verdict.outcome.to_string(),
            objections: obstacles
                .iter()
                .map(|obstacle| objection(model, explanation.vmid, obstacle))
                .collect(),
        }
    });
    verdicts.collect()
}

/// migrationd checks a node's equipment; only the HA manager also checks rules, memory and maintenance.
fn objection(model: &Cluster, vmid: u32, obstacle: &Obstacle) -> api::Objection {
    let is_ha = model.guests.get(&vmid).is_some_and(|guest| guest.is_ha);
    let (code, blocks_migration) = match obstacle {
        Obstacle::State(NodeState::Offline) | Obstacle::Unknown => ("offline", true),
        Obstacle::State(NodeState::Maintenance) => ("maintenance", is_ha),
        Obstacle::State(NodeState::NotReady | NodeState::Available) => ("not-ready", is_ha),
        Obstacle::Excluded => ("not-a-target", false),
        Obstacle::NotListed(_) => ("node-affinity", is_ha),
        Obstacle::Apart { .. } | Obstacle::Together { .. } | Obstacle::Partner(..) => {
            ("resource-affinity", is_ha)
        }
        Obstacle::Storage(_) => ("storage", is_ha),
        Obstacle::LocalDisk { .. } => ("local-disk", is_ha),
        Obstacle::Replica(_) => ("replica", is_ha),
        Obstacle::Snapshots(_) => ("local-disk", true),
        Obstacle::HostDevice(_) => ("host-device", true),
        Obstacle::Bridge(_) => ("bridge", true),
        Obstacle::Cpu(_) => ("cpu", true),
        Obstacle::Program(_) => ("program", true),
        Obstacle::Memory { .. } => ("memory", is_ha),
    };
    let sid = match obstacle {
        Obstacle::NotListed(_) | Obstacle::Together { .. } => sid(model, vmid),
        Obstacle::Apart { partner, .. } | Obstacle::Partner(partner, _) => sid(model, *partner),
        _ => String::new(),
    };
    api::Objection { code: code.to_owned(), message: obstacle.to_string(), blocks_migration, sid }
}
