//! The plugin for `rbd` storages: a volume is a thin image in a Ceph pool. Source: rbd(8).
//!
//! QEMU opens images with its own driver. The kernel maps one only where a device is needed.
//!
//! | file | holds |
//! |---|---|
//! | `client.rs` | the client's configuration and keyring; running `rbd` and `ceph` |
//! | `pool.rs` | capacity, fullness and listings |
//! | `kernel.rs` | mapping images as block devices |
//! | `fence.rs` | blocklisting an image's previous writers |
//! | `removal.rs` | deleting images |

pub(crate) mod client;
mod fence;
mod kernel;
mod pool;
mod removal;

use std::{
    collections::BTreeSet,
    ops::ControlFlow,
    time::{Duration, Instant},
};

use quorate_formats::{
    guest::{
        VolumeId,
        volume::{Access, Format},
    },
    storage::Storage,
};
use quorate_types::Vmid;
use serde_json::Value;

use self::{
    client::Client,
    kernel::Scope,
    pool::{Listed, items},
};
use crate::{
    Error, Host, Image, Name, Plugin, SnapshotAction, Source, Space, Transfer, Usage,
    names::{self, BASE_SNAPSHOT},
    qemu_img,
    tool::Tool,
};

const FORMATS: &[Format] = &[Format::Raw];
/// Sizes are rounded up to this.
const MIB: u64 = 1 << 20;
/// The deadline of commands that touch every object of an image.
const LONG_DEADLINE: Duration = Duration::from_secs(24 * 3600);
/// A copy that makes no progress checks this often whether the pool is full.
const STALL_INTERVAL: Duration = Duration::from_secs(5);
/// Precedes the VMID in the metadata key of a takeover mark. The value is the ID in hex.
const TAKEOVER_PREFIX: &str = "quorate.takeover.";

/// A Ceph pool, or a namespace in it.
#[derive(Debug)]
pub(crate) struct Rbd {
    client: Client,
    /// `data-pool`: where new images keep their data, usually erasure-coded.
    data_pool: Option<String>,
    /// `krbd`: QEMU uses the kernel's devices, too.
    uses_kernel: bool,
}

impl Rbd {
    /// Checks the settings. Every operation connects by itself, so this one does not.
    pub(crate) fn activate(entry: &Storage, host: &Host) -> Result<Self, Error> {
        let unusable = |reason: String| Error::unusable(&entry.name, reason);
        Ok(Self {
            data_pool: client::name(entry, "data-pool").map_err(unusable)?,
            uses_kernel: entry.flag("krbd", false).map_err(unusable)?,
            client: Client::new(entry, host)?,
        })
    }

