//! `NetworkService`: pending changes of `/etc/network/interfaces`, and their trial. `network_core` reads, edits and checks the file.
//!
//! | file | holds |
//! |---|---|
//! | `service.rs`, `convert.rs` | the gRPC methods; their messages |
//! | `error.rs` | the errors of this crate |
//! | `pending.rs` | the active and the pending file |
//! | `kernel.rs`, `managers.rs` | the host's links and routes; the program that configures them |
//! | `needs.rs` | the network requirements of the cluster and the guests |
//! | `nics.rs` | the finding about a NIC that the host lacks |
//! | `risks.rs` | the guests whose writes a trial endangers, and the caller's acceptance |
//! | `running.rs`, `effects.rs` | the running guests; the traffic that a change can interrupt |
//! | `shares.rs`, `mounts.rs`, `devices.rs` | the guests' storage; the mounts; the network block devices |
//! | `exports.rs`, `scripts.rs` | the host's own storage servers; its own scripts for ifupdown2 |
//! | `outage.rs` | the early rollback for those guests |
//! | `apply.rs`, `rollout.rs` | the procedures for one node and for several |
//! | `lease.rs` | the HA leases during a trial |
//! | `probes.rs` | the reachability probes |
//! | `trial/` | the process that activates a configuration, and rolls it back without clusterd |

mod apply;
mod convert;
mod devices;
mod effects;
mod error;
mod exports;
mod kernel;
mod lease;
mod managers;
mod mounts;
mod needs;
mod nics;
mod outage;
mod pending;
mod probes;
mod risks;
mod rollout;
mod running;
mod scripts;
mod service;
mod shares;
pub mod trial;

use std::{path::PathBuf, sync::Arc};

use clusterd_base::{NodeAccess, error::Result, procedure::Runner};
use quorate_daemon::{Daemon, Root};

use self::error::not_ready;
pub use self::{needs::migration_network, nics::missing_nics};

/// Implements `NetworkService`. Cheap to clone.
#[derive(Clone)]
pub struct Network {
    node: Arc<NodeAccess>,
    runner: Runner,
    has_systemd: bool,
    /// Held from reading the files to changing them or starting their trial.
    editing: Arc<tokio::sync::Mutex<()>>,
    /// The running or the last trial.
    progress: Arc<parking_lot::Mutex<apply::Progress>>,
}

impl Network {
    /// Creates the service.
    #[must_use]
    pub fn new(daemon: &Daemon, node: Arc<NodeAccess>, runner: Runner) -> Self {
        let has_systemd = daemon.manager.is_present();
        Self { node, runner, has_systemd, editing: Arc::default(), progress: Arc::default() }
    }

    /// Resumes the interrupted procedures.
    pub fn resume(&self) {
        self.runner.resume::<apply::Apply>(self);
        self.runner.resume::<rollout::Rollout>(self);
    }
}

/// The active configuration; empty if the host has no such file.
///
/// # Errors
/// If the file cannot be read.
pub fn active_config(root: &Root) -> Result<network_core::Config> {
    Ok(pending::Configs::load(root)?.active)
}

/// An absolute path of the host, below the node's root.
fn below(root: &Root, path: &str) -> PathBuf {
    root.as_path().join(path.trim_start_matches('/'))
}
