//! The operations of guestd that a pull uses.

use std::sync::Arc;

use guestd_registry::task::{ByteCounters, ProgressSink};
use quorate_client::Transaction;
use quorate_formats::guest::VmConfig;
use quorate_types::{GuestKind, Vmid};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{
    Volumes,
    source::{Guest, Shutdown},
};

/// A task of the operation engine. Dropping it ends the task.
pub struct Task {
    /// Cancels it.
    pub cancelled: CancellationToken,
    /// Its progress.
    pub counters: Arc<ByteCounters>,
    /// The engine's own handle.
    pub handle: Box<dyn Send + Sync>,
}

/// Makes a guest's placeholder and its pull's record from its VMID and its new volumes.
pub type Describe<'a> = &'a (dyn Fn(Vmid, Volumes) -> (VmConfig, Transaction) + Send + Sync);

/// Changes a configuration under its guest lock, or returns an obstacle.
pub type Change<'a> = &'a (dyn Fn(&mut VmConfig) -> Result<(), Status> + Send + Sync);

/// The part of guestd that creates, changes, starts and stops guests.
#[tonic::async_trait]
pub trait Host: Send + Sync {
    /// Begins the guest's task.
    fn begin(&self, vmid: Vmid, progress: ProgressSink) -> Result<Task, Status>;

    /// Allocates the volumes of a guest, and commits its placeholder in one operation. VMID 0 stands for the next free one.
    async fn reserve(&self, vmid: u32, guest: &Guest, describe: Describe<'_>) -> Result<Vmid, Status>;

    /// Gives a configuration its cloud-init drive, on `storage` if that is not empty, and fails if it could not start here.
    async fn complete(
        &self,
        vmid: Vmid,
        kind: GuestKind,
        config: &mut VmConfig,
        storage: &str,
    ) -> Result<(), Status>;

    /// Changes the configuration of a stopped guest that HA does not manage, whatever its lock, in one transaction with `others`.
    async fn replace(&self, vmid: Vmid, change: Change<'_>, others: Transaction) -> Result<(), Status>;

    /// Starts a guest unless it runs.
    async fn start(&self, vmid: Vmid) -> Result<(), Status>;

    /// Shuts a guest down if it runs.
    async fn shut_down(&self, vmid: Vmid, shutdown: Shutdown) -> Result<(), Status>;

    /// Destroys a placeholder.
    async fn destroy(&self, vmid: Vmid) -> Result<(), Status>;
}
