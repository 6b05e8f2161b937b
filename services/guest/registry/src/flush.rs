//! The flush that precedes a storage's snapshot of a running VM's volumes.

use std::fs::File;

use quorate_formats::guest::{VolumeId, volume::Access};

use crate::{Error, Registry};

impl Registry {
    /// Looks up the block devices among these volumes. Await the result once the VM is frozen or paused: it writes back their
    /// page cache, which ZFS and Ceph do not see, and which a pause does not flush with `cache=unsafe`.
    pub async fn prepare_flush(
        &self,
        volumes: &[VolumeId],
    ) -> Result<impl Future<Output = Result<(), Error>> + use<>, Error> {
        let mut devices = Vec::new();
        for volume in volumes {
            let (storage, image) = self.volumes.open_volume(volume).await?;
            devices.extend((image.access == Access::Device).then_some((storage, image.path)));
        }
        Ok(async move {
            for (storage, path) in devices {
                let sync = move || {
                    File::open(&path).and_then(|device| device.sync_data()).map_err(Error::file(&path))
                };
                storage.io_as(sync).await?;
            }
            Ok(())
        })
    }
}
