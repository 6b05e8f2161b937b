//! Node selection by group priority, storage access, health and load.

use std::cmp::Reverse;

use super::{Health, Round};
use crate::{
    groups::Group,
    resources::Resource,
    sid::Sid,
    status::{Mode, Service, State},
};

impl Round<'_> {
    /// Whether a node can take the guest now.
    pub(super) fn is_eligible(&self, node: &str, sid: Sid, group: &Group) -> bool {
        let has_disks = self.cluster.usable.get(&sid).is_none_or(|nodes| nodes.contains(node));
        let is_active = self.files.agent(node).is_some_and(|(agent, _)| agent.mode == Mode::Active);
        has_disks
            && is_active
            && self.health(node) == Health::Online
            && !self.new.maintenance.contains(node)
            && (!group.restricted || group.nodes.contains_key(node))
    }

    /// The resource's group; a missing group imposes no constraints.
    pub(super) fn group(&self, resource: &Resource) -> Group {
        let group = resource.group.as_deref().and_then(|name| self.files.groups().get(name));
        group.unwrap_or_default()
    }

    /// Among the eligible nodes with the highest priority, the one with the fewest guests.
    pub(super) fn select_node(&self, sid: Sid, resource: &Resource, excluded: &[String]) -> Option<String> {
        let group = self.group(resource);
        let nodes = self.cluster.members.iter().filter(|node| !excluded.contains(node));
        let eligible = nodes.filter(|node| self.is_eligible(node, sid, &group));
        // Nodes outside the group rank below all its members.
        let priority = |node: &String| group.nodes.get(node).map(|priority| priority + 1).unwrap_or_default();
        eligible.min_by_key(|node| (Reverse(priority(node)), self.load(node), (*node).clone())).cloned()
    }

    /// A node with a higher priority than the current one, if failback is enabled.
    pub(super) fn failback_node(&self, sid: Sid, resource: &Resource, current: &str) -> Option<String> {
        let group = self.group(resource);
        if !resource.failback || group.no_failback || group.nodes.is_empty() {
            return None;
        }
        let best = self.select_node(sid, resource, &[])?;
        (group.nodes.get(&best) > group.nodes.get(current)).then_some(best)
    }

    fn load(&self, node: &str) -> usize {
        self.loads.get(node).copied().unwrap_or(0)
    }

    /// Stores a service's next state, and updates the loads.
    pub(super) fn set_service(&mut self, sid: Sid, service: Service) {
        if let Some(node) = loaded_node(&service) {
            *self.loads.entry(node.to_owned()).or_default() += 1;
        }
        let old = self.new.service_status.insert(sid, service);
        if let Some(load) = old.as_ref().and_then(loaded_node).and_then(|node| self.loads.get_mut(node)) {
            *load -= 1;
        }
    }
}

/// The node whose load an active service adds to: the one it is on or moving to.
pub(super) fn loaded_node(service: &Service) -> Option<&str> {
    let is_active = !matches!(service.state, State::Stopped | State::Ignored | State::Error);
    is_active.then(|| service.target.as_deref().unwrap_or(&service.node))
}
