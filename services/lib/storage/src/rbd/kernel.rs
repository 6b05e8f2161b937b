//! Images as block devices of the kernel's RBD driver: for containers, TPM state and `krbd 1`.
//!
//! Source: the kernel's `Documentation/ABI/testing/sysfs-bus-rbd`.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use nix::libc::{EBUSY, EINVAL};
use parking_lot::Mutex;
use quorate_formats::guest::VolumeId;
use serde_json::Value;

use super::{Rbd, fence::MARK_PREFIX, pool::items};
use crate::{Error, sysfs};

/// A directory per mapped image, named by the device's number.
const DEVICES: &str = "/sys/bus/rbd/devices";
/// Exists while udev runs.
const UDEV_SOCKET: &str = "/run/udev/control";
/// Breaking an image's lock blocklists its client, which by default serves all mappings of the cluster.
const MAP_OPTIONS: &str = "noshare";
/// Windows changes buffers during a read, which fails Ceph's checksums without `rxbounce`. Linux has it since 5.17.
const VM_MAP_OPTIONS: &str = "noshare,rxbounce";

/// An image that the kernel has mapped.
struct Mapping {
    device: PathBuf,
    snapshot: Option<String>,
    /// Tells it from an image of the same name in another cluster.
    image_id: String,
    /// Its Ceph client, such as `client4123`.
    client_id: String,
    /// That client's address, such as `192.0.2.1:0/123`.
    client_address: String,
}

/// Which mappings of an image are meant.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope<'a> {
    /// That of the image itself, or of one snapshot.
    Only(Option<&'a str>),
    /// Those of the image and of all its snapshots.
    All,
}

