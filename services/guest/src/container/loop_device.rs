//! Whether a container's root image is still attached to a loop device, in any mount namespace.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use quorate_types::Vmid;

/// The kernel sends no notification when a loop device is detached.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// After this time, log why an exited container still counts as running.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The backing files of the host's loop devices. Source: `Documentation/ABI/testing/sysfs-block-loop` of Linux.
fn attached() -> impl Iterator<Item = PathBuf> {
    let devices = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    devices.filter_map(|device| {
        let file = fs::read_to_string(device.path().join("loop/backing_file")).ok()?;
        Some(PathBuf::from(file.trim_end_matches('\n')))
    })
}

/// Whether an image is the backing file of a loop device.
pub(super) fn is_attached(image: &Path) -> bool {
    let image = fs::canonicalize(image).unwrap_or_else(|_| image.to_owned());
    attached().any(|file| file == image)
}

/// Waits until no loop device uses the image.
pub(super) async fn wait_until_detached(vmid: Vmid, image: &Path) {
    let since = Instant::now();
    let mut is_logged = false;
    while is_attached(image) {
        if since.elapsed() > WARN_AFTER && !std::mem::replace(&mut is_logged, true) {
            let image = image.display();
            tracing::error!(vmid = vmid.get(), %image, "the container has exited, but its file system is still mounted");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_nobody_mounts_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("a.raw");
        assert!(!is_attached(&image));
        fs::write(&image, "x").unwrap();
        assert!(!is_attached(&image));
    }
}
