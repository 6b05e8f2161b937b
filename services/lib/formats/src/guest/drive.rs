//! A disk's line: `virtio0: local:100/vm-100-disk-0.raw,size=32G,cache=none`.

use std::{fmt, path::PathBuf, str::FromStr as _};

use crate::{
    guest::{
        ReadError, VmConfig, import,
        volume::{Format, VolumeError, VolumeId},
    },
    settings::excerpt,
    syntax::property::{Properties, PropertyError, boolean},
};

/// The buses, each with its maximum number of drives. Source: qm.conf(5).
const BUSES: [(&str, Bus, u32); 4] =
    [("ide", Bus::Ide, 4), ("sata", Bus::Sata, 6), ("scsi", Bus::Scsi, 31), ("virtio", Bus::Virtio, 16)];

/// The bus of a drive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bus {
    /// IDE.
    Ide,
    /// SATA.
    Sata,
    /// SCSI.
    Scsi,
    /// virtio-blk.
    Virtio,
}

/// The position of a drive, which is also the key of its line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot {
    /// The bus.
    pub bus: Bus,
    /// The index on the bus.
    pub number: u32,
}

/// The content of a drive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Medium {
    /// Nothing: an empty CD drive.
    Empty,
    /// A volume.
    Volume(VolumeId),
    /// A block device or a raw file of the host, by its absolute path.
    Host(PathBuf),
    /// A volume that is yet to be allocated.
    New {
        /// The storage.
        storage: String,
        /// The size in thousandths of a GiB; 0 with `import-from`.
        size: u64,
    },
}

/// A drive of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drive {
    /// The bus and index.
    pub slot: Slot,
    /// The content.
    pub medium: Medium,
    /// `media=cdrom`.
    pub is_cdrom: bool,
    /// `ro=1`, a CD or an ISO image.
    pub is_read_only: bool,
    /// `shared=1`: all nodes see this volume, whatever its storage says.
    pub is_shared: bool,
    /// The other options.
    pub options: Properties,
}

/// An invalid drive.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DriveError {
    /// The property string is malformed.
    #[error(transparent)]
    Property(#[from] PropertyError),
    /// The volume ID is invalid.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The volume is missing.
    #[error("the volume is missing; write STORAGE:GIB for a new one")]
    NoVolume,
    /// An option has an invalid value.
    #[error("invalid value '{key}={}'; expected {expected}", excerpt(value))]
    Setting {
        /// The option.
        key: &'static str,
        /// Its value.
        value: String,
        /// The valid values.
        expected: &'static str,
    },
}

impl Slot {
    /// The slot that a key names, such as `virtio0`.
    #[must_use]
    pub fn of(key: &str) -> Option<Self> {
        let digits = key.find(|c: char| c.is_ascii_digit())?;
        let (name, number) = key.split_at(digits);
        let (_, bus, max) = BUSES.into_iter().find(|(known, ..)| *known == name)?;
        let number = u32::from_str(number).ok().filter(|number| *number < max)?;
        (key == format!("{name}{number}")).then_some(Self { bus, number })
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = BUSES.into_iter().find(|(_, bus, _)| *bus == self.bus).map_or("", |(name, ..)| name);
        write!(f, "{name}{}", self.number)
    }
}

impl Drive {
    /// Reads a line's value.
    ///
    /// # Errors
    /// [`DriveError`].
    pub fn parse(slot: Slot, value: &str) -> Result<Self, DriveError> {
        let mut options = Properties::parse(value, Some("file"))?;
        let file = options.take("file").or_else(|| options.take("volume")).ok_or(DriveError::NoVolume)?;
        let is_cdrom = match options.take("media").as_deref() {
            None | Some("disk") => false,
            Some("cdrom") => true,
            Some(other) => return Err(setting("media", other, "disk or cdrom")),
        };
        check(&options)?;
        let file = if file == "cdrom" { "/dev/cdrom".to_owned() } else { file };
        let medium = match options.get(import::OPTION) {
            Some(_) => Medium::New { storage: import::target(&file, is_cdrom)?.to_owned(), size: 0 },
            None if file.starts_with('/') => Medium::Host(file.as_str().into()),
            None => medium(&file)?,
        };
        if matches!(&medium, Medium::Volume(volume) if volume.format() == Format::Subvol) {
            return Err(setting("file", &file, "a disk image, not a container's file system"));
        }
        let is_iso = matches!(&medium, Medium::Volume(volume) if volume.is_iso());
        let is_read_only = options.boolean("ro", false)? || is_cdrom || is_iso;
        let is_shared = options.boolean("shared", false)?;
        Ok(Self { slot, medium, is_cdrom, is_read_only, is_shared, options })
    }

