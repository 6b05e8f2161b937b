//! The values that prove that a guest's configuration may be written.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use quorate_client::Transaction;
use quorate_formats::guest::VmConfig;
use quorate_types::Vmid;
use tokio::sync::OwnedMutexGuard;

use super::{Change, Write, Writer};
use crate::{Error, LoadedConfig};

/// The in-memory lock that serializes the operations on one guest. It is released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct GuestLock {
    vmid: Vmid,
    _held: Arc<OwnedMutexGuard<()>>,
}

impl GuestLock {
    pub(crate) fn new(vmid: Vmid, held: OwnedMutexGuard<()>) -> Self {
        Self { vmid, _held: Arc::new(held) }
    }
}

/// What a [`WriteGuard`] needs to be held until the write is committed.
pub type Permit = Option<Box<dyn Send + Sync>>;

/// Sees each change of a local guest's configuration before it is committed. Replication implements it.
pub trait WriteGuard: Send + Sync {
    /// Rejects the replacement of the first configuration by the second, or adds to `transaction` what must change with it.
    fn admit<'a>(
        &'a self,
        vmid: Vmid,
        configs: (&'a LoadedConfig, &'a VmConfig),
        transaction: &'a mut Transaction,
    ) -> BoxFuture<'a, Result<Permit, Error>>;
}

/// The right to write one local guest's configuration: its guest lock, and the guard that each write has to pass.
pub struct WriteAccess {
    lock: GuestLock,
    pub(super) guard: Arc<dyn WriteGuard>,
}

impl WriteAccess {
    /// An operation gets this from its admission, and does not build it.
    pub fn new(lock: GuestLock, guard: Arc<dyn WriteGuard>) -> Self {
        Self { lock, guard }
    }

    /// The guest.
    pub fn vmid(&self) -> Vmid {
        self.lock.vmid
    }

    /// The write that replaces `loaded` by `config`.
    pub fn replace<'a>(&'a self, loaded: &'a LoadedConfig, config: &'a VmConfig) -> Write<'a> {
        Write::new(Writer::Owner(self), loaded, Change::Replace(config))
    }
}
