//! The streams of a guest's consoles, and the limits on their clients.

use std::{sync::Arc, time::Duration};

use quorate_types::Vmid;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{OwnedSemaphorePermit, Semaphore},
};

use crate::error::Error;

/// Open consoles of one guest.
pub(crate) const OPEN_MAX: usize = 16;
/// How long a client waits for the previous client of a serial port, which may be disconnecting.
const HANDOVER: Duration = Duration::from_secs(1);

/// The output of a console or a command.
pub type Reader = Box<dyn AsyncRead + Send + Unpin>;

/// The input of a console or a command.
pub type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// Limits the clients of one guest's consoles.
#[derive(Debug)]
pub struct Slots {
    all: Arc<Semaphore>,
    /// QEMU serves one client on each serial port.
    serial: [Arc<Semaphore>; 4],
}

impl Default for Slots {
    fn default() -> Self {
        let slots = |count| Arc::new(Semaphore::new(count));
        Self { all: slots(OPEN_MAX), serial: [1; 4].map(slots) }
    }
}

impl Slots {
    /// Admits a client until the permits are dropped. `port` is its serial port, if it uses one.
    pub async fn take(&self, vmid: Vmid, port: Option<u32>) -> Result<Vec<OwnedSemaphorePermit>, Error> {
        let any = self.all.clone().try_acquire_owned().map_err(|_| Error::TooManyConsoles(vmid.get()))?;
        let Some(port) = port else { return Ok(vec![any]) };
        match tokio::time::timeout(HANDOVER, self.serial[port as usize].clone().acquire_owned()).await {
            Ok(Ok(port)) => Ok(vec![any, port]),
            _ => Err(Error::ConsoleInUse(vmid.get())),
        }
    }
}