impl Rbd {
    /// The device of an image or snapshot with this `rbd info`, which is mapped if necessary.
    pub(super) fn device(
        &self,
        volume: &VolumeId,
        snapshot: Option<&str>,
        info: &Value,
    ) -> Result<PathBuf, Error> {
        // Two devices for one image would have a page cache each.
        let turn = turn_of(&self.client.storage);
        let _turn = turn.lock();
        let mut mapped = self.mappings(volume, Scope::Only(snapshot))?.into_iter();
        if let Some(mapping) = mapped.find(|mapping| info["id"] == *mapping.image_id) {
            // A device that is in use cannot be replaced.
            if !self.is_evicted(volume, &mapping)? || !self.unmap(volume, Scope::Only(snapshot))? {
                return Ok(mapping.device);
            }
        }
        let map = |options: &'static str| {
            let tool = self.client.rbd(&["device", "map"]).args(udev_options()).args(&["--options", options]);
            tool.value(self.client.spec(volume.file_name(), snapshot)).output()
        };
        let mut output = map(if self.uses_kernel { VM_MAP_OPTIONS } else { MAP_OPTIONS })?;
        if self.uses_kernel && output.status.code() == Some(EINVAL) {
            output = map(MAP_OPTIONS)?;
        }
        if !output.status.success() {
            let reason = format!("the kernel cannot map it (it needs the module rbd): {}", output.message());
            return Err(Error::failed(volume, reason));
        }
        let device = PathBuf::from(output.stdout.trim());
        if snapshot.is_none() && !volume.is_base() {
            // The device works without the mark, and a takeover warns about its absence.
            let _ = self.mark(volume, &device);
        }
        Ok(device)
    }

    /// Records in the image that the client of a new mapping serves nothing else. Each host has a key of its own, so the target
    /// of a failed migration leaves the source's mark in place.
    fn mark(&self, volume: &VolumeId, device: &Path) -> Result<(), Error> {
        let mappings = self.mappings(volume, Scope::Only(None))?;
        let Some(mapping) = mappings.iter().find(|mapping| mapping.device == device) else { return Ok(()) };
        let host = mapping.client_address.split('/').next().unwrap_or_default();
        let tool = self.on_image(&["image-meta", "set"], volume, None)?;
        self.client
            .run(volume, tool.value(format!("{MARK_PREFIX}{host}")).value(&mapping.client_id))
            .map(drop)
    }

    /// The Ceph clients of this host's mappings of an image.
    pub(super) fn local_clients(&self, volume: &VolumeId) -> Result<Vec<String>, Error> {
        Ok(self.mappings(volume, Scope::All)?.into_iter().map(|mapping| mapping.client_id).collect())
    }

    /// The addresses of those clients.
    pub(super) fn local_addresses(&self, volume: &VolumeId) -> Result<Vec<String>, Error> {
        Ok(self.mappings(volume, Scope::All)?.into_iter().map(|mapping| mapping.client_address).collect())
    }

    /// Whether a mapping has lost its watch on the image, as a blocklisted client does. The blocklist itself would not show
    /// that: its entries expire, but the client does not recover. A snapshot's mapping has neither a watch nor a lock.
    fn is_evicted(&self, volume: &VolumeId, mapping: &Mapping) -> Result<bool, Error> {
        if mapping.snapshot.is_some() {
            return Ok(false);
        }
        let status = self.client.query(volume, self.on_image(&["status"], volume, None)?)?;
        Ok(!items(&status["watchers"])
            .any(|watcher| format!("client{}", watcher["client"]) == mapping.client_id))
    }

    /// Unmaps an image's devices; `false` if one is in use. Contacts the cluster only if there is one.
    pub(super) fn unmap(&self, volume: &VolumeId, scope: Scope<'_>) -> Result<bool, Error> {
        let mappings = self.mappings(volume, scope)?;
        if mappings.is_empty() {
            return Ok(true);
        }
        let info = match self.info(volume, None) {
            Err(Error::Missing(_)) => return Ok(true),
            info => info?,
        };
        let mut is_unmapped = true;
        for mapping in mappings.iter().filter(|mapping| info["id"] == *mapping.image_id) {
            let output =
                self.client.rbd(&["device", "unmap"]).args(udev_options()).value(&mapping.device).output()?;
            match output.status.code() {
                Some(0) => {}
                Some(EBUSY) => is_unmapped = false,
                // Another call was faster.
                _ if !mapping.device.exists() => {}
                _ => return Err(Error::failed(volume, output.message())),
            }
        }
        Ok(is_unmapped)
    }

    fn mappings(&self, volume: &VolumeId, scope: Scope<'_>) -> Result<Vec<Mapping>, Error> {
        let failed = |error| Error::failed(volume, format!("cannot read {DEVICES}: {error}"));
        let mut mappings = Vec::new();
        for device in sysfs::devices(Path::new(DEVICES)).map_err(failed)? {
            let read = |name| sysfs::attribute(&device, name).map_err(failed);
            if read("name")? == volume.file_name()
                && read("pool")? == self.client.pool
                && read("pool_ns")? == self.client.namespace
            {
                mappings.push(Mapping {
                    device: format!("/dev/rbd{}", device.file_name().display()).into(),
                    snapshot: Some(read("current_snap")?).filter(|name| name != "-"),
                    image_id: read("image_id")?,
                    client_id: read("client_id")?,
                    client_address: read("client_addr")?,
                });
            }
        }
        if let Scope::Only(snapshot) = scope {
            mappings.retain(|mapping| mapping.snapshot.as_deref() == snapshot);
        }
        Ok(mappings)
    }
}

/// The lock for mapping a storage's images. One per storage, so that a hung cluster delays no other.
fn turn_of(storage: &str) -> Arc<Mutex<()>> {
    static TURNS: Mutex<BTreeMap<String, Arc<Mutex<()>>>> = Mutex::new(BTreeMap::new());
    TURNS.lock().entry(storage.to_owned()).or_default().clone()
}

/// Without udev, `rbd` would wait for its event for ever.
fn udev_options() -> &'static [&'static str] {
    if Path::new(UDEV_SOCKET).exists() { &[] } else { &["--options", "noudev"] }
}
