//! The placement engine's view of the cluster, corrected by what the manager knows better: node health and service states.

use std::collections::BTreeMap;

use placement_core::{Cluster, Guest, NodeState, Planner};
use quorate_types::Vmid;

use super::{ClusterView, Health};
use crate::{
    files::Files,
    resources::RequestedState,
    sid::Sid,
    status::{ManagerStatus, Mode, State},
};

/// Whether a node's guests are to leave it: for maintenance, or because it shuts down under `shutdown_policy=migrate`.
pub(super) fn is_in_maintenance(files: &Files, status: &ManagerStatus, node: &str) -> bool {
    status.maintenance.contains(node) || files.agent(node).is_some_and(|(agent, _)| agent.leaving)
}

/// The model in which the services are as in `status`.
pub(super) fn build(
    files: &Files,
    view: &ClusterView,
    health: &BTreeMap<String, Health>,
    status: &ManagerStatus,
) -> Cluster {
    let nodes = if view.nodes.is_empty() { health.keys().cloned().collect() } else { view.nodes.clone() };
    let mut cluster = view.inputs.model(files, &nodes, &view.members);
    for (name, node) in &mut cluster.nodes {
        let is_active = files.agent(name).is_some_and(|(agent, _)| agent.mode == Mode::Active);
        node.state = match health.get(name) {
            None | Some(Health::Unresponsive | Health::Contested | Health::Expired | Health::Fenced) => {
                NodeState::Offline
            }
            _ if is_in_maintenance(files, status, name) => NodeState::Maintenance,
            Some(Health::Online) if is_active => NodeState::Available,
            Some(Health::Online | Health::Frozen | Health::GracePeriod) => NodeState::NotReady,
        };
    }
    for (sid, service) in &status.service_status {
        let Some(resource) = files.resources().get(sid) else { continue };
        if service.state == State::Ignored || files.owner(*sid).is_none() {
            continue;
        }
        let is_online = health.get(&service.node) == Some(&Health::Online);
        let runs = is_online && files.lease_holder(*sid).is_some();
        let is_wanted = resource.wanted == RequestedState::Started;
        // Unknown needs never prevent a recovery.
        let unknown = || Guest { no_failback: !resource.failback, ..Guest::default() };
        let guest = cluster.guests.entry(sid.vmid()).or_insert_with(unknown);
        guest.is_ha = true;
        guest.is_settled &= runs && guest.node == service.node;
        guest.node.clone_from(&service.node);
        guest.is_active = runs || (is_wanted && !matches!(service.state, State::Stopped | State::Error));
        // The model may know of a migration that is about to be requested.
        guest.target = service.target.clone().or_else(|| guest.target.take().filter(|_| runs));
    }
    cluster
}

/// The ID of the service with this VMID.
pub(super) fn sid_of(status: &ManagerStatus, vmid: u32) -> Option<Sid> {
    let sid = Sid::from(Vmid::try_from(vmid).ok()?);
    status.service_status.get_key_value(&sid).map(|(sid, _)| *sid)
}

/// The active services that a positive rule keeps with this one.
pub(super) fn managed_partners(
    planner: &Planner<'_>,
    cluster: &Cluster,
    status: &ManagerStatus,
    sid: Sid,
) -> Vec<Sid> {
    let partners = planner.partners(sid.vmid()).into_iter().filter(|vmid| cluster.guests[vmid].is_ha);
    partners.filter_map(|vmid| sid_of(status, vmid)).collect()
}
