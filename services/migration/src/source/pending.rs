//! The QMP commands that await a reply.
//!
//! The state machine polls on a timer, as often as every 10 ms, and most replies trigger further commands. Without a limit,
//! a QEMU that blocks for seconds would build a backlog that takes longer to work off than any command's timeout.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use migration_core::qmp::Command;
use parking_lot::Mutex;

/// How often the same command may be outstanding. With two, a query that follows an event need not wait for the next poll.
const DUPLICATES_MAX: usize = 2;

/// Commands awaiting a reply, by ID.
#[derive(Default)]
pub(super) struct PendingCommands {
    next: AtomicU64,
    open: Mutex<BTreeMap<u64, Command>>,
}

impl PendingCommands {
    /// Returns the command's ID, or `None` if it must not be sent because equal commands are outstanding.
    pub(super) fn register(&self, command: &Command) -> Option<u64> {
        let mut open = self.open.lock();
        if open.values().filter(|other| *other == command).count() >= DUPLICATES_MAX {
            return None;
        }
        let id = self.next.fetch_add(1, Ordering::Relaxed) + 1;
        open.insert(id, command.clone());
        Some(id)
    }

    pub(super) fn complete(&self, id: u64) -> Option<Command> {
        self.open.lock().remove(&id)
    }
}
