//! Finds stale config locks, which would stop an update only after its node was drained.
//!
//! A lock that a running task may hold is no obstacle: it ends by itself, and the drain waits for it.

use quorate_daemon::client::deadline;
use quorate_proto::{
    guest::v1::{GuestStatus, GuestType},
    task::v1::{ListTasksRequest, Task, TaskOutcome, task_service_client::TaskServiceClient},
};

use super::{
    Updates,
    observe::{NAMED_MAX, QUERY},
};

/// Whether a guest has the lock of an operation. `suspended` only marks a saved state.
pub(super) fn is_locked(guest: &GuestStatus) -> bool {
    !["", "suspended"].contains(&guest.lock.as_str())
}

/// Whether a task may hold a guest's lock. A task's ID is the VMID, but that of a clone is the source, and that of a backup
/// job or of a guest with an automatic VMID is empty.
fn may_hold(task: &Task, guest: &GuestStatus) -> bool {
    task.id == guest.vmid.to_string()
        || match (guest.lock.as_str(), task.r#type.as_str()) {
            ("clone" | "create", "qmclone" | "vzclone") => true,
            ("backup", "vzdump") | ("create", "qmcreate" | "vzcreate" | "qmrestore" | "vzrestore") => {
                task.id.is_empty() && task.node == guest.node
            }
            _ => false,
        }
}

/// The stale locks as obstacles. The locked guests are listed `before` and `after` the `running` tasks, since a task may
/// begin or end between two queries.
fn obstacles(before: &[GuestStatus], running: &[Task], after: &[GuestStatus]) -> Vec<String> {
    let stale = after.iter().filter(|guest| {
        before.iter().any(|earlier| earlier.vmid == guest.vmid && earlier.lock == guest.lock)
            && !running.iter().any(|task| may_hold(task, guest))
    });
    let mut lines: Vec<String> = stale
        .map(|guest| {
            let GuestStatus { vmid, lock, .. } = guest;
            let tool = if guest.r#type() == GuestType::Container { "pct" } else { "qm" };
            format!("guest {vmid} has a stale lock ({lock}); check the guest, and run '{tool} unlock {vmid}'")
        })
        .collect();
    if lines.len() > NAMED_MAX {
        let more = lines.len() - NAMED_MAX;
        lines.truncate(NAMED_MAX);
        lines.push(format!("{more} more guests have a stale lock"));
    }
    lines
}

impl Updates {
    /// An obstacle for each stale lock on a node. A failed query finds none: the health check reports its cause, and the locks
    /// are checked again before each command.
    pub(super) async fn stale_locks(&self, node: &str) -> Vec<String> {
        let Some(before) = self.locked_guests(node).await.filter(|guests| !guests.is_empty()) else {
            return Vec::new();
        };
        let Some(running) = self.running_tasks().await else { return Vec::new() };
        let after = self.locked_guests(node).await.unwrap_or_default();
        obstacles(&before, &running, &after)
    }

    async fn locked_guests(&self, node: &str) -> Option<Vec<GuestStatus>> {
        Some(self.node.guests_of(node, QUERY).await?.into_iter().filter(is_locked).collect())
    }

    /// The running tasks of all nodes, since that of a migration stays on its source. `None` if some may be missing.
    async fn running_tasks(&self) -> Option<Vec<Task>> {
        let outcomes = vec![i32::from(TaskOutcome::Running)];
        let request = ListTasksRequest { all_nodes: true, outcomes, ..ListTasksRequest::default() };
        let mut client = TaskServiceClient::new(self.node.daemons.channel("gatewayd"));
        let list = client.list_tasks(deadline(request, QUERY)).await.ok()?.into_inner();
        (list.unreachable_nodes.is_empty() && list.next_page_token.is_empty()).then_some(list.tasks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(lock: &str) -> GuestStatus {
        GuestStatus { vmid: 100, node: "hp1".into(), lock: lock.into(), ..GuestStatus::default() }
    }

    #[test]
    fn a_lock_is_stale_unless_a_running_task_may_hold_it() {
        for (lock, (node, kind, id), is_stale) in [
            ("backup", ("hp1", "vzdump", "100"), false),
            ("backup", ("hp1", "vzdump", ""), false),
            ("backup", ("hp1", "vzdump", "101"), true),
            ("backup", ("hp2", "vzdump", ""), true),
            ("backup", ("hp1", "clusterupdate", ""), true),
            ("snapshot", ("hp1", "vzdump", ""), true),
            ("clone", ("hp1", "qmclone", "900"), false),
            ("create", ("hp1", "vzclone", "900"), false),
            ("create", ("hp1", "qmrestore", "101"), true),
            ("migrate", ("hp2", "qmigrate", "100"), false),
        ] {
            let guests = [guest(lock)];
            let tasks = [Task { node: node.into(), r#type: kind.into(), id: id.into(), ..Task::default() }];
            assert_eq!(obstacles(&guests, &tasks, &guests).len(), usize::from(is_stale), "{lock}: {tasks:?}");
        }
    }

    #[test]
    fn only_a_lock_that_outlasts_the_queries_is_named() {
        let guests = [guest("backup")];
        assert!(obstacles(&guests, &[], &[]).is_empty());
        assert!(obstacles(&[guest("snapshot")], &[], &guests).is_empty());
        assert_eq!(
            obstacles(&guests, &[], &guests),
            ["guest 100 has a stale lock (backup); check the guest, and run 'qm unlock 100'"]
        );
    }
}
