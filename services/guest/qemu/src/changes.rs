//! The dirty bitmaps that record a VM's writes for incremental backups, named `backup-ID` on the nodes `drive-KEY`.
//!
//! A bitmap lives only as long as its node, so its presence proves that it has seen every write since [`start`]. guestd reads it
//! over NBD at each backup and before QEMU quits, and keeps the result itself. QEMU therefore never stores or migrates one.

use std::{collections::BTreeMap, path::Path, time::Duration};

use guest_core::qmp::Event;
use guestd_volumes::{
    block::nbd::{Nbd, NbdError},
    blocking,
};
use quorate_daemon::telemetry::chain;
use serde_json::{Value, json};
use tokio::sync::broadcast::{Receiver, error::TryRecvError};

use crate::{error::Error, fleecing, vm::Vm};

/// The bytes that one bit stands for.
pub const GRANULARITY: u64 = 512 << 10;
/// Prefix of the bitmaps.
const PREFIX: &str = "backup-";
/// Prefix of the empty nodes that carry the copy of a bitmap while it is exported. It must not change: a later guestd finds
/// leftovers by it.
pub(crate) const COPY_NODE: &str = "kept-changes-";
/// The name of such a copy.
const COPY: &str = "changes";
/// How long the last reading may delay the end of a VM.
const LAST_TIMEOUT: Duration = Duration::from_secs(5);
/// After these events, the guest may have written again.
const RESUMING_EVENTS: [&str; 3] = ["RESUME", "WAKEUP", "RESET"];

/// The written ranges, as start and end in bytes, by the disk's key and the bitmap's ID.
pub type Recorded = BTreeMap<(String, String), Vec<(u64, u64)>>;

/// The bitmaps of a paused VM that is about to quit, and its events since before the pause.
#[derive(Debug)]
pub(crate) struct LastReading(Recorded, Receiver<Event>);

/// Each bitmap, as its disk's key, its ID and the disk's size.
async fn bitmaps(vm: &Vm) -> Result<Vec<(String, String, u64)>, Error> {
    let nodes = vm.send("query-named-block-nodes", json!({ "flat": true })).await?;
    let mut found = Vec::new();
    for node in nodes.as_array().into_iter().flatten() {
        let key = node["node-name"].as_str().and_then(|name| name.strip_prefix("drive-"));
        let Some((key, bytes)) = key.zip(node["image"]["virtual-size"].as_u64()) else { continue };
        let recording =
            node["dirty-bitmaps"].as_array().into_iter().flatten().filter(|one| one["recording"] == true);
        let ids = recording.filter_map(|bitmap| bitmap["name"].as_str()?.strip_prefix(PREFIX));
        found.extend(ids.map(|id| (key.to_owned(), id.to_owned(), bytes)));
    }
    Ok(found)
}

/// Gives each of these disks an empty bitmap. From now on, QEMU waits after the guest's shutdown, so that they can be read.
pub async fn start(vm: &Vm, id: &str, keys: &[String]) -> Result<(), Error> {
    if keys.is_empty() {
        return Ok(());
    }
    let add = |key: &String| {
        let data = json!({ "node": format!("drive-{key}"), "name": format!("{PREFIX}{id}"), "granularity": GRANULARITY });
        json!({ "type": "block-dirty-bitmap-add", "data": data })
    };
    vm.set_tracks_changes()?;
    vm.send("set-action", json!({ "shutdown": "pause" })).await?;
    vm.send("transaction", json!({ "actions": Vec::from_iter(keys.iter().map(add)) })).await.map(drop)
}

/// Removes the bitmaps with any other ID.
pub async fn keep_only(vm: &Vm, id: &str) -> Result<(), Error> {
    for (key, other, _) in bitmaps(vm).await?.into_iter().filter(|(_, other, _)| other != id) {
        let bitmap = json!({ "node": format!("drive-{key}"), "name": format!("{PREFIX}{other}") });
        vm.send("block-dirty-bitmap-remove", bitmap).await?;
    }
    Ok(())
}

