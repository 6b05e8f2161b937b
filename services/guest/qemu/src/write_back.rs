//! Writes back the files of disks with `cache=unsafe`, which QEMU never flushes.
//!
//! Linux reports a failed write-back only to the descriptors that are open then, or else to the next one, and drops the data. A
//! repeated sync would succeed, so the first failure is recorded for as long as the QEMU process lives.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use guestd_volumes::Error as VolumeError;
use serde_json::{Value, json};

use crate::{error::Error, vm::Vm};

/// Syncs a file of a VM, and fails if this or an earlier sync has lost writes. Blocking.
pub fn sync(vm: &Vm, path: &Path) -> Result<(), Error> {
    // A concurrent call could take the error, and record it only after this one has returned.
    let _syncing = vm.syncing.lock();
    check(vm, path)?;
    if let Err(error) = File::open(path).map_err(Error::file(path))?.sync_data() {
        tracing::warn!(vmid = vm.vmid.get(), path = %path.display(), %error, "the host has lost writes to a disk");
        if let Err(error) = vm.record_lost_write(path, error.to_string()) {
            tracing::warn!(vmid = vm.vmid.get(), %error, "cannot persist the loss; a restart of guestd forgets it");
        }
    }
    check(vm, path)
}

/// Fails if a [`sync`] of this file has lost writes.
pub fn check(vm: &Vm, path: &Path) -> Result<(), Error> {
    let (volume, state) = (path.display().to_string(), vm.run_state());
    let Some(cause) = state.lost_writes.get(&volume) else { return Ok(()) };
    let remedy = match state.incoming {
        Some(_) => "repair the target storage, or choose another",
        None => "repair the storage, then stop the VM and check its file systems",
    };
    let reason = format!("the host has lost writes to it: {cause}; {remedy}");
    Err(VolumeError::VolumeFailed { volume, reason }.into())
}

/// The files that an incoming VM exports to the mirror jobs of its source, and does not flush.
///
/// A disk on librbd has no file. Its cache is write-through until the first flush, which QEMU never sends.
pub async fn unflushed_exports(vm: &Vm) -> Result<Vec<PathBuf>, Error> {
    let exports = vm.execute("query-block-exports", Value::Null).await?;
    let exported = exports.as_array().into_iter().flatten().filter_map(|export| export["node-name"].as_str());
    // Each node of a disk is named after its key.
    let files: Vec<String> =
        exported.filter_map(|name| Some(format!("file-{}", name.split_once('-')?.1))).collect();
    if files.is_empty() {
        return Ok(Vec::new());
    }
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let unflushed = nodes.as_array().into_iter().flatten().filter(|node| {
        files.iter().any(|name| node["node-name"] == name.as_str())
            && node["cache"]["no-flush"] == true
            && matches!(node["drv"].as_str(), Some("file" | "host_device"))
    });
    Ok(unflushed.filter_map(|node| node["file"].as_str().map(PathBuf::from)).collect())
}
