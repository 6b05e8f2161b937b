//! A template's images never change: each write to one would corrupt the linked clones that have it as their base.

use quorate_formats::guest::{VmConfig, VolumeId, references};
use quorate_types::Vmid;

use crate::{error::Error, guests::Guests};

/// Rejects a template.
pub(crate) fn check_not_template(vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    if config.flag("template") { Err(Error::Template(vmid.get())) } else { Ok(()) }
}

impl Guests {
    /// Rejects the start of a template, and of a guest that would write to a template's image.
    pub(crate) async fn check_startable(&self, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
        let mut next = config.clone();
        next.apply_pending();
        check_not_template(vmid, &next)?;
        for reference in references::active(&next).iter().filter(|one| one.is_attached() && !one.is_read_only)
        {
            if let Some(volume) = reference.volume() {
                self.check_writable(vmid, volume).await?;
            }
        }
        Ok(())
    }

    /// Rejects a volume that is named like a base image, or that belongs to another guest that is a template.
    pub(crate) async fn check_writable(&self, vmid: Vmid, volume: &VolumeId) -> Result<(), Error> {
        let is_base = match volume.owner() {
            _ if volume.is_base() => true,
            Some(owner) if owner != vmid => self.is_template(owner).await?,
            _ => false,
        };
        if is_base { Err(Error::VolumeReadOnly(volume.to_string())) } else { Ok(()) }
    }

    async fn is_template(&self, vmid: Vmid) -> Result<bool, Error> {
        let Some(placement) = self.placement(vmid).await? else { return Ok(false) };
        let file = self.store.get(&placement.config_path(vmid)).await?;
        Ok(file
            .is_some_and(|file| VmConfig::parse(&file.content).is_ok_and(|config| config.flag("template"))))
    }

    /// A guest becomes a template only while it is stopped, and stays one while it has linked clones.
    pub(crate) async fn check_template_change(
        &self,
        vmid: Vmid,
        config: &VmConfig,
        is_template: bool,
    ) -> Result<(), Error> {
        match (config.flag("template"), is_template) {
            (false, true) if self.is_running(vmid) => Err(Error::Running(vmid.get())),
            (true, false) => self.check_no_linked_clones(vmid, config).await,
            _ => Ok(()),
        }
    }

    /// Rejects a guest that owns the base image of a linked clone.
    pub(crate) async fn check_no_linked_clones(&self, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
        let all = references::all(config);
        let owned = all.iter().filter(|one| one.owner() == Some(vmid));
        let volumes: Vec<VolumeId> = owned.filter_map(|one| one.volume().cloned()).collect();
        let users = self.volume_users().await?;
        volumes.iter().try_for_each(|volume| users.check_no_clones(volume))?;
        self.check_no_overlays(&volumes).await
    }
}
