//! The new volumes of a container that is being created, restored or cloned.

use guestd_container::stage::Located;
use quorate_formats::guest::{VmConfig, VolumeId, container::Mount};

use crate::{admit::Reservation, error::Error, ops::configure::container::allocate_for};

impl Reservation<'_> {
    /// Allocates an empty volume for a line, and writes the line with it into `config`. The result is mounted writable.
    pub(crate) async fn allocate(
        &self,
        config: &mut VmConfig,
        mount: &Mount,
        storage: &str,
        bytes: u64,
    ) -> Result<Located, Error> {
        let mut new = allocate_for(self.guests, self.operation, mount, storage, bytes).await?;
        config.set(&mount.key, &new.mount.to_string());
        new.mount.is_read_only = false;
        Ok(new)
    }

    /// Like [`Self::allocate`], for a linked clone of the line's base image.
    pub(crate) async fn link(
        &self,
        config: &mut VmConfig,
        mount: &Mount,
        base: &VolumeId,
    ) -> Result<Located, Error> {
        let volume =
            self.guests.volumes.link(self.operation, base).await.map_err(Error::about_key(&mount.key))?;
        let image = self.guests.volumes.map_volume(&volume, None).await?;
        let mut mount = mount.on(volume, image.virtual_bytes);
        config.set(&mount.key, &mount.to_string());
        mount.is_read_only = false;
        Ok(Located { mount, path: image.path })
    }
}
