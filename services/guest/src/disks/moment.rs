//! The disks of a running guest as they were at one moment, while it goes on writing.
//!
//! A filter is put between the guest and each disk: before the guest overwrites something, the filter copies it into a file beside
//! the disk. A second view of the disk shows the copies where there are any. The guest stands still for the few milliseconds in which
//! all filters are put in place: so it is one moment for all disks.
//!
//! Whatever goes wrong, it is the view that breaks, not the guest: a copy that fails, as on a full storage, or that takes longer than
//! [`COPY_SECONDS`] lets the guest's write through. (QEMU's own `blockdev-backup` would let the write fail.) The files of the copies
//! have no names any more once QEMU has them open: nothing of them is left when it ends.
//!
//! What a guestd that was killed left in a QEMU is found by its names, and removed when the next one starts.

use std::{collections::BTreeSet, fs, path::PathBuf, sync::Arc};

use guest_core::references::Disk;
use serde_json::{Value, json};

use crate::{error::Error, guests::Guests, machine::Machine};

/// How long the copy of what is overwritten may hold up the guest.
const COPY_SECONDS: u32 = 20;
/// Names of what is put into QEMU: the file of the copies, the filter, the view.
const COPIES: &str = "kept-copies-";
const FILTER: &str = "kept-filter-";
const VIEW: &str = "kept-view-";

/// A disk that can be read.
#[derive(Debug, Clone)]
pub(crate) struct View {
    /// Its key, such as `virtio0`: also the name of its export.
    pub(crate) key: String,
    /// The server that shows it.
    pub(crate) socket: PathBuf,
}

/// Keeps these disks of a guest as they are now.
///
/// # Errors
/// [`Error`]; the guest is as before then.
pub(crate) async fn keep(
    guests: &Guests,
    machine: &Arc<Machine>,
    disks: &[Disk],
) -> Result<Vec<View>, Error> {
    let kept = try_keep(guests, machine, disks).await;
    if kept.is_err() {
        release(machine).await?;
    }
    kept
}

async fn try_keep(guests: &Guests, machine: &Machine, disks: &[Disk]) -> Result<Vec<View>, Error> {
    for disk in disks {
        copies(guests, machine, disk).await?;
        let slot = &disk.key;
        let filter = json!({
            "driver": "copy-before-write", "node-name": format!("{FILTER}{slot}"), "file": disk.block_node(),
            "target": format!("{COPIES}{slot}"), "on-cbw-error": "break-snapshot", "cbw-timeout": COPY_SECONDS,
        });
        machine.execute("blockdev-add", filter).await?;
    }
    // A guest that switches itself off now stays until its disks are read.
    machine.execute("set-action", json!({ "shutdown": "pause" })).await?;
    let runs = machine.status() == "running";
    if runs {
        // Written down first: whoever finds the guest standing still must know that it was not the operator's wish.
        machine.stands_still_for_us(true)?;
        machine.execute("stop", Value::Null).await?;
    }
    for disk in disks {
        attach(machine, &disk.key, &format!("{FILTER}{}", disk.key)).await?;
    }
    if runs {
        machine.execute("cont", Value::Null).await?;
        machine.stands_still_for_us(false)?;
    }
    let socket = machine.directory.join("disks.sock");
    let address = json!({ "addr": { "type": "unix", "data": { "path": socket } } });
    machine.execute("nbd-server-start", address).await?;
    let mut views = Vec::new();
    for disk in disks {
        let (key, view) = (disk.key.clone(), format!("{VIEW}{}", disk.key));
        let node =
            json!({ "driver": "snapshot-access", "node-name": view, "file": format!("{FILTER}{key}") });
        machine.execute("blockdev-add", node).await?;
        let export = json!({ "type": "nbd", "id": view, "node-name": view, "name": key, "writable": false });
        machine.execute("block-export-add", export).await?;
        views.push(View { key, socket: socket.clone() });
    }
    Ok(views)
}

/// Gives QEMU a file for the copies, beside the disk: as fast, and with the same room.
async fn copies(guests: &Guests, machine: &Machine, disk: &Disk) -> Result<(), Error> {
    let image = guests.checked(&disk.volume).await?;
    // No volume is called so: nobody lists it in the moment in which it has a name.
    let path = image.path.with_file_name(format!(".{COPIES}{}", disk.key));
    // Whatever has this name is replaced, not followed.
    let _ = fs::remove_file(&path);
    let made = fs::File::create_new(&path).and_then(|file| file.set_len(image.virtual_bytes));
    made.map_err(Error::file(&path))?;
    let node = json!({
        "driver": "file", "node-name": format!("{COPIES}{}", disk.key), "filename": path, "discard": "unmap",
        "read-only": false, "auto-read-only": false,
    });
    let opened = machine.execute("blockdev-add", node).await;
    fs::remove_file(&path).map_err(Error::file(&path))?;
    opened.map(drop)
}

/// Connects what the guest sees to a node of the block graph. QEMU dies of being told to connect what is connected: so a guestd that was
/// killed before it had put its filter in place must not have it taken away.
async fn attach(machine: &Machine, device: &str, node: &str) -> Result<(), Error> {
    let path = format!("/machine/peripheral/{device}");
    let present = machine.execute("qom-get", json!({ "path": path, "property": "drive" })).await?;
    if present.as_str() == Some(node) {
        return Ok(());
    }
    let change = json!({ "path": path, "property": "drive", "value": node });
    machine.execute("qom-set", change).await.map(drop)
}

/// Takes away all that [`keep`] has put in place, also half of it, and lets a guest go on that stands still for it.
///
/// # Errors
/// [`Error::Qmp`].
pub(crate) async fn release(machine: &Machine) -> Result<(), Error> {
    let nodes = machine.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let nodes = nodes.as_array().map(Vec::as_slice).unwrap_or_default();
    let names: BTreeSet<&str> = nodes.iter().filter_map(|node| node["node-name"].as_str()).collect();
    let of =
        |kind: &'static str| names.iter().filter_map(move |name| Some((*name, name.strip_prefix(kind)?)));
    if of(COPIES).next().is_none() && !machine.facts().stands_still_for_us {
        return Ok(());
    }
    if of(FILTER).next().is_some() {
        // There is none if it failed before.
        let _ = machine.execute("nbd-server-stop", Value::Null).await;
    }
    for (view, _) in of(VIEW) {
        machine.execute("blockdev-del", json!({ "node-name": view })).await?;
    }
    for (filter, key) in of(FILTER) {
        attach(machine, key, &format!("drive-{key}")).await?;
        machine.execute("blockdev-del", json!({ "node-name": filter })).await?;
    }
    for (copies, _) in of(COPIES) {
        machine.execute("blockdev-del", json!({ "node-name": copies })).await?;
    }
    if machine.facts().stands_still_for_us {
        machine.execute("cont", Value::Null).await?;
        machine.stands_still_for_us(false)?;
    }
    machine.execute("set-action", json!({ "shutdown": "poweroff" })).await?;
    machine.ask_status().await.map_err(Error::qmp(machine.vmid))?;
    if machine.status() == "shutdown" {
        // It has switched itself off meanwhile.
        machine.end().await?;
    }
    Ok(())
}
