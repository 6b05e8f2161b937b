//! The I/O of the operation engine; `engine_core` decides. See `services/guest/engine/core/README.md`.
//!
//! An operation is a future that is given to [`run`]. It changes its guest's configuration only through an `Admitted`, which writes
//! the record in the same transaction, and has no cleanup of its own.
//!
//! | file | holds |
//! |---|---|
//! | `writes.rs` | locks and commits |
//! | `round.rs` | the execution of the reconciler's steps |
//! | `recovery.rs` | the records that a crash or a failed round has left |
//! | `space.rs` | the free space that a copy leaves to the guests |
//! | `drain.rs` | the wait for tasks when guestd stops |

pub(crate) mod drain;
pub(crate) mod recovery;
mod round;
pub(crate) mod space;
#[cfg(test)]
mod tests;
mod writes;

use std::sync::Arc;

use engine_core::Reconciler;

use crate::registry::Guests;

pub(crate) use guestd_volumes::Operation;

pub(crate) use self::{
    round::{GuestLock, Report},
    writes::{Permissions, lock, mark_snapshot, transact, unlock, write},
};

/// The config lock of a guest that gets new volumes.
pub(crate) const CREATE_LOCK: &str = "create";

/// Awaits `work`, and then undoes or completes what it has left. The caller must not hold the guest lock.
pub(crate) fn run<T>(
    guests: &Arc<Guests>,
    operation: &Operation,
    work: impl Future<Output = T>,
) -> impl Future<Output = T> {
    // An `async fn` would hold two copies of a large future.
    let work = Box::pin(work);
    async move {
        let result = work.await;
        settle(guests, operation, GuestLock::Take).await;
        result
    }
}

/// Undoes or completes an operation. What fails is retried in the background once `operation` is dropped.
pub(crate) async fn settle(guests: &Arc<Guests>, operation: &Operation, guest_lock: GuestLock) -> Report {
    let report = round::run(guests, operation, &mut Reconciler::default(), guest_lock).await;
    report.log(guests, operation).await;
    report
}
