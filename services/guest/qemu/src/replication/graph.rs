//! Moves the replicated disks between their local nodes and `quorum` nodes.
//!
//! A `quorum` node admits no other writer to its children, so the paused device rests on a placeholder in between. Every
//! function begins with the graph that it finds, and so completes one that was interrupted.

use std::{sync::atomic::Ordering, time::Duration};

use guest_core::command_line::replication::{CONNECTION_PREFIX, CREDENTIALS_PREFIX, Endpoint, quorum_node};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::{
    copy, delete_node, failed, local_top, nodes,
    observe::{is_inactive, is_migration_active, is_running, status, top_node},
    power, size,
};
use crate::{error::Error, mirror, qmp, vm::Vm};

// These names must not change: a later guestd finds leftovers by them.
pub(crate) const PLACEHOLDER_PREFIX: &str = "replica-parked-";
const JOB: &str = "replica-switch";

/// How long a migration may take to end after it was cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a yank waits for the pause that follows a failed request.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Closes all connections to the export for good, which fails their requests. Works while QEMU's main loop is blocked.
pub async fn yank(vm: &Vm) -> Result<(), Error> {
    vm.replication.update(|state| state.is_broken = state.export.is_some());
    if vm.replication.read_failures().replica {
        await_pause(vm).await;
    }
    let execute = async |name, arguments| {
        vm.oob.execute(name, arguments, true, qmp::COMMAND_TIMEOUT).await.map_err(Error::qmp(vm.vmid))
    };
    let instances = execute("query-yank", Value::Null).await?;
    let is_ours = |instance: &&Value| {
        instance["node-name"].as_str().is_some_and(|name| name.starts_with(CONNECTION_PREFIX))
    };
    let ours: Vec<&Value> = instances.as_array().into_iter().flatten().filter(is_ours).collect();
    execute("yank", json!({ "instances": ours })).await.map(drop)
}

