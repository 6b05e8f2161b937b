//! The mechanics of synchronous replication in QEMU. When to use them is decided by [`replication_core`].
//!
//! | file | holds |
//! |---|---|
//! | `mod.rs` | `replication.json` in a VM's run directory, and the failures that its events report |
//! | `switch.rs` | beginning and ending the replication of a running VM |
//! | `observe.rs` | the core's view of a VM |
//! | `power.rs` | pausing and resuming, by replication and by everyone else |
//! | `graph.rs` | attaching and detaching the replica |
//! | `state_disks.rs` | the gates of the UEFI variables and the TPM's state |
//! | `bitmaps.rs`, `copy.rs` | the dirty bitmaps; the job that copies their blocks |
//! | `threads.rs` | the I/O threads of the replicated disks |
//! | `watchdog.rs` | the probe that detects a stalled replica |
//! | `export.rs`, `client.rs` | the replica's NBD server; connections to it from outside the VM |

pub mod bitmaps;
pub mod client;
pub mod copy;
pub mod export;
pub mod graph;
pub mod observe;
pub mod power;
pub mod state_disks;
mod switch;
pub(crate) mod threads;
pub mod watchdog;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
};

use guest_core::{
    command_line::replication::{Endpoint, Replicated},
    qmp::Event,
};
use parking_lot::Mutex;
use replication_core::VolumeIdentity;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{
    Notify,
    broadcast::{self, error::TryRecvError},
    watch,
};
use tokio_util::sync::CancellationToken;

pub use self::switch::{check_policy, disable, enable, is_possible};
use crate::{error::Error, fleecing::TOP_NODE, qmp::Qmp, state_file, vm::Vm};

/// The file with [`State`]. It is separate from the run state, which an earlier release would rewrite without it.
pub const FILE: &str = "replication.json";
/// The event that names a failed child of a `quorum` node.
pub const FAILURE_EVENT: &str = "QUORUM_REPORT_BAD";

/// What a restarted guestd cannot query from QEMU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The ID of each replicated disk's volume, by its key.
    pub disks: BTreeMap<String, String>,
    /// The replicated volumes that the VM has open.
    pub volumes: VolumeIdentity,
    /// The export to which it may have connections.
    pub export: Option<Endpoint>,
    /// Those connections were yanked, or have failed.
    is_broken: bool,
    /// Nobody else wants the VM paused.
    should_run: bool,
    /// Replication has paused it, or has deferred a `cont`.
    is_held: bool,
    /// [`state_disks::attach`] has completed for this export.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_gates: bool,
}

/// The copies on which a request has failed since the VM was last resumed.
#[derive(Debug, Clone, Copy, Default)]
struct Failures {
    local: bool,
    replica: bool,
    /// The replica's error was a lack of space.
    is_replica_full: bool,
    /// No guestd was listening for a part of that time.
    may_be_missed: bool,
}

/// The replication of one VM.
#[derive(Debug)]
pub struct Replication {
    directory: PathBuf,
    /// `None` unless the VM is replicated.
    state: Mutex<Option<State>>,
    /// The events are read on demand, so that none is outstanding after a command's response.
    failures: Mutex<Option<(broadcast::Receiver<Event>, Failures)>>,
    /// Held while the run state or the graph changes.
    gate: tokio::sync::Mutex<()>,
    /// The disks rest on placeholders for a snapshot, so a QEMU that does not respond is not waiting for the replica.
    is_parked: AtomicBool,
    /// Whether there is an intact connection for the watchdog.
    is_connected: watch::Sender<bool>,
    /// Notified when the driver has work that no event of QEMU announces.
    pub changed: Notify,
    /// Cancelled once the VM is to be stopped.
    pub stopping: CancellationToken,
    /// Set once the driver follows this VM, which it does until QEMU exits.
    pub is_followed: AtomicBool,
}

