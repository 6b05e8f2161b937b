//! Volume IDs: `local:100/vm-100-disk-0.raw`.
//!
//! A directory storage has disk images in `images/VMID/` and ISO images in `template/iso/`. The name of a linked clone starts
//! with that of its base image: `local:100/base-100-disk-0.raw/101/vm-101-disk-0.qcow2`.

use std::{fmt, path::PathBuf, str::FromStr};

use quorate_types::Vmid;

/// A volume ID: a storage and a name on it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VolumeId {
    storage: String,
    name: String,
}

/// An invalid volume ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid volume ID '{0}': expected STORAGE:VMID/NAME.raw, STORAGE:VMID/NAME.qcow2 or STORAGE:iso/NAME.iso"
)]
pub struct VolumeError(String);

/// The format of a disk image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// A raw image.
    Raw,
    /// QEMU's own format.
    Qcow2,
}

impl Format {
    /// QEMU's name for it, which is also the file extension.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
        }
    }
}

impl FromStr for Format {
    type Err = VolumeError;

    fn from_str(text: &str) -> Result<Self, VolumeError> {
        match text {
            "raw" => Ok(Self::Raw),
            "qcow2" => Ok(Self::Qcow2),
            _ => Err(VolumeError(text.to_owned())),
        }
    }
}

impl VolumeId {
    /// The ID of a guest's disk with this number.
    #[must_use]
    pub fn disk(storage: &str, vmid: Vmid, number: u32, format: Format) -> Self {
        let name = format!("{vmid}/vm-{vmid}-disk-{number}.{}", format.name());
        Self { storage: storage.to_owned(), name }
    }

    /// The storage.
    #[must_use]
    pub fn storage(&self) -> &str {
        &self.storage
    }

    /// The name on the storage.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether it is an ISO image: never written, owned by no guest.
    #[must_use]
    pub fn is_iso(&self) -> bool {
        self.name.starts_with("iso/")
    }

    /// Whether it is the volume of a cloud-init drive, by its name.
    #[must_use]
    pub fn is_cloudinit(&self) -> bool {
        super::cloud_init::is_volume(&self.to_string())
    }

    /// The name of a linked clone's base image, and the volume's own `FOLDER/FILE`.
    fn parts(&self) -> (Option<&str>, &str) {
        match self.name.match_indices('/').nth(1) {
            Some((at, _)) => (Some(&self.name[..at]), &self.name[at + 1..]),
            None => (None, &self.name),
        }
    }

    /// The base image of a linked clone.
    #[must_use]
    pub fn base(&self) -> Option<Self> {
        Some(Self { storage: self.storage.clone(), name: self.parts().0?.to_owned() })
    }

    /// The name of the same file that does not mention a base image.
    #[must_use]
    pub fn without_base(&self) -> Self {
        Self { storage: self.storage.clone(), name: self.parts().1.to_owned() }
    }

    /// The name of the same file as a linked clone of `base`.
    #[must_use]
    pub fn with_base(&self, base: &Self) -> Self {
        Self { storage: self.storage.clone(), name: format!("{}/{}", base.parts().1, self.parts().1) }
    }

    /// The ID that it gets as a template's base image: `vm-100-disk-0.raw` becomes `base-100-disk-0.raw`. `None` for a volume
    /// without an owner, or if the name would be too long.
    #[must_use]
    pub fn to_base(&self) -> Option<Self> {
        if self.is_base() {
            return Some(self.clone());
        }
        let (owner, file) = (self.owner()?, self.file_name());
        let rest = file.strip_prefix(&format!("vm-{owner}-")).unwrap_or(file);
        format!("{}:{}base-{owner}-{rest}", self.storage, self.name.strip_suffix(file)?).parse().ok()
    }

    /// The name of its file.
    #[must_use]
    pub fn file_name(&self) -> &str {
        self.name.rsplit('/').next().unwrap_or_default()
    }

    /// Whether it is a template's base image, by its name.
    #[must_use]
    pub fn is_base(&self) -> bool {
        self.owner().is_some_and(|owner| self.file_name().starts_with(&format!("base-{owner}-")))
    }

    /// The guest that owns it, by its name.
    #[must_use]
    pub fn owner(&self) -> Option<Vmid> {
        self.parts().1.split_once('/')?.0.parse().ok()
    }

    /// Its format, by its name.
    #[must_use]
    pub fn format(&self) -> Format {
        if self.name.ends_with(".qcow2") { Format::Qcow2 } else { Format::Raw }
    }

    /// Its path relative to the storage's directory.
    #[must_use]
    pub fn relative_path(&self) -> PathBuf {
        PathBuf::from(if self.is_iso() { "template" } else { "images" }).join(self.parts().1)
    }
}

impl FromStr for VolumeId {
    type Err = VolumeError;