    /// `rbd` with a subcommand for an image or its snapshot.
    fn on_image(
        &self,
        arguments: &[&'static str],
        volume: &VolumeId,
        snapshot: Option<&str>,
    ) -> Result<Tool, Error> {
        Ok(self.client.rbd(arguments).value(self.client.spec(names::of(volume, FORMATS)?, snapshot)))
    }

    fn info(&self, volume: &VolumeId, snapshot: Option<&str>) -> Result<Value, Error> {
        snapshot.map_or(Ok(()), |name| names::check_snapshot(volume, name))?;
        self.client.query(subject(volume, snapshot), self.on_image(&["info"], volume, snapshot)?)
    }

    fn snapshot_rows(&self, volume: &VolumeId) -> Result<Vec<Value>, Error> {
        Ok(items(&self.client.query(volume, self.on_image(&["snap", "ls"], volume, None)?)?)
            .cloned()
            .collect())
    }

    fn image(&self, volume: &VolumeId, snapshot: Option<&str>, is_mapped: bool) -> Result<Image, Error> {
        let (info, name) = (self.info(volume, snapshot)?, volume.file_name());
        let bytes = size(volume, &info)?;
        Ok(if is_mapped {
            Image::plain(self.device(volume, snapshot, &info)?, Access::Device, bytes)
        } else {
            let access = Access::Rbd(self.client.options(name, snapshot));
            Image::plain(self.client.file_name(name, snapshot), access, bytes)
        })
    }

    /// Creates an image under a free name with the command that `create` returns for it. Ceph admits one creator of a name.
    fn create(
        &self,
        name: &Name,
        create: impl Fn(&VolumeId) -> Result<Tool, Error>,
    ) -> Result<VolumeId, Error> {
        self.check_room()?;
        names::claim(&self.client.storage, name, FORMATS, &self.names()?, |volume| {
            let tool =
                self.data_pool.iter().fold(create(volume)?, |tool, pool| tool.option("--data-pool", pool));
            self.client.run(volume, tool).map(drop)
        })
    }

    /// The guests' volumes, named as linked clones if they are.
    fn volumes(&self, vmid: Option<Vmid>) -> Result<Vec<(VolumeId, u64)>, Error> {
        let parse =
            |name: &str| names::parse(&self.client.storage, name).filter(|one| one.format() == Format::Raw);
        let identify = |(name, Listed { bytes, parent }): (String, Listed)| {
            let volume = parse(&name).filter(|volume| vmid.is_none() || volume.owner() == vmid)?;
            let base = parent.and_then(|parent| parse(&parent)).filter(VolumeId::is_base);
            Some((base.map_or_else(|| volume.clone(), |base| volume.with_base(&base)), bytes))
        };
        let mut volumes: Vec<_> = self.images()?.into_iter().filter_map(identify).collect();
        volumes.sort();
        Ok(volumes)
    }

    fn usage(&self, volume: &VolumeId, bytes: u64, used: Option<&u64>) -> Usage {
        Usage {
            path: self.client.file_name(volume.file_name(), None),
            virtual_bytes: bytes,
            file_bytes: bytes,
            allocated_bytes: used.copied().unwrap_or(bytes),
        }
    }
}

impl Plugin for Rbd {
    fn status(&self) -> Result<Space, Error> {
        self.names()?;
        self.space()
    }

    fn list(&self, vmid: Option<Vmid>) -> Result<Vec<VolumeId>, Error> {
        Ok(self.volumes(vmid)?.into_iter().map(|(volume, _)| volume).collect())
    }

    fn describe(&self, volume: &VolumeId) -> Result<Usage, Error> {
        let name = volume.file_name();
        let bytes = match self.info(volume, None) {
            Err(Error::Missing(_)) if self.names()?.contains(name) => 0,
            info => size(volume, &info?)?,
        };
        Ok(self.usage(volume, bytes, self.used_bytes(Some(name)).get(name)))
    }

    fn inventory(&self, vmid: Option<Vmid>) -> Result<Vec<(VolumeId, Usage)>, Error> {
        let (volumes, used) = (self.volumes(vmid)?, self.used_bytes(None));
        let describe = |(volume, bytes): (VolumeId, u64)| {
            let usage = self.usage(&volume, bytes, used.get(volume.file_name()));
            (volume, usage)
        };
        Ok(volumes.into_iter().map(describe).collect())
    }

    fn open(&self, volume: &VolumeId) -> Result<Image, Error> {
        self.image(volume, None, self.uses_kernel)
    }

    fn open_snapshot(&self, volume: &VolumeId, name: &str) -> Result<Image, Error> {
        self.image(volume, Some(name), self.uses_kernel)
    }

    fn map(&self, volume: &VolumeId, snapshot: Option<&str>) -> Result<Image, Error> {
        self.image(volume, snapshot, true)
    }

    fn close(&self, volume: &VolumeId, snapshot: Option<&str>) -> Result<(), Error> {
        self.unmap(volume, Scope::Only(snapshot)).map(drop)
    }

    fn fence_writer(&self, volume: &VolumeId) -> Result<Vec<String>, Error> {
        self.blocklist_writers(volume)
    }

    fn release_writer(&self, volume: &VolumeId, address: &str) -> Result<bool, Error> {
        self.remove_entry(volume, address)
    }

    fn can_be_fenced(&self, volume: &VolumeId) -> Result<bool, Error> {
        self.can_be_blocklisted(volume)
    }

