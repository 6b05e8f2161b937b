//! The guests that are still to be started automatically.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use quorate_types::Vmid;

/// A start or stop by any caller removes a guest, so that a late storage never overrides a user's decision.
#[derive(Debug, Default)]
pub(crate) struct Queue(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    waiting: BTreeSet<Vmid>,
    /// The guests that were stopped on request, possibly before the queue was filled.
    cancelled: BTreeSet<Vmid>,
}

impl Queue {
    pub(super) fn fill(&self, vmids: impl Iterator<Item = Vmid>) {
        let mut state = self.0.lock();
        let waiting = vmids.filter(|vmid| !state.cancelled.contains(vmid)).collect();
        state.waiting = waiting;
    }

    pub(super) fn contains(&self, vmid: Vmid) -> bool {
        self.0.lock().waiting.contains(&vmid)
    }

    pub(crate) fn all(&self) -> BTreeSet<Vmid> {
        self.0.lock().waiting.clone()
    }

    pub(crate) fn remove(&self, vmid: Vmid) {
        self.0.lock().waiting.remove(&vmid);
    }

    /// Removes a guest, and keeps it from being queued later. Returns whether it was queued.
    pub(crate) fn cancel(&self, vmid: Vmid) -> bool {
        let mut state = self.0.lock();
        state.cancelled.insert(vmid);
        state.waiting.remove(&vmid)
    }

    /// Reverts [`Self::cancel`] for guests that have been started since.
    pub(crate) fn readmit(&self, vmids: &BTreeSet<Vmid>) {
        self.0.lock().cancelled.retain(|vmid| !vmids.contains(vmid));
    }

    pub(crate) fn clear(&self) {
        self.0.lock().waiting.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_guest_is_not_queued_until_it_is_readmitted() {
        let vmids = [100, 101].map(|vmid| Vmid::try_from(vmid).unwrap());
        let queue = Queue::default();
        assert!(!queue.cancel(vmids[0]));
        queue.remove(vmids[1]);
        queue.fill(vmids.into_iter());
        assert_eq!(queue.all(), BTreeSet::from([vmids[1]]));

        assert!(queue.cancel(vmids[1]));
        queue.readmit(&BTreeSet::from([vmids[0]]));
        queue.fill(vmids.into_iter());
        assert_eq!(queue.all(), BTreeSet::from([vmids[0]]));
    }
}
