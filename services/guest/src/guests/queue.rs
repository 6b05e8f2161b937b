//! The guests that are still to be started automatically.

use std::{collections::BTreeSet, fs, path::PathBuf};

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
    /// Has an empty file for each cancelled guest, for the next guestd of this boot.
    directory: Option<PathBuf>,
}

impl Queue {
    /// An empty queue with the cancellations that `directory` lists.
    pub(crate) fn new(directory: PathBuf) -> Self {
        let entries = guestd_volumes::directory::entries(&directory, "cancelled starts may be repeated");
        let cancelled =
            entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse::<Vmid>().ok()).collect();
        Self(Mutex::new(State { waiting: BTreeSet::new(), cancelled, directory: Some(directory) }))
    }

    /// Deletes the stored cancellations and stores no further ones, as they must not apply to the next boot.
    pub(crate) fn end_boot(&self) {
        if let Some(directory) = self.0.lock().directory.take() {
            // Fails if there was no cancellation.
            let _ = fs::remove_dir_all(directory);
        }
    }

    pub(crate) fn fill(&self, vmids: impl Iterator<Item = Vmid>) {
        let mut state = self.0.lock();
        let waiting = vmids.filter(|vmid| !state.cancelled.contains(vmid)).collect();
        state.waiting = waiting;
    }

    pub(crate) fn contains(&self, vmid: Vmid) -> bool {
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
        if state.cancelled.insert(vmid)
            && let Some(directory) = &state.directory
            && let Err(error) =
                fs::create_dir_all(directory).and_then(|()| fs::write(directory.join(vmid.to_string()), ""))
        {
            tracing::warn!(vmid = vmid.get(), %error, "cannot record the stop; a restart of guestd may start the guest");
        }
        state.waiting.remove(&vmid)
    }

    /// Reverts [`Self::cancel`] for guests that have been started since.
    pub(crate) fn readmit(&self, vmids: &BTreeSet<Vmid>) {
        let mut state = self.0.lock();
        for vmid in vmids {
            if state.cancelled.remove(vmid)
                && let Some(directory) = &state.directory
            {
                let _ = fs::remove_file(directory.join(vmid.to_string()));
            }
        }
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

    #[test]
    fn a_cancellation_outlives_guestd_but_not_the_boot() {
        let vmids = [100, 101].map(|vmid| Vmid::try_from(vmid).unwrap());
        let root = tempfile::tempdir().unwrap();
        let restart = || {
            let queue = Queue::new(root.path().join("stopped"));
            queue.fill(vmids.into_iter());
            queue
        };
        let queue = restart();
        assert!(queue.cancel(vmids[0]) && queue.cancel(vmids[1]));
        queue.readmit(&BTreeSet::from([vmids[1]]));

        let queue = restart();
        assert_eq!(queue.all(), BTreeSet::from([vmids[1]]));
        queue.end_boot();
        assert!(queue.cancel(vmids[1]));
        assert_eq!(restart().all(), BTreeSet::from(vmids));
    }
}