/// Reads all bitmaps, which keep recording. [`fleecing::teardown`] removes the exports that this leaves.
pub async fn read(vm: &Vm) -> Result<Recorded, Error> {
    let (socket, mut recorded) = (fleecing::socket(vm), Recorded::new());
    for (key, id, bytes) in bitmaps(vm).await? {
        // QEMU exports no bitmap that is recording, and no node that a migration has deactivated.
        let node = format!("{COPY_NODE}{:08x}", rand::random::<u32>());
        vm.send("blockdev-add", json!({ "driver": "null-co", "node-name": node, "size": bytes })).await?;
        let source = json!([{ "node": format!("drive-{key}"), "name": format!("{PREFIX}{id}") }]);
        let copy = json!({ "node": node, "name": COPY, "granularity": GRANULARITY, "disabled": true });
        vm.send("block-dirty-bitmap-add", copy).await?;
        vm.send("block-dirty-bitmap-merge", json!({ "node": node, "target": COPY, "bitmaps": source }))
            .await?;
        // This fails if the server is running, as it is during a backup.
        let _ = vm
            .send("nbd-server-start", json!({ "addr": { "type": "unix", "data": { "path": socket } } }))
            .await;
        vm.send(
            "block-export-add",
            json!({ "type": "nbd", "id": node, "node-name": node, "bitmaps": [COPY] }),
        )
        .await?;
        let socket = socket.clone();
        let ranges = blocking(move || read_export(&socket, &node)).await.map_err(|error| Error::Qemu {
            vmid: vm.vmid.get(),
            reason: format!("cannot read the bitmap of {key}: {}", chain(&error)),
        })?;
        recorded.insert((key, id), ranges);
    }
    Ok(recorded)
}

fn read_export(socket: &Path, export: &str) -> Result<Vec<(u64, u64)>, NbdError> {
    let mut disk = Nbd::connect_with_bitmap(socket, export, Some(COPY))?;
    let (mut offset, mut ranges) = (0, Vec::new());
    while offset < disk.bytes() {
        let dirty = disk.full_status(offset, (disk.bytes() - offset).min(1 << 31) as u32)?.dirty;
        if dirty.iter().all(|(bytes, _)| *bytes == 0) {
            return Err(NbdError::Protocol("the server sent no bitmap"));
        }
        for (bytes, is_dirty) in dirty {
            ranges.extend(is_dirty.then_some((offset, offset + bytes)));
            offset += bytes;
        }
    }
    disk.disconnect();
    Ok(ranges)
}

/// Pauses a VM that is about to quit, and reads its bitmaps for [`take_last`]. A failure only costs a full read.
pub(crate) async fn read_last(vm: &Vm) {
    let state = vm.run_state();
    if !state.tracks_changes || state.incoming.is_some() || state.suspended_from.is_some() || vm.qmp.is_held()
    {
        return;
    }
    let reading = async {
        let mut last = vm.last_changes.lock().await;
        if last.is_none() {
            let events = vm.qmp.subscribe();
            if vm.status() == "running" {
                // If guestd dies before the VM has quit, its successor resumes the VM.
                vm.set_paused_by_daemon(true)?;
            }
            // This also waits for the writes in flight, which the bitmaps record only on completion.
            vm.send("stop", Value::Null).await?;
            *last = Some(LastReading(read(vm).await?, events));
        }
        Ok::<_, Error>(())
    };
    if let Ok(Err(error)) = tokio::time::timeout(LAST_TIMEOUT, reading).await {
        tracing::warn!(
            vmid = vm.vmid.get(),
            error = chain(&error),
            "cannot read the changes for the next backup"
        );
    }
}

/// The final content of the bitmaps of a VM that has exited; `None` unless it provably has every write.
pub async fn take_last(vm: &Vm) -> Option<Recorded> {
    let LastReading(recorded, mut events) = vm.last_changes.lock().await.take()?;
    loop {
        match events.try_recv() {
            Ok(event) if RESUMING_EVENTS.contains(&event.name.as_str()) => return None,
            Ok(_) => {}
            Err(TryRecvError::Lagged(_)) => return None,
            Err(_) => return vm.run_state().lost_writes.is_empty().then_some(recorded),
        }
    }
}

/// Whether the guest has shut down, and QEMU may be waiting only because of [`start`].
pub fn awaits_end(vm: &Vm) -> bool {
    vm.run_state().tracks_changes
        && !vm.replication.is_enabled()
        && matches!(vm.status().as_str(), "shutdown" | "guest-panicked")
}

/// Ends a VM that [awaits its end](awaits_end), unless a backup still reads its disks and ends it afterwards.
pub async fn end_after_shutdown(vm: &Vm) {
    if awaits_end(vm)
        && !crate::replication::nodes(vm).await.is_ok_and(|nodes| fleecing::is_active(&nodes))
        && let Err(error) = vm.quit().await
    {
        tracing::error!(vmid = vm.vmid.get(), error = chain(&error), "cannot end a VM that has shut down");
    }
}
