//! The I/O of the operation engine; `engine_core` decides. See `services/guest/engine/core/README.md`.
//!
//! An operation is a future that is given to [`run`]. It changes its guest's configuration only together with its record, in one
//! [write](crate::Write::recording), and has no cleanup of its own.
//!
//! | file | holds |
//! |---|---|
//! | `task.rs` | the operations that copy disks |
//! | `locks.rs` | the config locks and snapshots that operations own |
//! | `round.rs` | the execution of the reconciler's steps |
//! | `recovery.rs` | the records that a crash or a failed round has left |
//! | `space.rs` | the free space that a copy leaves to the guests |
//! | `drain.rs` | the wait for tasks when guestd stops |

pub mod drain;
mod locks;
pub mod recovery;
mod round;
pub mod space;
mod task;

use std::{ops::Deref, sync::Arc};

use engine_core::{Action, Reconciler, Record};
use futures_util::future::BoxFuture;

use crate::{Error, GuestLock, LoadedConfig, Registry, WriteGuard};

pub use guestd_volumes::Operation;

pub use self::{
    locks::{check_settled, lock, mark_snapshot, unlock},
    round::Report,
    task::Task,
};

/// Why a step that changes a guest can rely on its lock and its configuration.
const SEEN: &str = "the reconciler changes only a guest that it has seen";

/// The steps that the operations perform for the engine when it undoes or completes one.
pub trait Steps: Deref<Target = Registry> + Send + Sync + 'static {
    /// The error of an operation.
    type Error: std::error::Error + From<Error> + Send + Sync + 'static;

    /// The guard of the configurations that the engine writes.
    fn write_guard(&self) -> Arc<dyn WriteGuard>;

    /// Executes an action that concerns a guest's process, snapshots or base images. The engine then stores the scene's record
    /// and, after [`Action::Unlock`] and [`Action::DeleteSnapshot`], its configuration.
    fn execute<'a>(
        self: &'a Arc<Self>,
        action: Action,
        scene: Scene<'a>,
    ) -> BoxFuture<'a, Result<(), Self::Error>>;
}

/// What an action works on.
pub struct Scene<'a> {
    /// The operation that is undone or completed.
    pub operation: &'a Operation,
    /// Its record after the action.
    pub then: &'a mut Record,
    guest_lock: Option<&'a GuestLock>,
    loaded: Option<&'a mut LoadedConfig>,
}

impl<'a> Scene<'a> {
    /// The guest lock, which the engine holds for an operation that has a guest.
    pub fn guest_lock(&self) -> &'a GuestLock {
        self.guest_lock.expect(SEEN)
    }

    /// The configuration from which the action was derived.
    pub fn loaded(&mut self) -> &mut LoadedConfig {
        self.loaded.as_mut().expect(SEEN)
    }
}

/// Awaits `work`, and then undoes or completes what it has left. The caller must not hold the guest lock.
pub fn run<T>(
    steps: &Arc<impl Steps>,
    operation: &Operation,
    work: impl Future<Output = T>,
) -> impl Future<Output = T> {
    // An `async fn` would hold two copies of a large future.
    let work = Box::pin(work);
    async move {
        let result = work.await;
        settle(steps, operation, None).await;
        result
    }
}

/// Undoes or completes an operation. What fails is retried in the background once `operation` is dropped.
///
/// A caller that has just used the storages may pass on its guest lock, so that no other operation comes in between.
pub async fn settle<S: Steps>(
    steps: &Arc<S>,
    operation: &Operation,
    guest_lock: Option<GuestLock>,
) -> Report<S::Error> {
    let report = round::run(steps, operation, &mut Reconciler::default(), guest_lock).await;
    report.log(steps, operation).await;
    report
}
