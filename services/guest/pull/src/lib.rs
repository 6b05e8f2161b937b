//! Moves guests in from a Proxmox VE or ESXi host: the I/O around the steps of [`pull_core`].
//!
//! It never deletes a volume of the source, and trusts nothing that the source sends. [`Pulls`] holds the state, and [`Service`]
//! serves `pvecm pull`. The only calls back into guestd are those of [`Host`].
//!
//! | path | holds |
//! |---|---|
//! | `requests.rs`, `driver.rs`, `steps.rs` | the checks of a request; one guest's task; its steps |
//! | `record.rs`, `configs.rs` | the record of a pull, and the guest's configurations here |
//! | `transfer.rs`, `sink.rs` | a pass over the disks, and the volume that receives one |
//! | `source.rs`, `platform.rs`, `ssh.rs` | the interface of a source, its kinds, and the connection |
//! | `proxmox/`, `esxi/` | the sources |
//! | `check.rs`, `assess/`, `source_files.rs` | a guest's obstacles, from the files of both sides |

mod assess;
mod check;
mod configs;
mod driver;
mod error;
mod esxi;
mod host;
mod node_check;
mod platform;
mod proxmox;
mod record;
mod requests;
mod service;
pub mod sink;
pub mod source;
mod source_files;
pub mod ssh;
mod steps;
mod transfer;

use std::{collections::BTreeMap, sync::Arc};

use guestd_registry::Registry;
use quorate_types::Vmid;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

pub use self::{
    error::{Error, Result},
    host::{Change, Describe, Host, Task},
    record::{Copy, LOCK, Volumes},
    service::Service,
};

/// The pulls of this node.
pub struct Pulls {
    registry: Arc<Registry>,
    host: Arc<dyn Host>,
    /// Ends the tasks without a further step.
    shutdown: CancellationToken,
    /// Held while a request finds and creates its records.
    admission: Mutex<()>,
    guest_turns: Turns<Vmid>,
    /// By the source's host.
    link_turns: Turns<String>,
    listeners: Arc<driver::Listeners>,
}

impl Pulls {
    /// Creates the state. No interrupted pull continues before [`Self::resume`] is called.
    pub fn new(registry: Arc<Registry>, host: Arc<dyn Host>, shutdown: CancellationToken) -> Arc<Self> {
        let (guest_turns, link_turns) = (Turns(Default::default()), Turns(Default::default()));
        let (admission, listeners) = Default::default();
        Arc::new(Self { registry, host, shutdown, admission, guest_turns, link_turns, listeners })
    }
}

/// A queue for each key.
struct Turns<K>(parking_lot::Mutex<BTreeMap<K, Arc<Mutex<()>>>>);

impl<K: Ord> Turns<K> {
    fn of(&self, key: K) -> Arc<Mutex<()>> {
        self.0.lock().entry(key).or_default().clone()
    }
}
