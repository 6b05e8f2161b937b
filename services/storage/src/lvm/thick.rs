//! The plugin for `lvm` storages: fully allocated LVs, without snapshots or base images.
//!
//! With `saferemove`, a volume is renamed `del-NAME` while it is overwritten. If that is interrupted, it is still listed as
//! `NAME` so that it can be freed again, but no guest can open it.

use std::{collections::BTreeSet, time::Duration};

use quorate_formats::{guest::VolumeId, storage::Storage};
use quorate_types::Vmid;

use super::{
    group::{Group, lv_name},
    report::{LogicalVolume, Volumes},
};
use crate::{Error, Host, Image, Name, Plugin, SnapshotAction, Space, Usage, names, tool::Tool};

/// Precedes the name of an LV that is being overwritten.
const WIPE_PREFIX: &str = "del-";
/// The bytes that one `blkdiscard` overwrites, and its deadline.
const WIPE_STEP: (u64, Duration) = (1 << 30, Duration::from_secs(600));
/// Precedes the owner's VMID in an LV's tag.
const TAG_PREFIX: &str = "pve-vm-";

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

    /// Overwrites and deletes an LV. The cluster lock is not held meanwhile.
    fn wipe(&self, volume: &VolumeId, lv: &LogicalVolume) -> Result<(), Error> {
        let (device, (step, deadline)) = (self.group.open(volume, lv)?.path, WIPE_STEP);
        for offset in (0..lv.bytes.div_ceil(step)).map(|index| index * step) {
            Tool::new(&self.group.storage, "blkdiscard", "util-linux")
                .args(&["--zeroout"])
                .option("--offset", offset.to_string())
                .option("--length", step.min(lv.bytes - offset).to_string())
                .value(&device)
                .deadline(deadline)
                .run(volume)?;
        }
        self.group.remove(volume, &lv.name)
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

    fn allocate(&self, name: &Name, bytes: u64) -> Result<VolumeId, Error> {
        let arguments = |volume: &VolumeId, lvcreate: Tool| {
            let owner = volume.owner().map_or(0, Vmid::get);
            lvcreate
                .args(&["--zero", "y", "--wipesignatures", "y", "--setautoactivation", "n"])
                .option("--addtag", format!("{TAG_PREFIX}{owner}"))
                .option("--size", format!("{bytes}b"))
                .value(&self.group.name)
        };
        self.group.allocate(name, |_| Ok(()), arguments)
    }

    fn zeroes_new_volumes(&self) -> bool {
        false
    }

    fn check_free(&self, volume: &VolumeId) -> Result<(), Error> {
        self.find(volume).map(drop)
    }

    fn free(&self, volume: &VolumeId) -> Result<bool, Error> {
        let [found, leftover] = self.find(volume)?;
        if let Some(lv) = &leftover {
            self.wipe(volume, lv)?;
        }
        let Some(lv) = found else { return Ok(leftover.is_some()) };
        self.group.release(volume, &lv)?;
        if !self.wipes {
            return self.group.remove(volume, &lv.name).map(|()| true);
        }
        self.group.rename(volume, &lv.name, &format!("{WIPE_PREFIX}{}", lv.name))?;
        if let [_, Some(renamed)] = self.find(volume)? {
            self.wipe(volume, &renamed)?;
        }
        Ok(true)
    }

    fn resize(&self, volume: &VolumeId, bytes: u64) -> Result<(), Error> {
        self.group.extend(volume, &self.intact(volume)?, bytes)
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
