//! One transfer per guest at a time, in either direction. It does not hold the guest lock, and gives way to any later claim.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use quorate_types::Vmid;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

use super::busy;
use crate::Result;

type Queue = tokio::sync::Mutex<()>;

/// The latest claim for a guest.
#[derive(Default)]
struct Claim {
    /// It stays alive while a task has the turn or waits for it.
    queue: Weak<Queue>,
    cancel: CancellationToken,
    /// The snapshots that are being sent, which ZFS refuses to delete.
    sending: Arc<Mutex<Vec<String>>>,
}

/// The claims of all guests.
#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<Vmid, Claim>>);

/// The right to change a guest's replication snapshots or its replica on this node.
pub(super) struct Turn {
    pub(super) vmid: Vmid,
    /// Asks the holder to end soon.
    pub(super) cancel: CancellationToken,
    /// The snapshots of the stream that the holder is sending.
    pub(super) sending: Arc<Mutex<Vec<String>>>,
    _guard: OwnedMutexGuard<()>,
}

impl Turns {
    /// Interrupts the present holder, and waits until it has ended.
    pub(super) async fn claim(&self, vmid: Vmid) -> Turn {
        let (queue, cancel, sending) = {
            let mut claims = self.0.lock();
            let claim = claims.entry(vmid).or_default();
            claim.cancel.cancel();
            let queue = claim.queue.upgrade().unwrap_or_default();
            *claim = Claim { queue: Arc::downgrade(&queue), ..Claim::default() };
            (queue, claim.cancel.clone(), claim.sending.clone())
        };
        Turn { vmid, cancel, sending, _guard: queue.lock_owned().await }
    }

    /// Takes the turn unless another task has it or waits for it.
    pub(super) fn try_claim(&self, vmid: Vmid) -> Option<Turn> {
        let mut claims = self.0.lock();
        claims.retain(|_, claim| claim.queue.strong_count() > 0);
        if claims.contains_key(&vmid) {
            return None;
        }
        let queue = Arc::new(Queue::default());
        let claim = claims.entry(vmid).or_insert(Claim { queue: Arc::downgrade(&queue), ..Claim::default() });
        let (cancel, sending) = (claim.cancel.clone(), claim.sending.clone());
        Some(Turn { vmid, cancel, sending, _guard: queue.try_lock_owned().ok()? })
    }

    /// Whether a stream uses this snapshot.
    pub(super) fn is_sending(&self, vmid: Vmid, name: &str) -> bool {
        self.0.lock().get(&vmid).is_some_and(|claim| claim.sending.lock().iter().any(|one| one == name))
    }
}

impl Turn {
    /// Awaits `work`, and drops it if the holder is interrupted. It must therefore be safe to cancel at any point.
    pub(super) async fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => Err(busy(self.vmid, "the transfer was interrupted")),
            result = work => result,
        }
    }

    /// Fails if the holder is interrupted.
    pub(super) async fn check(&self) -> Result<()> {
        self.run(async { Ok(()) }).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn the_latest_claim_interrupts_the_holder_and_all_that_wait() {
        let (turns, vmid) = (Turns::default(), Vmid::try_from(100).unwrap());
        let first = turns.try_claim(vmid).unwrap();
        let (mut second, mut third) = (Box::pin(turns.claim(vmid)), Box::pin(turns.claim(vmid)));
        assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
        assert!(first.check().await.is_err());
        drop(first);
        assert!(turns.try_claim(vmid).is_none());
        assert!(second.await.check().await.is_err());
        assert!(third.await.check().await.is_ok());
        assert!(turns.try_claim(vmid).is_some());
    }
}