    /// The volume, if it exists already.
    #[must_use]
    pub fn volume(&self) -> Option<&VolumeId> {
        if let Medium::Volume(volume) = &self.medium { Some(volume) } else { None }
    }

    /// Whether an option has an effect on this drive's bus, with the VM's `scsihw`.
    #[must_use]
    pub fn takes(&self, option: &str, scsihw: Option<&str>) -> bool {
        let bus = self.slot.bus;
        let has_own_controller = bus == Bus::Scsi && scsihw == Some("virtio-scsi-single");
        match option {
            "iothread" => bus == Bus::Virtio || has_own_controller,
            "queues" => has_own_controller,
            "ssd" => bus != Bus::Virtio && !self.is_cdrom,
            "wwn" => bus != Bus::Virtio,
            "model" => matches!(bus, Bus::Ide | Bus::Sata),
            "vendor" | "product" => bus == Bus::Scsi,
            _ => true,
        }
    }

    /// `snapshot=1`: writes go to a temporary overlay and are discarded when the VM stops.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        !self.is_read_only && self.options.boolean("snapshot", false).unwrap_or(false)
    }

    /// Replaces the volume, and the size if one is given.
    #[must_use]
    pub fn with_volume(mut self, volume: VolumeId, size: Option<&str>) -> Self {
        self.medium = Medium::Volume(volume);
        self.options.take("format");
        if let Some(size) = size {
            self.options.set("size", size);
        }
        self
    }

    /// The name of the drive's node in QEMU's block graph.
    #[must_use]
    pub fn block_node(&self) -> String {
        format!("drive-{}", self.slot)
    }
}

impl fmt::Display for Medium {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("none"),
            Self::Volume(volume) => volume.fmt(f),
            Self::Host(path) => path.display().fmt(f),
            Self::New { storage, size } => write!(f, "{storage}:{}", *size as f64 / 1000.0),
        }
    }
}

impl fmt::Display for Drive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.options.print_after(&self.medium))?;
        if self.is_cdrom { f.write_str(",media=cdrom") } else { Ok(()) }
    }
}

/// The drives of a configuration, in the order of their slots.
///
/// # Errors
/// [`ReadError::Drive`].
pub fn drives(config: &VmConfig) -> Result<Vec<Drive>, ReadError> {
    let slots = config.values().filter_map(|(key, value)| Some((Slot::of(key)?, value)));
    let read = |(slot, value)| Drive::parse(slot, value).map_err(|source| ReadError::Drive { slot, source });
    let mut drives = slots.map(read).collect::<Result<Vec<_>, _>>()?;
    drives.sort_by_key(|drive| drive.slot);
    Ok(drives)
}

fn setting(key: &'static str, value: &str, expected: &'static str) -> DriveError {
    DriveError::Setting { key, value: value.to_owned(), expected }
}

/// Validates the options that QEMU receives. Others are kept unchanged.
fn check(options: &Properties) -> Result<(), DriveError> {
    let one_of: [(&str, &[&str], &str); 4] = [
        (
            "cache",
            &["none", "directsync", "writethrough", "writeback", "unsafe"],
            "none, directsync, writethrough, writeback or unsafe",
        ),
        ("discard", &["on", "ignore"], "on or ignore"),
        ("format", &["raw", "qcow2"], "raw or qcow2"),
        ("aio", &["threads", "native", "io_uring"], "threads, native or io_uring"),
    ];
    for (key, known, expected) in one_of {
        if let Some(value) = options.get(key).filter(|value| !known.contains(value)) {
            return Err(setting(key, value, expected));
        }
    }
    if let Some(value) = options.get("size").filter(|value| crate::syntax::property::size(value).is_none()) {
        return Err(setting("size", value, "a number with K, M, G or T"));
    }
    for key in ["ro", "shared", "iothread", "ssd", "backup", "replicate"] {
        if options.get(key).is_some_and(|value| boolean(value).is_none()) {
            options.boolean(key, false)?;
        }
    }
    Ok(())
}

