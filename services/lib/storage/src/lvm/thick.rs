//! The plugin for `lvm` storages: fully allocated LVs, without snapshots or base images.
//!
//! With `saferemove`, a volume is renamed `del-NAME` while it is overwritten. If that is interrupted, it is still listed as
//! `NAME` so that it can be freed again, but no guest can open it. A resize zeroes its new extents in an LV of that name too.

use std::{collections::BTreeSet, time::Instant};

use quorate_formats::{guest::VolumeId, storage::Storage};
use quorate_types::Vmid;

use super::{
    group::{Group, lv_name},
    report::{LogicalVolume, Volumes},
};
use crate::{
    Error, Host, Image, LOCK_VALIDITY, Name, Plugin, SnapshotAction, Space, Usage, names,
    tool::{self, Tool},
};

/// Precedes the name of an LV that is being overwritten.
const WIPE_PREFIX: &str = "del-";
/// The bytes that one `blkdiscard` overwrites within its deadline, if the disk writes 9 MiB/s.
const WIPE_STEP_BYTES: u64 = 256 << 20;
/// Precedes the owner's VMID in an LV's tag.
const TAG_PREFIX: &str = "pve-vm-";
/// Begins the tag of a takeover mark. The VMID, a dot and the ID in hex follow.
const TAKEOVER_PREFIX: &str = "quorate.takeover.";

/// An `lvm` storage whose volume group existed when it was activated.
#[derive(Debug)]
pub(crate) struct Thick {
    group: Group,
    is_tagged_only: bool,
    wipes: bool,
}

impl Thick {
    pub(crate) fn activate(entry: &Storage, host: &Host) -> Result<Self, Error> {
        let flag = |key| entry.flag(key, false).map_err(|reason| Error::unusable(&entry.name, reason));
        // A mistyped value must not switch the cluster lock off.
        flag("shared")?;
        let (is_tagged_only, wipes) = (flag("tagged_only")?, flag("saferemove")?);
        let group = Group::of(entry, host)?;
        group.space()?;
        Ok(Self { group, is_tagged_only, wipes })
    }

    /// The group's LVs, except for those of its thin pools.
    fn volumes(&self) -> Result<Volumes, Error> {
        Ok(self.group.volumes()?.into_iter().filter(|(_, lv)| !lv.is_thin()).collect())
    }

    /// A volume's LV, and what an interrupted wipe has left under its name.
    fn find(&self, volume: &VolumeId) -> Result<[Option<LogicalVolume>; 2], Error> {
        let name = volume.file_name();
        if volume.is_file() {
            lv_name(volume)?;
        }
        let mut volumes = self.volumes()?;
        Ok([volumes.remove(name), volumes.remove(&format!("{WIPE_PREFIX}{name}"))])
    }

    /// The LV of a volume that a guest can use.
    fn intact(&self, volume: &VolumeId) -> Result<LogicalVolume, Error> {
        lv_name(volume)?;
        match self.find(volume)? {
            [Some(lv), _] => Ok(lv),
            [None, Some(_)] => Err(Error::failed(volume, "it is partly erased; finish with 'pvesm free'")),
            [None, None] => Err(Error::Missing(volume.to_string())),
        }
    }

    /// Overwrites and deletes the LV `del-NAME`.
    ///
    /// Another node may be doing the same. When that one has deleted the LV, its extents can go to another guest while they
    /// are still mapped here, so each step verifies under a lock that the LV exists.
    fn wipe(&self, volume: &VolumeId) -> Result<(), Error> {
        let (name, mut offset) = (format!("{WIPE_PREFIX}{}", volume.file_name()), 0);
        loop {
            let (_lock, locked_at) = (self.group.lock_volume(&name)?, Instant::now());
            let Some(lv) = self.volumes()?.remove(&name) else {
                return self.group.remove_stale_device(volume, &name);
            };
            if offset >= lv.bytes {
                return self.group.remove(volume, &name);
            }
            let (image, end) = (self.group.open(volume, &lv)?, lv.bytes.min(offset + WIPE_STEP_BYTES));
            if locked_at.elapsed() + tool::DEADLINE + tool::GRACE > LOCK_VALIDITY {
                return Err(Error::failed(volume, "LVM responds too slowly to erase it; retry"));
            }
            self.group.zero(volume, &image, offset..end)?;
            offset = end;
        }
    }

