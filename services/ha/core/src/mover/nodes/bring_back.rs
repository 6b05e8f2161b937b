//! After a node's maintenance: starts the guests that were shut down, and migrates the others back.

use quorate_formats::ha::maintenance::{Node, Purpose, State};

use super::{BLOCKED_TIMEOUT, follow_manager, is_ready};
use crate::mover::pass::{Pass, show, stuck, unstick};

impl Pass<'_> {
    /// The reason why a guest cannot return, if any. If its temporary node has shut it down, that node starts it first.
    fn return_obstacle(&mut self, vmid: u32, from: &str, home: &str) -> Option<String> {
        if self.file.nodes.get(from).is_some_and(|node| node.restart.contains(&vmid)) {
            return Some(format!("it is shut down for the maintenance of node '{from}'"));
        }
        self.obstacle(vmid, home)
    }

    pub(super) fn bring_back(&mut self, name: &str, node: &mut Node) {
        let clock = self.view.clock;
        let mut old = std::mem::take(&mut node.guests);
        old.retain(|_, progress| progress.state != State::Moved);
        // The guests that were shut down come first: they are out of service, and need their former capacity.
        let starts = node.restart.iter().filter(|vmid| !node.away.contains_key(vmid));
        for vmid in starts.chain(node.away.keys()).copied().collect::<Vec<_>>() {
            let Some(guest) = self.view.guest(vmid) else { continue };
            let (mut progress, is_start) =
                (old.remove(&vmid).unwrap_or_default(), !node.away.contains_key(&vmid));
            if is_start {
                self.planner().activate(vmid);
            }
            match self.file.operations.get(&vmid) {
                Some(operation) if operation.to == name => show(&mut progress, operation),
                Some(_) => unstick(&mut progress),
                None if is_start && guest.is_up() => {
                    stuck(&mut progress, "its shutdown may still be in progress", clock, u64::MAX)
                }
                None if !is_ready(&mut progress, &guest, self) => {}
                None => {
                    let obstacle = if is_start { None } else { self.return_obstacle(vmid, guest.node, name) };
                    if let Some(obstacle) = obstacle {
                        stuck(&mut progress, &obstacle, clock, BLOCKED_TIMEOUT);
                    } else {
                        unstick(&mut progress);
                        let (purpose, from) =
                            if is_start { (Purpose::Start, name) } else { (Purpose::Return, guest.node) };
                        if self.has_slot(name) {
                            self.launch(vmid, &mut progress, purpose, from, name);
                            // If the migration leaves it stopped, it is started.
                            node.restart.extend(
                                (progress.state == State::Moving && guest.is_running).then_some(vmid),
                            );
                        }
                    }
                }
            }
            node.guests.insert(vmid, progress);
        }
        let ha = self.ha_guests_away(name);
        let is_manager_busy = ha.iter().any(|(_, guest)| guest.ha_target().is_some());
        for (vmid, guest) in ha {
            node.guests.entry(vmid).or_insert_with(|| {
                let mut progress = old.remove(&vmid).unwrap_or_default();
                follow_manager(&mut progress, &guest, is_manager_busy, clock);
                name.clone_into(&mut progress.target);
                progress
            });
        }
        // A guest that is still leaving returns when it has arrived.
        for (vmid, mut progress) in old {
            if let Some(operation) =
                self.file.operations.get(&vmid).filter(|operation| operation.from == name)
            {
                show(&mut progress, operation);
                node.guests.insert(vmid, progress);
            }
        }
    }
}