impl State {
    /// The state of a VM whose replication is about to begin.
    pub fn new(disks: BTreeMap<String, String>, volumes: VolumeIdentity, export: Option<Endpoint>) -> Self {
        Self { disks, volumes, export, ..Self::default() }
    }

    pub(crate) fn replicated(&self) -> Replicated {
        Replicated { keys: self.disks.keys().cloned().collect(), export: self.export.clone() }
    }

    /// A VM whose file is unreadable counts as not replicated, which makes its replica stale.
    pub(crate) async fn load(directory: &Path) -> Option<Self> {
        state_file::load(&directory.join(FILE), "restart the VM, whose replica becomes stale").await
    }

    pub(crate) fn save(&self, directory: &Path) -> Result<(), Error> {
        state_file::save(&directory.join(FILE), self)
    }

    fn is_connected(&self) -> bool {
        self.export.is_some() && !self.is_broken
    }
}

impl Replication {
    pub(crate) fn new(directory: &Path, state: Option<State>, qmp: &Qmp) -> Self {
        let unknown = Failures { may_be_missed: true, ..Failures::default() };
        Self {
            directory: directory.to_owned(),
            failures: Mutex::new(state.as_ref().map(|_| (qmp.subscribe(), unknown))),
            is_connected: watch::Sender::new(state.as_ref().is_some_and(State::is_connected)),
            state: Mutex::new(state),
            gate: tokio::sync::Mutex::default(),
            is_parked: AtomicBool::new(false),
            changed: Notify::new(),
            stopping: CancellationToken::new(),
            is_followed: AtomicBool::new(false),
        }
    }

    /// Whether the VM pauses when a copy fails, and outlives the guest's power-off.
    pub fn is_enabled(&self) -> bool {
        self.state.lock().is_some()
    }

    /// Whether this disk is replicated.
    pub fn has_disk(&self, key: &str) -> bool {
        self.state.lock().as_ref().is_some_and(|state| state.disks.contains_key(key))
    }

    /// Whether the VM runs as soon as replication lets it.
    pub fn should_run(&self) -> bool {
        self.state.lock().as_ref().is_some_and(|state| state.should_run)
    }

    /// Whether only replication keeps the VM paused.
    pub fn is_holding(&self) -> bool {
        self.state.lock().as_ref().is_some_and(|state| state.should_run && state.is_held)
    }

    /// A copy of the state; empty unless replication is enabled.
    pub fn state(&self) -> State {
        self.state.lock().clone().unwrap_or_default()
    }

    fn keys(&self) -> Vec<String> {
        self.state().disks.into_keys().collect()
    }

    /// Changes the state, even if that cannot be persisted: a full `/run` must not keep the VM paused.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        let Some(state) = state.as_mut() else { return };
        let before = state.clone();
        change(state);
        if *state == before {
            return;
        }
        self.is_connected.send_replace(state.is_connected());
        if let Err(error) = state.save(&self.directory) {
            tracing::error!(
                error = quorate_daemon::telemetry::chain(&error),
                "cannot persist the state of replication"
            );
        }
    }

    /// Completes when the connections to the export were yanked or have failed.
    pub async fn broken(&self) {
        let mut changes = self.is_connected.subscribe();
        // The sender lives as long as `self`.
        while !self.state().is_broken && changes.changed().await.is_ok() {}
    }

    /// Takes note of the failures that QEMU has reported so far.
    pub fn note_failures(&self) {
        self.read_failures();
    }

    fn read_failures(&self) -> Failures {
        let mut failures = self.failures.lock();
        let Some((events, failures)) = failures.as_mut() else { return Failures::default() };
        loop {
            let event = match events.try_recv() {
                Ok(event) if event.name == FAILURE_EVENT => event,
                Ok(_) => continue,
                Err(TryRecvError::Lagged(_)) => {
                    self.update(|state| state.is_broken = state.export.is_some());
                    continue;
                }
                Err(TryRecvError::Empty | TryRecvError::Closed) => return *failures,
            };
            let (node, state) = (event.data["node-name"].as_str().unwrap_or_default(), self.state());
            let Some(export) = &state.export else { continue };
            for key in state.disks.keys() {
                failures.local |= node == local_node(key) || node.strip_prefix(TOP_NODE) == Some(key);
                if node == export.remote_node(key) {
                    failures.replica = true;
                    failures.is_replica_full |= event.data["error"] == "No space left on device";
                    // A failed flush does not always pause the VM, and its retry could succeed.
                    self.update(|state| state.is_broken = true);
                }
            }
        }
    }

    /// Whether the replica has rejected an outstanding request for lack of space.
    #[must_use]
    pub fn is_replica_full(&self) -> bool {
        self.read_failures().is_replica_full
    }

    /// The VM runs, so no earlier failure is outstanding.
    fn trust_failures(&self) {
        if let Some((_, failures)) = self.failures.lock().as_mut() {
            failures.may_be_missed = false;
        }
    }

    fn forget_failures(&self) {
        self.read_failures();
        if let Some((_, failures)) = self.failures.lock().as_mut() {
            *failures = Failures::default();
        }
    }
}

