//! Routes the writes to the UEFI variables and the TPM's state through *gates*: sockets on which guestd delays them.
//!
//! Neither device can pause the VM after a failed write, so a write must block instead. The flash chip sits on a `quorum` node over
//! its volume and an NBD client that waits for guestd without a limit. The TPM's relay waits while its socket exists.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use guest_core::command_line::{firmware::FLASH_DEVICE, replication::quorum_node};
use quorate_daemon::if_found;
use quorate_formats::guest::state_disk::EFI;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::UnixListener;

use super::{State, delete_node, graph::PLACEHOLDER_PREFIX, local_node, nodes, observe, power, size};
use crate::{error::Error, mirror, state_file, vm::Vm};

/// The file with [`Gates`] in a VM's run directory.
pub const FILE: &str = "gates.json";

// These names must not change: a later guestd finds leftovers by them.
const CONNECTION_NODE: &str = "replica-gate-efidisk0";
const IMAGE_NODE: &str = "replica-flash-image";
const JOB: &str = "replica-flash";
const FLASH_SOCKET: &str = "efi.sock";
const FLASH_IMAGE: &str = "efi.img";

/// How long a write waits for a guestd, in seconds. It must never expire.
const RECONNECT_SECONDS: u32 = 1 << 30;

/// The state disks of a VM whose replica is attached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gates {
    /// The export that is attached.
    pub export_id: u64,
    /// The ID of the volume with the UEFI variables, if that is replicated.
    pub efi: Option<String>,
    /// The same for the TPM's state.
    pub tpm: Option<String>,
}

/// The sockets of the gates.
#[derive(Debug)]
pub struct Listeners {
    /// QEMU connects here with NBD.
    pub efi: Option<UnixListener>,
    /// The TPM's relay connects here.
    pub tpm: Option<UnixListener>,
}

/// The raw copy of the UEFI variables that their gate keeps, so that guestd needs neither QMP nor the volume's format for them.
pub fn flash_image(directory: &Path) -> PathBuf {
    directory.join(FLASH_IMAGE)
}

impl Gates {
    /// `None` unless the VM with this run directory has gates.
    pub async fn load(directory: &Path) -> Option<Self> {
        state_file::load(&directory.join(FILE), "restart the VM, whose UEFI variables and TPM may block")
            .await
    }

    /// Takes the sockets over from an earlier guestd. They exist throughout, because the relay would not wait without its own.
    pub fn listen(&self, directory: &Path) -> Result<Listeners, Error> {
        let bind = |volume: &Option<String>, name: &str| {
            let (temporary, path) = (directory.join("gate.new"), directory.join(name));
            let bound = volume.as_ref().map(|_| {
                if_found(fs::remove_file(&temporary))?;
                let listener = UnixListener::bind(&temporary)?;
                fs::rename(&temporary, &path).map(|()| listener)
            });
            bound.transpose().map_err(Error::file(&path))
        };
        Ok(Listeners { efi: bind(&self.efi, FLASH_SOCKET)?, tpm: bind(&self.tpm, quorate_tpm_relay::GATE)? })
    }
}

impl State {
    /// The IDs of the replicated volumes that are not disks: the UEFI variables and the TPM's state.
    pub fn state_volumes(&self) -> impl Iterator<Item = &String> {
        self.volumes.keys().filter(|id| !self.disks.values().any(|disk| disk == *id))
    }

    /// Whether no write to a state disk bypasses the replica. Release 0.2.1 attached a replica without gates.
    pub(super) fn is_gated(&self) -> bool {
        self.has_gates || self.state_volumes().next().is_none()
    }
}

/// Pauses the VM, and puts its state disks behind gates, which `serve` is to answer.
pub async fn attach(vm: &Vm, gates: &Gates, serve: impl FnOnce(Listeners)) -> Result<(), Error> {
    let _gate = vm.replication.gate.lock().await;
    power::hold(vm).await?;
    state_file::save(&vm.directory.join(FILE), gates)?;
    let bytes = match gates.efi {
        Some(_) => Some(copy_flash(vm).await?),
        None => None,
    };
    serve(gates.listen(&vm.directory)?);
    if let Some(bytes) = bytes {
        let server = json!({ "type": "unix", "path": vm.directory.join(FLASH_SOCKET) });
        let connection = json!({
            "driver": "nbd", "node-name": CONNECTION_NODE, "server": server, "reconnect-delay": RECONNECT_SECONDS,
        });
        vm.send("blockdev-add", connection).await?;
        park(vm, bytes).await?;
        add_quorum(vm).await?;
    }
    vm.replication.update(|state| state.has_gates = true);
    Ok(())
}