/// Parses the volume part of a drive or of a container's `rootfs`.
pub(crate) fn medium(file: &str) -> Result<Medium, DriveError> {
    if file == "none" {
        return Ok(Medium::Empty);
    }
    let new = file.split_once(':').and_then(|(storage, size)| Some((storage, thousandths(size)?)));
    match new {
        Some((storage, size)) if crate::guest::volume::is_storage_name(storage) => {
            Ok(Medium::New { storage: storage.to_owned(), size })
        }
        _ => Ok(Medium::Volume(file.parse()?)),
    }
}

/// Reads a positive decimal number, rounded up to thousandths.
fn thousandths(text: &str) -> Option<u64> {
    let (whole, part) = text.split_once('.').unwrap_or((text, ""));
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if whole.is_empty() || !digits(whole) || !digits(part) || whole.len() > 9 {
        return None;
    }
    let (part, rest) = part.split_at(part.len().min(3));
    let remainder = u64::from(rest.bytes().any(|digit| digit != b'0'));
    let number = format!("{whole}{part:0<3}").parse::<u64>().ok()? + remainder;
    (number > 0).then_some(number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn drive(value: &str) -> Result<Drive, DriveError> {
        Drive::parse(Slot::of("virtio0").unwrap(), value)
    }

    #[test]
    fn slots_have_limits() {
        for good in ["ide3", "sata5", "scsi30", "virtio15"] {
            assert_eq!(Slot::of(good).unwrap().to_string(), good);
        }
        for bad in ["ide4", "sata6", "scsi31", "virtio16", "virtio", "virtio01", "floppy0", "unused0", "0"] {
            assert_eq!(Slot::of(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_line_is_read_and_written_again() {
        let text = "local:100/vm-100-disk-0.raw,cache=none,future=7,size=32G";
        let read = drive(text).unwrap();
        assert_eq!(read.block_node(), "drive-virtio0");
        assert_eq!(read.to_string(), text);
        let cd = drive("none,media=cdrom").unwrap();
        assert!(cd.is_cdrom && cd.is_read_only && cd.volume().is_none());
        assert_eq!(cd.to_string(), "none,media=cdrom");
        assert_eq!(drive("/dev/sdz,backup=0").unwrap().medium, Medium::Host("/dev/sdz".into()));
        assert!(drive("local:iso/a.iso,media=cdrom").unwrap().is_read_only);
    }

    #[test]
    fn a_size_in_gib_stands_for_a_volume_to_be_made() {
        let size = |text: &str| match drive(text).map(|drive| drive.medium) {
            Ok(Medium::New { size, .. }) => Some(size),
            _ => None,
        };
        assert_eq!(size("local:32,format=qcow2"), Some(32_000));
        assert_eq!(size("local:0.25"), Some(250));
        assert_eq!(size("local:0"), None);
        assert_eq!(size("local:0.0625"), Some(63));
        assert_eq!(size("local:1.250000"), Some(1250));
        assert_eq!(size("local:1.2e3"), None);
        let made = drive("local:1,format=qcow2,cache=none").unwrap();
        let made = made.with_volume("local:100/vm-100-disk-0.qcow2".parse().unwrap(), Some("1G"));
        assert_eq!(made.to_string(), "local:100/vm-100-disk-0.qcow2,cache=none,size=1G");
    }

    #[test]
    fn an_invalid_option_is_named() {
        let error = |text: &str| drive(text).unwrap_err().to_string();
        assert_eq!(
            error("local:1,cache=fast"),
            "invalid value 'cache=fast'; expected none, directsync, writethrough, writeback or unsafe"
        );
        assert_eq!(error("local:1,media=tape"), "invalid value 'media=tape'; expected disk or cdrom");
        assert!(error("sda").starts_with("invalid volume ID 'sda'"));
        assert!(error("tank:subvol-100-disk-0").contains("not a container's file system"));
        assert_eq!(error("size=1G"), "the volume is missing; write STORAGE:GIB for a new one");
    }

    proptest! {
        #[test]
        fn what_is_a_drive_is_written_as_it_is_read(text in "(none|local:[0-9.]{1,4}|local:100/a\\.raw)(,[a-z]{1,6}=[a-z0-9]{1,4}){0,3}|.{0,30}") {
            if let Ok(read) = drive(&text) {
                let again = drive(&read.to_string()).unwrap();
                prop_assert_eq!(again, read);
            }
        }
    }
}
