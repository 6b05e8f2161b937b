//! The disks that are on no bus: `efidisk0: local:100/vm-100-disk-1.raw,efitype=4m` and `tpmstate0`.

use crate::{
    guest::{
        VmConfig,
        drive::DriveError,
        import,
        keys::KeyError,
        volume::{Format, VolumeId, is_storage_name},
    },
    syntax::property::Properties,
};

/// The key of the UEFI variables.
pub const EFI: &str = "efidisk0";
/// The key of the TPM's state.
pub const TPM: &str = "tpmstate0";
/// In a snapshot, the key of the volume with a copy of a raw TPM state.
pub const TPM_COPY: &str = "tpmsnapshot";

/// The line of a state disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateDisk {
    /// Its volume.
    pub source: Source,
    /// The other options.
    pub options: Properties,
}

/// The volume of a state disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// An existing volume.
    Volume(VolumeId),
    /// `STORAGE:NUMBER`: a volume that is yet to be allocated on this storage. The number has no meaning.
    New(String),
}

impl StateDisk {
    /// Reads a line's value.
    ///
    /// # Errors
    /// [`DriveError`].
    pub fn parse(value: &str) -> Result<Self, DriveError> {
        let mut options = Properties::parse(value, Some("file"))?;
        let file = options.take("file").or_else(|| options.take("volume")).ok_or(DriveError::NoVolume)?;
        if options.get(import::OPTION).is_some() {
            import::target(&file, false)?;
        }
        let is_size =
            |text: &str| !text.is_empty() && text.bytes().all(|one| one.is_ascii_digit() || one == b'.');
        let source = match file.split_once(':') {
            Some((storage, size)) if is_storage_name(storage) && is_size(size) => {
                Source::New(storage.to_owned())
            }
            _ => Source::Volume(file.parse()?),
        };
        if matches!(&source, Source::Volume(volume) if volume.is_iso() || volume.format() == Format::Subvol) {
            return Err(DriveError::Setting { key: "file", value: file, expected: "a disk image" });
        }
        Ok(Self { source, options })
    }

    /// The volume, if it exists already.
    #[must_use]
    pub fn volume(&self) -> Option<&VolumeId> {
        if let Source::Volume(volume) = &self.source { Some(volume) } else { None }
    }
}

/// The volume and the options of a VM's state disk, if it has the key.
///
/// # Errors
/// [`KeyError`] if the line is invalid or names no existing volume.
pub fn of(config: &VmConfig, key: &str) -> Result<Option<(VolumeId, Properties)>, KeyError> {
    let Some(value) = config.get(key) else { return Ok(None) };
    match StateDisk::parse(value).map_err(|why| KeyError::new(key, why))? {
        StateDisk { source: Source::Volume(volume), options } => Ok(Some((volume, options))),
        _ => Err(KeyError::new(key, "the volume has not been allocated; add it with 'qm set'")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_requests_a_new_volume_and_only_an_image_is_an_existing_one() {
        for text in ["local:0", "local:1,efitype=4m", "file=local:0.5"] {
            assert_eq!(StateDisk::parse(text).unwrap().source, Source::New("local".to_owned()), "{text}");
        }
        assert!(StateDisk::parse("local:100/a.raw,size=528K").unwrap().volume().is_some());
        for bad in ["efitype=4m", "none", "/a.fd", "local:iso/a.iso", "local:"] {
            assert!(StateDisk::parse(bad).is_err(), "{bad}");
        }
    }
}
