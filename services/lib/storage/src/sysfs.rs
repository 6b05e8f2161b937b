//! Lists block devices in sysfs. A device may vanish at any time; any other failure is an error, because a caller that
//! overlooks a device would attach its volume a second time.

use std::{
    fs::{self, DirEntry},
    io,
    path::Path,
};

use nix::libc::{ENODEV, ENOENT};

/// The devices in a directory; none if their driver is not loaded.
///
/// # Errors
/// The directory exists, but cannot be listed.
pub fn devices(directory: &Path) -> io::Result<Vec<DirEntry>> {
    empty_if_absent(fs::read_dir(directory).and_then(Iterator::collect))
}

/// A device's attribute without its final newline; empty if the device lacks it or is gone.
///
/// # Errors
/// The attribute exists, but cannot be read.
pub fn attribute(device: &DirEntry, name: &str) -> io::Result<String> {
    let bytes = empty_if_absent(fs::read(device.path().join(name)))?;
    Ok(String::from_utf8_lossy(&bytes).trim_end_matches('\n').to_owned())
}

fn empty_if_absent<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENODEV)) => Ok(T::default()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_absent_device_or_attribute_reads_as_empty() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("devices");
        assert!(devices(&directory).unwrap().is_empty());

        fs::create_dir_all(directory.join("0/unreadable")).unwrap();
        fs::write(directory.join("0/name"), "vm-100-disk-0\n").unwrap();
        let device = devices(&directory).unwrap().remove(0);
        assert_eq!(attribute(&device, "name").unwrap(), "vm-100-disk-0");
        assert_eq!(attribute(&device, "pool_ns").unwrap(), "");
        assert!(attribute(&device, "unreadable").is_err());
        assert!(devices(&directory.join("0/name")).is_err());
    }
}