    fn from_str(text: &str) -> Result<Self, VolumeError> {
        let (storage, name) = text.split_once(':').ok_or_else(|| VolumeError(text.to_owned()))?;
        let is_image = |folder: &str, file| folder.parse::<Vmid>().is_ok() && is_file(file, ["raw", "qcow2"]);
        let fits = match name.splitn(5, '/').collect::<Vec<_>>()[..] {
            ["iso", file] => is_file(file, ["iso", "img"]),
            [folder, file] => is_image(folder, file),
            [base_folder, base, folder, file] => is_image(base_folder, base) && is_image(folder, file),
            _ => false,
        };
        if fits && is_storage_name(storage) {
            return Ok(Self { storage: storage.to_owned(), name: name.to_owned() });
        }
        Err(VolumeError(text.to_owned()))
    }
}

/// The storage part of a volume ID, without validation: it also accepts volumes that [`VolumeId`] does not support.
#[must_use]
pub fn storage_of(volume_id: &str) -> Option<&str> {
    volume_id.split_once(':').map(|(storage, _)| storage)
}

/// The storage and the file name of `STORAGE:snippets/NAME`.
#[must_use]
pub fn snippet(text: &str) -> Option<(&str, &str)> {
    let (storage, file) = text.split_once(":snippets/")?;
    let is_plain =
        !matches!(file, "" | "." | "..") && !file.contains(|one: char| one == '/' || one.is_control());
    (is_storage_name(storage) && is_plain).then_some((storage, file))
}

/// Whether this is a plain file name with one of these extensions.
fn is_file(file: &str, extensions: [&str; 2]) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'+');
    let fits = file.rsplit_once('.').is_some_and(|(_, extension)| extensions.contains(&extension));
    fits && !file.starts_with('.') && file.bytes().all(plain) && file.len() <= 200
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.storage, self.name)
    }
}

/// Whether this is a valid storage name: a letter, then letters, digits, `-`, `_` or `.`.
#[must_use]
pub fn is_storage_name(text: &str) -> bool {
    let goes_on = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    text.starts_with(|c: char| c.is_ascii_alphabetic()) && text.len() <= 100 && text.bytes().all(goes_on)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_disk_knows_its_owner_format_and_place() {
        let disk: VolumeId = "local:100/vm-100-disk-0.qcow2".parse().unwrap();
        assert_eq!(disk.owner().map(Vmid::get), Some(100));
        assert_eq!(disk.format(), Format::Qcow2);
        assert_eq!(disk.relative_path(), PathBuf::from("images/100/vm-100-disk-0.qcow2"));
        let iso: VolumeId = "local:iso/debian-12.iso".parse().unwrap();
        assert_eq!((iso.owner(), iso.is_iso()), (None, true));
        assert_eq!(iso.relative_path(), PathBuf::from("template/iso/debian-12.iso"));
    }

    #[test]
    fn a_linked_clone_names_its_base_image() {
        let clone: VolumeId = "local:100/base-100-disk-0.raw/101/vm-101-disk-0.qcow2".parse().unwrap();
        assert_eq!((clone.owner().map(Vmid::get), clone.format()), (Some(101), Format::Qcow2));
        assert_eq!(clone.relative_path(), PathBuf::from("images/101/vm-101-disk-0.qcow2"));
        assert_eq!(clone.without_base().to_string(), "local:101/vm-101-disk-0.qcow2");
        let base = clone.base().unwrap();
        assert_eq!(base.to_string(), "local:100/base-100-disk-0.raw");
        assert!(base.is_base() && !clone.is_base() && base.base().is_none());
        assert_eq!(clone.without_base().with_base(&base), clone);
        let promoted = clone.to_base().unwrap();
        assert_eq!(promoted.to_string(), "local:100/base-100-disk-0.raw/101/base-101-disk-0.qcow2");
        assert_eq!(promoted.to_base(), Some(promoted));
    }

    #[test]
    fn no_name_leads_out_of_the_storage() {
        for bad in [
            "",
            "local",
            "local:",
            "local:x.raw",
            "local:../x.raw",
            "local:100/../x.raw",
            "local:100/a/b.raw",
            "local:100/.raw",
            "local:99/x.raw",
            "lo cal:100/x.raw",
            "/etc/passwd",
            "local:100/x.vmdk",
            "local:iso/x.raw",
            "local:100/x,y.raw",
            "local:100/a.raw/../x.raw",
            "local:iso/a.iso/101/x.raw",
            "local:100/a.raw/101/b.qcow2/102/c.qcow2",
        ] {
            assert!(bad.parse::<VolumeId>().is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn what_is_a_volume_is_printed_as_it_was_and_stays_below(text in "[a-z:/.0-9]{0,20}|local:1[0-9]{2}/[a-z.]{1,8}(raw|qcow2)") {
            if let Ok(volume) = text.parse::<VolumeId>() {
                prop_assert_eq!(volume.to_string(), text);
                prop_assert!(volume.relative_path().components().all(|part| matches!(part, std::path::Component::Normal(_))));
            }
        }
    }
}
