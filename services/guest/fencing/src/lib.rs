//! Keeps a guest from running twice: guards, suspension, takeovers and stray guests.
//!
//! An HA-managed guest may run only while its node holds the HA lease, which had renews. A separate process, `quorate-guard`, is
//! armed before the guest's first instruction and fences it when the lease ends. [`Fencing`] is guestd's part in that.
//!
//! | file | holds |
//! |---|---|
//! | `state.rs` | whether HA manages a guest, and this node's HA lease |
//! | `guards.rs` | starting and replacing guards |
//! | `config_files.rs` | reading the config files that decide which guests need a guard |
//! | `claim.rs` | correcting this node's last renewal while had is down |
//! | `instances.rs` | querying the other members for an instance before a start |
//! | `discarded.rs` | finding a silent member's discarded renewal in the status store |
//! | `exemption.rs` | holding back a start until the lease exempts the guest |
//! | `late_writes.rs` | finding a VM's files that have no lock between hosts |
//! | `lost_locks.rs` | restarting a guest whose storage has revoked its access to an image |
//! | `fence.rs` | the second line of defense, and the causes of kills |
//! | `suspension.rs` | pausing a VM before its guard freezes it, and resuming it |
//! | `takeover.rs` | Ceph blocklisting and takeover marks, which stop a guest's previous instance |
//! | `blocklist.rs` | ending those blocklist entries once their clients are gone |
//! | `volume_marks.rs` | reading the marks on block volumes for the guard |
//! | `stray/` | finding and ending processes whose configuration or lease is on another node |

mod blocklist;
mod claim;
mod config_files;
mod discarded;
mod error;
mod exemption;
mod fence;
mod guards;
mod instances;
mod late_writes;
mod lost_locks;
mod state;
mod stray;
mod suspension;
mod takeover;
mod volume_marks;

use std::{collections::BTreeMap, sync::Arc};

use guestd_registry::Registry;
use parking_lot::Mutex;
use quorate_daemon::{NodeConfig, Tasks};
use quorate_formats::ha::local_lease::LeaseCache;
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

pub use crate::{
    error::Error, exemption::RiskReport, fence::Exposure, late_writes::Risks, state::HaState,
    stray::identity::Identity, takeover::Takeover,
};

/// The fencing of this node's guests.
pub struct Fencing {
    registry: Arc<Registry>,
    /// The last readable copy of this node's HA lease.
    ha_lease: Mutex<LeaseCache>,
    /// For each guest, the version of the last fence that a start has handled at the storage.
    handled_fences: Mutex<BTreeMap<Vmid, u64>>,
    /// For each guest whose start waits for an [exemption], the cause.
    starting_risks: Mutex<BTreeMap<Vmid, String>>,
    /// The reported conflict of each [stray] guest.
    conflicts: Mutex<BTreeMap<Vmid, String>>,
}

impl Fencing {
    /// Creates it. Nothing is enforced until [`Self::spawn`].
    #[must_use]
    pub fn new(registry: Arc<Registry>) -> Arc<Self> {
        Arc::new(Self {
            registry,
            ha_lease: Mutex::default(),
            handled_fences: Mutex::default(),
            starting_risks: Mutex::default(),
            conflicts: Mutex::default(),
        })
    }

    /// Starts the tasks that watch the guests until `shutdown`. Call it after the running guests have been reattached.
    pub fn spawn(self: &Arc<Self>, tasks: &mut Tasks, node: &NodeConfig, shutdown: &CancellationToken) {
        tasks.spawn("fencing", fence::enforce_lease(self.clone(), shutdown.clone()));
        tasks.spawn("guards", guards::supervise_guards(self.clone(), shutdown.clone()));
        tasks.spawn("claim", claim::watch_claim(self.clone(), shutdown.clone()));
        tasks.spawn("locks", lost_locks::watch_locks(self.clone(), shutdown.clone()));
        tasks.spawn("blocklist", blocklist::release_entries(self.clone(), node.clone(), shutdown.clone()));
        tasks.spawn("marks", volume_marks::watch_marks(self.clone(), shutdown.clone()));
        tasks.spawn("strays", stray::monitor(self.clone(), shutdown.clone()));
    }

    /// The ownership conflict of a stray guest, or an empty string.
    pub fn conflict(&self, vmid: Vmid) -> String {
        self.conflicts.lock().get(&vmid).cloned().unwrap_or_default()
    }

    /// The guests whose start waits for an exemption. had must see their status, even if their configuration is on another node.
    pub fn awaiting_exemption(&self) -> Vec<Vmid> {
        self.starting_risks.lock().keys().copied().collect()
    }
}

#[cfg(test)]
mod testing {
    pub(crate) use guestd_registry::testing::FakeStore;

    use super::*;

    /// The fencing of a node that has this config store and a temporary root.
    pub(crate) fn fencing(node: &str, configd: &FakeStore) -> (tempfile::TempDir, Arc<Fencing>) {
        let (root, registry) = guestd_registry::testing::registry(node, configd);
        (root, Fencing::new(registry))
    }
}
