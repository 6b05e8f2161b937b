//! The guests that are still to be started automatically.

use std::collections::BTreeSet;

use parking_lot::{Mutex, MutexGuard};
use quorate_types::Vmid;

/// A start or stop by any caller removes a guest, so that a late storage never overrides a user's decision.
#[derive(Debug, Default)]
pub(crate) struct Queue(Mutex<BTreeSet<Vmid>>);

impl Queue {
    pub(super) fn fill(&self, vmids: impl Iterator<Item = Vmid>) {
        *self.lock() = vmids.collect();
    }

    pub(super) fn contains(&self, vmid: Vmid) -> bool {
        self.lock().contains(&vmid)
    }

    pub(crate) fn all(&self) -> BTreeSet<Vmid> {
        self.lock().clone()
    }

    pub(crate) fn remove(&self, vmid: Vmid) {
        self.lock().remove(&vmid);
    }

    pub(crate) fn retain(&self, keep: impl FnMut(&Vmid) -> bool) {
        self.lock().retain(keep);
    }

    pub(crate) fn clear(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<Vmid>> {
        self.0.lock()
    }
}
