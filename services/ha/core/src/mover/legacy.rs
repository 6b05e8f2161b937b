//! Keeps the set of nodes in maintenance in `ha/manager_status` equal to that in the mover's file.
//!
//! The manager obeys the former, and `ha/crm_commands` can change it. The mover writes both files
//! in one transaction, so any difference is such a request.

use std::collections::BTreeSet;

use quorate_formats::{ha::maintenance::Maintenance, syntax::text};

use super::pass::Pass;
use crate::{
    Edit, Files,
    manager::{COMMANDS, Command},
    status::{self, MANAGER, ManagerStatus, NodeState},
};

/// The key by which the mover marks the manager's file. Without it, that file is older than the mover's or has been reset, and
/// a node that it lacks is still in maintenance.
const MARKER: &str = "maintenance_tracked";

/// The node and the requested mode, if this line of `ha/crm_commands` is about maintenance.
fn request(line: &str) -> Option<(String, bool)> {
    match line.parse().ok()? {
        Command::EnableMaintenance(node) => Some((node, true)),
        Command::DisableMaintenance(node) => Some((node, false)),
        _ => None,
    }
}

fn requests(files: &Files) -> impl Iterator<Item = (String, bool)> {
    text::lines(files.text(COMMANDS)).filter_map(request)
}

/// Whether the manager's files differ from the mover's.
pub(super) fn is_stale(files: &Files, file: &Maintenance) -> bool {
    let manager = files.manager();
    !manager.maintenance.iter().map(String::as_str).eq(file.enabled())
        || (!manager.maintenance.is_empty() && !manager.other.contains_key(MARKER))
        || requests(files).next().is_some()
}

impl Pass<'_> {
    pub(super) fn is_legacy_stale(&self) -> bool {
        is_stale(self.view.files, &self.file)
    }

    /// Applies the requests that were made to the manager, and forgets the nodes that are no longer in the cluster.
    pub(super) fn adopt_legacy_requests(&mut self) {
        let (manager, nodes) = (self.view.files.manager(), self.view.nodes);
        for name in self.file.nodes.keys().filter(|name| !nodes.contains(*name)) {
            self.log.push(format!("node '{name}' is no longer in the cluster; its maintenance has ended"));
        }
        self.file.nodes.retain(|name, _| nodes.contains(name));
        let enabled: BTreeSet<String> = self.file.enabled().map(str::to_owned).collect();
        let mut wanted = manager.maintenance.clone();
        if !manager.other.contains_key(MARKER) {
            wanted.extend(enabled.iter().cloned());
        }
        for (node, enable) in requests(self.view.files) {
            if enable {
                wanted.insert(node);
            } else {
                wanted.remove(&node);
            }
        }
        for name in wanted.symmetric_difference(&enabled).filter(|name| nodes.contains(*name)) {
            let enable = wanted.contains(name);
            self.set_mode(name, enable, "").ha_only = enable;
        }
    }

    /// The edits of the manager's files. In any case they fail the transaction if the manager has reserved a node meanwhile.
    pub(super) fn legacy_edits(&self) -> Vec<Edit> {
        let files = self.view.files;
        let (path, expected) = (MANAGER.to_owned(), files.version(MANAGER));
        if !self.is_legacy_stale() && self.abandoned.is_none() {
            return vec![Edit::Check { path, expected }];
        }
        let mut manager = ManagerStatus { timestamp: files.timestamp(MANAGER), ..files.manager().clone() };
        manager.maintenance = self.file.enabled().map(str::to_owned).collect();
        manager.other.insert(MARKER.to_owned(), true.into());
        for service in manager.service_status.values_mut() {
            service.maintenance_node.take_if(|home| Some(&*home) == self.abandoned.as_ref());
        }
        // Without HA resources, no manager does this.
        for (node, state) in &mut manager.node_status {
            if manager.maintenance.contains(node) {
                *state = NodeState::Maintenance;
            } else if *state == NodeState::Maintenance {
                *state =
                    if self.view.members.contains(node) { NodeState::Online } else { NodeState::Unknown };
            }
        }
        let mut edits = vec![Edit::Put { path, text: status::print(&manager), expected }];
        if requests(files).next().is_some() {
            let (path, expected) = (COMMANDS.to_owned(), files.version(COMMANDS));
            let others = text::lines(files.text(COMMANDS)).filter(|line| request(line).is_none());
            let text: String = others.flat_map(|line| [line, "\n"]).collect();
            edits.push(if text.is_empty() {
                Edit::Delete { path, expected }
            } else {
                Edit::Put { path, text, expected }
            });
        }
        edits
    }
}