    fn takeover_mark(&self, volume: &VolumeId, vmid: Vmid) -> Result<Option<u64>, Error> {
        let (metadata, key) =
            (self.metadata(volume)?.unwrap_or_default(), format!("{TAKEOVER_PREFIX}{vmid}"));
        Ok(metadata[key.as_str()].as_str().and_then(|id| u64::from_str_radix(id, 16).ok()))
    }

    fn set_takeover_mark(&self, volume: &VolumeId, vmid: Vmid, id: u64) -> Result<(), Error> {
        let tool = self.on_image(&["image-meta", "set"], volume, None)?;
        let tool = tool.value(format!("{TAKEOVER_PREFIX}{vmid}")).value(format!("{id:016x}"));
        self.client.run(volume, tool).map(drop)
    }

    fn identity(&self, volume: &VolumeId) -> Result<String, Error> {
        // The prefix contains the image's ID. A mirror of the image is in a cluster with another fsid.
        let (info, cluster) = (self.info(volume, None)?, self.client.ask_monitors(&["fsid"])?);
        let parts = cluster["fsid"].as_str().zip(info["block_name_prefix"].as_str());
        let (fsid, prefix) = parts.ok_or_else(|| Error::failed(volume, "Ceph reports no ID for it"))?;
        Ok(format!("{fsid} {prefix}"))
    }

    fn allocate(&self, name: &Name, bytes: u64) -> Result<VolumeId, Error> {
        self.create(name, |volume| {
            Ok(self.on_image(&["create"], volume, None)?.option("--size", mebibytes(bytes)))
        })
    }

    fn check_free(&self, volume: &VolumeId) -> Result<(), Error> {
        // `find_linked_clone` reports the others.
        let is_volume = |child: &Value| {
            self.own_name(child).and_then(|name| names::parse(&self.client.storage, name)).is_some()
        };
        match self.children(volume)?.iter().find(|child| !is_volume(child)) {
            Some(child) => Err(removal::needed_by(volume, child)),
            None => Ok(()),
        }
    }

    fn free(&self, volume: &VolumeId) -> Result<bool, Error> {
        self.remove(volume)
    }

    fn resize(&self, volume: &VolumeId, bytes: u64) -> Result<(), Error> {
        let present = size(volume, &self.info(volume, None)?)?;
        if bytes < present {
            return Err(Error::failed(volume, "a volume cannot shrink"));
        }
        if bytes > present {
            self.check_room()?;
            let resize = self.on_image(&["resize", "--no-progress"], volume, None)?;
            self.client.run(volume, resize.option("--size", mebibytes(bytes)))?;
        }
        Ok(())
    }

    fn snapshot(&self, volume: &VolumeId, action: SnapshotAction, name: &str) -> Result<(), Error> {
        names::check_snapshot(volume, name)?;
        let tool = match action {
            SnapshotAction::Create => {
                self.check_room()?;
                self.on_image(&["snap", "create", "--no-progress"], volume, Some(name))?
            }
            SnapshotAction::RollBack => {
                self.check_room()?;
                self.release(volume)?;
                self.on_image(&["snap", "rollback", "--no-progress"], volume, Some(name))?
            }
            SnapshotAction::Delete => {
                if !self.unmap(volume, Scope::Only(Some(name)))? {
                    return Err(Error::failed(
                        subject(volume, Some(name)),
                        "its device is in use on this node",
                    ));
                }
                self.on_image(&["snap", "rm", "--no-progress"], volume, Some(name))?
            }
        };
        self.client.run(subject(volume, Some(name)), tool.deadline(LONG_DEADLINE)).map(drop)
    }

    fn check_rollback(&self, volume: &VolumeId, name: &str) -> Result<(), Error> {
        self.info(volume, Some(name))?;
        self.check_room()
    }

    fn snapshots(&self, volume: &VolumeId) -> Result<Vec<String>, Error> {
        let rows = self.snapshot_rows(volume)?;
        let names = rows.iter().filter_map(|row| row["name"].as_str());
        Ok(names.filter(|name| *name != BASE_SNAPSHOT).map(str::to_owned).collect())
    }