/// The node of a disk's local volume, which has its bitmaps.
pub fn local_node(key: &str) -> String {
    format!("drive-{key}")
}

/// The node through which a disk's writes reach its local volume.
fn local_top(nodes: &Nodes, key: &str) -> String {
    Some(format!("{TOP_NODE}{key}"))
        .filter(|name| nodes.contains_key(name))
        .unwrap_or_else(|| local_node(key))
}

/// The description of each block node, by its name.
pub(crate) type Nodes = BTreeMap<String, Value>;

pub(crate) async fn nodes(vm: &Vm) -> Result<Nodes, Error> {
    let nodes = vm.send("query-named-block-nodes", json!({ "flat": true })).await?;
    let named = |node: &Value| Some((node["node-name"].as_str()?.to_owned(), node.clone()));
    Ok(nodes.as_array().into_iter().flatten().filter_map(named).collect())
}

/// The size of each replicated disk, by its key.
pub async fn sizes(vm: &Vm) -> Result<BTreeMap<String, u64>, Error> {
    let nodes = nodes(vm).await?;
    vm.replication.keys().into_iter().map(|key| size(vm, &nodes, &key).map(|bytes| (key, bytes))).collect()
}

fn size(vm: &Vm, nodes: &Nodes, key: &str) -> Result<u64, Error> {
    let bytes = nodes.get(&local_node(key)).and_then(|node| node["image"]["virtual-size"].as_u64());
    bytes.ok_or_else(|| failed(vm, format!("the replicated disk {key} is missing; restart the VM")))
}

/// The entry of a disk's device in the response to `query-block` or `query-blockstats`.
fn device<'a>(response: &'a Value, key: &str) -> Option<&'a Value> {
    let path = format!("/machine/peripheral/{key}/virtio-backend");
    response.as_array()?.iter().find(|device| device["qdev"] == key || device["qdev"] == path.as_str())
}

async fn delete_node(vm: &Vm, name: &str) -> Result<(), Error> {
    vm.send("blockdev-del", json!({ "node-name": name })).await.map(drop)
}

fn failed(vm: &Vm, reason: impl Into<String>) -> Error {
    Error::Qemu { vmid: vm.vmid.get(), reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_is_read_and_written_in_format_1() {
        let text = concat!(
            r#"{"format_version":1,"disks":{"scsi0":"lvm:vm-100-disk-0"},"volumes":{"lvm:vm-100-disk-0":"uuid"},"#,
            r#""export":{"id":7,"host":"10.0.0.2","port":61000,"key_directory":"/run/key"},"#,
            r#""is_broken":false,"should_run":true,"is_held":false}"#
        );
        let state: State = serde_json::from_str(text).unwrap();
        assert!(state.is_connected() && state.should_run);
        assert_eq!(serde_json::to_string(&quorate_state::Format::V1.marked(&state)).unwrap(), text);
    }
}
