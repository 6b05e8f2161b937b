//! Volume IDs: `local:100/vm-100-disk-0.raw`.
//!
//! A directory storage has disk images in `images/VMID/` and ISO images in `template/iso/`. The name of a linked clone starts
//! with that of its base image: `local:100/base-100-disk-0.raw/101/vm-101-disk-0.qcow2`.
//!
//! LVM, ZFS and RBD have no directories and no extensions: `local-lvm:vm-100-disk-0`, the linked clone
//! `local-zfs:base-100-disk-0/vm-101-disk-0`, and a container's ZFS file system `local-zfs:subvol-102-disk-0`.

use std::{collections::BTreeMap, path::PathBuf, str::FromStr};

use quorate_types::Vmid;

/// A volume ID: a storage and a name on it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("{storage}:{name}")]
pub struct VolumeId {
    storage: String,
    name: String,
}

/// An invalid volume ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid volume ID '{0}': expected STORAGE:VMID/NAME.raw, STORAGE:VMID/NAME.qcow2, STORAGE:vm-VMID-NAME or STORAGE:iso/NAME.iso"
)]
pub struct VolumeError(String);

/// The prefixes of a volume that is not a file, each with the prefix that it gets as a base image.
const PREFIXES: [(&str, &str); 2] = [("vm", "base"), ("subvol", "basevol")];

/// How an open volume is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// A regular file: QEMU's driver `file`.
    File,
    /// A block device: QEMU's driver `host_device`.
    Device,
    /// The directory on which a [`Format::Subvol`] is mounted.
    Directory,
    /// QEMU's driver `rbd` with these options, such as `pool`, `image`, `conf` and `user`.
    Rbd(BTreeMap<String, String>),
}

/// The format of a volume. Only those of disk images are parsed from text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// A raw image.
    Raw,
    /// QEMU's own format.
    Qcow2,
    /// A container's file system without an image: a ZFS dataset.
    Subvol,
}

impl Format {
    /// Its name. For a disk image, that is QEMU's driver and the file extension.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Subvol => "subvol",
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

    /// The ID of a guest's disk with this number on LVM, ZFS or RBD.
    #[must_use]
    pub fn block_disk(storage: &str, vmid: Vmid, number: u32, format: Format) -> Self {
        let prefix = if format == Format::Subvol { "subvol" } else { "vm" };
        Self { storage: storage.to_owned(), name: format!("{prefix}-{vmid}-disk-{number}") }
    }

    /// Whether it is named like a file of a directory or share, and not like a volume of LVM, ZFS or RBD.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.is_iso() || self.name.starts_with(|first: char| first.is_ascii_digit())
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

    /// The name of a linked clone's base image, and the volume's own `FOLDER/FILE` or `NAME`.
    fn parts(&self) -> (Option<&str>, &str) {
        match self.name.match_indices('/').nth(usize::from(self.is_file())) {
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
        let (prefix, base) = self.prefixes();
        let rest = file.strip_prefix(&format!("{prefix}-{owner}-")).unwrap_or(file);
        format!("{}:{}{base}-{owner}-{rest}", self.storage, self.name.strip_suffix(file)?).parse().ok()
    }

    /// Its prefix as an ordinary volume and as a base image.
    fn prefixes(&self) -> (&'static str, &'static str) {
        PREFIXES[usize::from(self.format() == Format::Subvol)]
    }

    /// The name of its file, logical volume, dataset or RBD image.
    #[must_use]
    pub fn file_name(&self) -> &str {
        self.name.rsplit('/').next().unwrap_or_default()
    }

    /// Whether it is a template's base image, by its name.
    #[must_use]
    pub fn is_base(&self) -> bool {
        let (_, base) = self.prefixes();
        self.owner().is_some_and(|owner| self.file_name().starts_with(&format!("{base}-{owner}-")))
    }

    /// The guest that owns it, by its name.
    #[must_use]
    pub fn owner(&self) -> Option<Vmid> {
        if self.is_file() {
            self.parts().1.split_once('/')?.0.parse().ok()
        } else {
            self.file_name().split('-').nth(1)?.parse().ok()
        }
    }

    /// Its format, by its name.
    #[must_use]
    pub fn format(&self) -> Format {
        let prefix = self.file_name().split('-').next();
        if !self.is_file() && matches!(prefix, Some("subvol" | "basevol")) {
            Format::Subvol
        } else if self.name.ends_with(".qcow2") {
            Format::Qcow2
        } else {
            Format::Raw
        }
    }

    /// The path of a [file](Self::is_file) relative to the storage's directory.
    #[must_use]
    pub fn relative_path(&self) -> PathBuf {
        PathBuf::from(if self.is_iso() { "template" } else { "images" }).join(self.parts().1)
    }
}

impl FromStr for VolumeId {
    type Err = VolumeError;