/// Waits until QEMU has paused the VM and flushed its disks, or has been blocked for a while.
///
/// That flush makes each broken connection try to reconnect. It takes two locks in the opposite order from `yank`, so the two can
/// deadlock, and QEMU with them. See `nbd_reconnect_attempt` and `nbd_yank` in its `block/nbd.c`.
async fn await_pause(vm: &Vm) {
    let paused = async {
        while let Ok(status) = vm.qmp.execute_while_held("query-status", Value::Null).await
            && status["status"].as_str().is_some_and(is_running)
        {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(PAUSE_TIMEOUT, paused).await;
}

/// Pauses the VM, and puts its disks on `quorum` nodes with this export.
pub async fn attach(vm: &Vm, export: &Endpoint) -> Result<(), Error> {
    let _gate = vm.replication.gate.lock().await;
    if is_migration_active(vm).await? {
        return Err(failed(vm, "it is being migrated"));
    }
    vm.replication.forget_failures();
    vm.replication.update(|state| (state.export, state.is_broken) = (Some(export.clone()), false));
    vm.send("object-add", export.credentials()).await?;
    for key in vm.replication.keys() {
        vm.send("blockdev-add", export.node(&export.remote_node(&key), &key)).await?;
    }
    park(vm, &vm.replication.keys()).await?;
    unpark(vm, &vm.replication.keys()).await
}

/// Pauses the VM, and puts its disks on their local volumes alone. A migration, which relies on the replica, is cancelled.
pub async fn detach(vm: &Vm) -> Result<(), Error> {
    yank(vm).await?;
    let _gate = vm.replication.gate.lock().await;
    cancel_migration(vm).await?;
    park(vm, &vm.replication.keys()).await?;
    super::state_disks::detach(vm).await?;
    for name in nodes(vm).await?.keys().filter(|name| name.starts_with(CONNECTION_PREFIX)) {
        delete_node(vm, name).await?;
    }
    let objects = vm.send("qom-list", json!({ "path": "/objects" })).await?;
    let names = objects.as_array().into_iter().flatten().filter_map(|object| object["name"].as_str());
    for id in names.filter(|name| name.starts_with(CREDENTIALS_PREFIX)).collect::<Vec<_>>() {
        vm.send("object-del", json!({ "id": id })).await?;
    }
    vm.replication.read_failures();
    vm.replication.update(|state| (state.export, state.is_broken) = (None, false));
    unpark(vm, &vm.replication.keys()).await
}

/// Runs `work` while no `quorum` node is above the disks of the paused VM. QEMU creates and deletes a snapshot only in a node
/// without a parent. The connections stay open, and the replica stays as it is.
pub async fn without_quorum<T, E: From<Error>>(
    vm: &Vm,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let _gate = vm.replication.gate.lock().await;
    if vm.replication.state().export.is_none() {
        return work.await;
    }
    rest(vm, &vm.replication.keys(), work).await
}

/// Runs `work` while the replicated disks of the paused VM, and `more` disks, rest on placeholders. It may add or delete the
/// [nodes of a backup](crate::fleecing::TOP_NODE) above their local nodes.
pub(crate) async fn while_parked(
    vm: &Vm,
    more: &[&str],
    work: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    let _gate = vm.replication.gate.lock().await;
    let mut keys = vm.replication.keys();
    keys.extend(more.iter().filter(|key| !vm.replication.has_disk(key)).map(ToString::to_string));
    rest(vm, &keys, work).await
}

async fn rest<T, E: From<Error>>(
    vm: &Vm,
    keys: &[String],
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let was_held = vm.replication.state().is_held;
    // After a failure or a restart of guestd, only the driver may resume the VM, because it repairs the graph first.
    vm.replication.update(|state| state.is_held = true);
    vm.replication.changed.notify_one();
    park(vm, keys).await?;
    let has_flash = super::state_disks::remove_quorum(vm).await?;
    vm.replication.is_parked.store(true, Ordering::Relaxed);
    let done = work.await;
    vm.replication.is_parked.store(false, Ordering::Relaxed);
    if has_flash {
        super::state_disks::add_quorum(vm).await?;
    }
    unpark(vm, keys).await?;
    vm.replication.update(|state| state.is_held = was_held || state.should_run);
    done
}

/// A node that fails every request but a flush. A switch flushes its target, and a pause has left nothing to flush.
pub(super) fn placeholder(bytes: u64) -> Value {
    let rules = ["read", "write", "write-zeroes", "discard"]
        .map(|kind| json!({ "event": "none", "iotype": kind, "errno": 5 }));
    json!({ "driver": "blkdebug", "image": { "driver": "null-co", "size": bytes }, "inject-error": rules })
}

/// QEMU aborts if a migration deactivates the disks during a switch.
async fn cancel_migration(vm: &Vm) -> Result<(), Error> {
    let deadline = Instant::now() + CANCEL_TIMEOUT;
    while is_migration_active(vm).await? {
        if Instant::now() > deadline {
            return Err(failed(vm, "its migration cannot be cancelled"));
        }
        vm.send("migrate_cancel", Value::Null).await?;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Pauses the VM, moves each device to its placeholder, and deletes the `quorum` nodes.
async fn park(vm: &Vm, keys: &[String]) -> Result<(), Error> {
    if is_inactive(&status(vm).await?) {
        return Err(failed(vm, "it is being migrated"));
    }
    power::hold(vm).await?;
    copy::remove(vm).await?;
    if !mirror::query(vm, JOB).await?.is_null() {
        mirror::cancel(vm, JOB).await?;
    }
    let (devices, nodes) = (vm.send("query-block", Value::Null).await?, nodes(vm).await?);
    for key in keys {
        let placeholder = format!("{PLACEHOLDER_PREFIX}{key}");
        if !nodes.contains_key(&placeholder) {
            let mut node = self::placeholder(size(vm, &nodes, key)?);
            node["node-name"] = placeholder.as_str().into();
            vm.send("blockdev-add", node).await?;
        }
        let top = top_node(&devices, key).ok_or_else(|| failed(vm, format!("the disk {key} is missing")))?;
        if top != placeholder {
            mirror::switch(vm, JOB, top, &placeholder).await?;
        }
        if nodes.contains_key(&quorum_node(key)) {
            delete_node(vm, &quorum_node(key)).await?;
        }
    }
    Ok(())
}

/// Moves each device back: to a new `quorum` node if the VM has an export.
async fn unpark(vm: &Vm, keys: &[String]) -> Result<(), Error> {
    let (export, nodes) = (vm.replication.state().export, nodes(vm).await?);
    for key in keys {
        let (placeholder, mut top) = (format!("{PLACEHOLDER_PREFIX}{key}"), local_top(&nodes, key));
        if let Some(export) = export.as_ref().filter(|_| vm.replication.has_disk(key)) {
            vm.send("blockdev-add", export.quorum(key, &top)).await?;
            top = quorum_node(key);
        }
        mirror::switch(vm, JOB, &placeholder, &top).await?;
        delete_node(vm, &placeholder).await?;
    }
    Ok(())
}
