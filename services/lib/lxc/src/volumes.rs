//! The block devices of a container's own ext4 volumes. The kernel writes their caches back after the last process has died, so
//! a container is fenced only once they are released.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{major, minor};

use crate::{
    ContainerFiles, Processes,
    mounts::{Entry, entries},
};

/// Block devices, each by its name and its sequence number, which changes when a loop device gets another file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volumes(Vec<(String, String)>);

impl Volumes {
    /// Records the devices of a container's volumes, given their mount points in the monitor's namespace. Keeps an existing record.
    ///
    /// # Errors
    /// The monitor is not running, or the record cannot be written.
    pub fn record(directory: &Path, mount_points: &[impl AsRef<Path>]) -> io::Result<()> {
        if ContainerFiles(directory).volumes().exists() {
            return Ok(());
        }
        let mounts = Processes::open(directory)?.map(|processes| processes.mounts()).unwrap_or_default();
        if mounts.is_empty() {
            return Err(io::Error::other("the container is not running"));
        }
        let mut volumes = Vec::new();
        for number in mount_points.iter().filter_map(|point| ext4_device(&mounts, point.as_ref())) {
            volumes.push(identify(number)?);
        }
        Self(volumes).save(directory)
    }

    /// Adds a block device to the record, before a start mounts it.
    ///
    /// # Errors
    /// It is no block device, or the record cannot be written.
    pub fn add(directory: &Path, device: &Path) -> io::Result<()> {
        let number = fs::metadata(device)?.rdev();
        let mut volumes = Self::load(directory)?.unwrap_or(Self(Vec::new()));
        volumes.0.push(identify(&format!("{}:{}", major(number), minor(number)))?);
        volumes.save(directory)
    }

    fn save(&self, directory: &Path) -> io::Result<()> {
        let lines: Vec<String> =
            self.0.iter().map(|(name, sequence)| format!("{name} {sequence}\n")).collect();
        let path = ContainerFiles(directory).volumes();
        let partial = path.with_extension("new");
        fs::write(&partial, lines.concat())?;
        fs::rename(partial, path)
    }

    /// The record in a run directory; `None` if the container was never guarded.
    ///
    /// # Errors
    /// The record cannot be read.
    pub fn load(directory: &Path) -> io::Result<Option<Self>> {
        let text = match fs::read_to_string(ContainerFiles(directory).volumes()) {
            Err(error) if is_missing(&error) => return Ok(None),
            text => text?,
        };
        let devices = text.lines().filter_map(|line| line.split_once(' '));
        Ok(Some(Self(devices.map(|(name, sequence)| (name.to_owned(), sequence.to_owned())).collect())))
    }

    /// Whether any of them is still mounted or attached.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.is_in_use_according_to(Path::new("/sys"))
    }

    /// Their device nodes.
    #[must_use]
    pub fn devices(&self) -> Vec<PathBuf> {
        self.0.iter().map(|(name, _)| Path::new("/dev").join(name)).collect()
    }

    /// The errors of their file systems so far. ext4 counts a failed write of file data only as a warning.
    #[must_use]
    pub fn error_count(&self) -> u64 {
        let files = self.0.iter().flat_map(|(name, _)| {
            ["errors_count", "warning_count"].map(|file| Path::new("/sys/fs/ext4").join(name).join(file))
        });
        files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok()).sum()
    }

    /// For each mount point, the errors that ext4 has recorded since its last `e2fsck`; 0 for other file systems. Needs no record,
    /// and does not access the volumes.
    ///
    /// # Errors
    /// The container cannot be looked up.
    pub fn recorded_errors(directory: &Path, mount_points: &[PathBuf]) -> io::Result<Vec<u64>> {
        let mounts = Processes::open(directory)?.map(|processes| processes.mounts()).unwrap_or_default();
        let count = |point: &Path| -> Option<u64> {
            let device = fs::read_link(format!("/sys/dev/block/{}", ext4_device(&mounts, point)?)).ok()?;
            let counter = Path::new("/sys/fs/ext4").join(device.file_name()?).join("errors_count");
            fs::read_to_string(counter).ok()?.trim().parse().ok()
        };
        Ok(mount_points.iter().map(|point| count(point).unwrap_or(0)).collect())
    }

    fn is_in_use_according_to(&self, sys: &Path) -> bool {
        self.0.iter().any(|(name, sequence)| {
            let device = sys.join("class/block").join(name);
            // An unmount leaves `fs/ext4` before its last writes.
            let in_flight = fs::read_to_string(device.join("inflight")).unwrap_or_default();
            let is_writing = in_flight.split_whitespace().nth(1).is_some_and(|writes| writes != "0");
            let is_busy =
                sys.join("fs/ext4").join(name).exists() || device.join("loop").exists() || is_writing;
            is_busy && sequence_number(sys, name).ok().is_none_or(|current| current == *sequence)
        })
    }
}

