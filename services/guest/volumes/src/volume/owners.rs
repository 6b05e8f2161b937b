//! What volumes need to know about the guests of this node.

use std::sync::Arc;

use quorate_types::Vmid;
use tokio::sync::Mutex;

/// The guests of this node, as removal, deactivation and recovery see them. No method may block or call back into this crate.
pub trait Owners: Send + Sync {
    /// The guests that have a process.
    fn running_vmids(&self) -> Vec<Vmid>;

    /// Whether a running guest still waits for its migration.
    fn is_incoming(&self, vmid: Vmid) -> bool;

    /// Whether a guest has a running task, or an interrupted one is being rolled back.
    fn has_task(&self, vmid: Vmid) -> bool;

    /// The guest lock, which serializes the operations on one guest.
    fn guest_mutex(&self, vmid: Vmid) -> Arc<Mutex<()>>;

    /// Whether an operation works on a guest.
    fn is_busy(&self, vmid: Vmid) -> bool {
        self.has_task(vmid) || self.guest_mutex(vmid).try_lock().is_err()
    }
}
