//! Mounting containers' file systems and their snapshots.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use quorate_formats::guest::VolumeId;

use super::{Zfs, pool::Dataset};
use crate::{Error, names, tool::Tool};

/// Where snapshots are mounted, below the node's root. ZFS's own `.zfs/snapshot` unmounts them after a while, and cannot
/// mount them in another mount namespace.
const SNAPSHOT_MOUNTS: &str = "run/quorate/zfs-snapshots";

impl Zfs {
    /// Mounts a file system if necessary, and returns its directory.
    pub(super) fn mount(&self, volume: &VolumeId, dataset: &Dataset) -> Result<PathBuf, Error> {
        let Some(directory) = dataset.mount_point.clone() else {
            let reason =
                format!("it has no mount point; run 'zfs set mountpoint=PATH {}'", self.pool.dataset);
            return Err(Error::failed(volume, reason));
        };
        if !dataset.is_mounted {
            let _exclusive = names::exclusive("zfs mount".to_owned());
            self.mount_ancestors(volume)?;
            if self.pool.get(&dataset.name)?.is_some_and(|dataset| !dataset.is_mounted) {
                self.pool.change(volume, || self.pool.zfs(&["mount"]).value(&dataset.name))?;
            }
        }
        Ok(directory)
    }

    /// Mounts the storage's dataset and its ancestors, which would hide a volume if they were mounted after it. One that
    /// would already hide something is left alone.
    pub(super) fn mount_ancestors(&self, volume: &VolumeId) -> Result<(), Error> {
        let _exclusive = names::exclusive("zfs ancestors".to_owned());
        let (all, own) = (self.pool.file_systems()?, self.pool.qualified(""));
        let mounted = || all.iter().filter(|one| one.is_mounted).filter_map(|one| one.mount_point.as_ref());
        for ancestor in all.iter().filter(|one| one.can_mount && own.starts_with(&format!("{}/", one.name))) {
            let is_free = |point: &PathBuf| {
                point.parent().is_some() && !mounted().any(|other| other.starts_with(point))
            };
            if ancestor.mount_point.as_ref().is_some_and(is_free) {
                self.pool.change(volume, || self.pool.zfs(&["mount"]).value(&ancestor.name))?;
            }
        }
        Ok(())
    }

    fn snapshot_directory(&self, volume: &VolumeId, name: &str) -> PathBuf {
        self.root
            .join(SNAPSHOT_MOUNTS)
            .join(&self.pool.storage)
            .join(format!("{}@{name}", volume.file_name()))
    }

    /// Mounts a snapshot read-only, and returns its directory.
    pub(super) fn mount_snapshot(
        &self,
        volume: &VolumeId,
        dataset: &Dataset,
        name: &str,
    ) -> Result<PathBuf, Error> {
        let directory = self.snapshot_directory(volume, name);
        let _exclusive = names::exclusive("zfs mount".to_owned());
        fs::create_dir_all(&directory).map_err(Error::file(&directory))?;
        if !is_mount_point(&directory) {
            let mount =
                Tool::new(&self.pool.storage, "mount", "mount").args(&["-t", "zfs", "-o", "ro,nosuid,nodev"]);
            mount.value(format!("{}@{name}", dataset.name)).value(&directory).run(volume)?;
        }
        Ok(directory)
    }

    /// Unmounts a snapshot unless it is in use.
    pub(super) fn unmount_snapshot(&self, volume: &VolumeId, name: &str) -> Result<(), Error> {
        let directory = self.snapshot_directory(volume, name);
        let _exclusive = names::exclusive("zfs mount".to_owned());
        if is_mount_point(&directory) {
            let output = Tool::new(&self.pool.storage, "umount", "mount").value(&directory).output()?;
            if !output.status.success() && !output.stderr.contains("is busy") {
                return Err(Error::failed(volume, output.message()));
            }
        }
        // Fails if it never existed or is still mounted.
        let _ = fs::remove_dir(directory);
        Ok(())
    }
}

fn is_mount_point(directory: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    device(directory).zip(directory.parent().and_then(device)).is_some_and(|(own, parent)| own != parent)
}