    /// Zeroes `bytes` of free space, and returns those extents. They are in the LV `del-NAME` meanwhile, so that an
    /// interruption leaves none of their former data in the volume.
    fn erase_free_extents(&self, volume: &VolumeId, bytes: u64) -> Result<Vec<String>, Error> {
        self.wipe(volume)?;
        let name = format!("{WIPE_PREFIX}{}", volume.file_name());
        let lvcreate = self
            .group
            .lvcreate(&name)
            .args(&["--activate", "n", "--zero", "n", "--setautoactivation", "n"])
            .option("--size", format!("{bytes}b"));
        self.group.change(volume, lvcreate.value(&self.group.name))?;
        let erased = self.group.extents(&name).and_then(|ranges| self.wipe(volume).map(|()| ranges));
        // The first error explains a second one.
        erased.inspect_err(|_| drop(self.group.remove(volume, &name)))
    }

    fn unsupported<T>(&self, feature: &str) -> Result<T, Error> {
        let reason = format!("the type lvm has no {feature}; move the volume to another type of storage");
        Err(Error::unusable(&self.group.storage, reason))
    }
}

impl Plugin for Thick {
    fn status(&self) -> Result<Space, Error> {
        self.group.space()
    }

    fn list(&self, vmid: Option<Vmid>) -> Result<Vec<VolumeId>, Error> {
        Ok(self.inventory(vmid)?.into_iter().map(|(volume, _)| volume).collect())
    }

    fn describe(&self, volume: &VolumeId) -> Result<Usage, Error> {
        let found = self.find(volume)?.into_iter().flatten().next();
        found.map(|lv| self.group.usage(&lv)).ok_or_else(|| Error::Missing(volume.to_string()))
    }

    fn inventory(&self, vmid: Option<Vmid>) -> Result<Vec<(VolumeId, Usage)>, Error> {
        let is_listed = |lv: &LogicalVolume| {
            !self.is_tagged_only || lv.tags.iter().any(|tag| tag.starts_with(TAG_PREFIX))
        };
        let found = self.volumes()?.into_values().filter(is_listed).filter_map(|lv| {
            let name = lv.name.strip_prefix(WIPE_PREFIX).unwrap_or(&lv.name);
            Some((names::parse(&self.group.storage, name)?, self.group.usage(&lv)))
        });
        Ok(names::inventory(found, vmid))
    }

    fn open(&self, volume: &VolumeId) -> Result<Image, Error> {
        self.group.open(volume, &self.intact(volume)?)
    }

    fn open_snapshot(&self, _volume: &VolumeId, _name: &str) -> Result<Image, Error> {
        self.unsupported("snapshots")
    }

    fn close(&self, volume: &VolumeId, _snapshot: Option<&str>) -> Result<(), Error> {
        // An active LV is harmless where no other node can change it.
        if self.group.is_shared()
            && let [Some(lv), _] = self.find(volume)?
        {
            self.group.deactivate(volume, &lv)?;
        }
        Ok(())
    }

    fn takeover_mark(&self, volume: &VolumeId, vmid: Vmid) -> Result<Option<u64>, Error> {
        let (lv, prefix) = (self.intact(volume)?, format!("{TAKEOVER_PREFIX}{vmid}."));
        Ok(lv.tags.iter().find_map(|tag| u64::from_str_radix(tag.strip_prefix(&prefix)?, 16).ok()))
    }

