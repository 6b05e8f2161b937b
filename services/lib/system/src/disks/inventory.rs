//! `guestd/disks.json`: the disks that the node has had, so that one that disappears is reported, also after a reboot.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use quorate_daemon::{Root, atomic_file::AtomicWrite};
use quorate_proto::system::v1::{HostDisk, SmartHealth};
use quorate_state::Format;
use serde::{Deserialize, Serialize};

use super::monitor::is;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Inventory {
    disks: Vec<Known>,
}

/// A disk as it was last seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Known {
    pub(super) path: String,
    pub(super) model: String,
    pub(super) serial: String,
}

impl Known {
    /// Paths can change at each boot.
    fn is(&self, disk: &HostDisk) -> bool {
        self.serial == disk.serial && (!self.serial.is_empty() || self.path == disk.path)
    }
}

pub(super) fn path(root: &Root) -> PathBuf {
    root.state_dir("guestd").join("disks.json")
}

/// Adds the new disks to the file, and returns those that are missing. Writes only after a change.
pub(super) fn update(file: &Path, present: &[HostDisk]) -> io::Result<Vec<Known>> {
    let before: Inventory = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Inventory::default(),
        content => Format::V1.parse(file.display(), &content?).map_err(io::Error::other)?,
    };
    let mut missing = before.disks.clone();
    missing.retain(|known| !present.iter().any(|disk| known.is(disk)));
    let mut after = Inventory::default();
    for disk in present.iter().filter(|disk| disk.parent.is_empty()) {
        if !before.disks.iter().any(|known| known.is(disk)) {
            // Virtual disks and healthy USB disks come and go.
            if !(is(disk, SmartHealth::Failed) || is(disk, SmartHealth::Passed) && disk.r#type != "usb") {
                continue;
            }
            missing.retain(|replaced| replaced.path != disk.path);
        }
        let HostDisk { path, model, serial, .. } = disk.clone();
        after.disks.push(Known { path, model, serial });
    }
    after.disks.extend_from_slice(&missing);
    if after != before {
        AtomicWrite::new().create_parents().write(file, serde_json::to_vec(&Format::V1.marked(&after))?)?;
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use quorate_proto::system::v1::Smart;

    use super::*;

    const VERSION_1: &str = r#"{"format_version":1,"disks":[{"path":"/dev/sda","model":"","serial":"A"}]}"#;

    fn disk(name: &str, serial: &str, kind: &str) -> HostDisk {
        let smart = Some(Smart { health: SmartHealth::Passed.into(), ..Smart::default() });
        HostDisk {
            path: format!("/dev/{name}"),
            serial: serial.into(),
            r#type: kind.into(),
            smart,
            ..HostDisk::default()
        }
    }

    #[test]
    fn a_disk_is_missing_until_it_returns_or_a_new_one_takes_its_path() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("disks.json");
        let missing = |present: &[HostDisk]| -> String {
            update(&file, present).unwrap().into_iter().map(|known| known.serial).collect()
        };
        assert_eq!(missing(&[disk("sda", "A", "ssd"), disk("sdb", "U", "usb")]), "");
        assert_eq!(fs::read_to_string(&file).unwrap(), VERSION_1);
        assert_eq!(missing(&[]), "A");
        assert_eq!(missing(&[disk("sda", "B", "ssd"), disk("sdb", "A", "ssd")]), "");
        assert_eq!(missing(&[disk("sda", "A", "ssd")]), "B");
        assert_eq!(missing(&[disk("sda", "C", "ssd"), disk("sdb", "A", "ssd")]), "");

        fs::write(&file, VERSION_1.replace(":1,", ":2,")).unwrap();
        assert!(update(&file, &[]).unwrap_err().to_string().contains("newer"));
    }
}
