//! Finding the block device of a zvol.
//!
//! The kernel creates `/dev/zdN` some time after a command has returned, and udev then links `/dev/zvol/NAME` to it. Numbers
//! are reused, so a link that udev has not updated yet can lead to another guest's disk. Every device is therefore asked for
//! its name before it is used.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    Error,
    tool::{self, Tool},
};

/// Prints the name of the zvol behind a device.
const ZVOL_ID: &str = "/lib/udev/zvol_id";
/// At boot, udev may have thousands of zvols to link.
const DEADLINE: Duration = Duration::from_secs(60);

/// The link that udev creates for a zvol or its snapshot.
pub(super) fn link(dataset: &str) -> PathBuf {
    Path::new("/dev/zvol").join(link_name(dataset))
}

/// As `zvol_id` prints a name.
fn link_name(dataset: &str) -> String {
    dataset.replace(' ', "+")
}

/// Waits for the device of a zvol or its snapshot. On a host without udev, that is `/dev/zdN`.
pub(super) fn wait(storage: &str, dataset: &str) -> Result<PathBuf, Error> {
    let find = || {
        let candidates = if tool::has_udev() { vec![link(dataset)] } else { all_devices()? };
        for candidate in candidates {
            let Ok(device) = candidate.canonicalize() else { continue };
            let output = Tool::new(storage, ZVOL_ID, "zfsutils-linux").value(device).output()?;
            if output.status.success() && output.stdout.trim_end() == link_name(dataset) {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    };
    tool::poll(DEADLINE, find)?.ok_or_else(|| {
        let reason = format!(
            "its device did not appear within {} s; check its volmode, and that its key is loaded",
            DEADLINE.as_secs()
        );
        Error::failed(dataset, reason)
    })
}

/// Every `/dev/zdN`, without partitions.
fn all_devices() -> Result<Vec<PathBuf>, Error> {
    let names =
        fs::read_dir("/sys/block").map_err(Error::file("/sys/block"))?.flatten().map(|one| one.file_name());
    Ok(names
        .filter(|name| name.as_encoded_bytes().starts_with(b"zd"))
        .map(|name| Path::new("/dev").join(name))
        .collect())
}