    fn set_takeover_mark(&self, volume: &VolumeId, vmid: Vmid, id: u64) -> Result<(), Error> {
        let (lv, prefix) = (self.intact(volume)?, format!("{TAKEOVER_PREFIX}{vmid}."));
        let new = format!("{prefix}{id:016x}");
        let mut lvchange = self.group.tool("lvchange").option("--addtag", &new);
        for old in lv.tags.iter().filter(|tag| tag.starts_with(&prefix) && **tag != new) {
            lvchange = lvchange.option("--deltag", old);
        }
        self.group.change(volume, lvchange.value(self.group.qualified(&lv.name)))
    }

    fn allocate(&self, name: &Name, bytes: u64) -> Result<VolumeId, Error> {
        let arguments = |volume: &VolumeId, lvcreate: Tool| {
            let owner = volume.owner().map_or(0, Vmid::get);
            lvcreate
                .args(&["--zero", "y", "--wipesignatures", "y", "--setautoactivation", "n"])
                .option("--addtag", format!("{TAG_PREFIX}{owner}"))
                .option("--size", format!("{bytes}b"))
                .value(&self.group.name)
        };
        self.group.zero_tail(self.group.allocate(name, |_| Ok(()), arguments)?, bytes)
    }

    fn erase_new(&self, volume: &VolumeId) -> Result<(), Error> {
        let bytes = self.intact(volume)?.bytes;
        for step in 0..bytes.div_ceil(WIPE_STEP_BYTES) {
            // Each step opens it again, as the extents of a deleted LV can go to another guest.
            let (image, start) = (self.open(volume)?, step * WIPE_STEP_BYTES);
            self.group.zero(volume, &image, start..bytes.min(start + WIPE_STEP_BYTES))?;
        }
        Ok(())
    }

    fn zeroes_new_volumes(&self) -> bool {
        false
    }

    fn identity(&self, volume: &VolumeId) -> Result<String, Error> {
        self.group.uuid(volume)
    }

    fn check_free(&self, volume: &VolumeId) -> Result<(), Error> {
        self.find(volume).map(drop)
    }

    fn free(&self, volume: &VolumeId) -> Result<bool, Error> {
        let [found, leftover] = self.find(volume)?;
        if leftover.is_some() {
            self.wipe(volume)?;
        }
        let Some(lv) = found else { return Ok(leftover.is_some()) };
        self.group.release(volume, &lv)?;
        if !self.wipes {
            return self.group.remove(volume, &lv.name).map(|()| true);
        }
        self.group.rename(volume, &lv.name, &format!("{WIPE_PREFIX}{}", lv.name))?;
        self.wipe(volume).map(|()| true)
    }

    fn resize(&self, volume: &VolumeId, bytes: u64) -> Result<(), Error> {
        let lv = self.intact(volume)?;
        let Some(grown) = names::grown_size(volume, lv.bytes, bytes, lv.extent_bytes)? else { return Ok(()) };
        let ranges = self.erase_free_extents(volume, grown - lv.bytes)?;
        match self.group.extend(volume, &lv, grown, &ranges) {
            Err(Error::Full { .. }) => {
                Err(Error::failed(volume, "the erased extents were taken, or do not suit its layout; retry"))
            }
            extended => extended,
        }
    }

    fn snapshot(&self, _volume: &VolumeId, _action: SnapshotAction, _name: &str) -> Result<(), Error> {
        self.unsupported("snapshots")
    }

    fn snapshots(&self, volume: &VolumeId) -> Result<Vec<String>, Error> {
        self.describe(volume).map(|_| Vec::new())
    }

    fn make_base(&self, _volume: &VolumeId) -> Result<VolumeId, Error> {
        self.unsupported("base images")
    }

    fn link(&self, _base: &VolumeId, _vmid: Vmid, _taken: &BTreeSet<String>) -> Result<VolumeId, Error> {
        self.unsupported("linked clones")
    }

    fn find_linked_clone(&self, _bases: &BTreeSet<VolumeId>) -> Result<Option<(VolumeId, VolumeId)>, Error> {
        Ok(None)
    }
}
