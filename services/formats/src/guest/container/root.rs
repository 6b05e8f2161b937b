//! A container's root file system: `rootfs: local:101/vm-101-disk-0.raw,size=8G`.

use std::fmt;

use crate::{
    guest::{
        VmConfig,
        drive::{self, Medium},
        volume::{Format, VolumeId},
    },
    syntax::property::Properties,
};

/// Its key.
pub(super) const KEY: &str = "rootfs";

/// A container's root file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Root {
    /// The volume, existing or yet to be allocated.
    pub medium: Medium,
    /// `ro=1`.
    pub is_read_only: bool,
    /// `shared=1`: all nodes see this volume, whatever its storage says.
    pub is_shared: bool,
    options: Properties,
}

impl Root {
    /// Reads a line's value.
    ///
    /// # Errors
    /// The cause, as a clause for a message.
    pub fn parse(value: &str) -> Result<Self, String> {
        let mut options = Properties::parse(value, Some("volume")).map_err(|why| why.to_string())?;
        let volume =
            options.take("volume").ok_or("the volume is missing; write STORAGE:GIB for a new one")?;
        let medium = drive::medium(&volume).map_err(|why| why.to_string())?;
        match &medium {
            Medium::Volume(volume) if volume.is_iso() || volume.format() != Format::Raw => {
                return Err(format!(
                    "invalid root volume '{volume}': expected a raw image, STORAGE:VMID/NAME.raw"
                ));
            }
            Medium::Empty => return Err("'none' is not allowed: a container needs a root volume".to_owned()),
            Medium::Host(_) => return Err("a path of the host cannot be the root volume".to_owned()),
            Medium::Volume(_) | Medium::New { .. } => {}
        }
        let flag = |key| options.boolean(key, false).map_err(|why| why.to_string());
        let (is_read_only, is_shared) = (flag("ro")?, flag("shared")?);
        Ok(Self { medium, is_read_only, is_shared, options })
    }

    /// The root file system of a config.
    ///
    /// # Errors
    /// As [`Self::parse`].
    pub fn of(config: &VmConfig) -> Result<Self, String> {
        Self::parse(config.get(KEY).ok_or("the container has no root volume")?)
    }

    /// The volume, if there is one already.
    #[must_use]
    pub fn volume(&self) -> Option<&VolumeId> {
        if let Medium::Volume(volume) = &self.medium { Some(volume) } else { None }
    }

    /// Replaces the volume, and the size if one is given, as [`crate::syntax::property::print_size`] formats it.
    #[must_use]
    pub fn on(mut self, volume: VolumeId, size: Option<&str>) -> Self {
        self.medium = Medium::Volume(volume);
        if let Some(size) = size {
            self.options.set("size", size);
        }
        self
    }

    /// Any other option, such as `size`.
    #[must_use]
    pub fn option(&self, key: &str) -> Option<&str> {
        self.options.get(key)
    }
}

impl fmt::Display for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.options.print_after(&self.medium))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_root_is_read_and_moves_with_its_settings() {
        let root = Root::parse("local:101/vm-101-disk-0.raw,mountoptions=noatime,size=8G").unwrap();
        assert_eq!(root.volume().map(ToString::to_string).as_deref(), Some("local:101/vm-101-disk-0.raw"));
        let moved = root.on("fast:101/vm-101-disk-3.raw".parse().unwrap(), None);
        assert_eq!(moved.to_string(), "fast:101/vm-101-disk-3.raw,mountoptions=noatime,size=8G");
        let new = Root::parse("volume=local:0.5,ro=1").unwrap();
        assert_eq!(new.medium, Medium::New { storage: "local".into(), size: 500 });
        assert_eq!(
            new.on("local:101/vm-101-disk-0.raw".parse().unwrap(), Some("512M")).to_string(),
            "local:101/vm-101-disk-0.raw,ro=1,size=512M"
        );
    }

    #[test]
    fn only_a_raw_image_can_be_the_root() {
        for bad in
            ["none", "", "local:iso/a.iso", "local:101/a.qcow2", "/srv/root", "local:8,ro=maybe", "size=8G"]
        {
            assert!(Root::parse(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn what_is_printed_is_read_again(text in "(local:[0-9.]{1,5}|local:101/[a-z]{1,4}.raw)(,[a-z]{1,3}=[a-z0-9]{1,3}){0,3}") {
            if let Ok(root) = Root::parse(&text) {
                prop_assert_eq!(Root::parse(&root.to_string()), Ok(root));
            }
        }
    }
}