/// Moves the parked chip to a new `quorum` node.
pub(super) async fn add_quorum(vm: &Vm) -> Result<(), Error> {
    let quorum = json!({
        "driver": "quorum", "node-name": quorum_node(EFI), "children": [local_node(EFI), CONNECTION_NODE],
        "vote-threshold": 2, "read-pattern": "fifo",
    });
    vm.send("blockdev-add", quorum).await?;
    unpark(vm, &quorum_node(EFI)).await
}

/// Parks the chip of a paused VM, and deletes its `quorum` node. Returns whether it had one.
pub(super) async fn remove_quorum(vm: &Vm) -> Result<bool, Error> {
    let nodes = nodes(vm).await?;
    if !nodes.contains_key(&quorum_node(EFI)) {
        return Ok(false);
    }
    park(vm, size(vm, &nodes, EFI)?).await?;
    delete_node(vm, &quorum_node(EFI)).await.map(|()| true)
}

/// Creates the [`flash_image`], and returns its size. It stays blank while QEMU waits for the VM's memory, after which it writes
/// the whole chip.
async fn copy_flash(vm: &Vm) -> Result<u64, Error> {
    let (path, bytes) = (flash_image(&vm.directory), size(vm, &nodes(vm).await?, EFI)?);
    // The space is allocated now, so that a full `/run` cannot block a write later.
    let blank =
        |mut file: File| std::io::copy(&mut std::io::Read::take(std::io::repeat(0), bytes), &mut file);
    File::create(&path).and_then(blank).map_err(Error::file(&path))?;
    if observe::is_inactive(&observe::status(vm).await?) {
        return Ok(bytes);
    }
    vm.send("blockdev-add", json!({ "driver": "file", "node-name": IMAGE_NODE, "filename": path })).await?;
    let backup = json!({
        "job-id": JOB, "device": local_node(EFI), "target": IMAGE_NODE, "sync": "full", "auto-dismiss": false,
    });
    vm.send("blockdev-backup", backup).await?;
    mirror::conclude(vm, JOB).await?;
    delete_node(vm, IMAGE_NODE).await.map(|()| bytes)
}

/// Removes whatever [`attach`] has left, also after an interruption. The VM is paused, and its replica is stale.
pub(super) async fn detach(vm: &Vm) -> Result<(), Error> {
    if !vm.directory.join(FILE).exists() {
        return Ok(());
    }
    vm.replication.update(|state| state.has_gates = false);
    if !mirror::query(vm, JOB).await?.is_null() {
        mirror::cancel(vm, JOB).await?;
    }
    let nodes = nodes(vm).await?;
    if remove_quorum(vm).await? || nodes.contains_key(&placeholder()) {
        unpark(vm, &local_node(EFI)).await?;
    }
    for name in [CONNECTION_NODE, IMAGE_NODE].into_iter().filter(|name| nodes.contains_key(*name)) {
        delete_node(vm, name).await?;
    }
    for name in [quorate_tpm_relay::GATE, FLASH_SOCKET, FLASH_IMAGE, FILE] {
        let path = vm.directory.join(name);
        if_found(fs::remove_file(&path)).map_err(Error::file(&path))?;
    }
    Ok(())
}

fn placeholder() -> String {
    format!("{PLACEHOLDER_PREFIX}{EFI}")
}

/// Moves the chip to a placeholder, because a `quorum` node admits no other writer to its children.
async fn park(vm: &Vm, bytes: u64) -> Result<(), Error> {
    if !nodes(vm).await?.contains_key(&placeholder()) {
        vm.send("blockdev-add", json!({ "driver": "null-co", "node-name": placeholder(), "size": bytes }))
            .await?;
    }
    connect_flash(vm, &placeholder()).await.map(drop)
}

async fn unpark(vm: &Vm, node: &str) -> Result<(), Error> {
    connect_flash(vm, node).await?;
    delete_node(vm, &placeholder()).await
}

async fn connect_flash(vm: &Vm, node: &str) -> Result<Value, Error> {
    vm.send("qom-set", json!({ "path": FLASH_DEVICE, "property": "drive", "value": node })).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_gates_are_read_and_written_in_format_1() {
        let text = r#"{"format_version":1,"export_id":7,"efi":"lvm:vm-100-disk-1","tpm":null}"#;
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(FILE), text).unwrap();
        let gates = Gates::load(directory.path()).await.unwrap();
        assert_eq!(serde_json::to_string(&quorate_state::Format::V1.marked(&gates)).unwrap(), text);
    }
}