    fn from_str(text: &str) -> Result<Self, VolumeError> {
        let (storage, name) = text.split_once(':').ok_or_else(|| VolumeError(text.to_owned()))?;
        let is_image = |folder: &str, file| is_vmid(folder) && is_file(file, ["raw", "qcow2"]);
        let fits = match name.splitn(5, '/').collect::<Vec<_>>()[..] {
            ["iso", file] => is_iso_file(file),
            [name] => is_block_volume(name),
            [base, name] if base.starts_with("base") => is_block_volume(base) && is_block_volume(name),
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
    let fits = file.rsplit_once('.').is_some_and(|(_, extension)| extensions.contains(&extension));
    fits && !file.starts_with('.') && is_plain(file)
}

/// Whether a drive's line can name this ISO image. Those that were copied to a storage keep their vendors' names.
fn is_iso_file(file: &str) -> bool {
    let extension = file.rsplit_once('.').map(|(_, extension)| extension.to_ascii_lowercase());
    matches!(extension.as_deref(), Some("iso" | "img"))
        && file.len() <= 255
        && !file.starts_with('.')
        && !file.contains(|one: char| one.is_control() || matches!(one, ',' | '=' | '"' | '\\'))
}

/// Whether this is `PREFIX-VMID-NAME`.
fn is_block_volume(name: &str) -> bool {
    let [prefix, vmid, rest] = name.splitn(3, '-').collect::<Vec<_>>()[..] else { return false };
    let is_known = PREFIXES.iter().any(|(plain, base)| prefix == *plain || prefix == *base);
    is_known && is_vmid(vmid) && !rest.is_empty() && is_plain(name)
}

fn is_vmid(text: &str) -> bool {
    text.parse::<Vmid>().is_ok()
}

fn is_plain(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'+');
    name.bytes().all(plain) && name.len() <= 200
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
        assert!("local:iso/Setup 2 (x64).ISO".parse::<VolumeId>().unwrap().is_iso());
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
    fn volumes_of_lvm_zfs_and_rbd_have_owners_and_bases() {
        for (text, format, promoted) in [
            ("s:base-100-disk-0/vm-101-disk-1", Format::Raw, "s:base-100-disk-0/base-101-disk-1"),
            (
                "s:basevol-100-disk-0/subvol-101-disk-1",
                Format::Subvol,
                "s:basevol-100-disk-0/basevol-101-disk-1",
            ),
        ] {
            let clone: VolumeId = text.parse().unwrap();
            assert_eq!((clone.owner().map(Vmid::get), clone.format()), (Some(101), format));
            let (base, own) = (clone.base().unwrap(), clone.without_base());
            assert_eq!(own, VolumeId::block_disk("s", clone.owner().unwrap(), 1, format));
            assert_eq!((base.owner().map(Vmid::get), base.format()), (Some(100), format));
            assert!(base.is_base() && !clone.is_base() && !clone.is_file() && own.base().is_none());
            assert_eq!(own.with_base(&base), clone);
            assert_eq!(clone.to_base().unwrap().to_string(), promoted);
        }
        assert!("s:vm-100-cloudinit".parse::<VolumeId>().unwrap().is_cloudinit());
        assert_eq!("s:100/subvol-100-a.raw".parse::<VolumeId>().unwrap().format(), Format::Raw);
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
            "local:iso/a,media=disk.iso",
            "local:iso/../a.iso",
            "local:100/x,y.raw",
            "lvm:root",
            "lvm:--force",
            "lvm:vm-100-",
            "lvm:vm-99-disk-0",
            "lvm:snap_vm-100-disk-0_a",
            "zfs:vm-100-disk-0@a",
            "zfs:vm-100-disk-0%",
            "zfs:vm-100-disk-0/vm-101-disk-0",
            "zfs:base-100-disk-0/..",
            "local:100/a.raw/../x.raw",
            "local:iso/a.iso/101/x.raw",
            "local:100/a.raw/101/b.qcow2/102/c.qcow2",
        ] {
            assert!(bad.parse::<VolumeId>().is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn what_is_a_volume_is_printed_as_it_was_and_stays_below(text in "[a-z:/.0-9]{0,20}|local:1[0-9]{2}/[a-z.]{1,8}(raw|qcow2)|s:(base-100-a/)?(vm|subvol)-1[0-9]{2}-[a-z./]{0,4}") {
            if let Ok(volume) = text.parse::<VolumeId>() {
                prop_assert_eq!(volume.to_string(), text);
                prop_assert!(volume.relative_path().components().all(|part| matches!(part, std::path::Component::Normal(_))));
            }
        }
    }
}