    fn make_base(&self, volume: &VolumeId) -> Result<VolumeId, Error> {
        let base = volume.to_base().ok_or_else(|| Error::failed(volume, "it cannot become a base image"))?;
        let (from, to, present) = (names::of(volume, FORMATS)?, base.file_name(), self.names()?);
        self.check_room()?;
        match (present.contains(from), present.contains(to)) {
            (false, false) => return Err(Error::Missing(volume.to_string())),
            (true, true) if from != to => return Err(Error::Exists(base.to_string())),
            (true, false) => {
                self.release(volume)?;
                self.client.run(
                    &base,
                    self.on_image(&["rename"], volume, None)?.value(self.client.spec(to, None)),
                )?;
            }
            _ => {}
        }
        let snapshot = self.snapshot_rows(&base)?.into_iter().find(|row| row["name"] == BASE_SNAPSHOT);
        if snapshot.is_none() {
            self.client.run(
                &base,
                self.on_image(&["snap", "create", "--no-progress"], &base, Some(BASE_SNAPSHOT))?,
            )?;
        }
        if !snapshot.as_ref().is_some_and(removal::is_protected) {
            self.client.run(&base, self.on_image(&["snap", "protect"], &base, Some(BASE_SNAPSHOT))?)?;
        }
        Ok(base)
    }

    fn link(&self, base: &VolumeId, vmid: Vmid, taken: &BTreeSet<String>) -> Result<VolumeId, Error> {
        if !self.snapshot_rows(base)?.iter().any(|row| row["name"] == BASE_SNAPSHOT) {
            return Err(Error::failed(
                base,
                format!("it is not a base image: it has no snapshot {BASE_SNAPSHOT}"),
            ));
        }
        let name = Name::Next { vmid, format: None, taken: taken.clone() };
        let clone = self.create(&name, |clone| {
            let tool = self.on_image(&["clone"], base, Some(BASE_SNAPSHOT))?;
            Ok(tool.value(self.client.spec(clone.file_name(), None)))
        })?;
        Ok(clone.with_base(base))
    }

    fn find_linked_clone(&self, bases: &BTreeSet<VolumeId>) -> Result<Option<(VolumeId, VolumeId)>, Error> {
        let bases: BTreeSet<VolumeId> = bases.iter().map(VolumeId::without_base).collect();
        for base in &bases {
            let children = self.children(base)?;
            let mut clones =
                children.iter().filter_map(|child| names::parse(&self.client.storage, self.own_name(child)?));
            if let Some(clone) = clones.find(|clone| !bases.contains(clone)) {
                return Ok(Some((base.clone(), clone)));
            }
        }
        Ok(None)
    }

    fn import(&self, source: &Source, volume: &VolumeId, transfer: Transfer<'_>) -> Result<(), Error> {
        let Transfer { bytes_per_second, observe } = transfer;
        let (mut done, mut since, mut full) = (0.0, Instant::now(), None);
        let mut observe = |fraction: f64| {
            if fraction > done {
                (done, since) = (fraction, Instant::now());
            } else if since.elapsed() >= STALL_INTERVAL {
                full = self.check_room().err().filter(|error| matches!(error, Error::Full { .. }));
                since = Instant::now();
            }
            if full.is_some() { ControlFlow::Break(()) } else { observe(fraction) }
        };
        // A write that the kernel blocks cannot be killed, so this never uses its driver.
        let target = self.image(volume, None, false)?;
        let copied = qemu_img::convert(
            source,
            volume,
            &target,
            true,
            Transfer { bytes_per_second, observe: &mut observe },
        );
        full.map_or(copied, Err)
    }
}

/// A volume or its snapshot, for messages.
fn subject(volume: &VolumeId, snapshot: Option<&str>) -> String {
    snapshot.map_or_else(|| volume.to_string(), |name| format!("{volume}@{name}"))
}

fn size(volume: &VolumeId, info: &Value) -> Result<u64, Error> {
    info["size"].as_u64().ok_or_else(|| Error::failed(volume, "rbd info reports no size"))
}

fn mebibytes(bytes: u64) -> String {
    format!("{}M", bytes.div_ceil(MIB))
}