/// The name and the sequence number of the block device `MAJOR:MINOR`.
fn identify(number: &str) -> io::Result<(String, String)> {
    let device = fs::read_link(format!("/sys/dev/block/{number}"))?;
    let name = device.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let sequence = sequence_number(Path::new("/sys"), &name)?;
    Ok((name, sequence))
}

/// Empty before Linux 5.15. Source: `Documentation/ABI/stable/sysfs-block` of Linux.
fn sequence_number(sys: &Path, name: &str) -> io::Result<String> {
    match fs::read_to_string(sys.join("class/block").join(name).join("diskseq")) {
        Err(error) if is_missing(&error) => Ok(String::new()),
        text => Ok(text?.trim().to_owned()),
    }
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// The `MAJOR:MINOR` of the ext4 file system that is mounted at `point`. Source: `proc_pid_mountinfo(5)`.
fn ext4_device<'a>(mounts: &'a str, point: &Path) -> Option<&'a str> {
    // Its last components suffice: the rest may be escaped or a link, and one namespace holds one container.
    let mut tail: Vec<_> = point.iter().rev().take(3).collect();
    tail.reverse();
    let tail: std::path::PathBuf = tail.into_iter().collect();
    let is_it = |entry: &Entry<'_>| entry.kind == "ext4" && Path::new(entry.point).ends_with(&tail);
    entries(mounts).find(is_it).map(|entry| entry.device)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ext4_file_system_at_the_mount_point_counts() {
        let mounts = "20 1 254:0 / / rw - ext4 /dev/vda rw\n\
            90 80 7:3 / /a\\040b/run/stage/volumes/rootfs rw shared:1 - ext4 /dev/loop3 rw\n\
            91 80 0:50 / /a\\040b/run/stage/volumes/mp0 rw - zfs tank/subvol rw\n";
        let device = |key| ext4_device(mounts, &Path::new("/a b/run/stage/volumes").join(key));
        assert_eq!(["rootfs", "mp0", "mp1"].map(device), [Some("7:3"), None, None]);
    }

    #[test]
    fn a_loop_device_that_was_reused_is_released() {
        let sys = tempfile::tempdir().unwrap();
        let (device, mounted) = (sys.path().join("class/block/loop3"), sys.path().join("fs/ext4/loop3"));
        let volumes = Volumes(vec![("loop3".to_owned(), "7".to_owned())]);
        fs::create_dir_all(&device).unwrap();
        fs::write(device.join("diskseq"), "7\n").unwrap();
        assert!(!volumes.is_in_use_according_to(sys.path()));
        for sign in [mounted, device.join("loop")] {
            fs::create_dir_all(&sign).unwrap();
            assert!(volumes.is_in_use_according_to(sys.path()));
            fs::remove_dir(&sign).unwrap();
        }
        for (in_flight, is_in_use) in [("       0        2\n", true), ("       3        0\n", false)] {
            fs::write(device.join("inflight"), in_flight).unwrap();
            assert_eq!(volumes.is_in_use_according_to(sys.path()), is_in_use);
        }
        fs::create_dir(device.join("loop")).unwrap();
        fs::write(device.join("diskseq"), "9\n").unwrap();
        assert!(!volumes.is_in_use_according_to(sys.path()));
    }

    #[test]
    fn a_failed_read_does_not_release_the_volumes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(Volumes::load(path).unwrap(), None);
        fs::create_dir(ContainerFiles(path).volumes()).unwrap();
        assert!(Volumes::load(path).is_err());

        fs::create_dir_all(path.join("class/block/loop3/diskseq")).unwrap();
        fs::create_dir_all(path.join("fs/ext4/loop3")).unwrap();
        assert!(Volumes(vec![("loop3".to_owned(), "7".to_owned())]).is_in_use_according_to(path));
    }
}
