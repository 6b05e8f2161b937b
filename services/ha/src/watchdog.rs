//! The hardware watchdog or softdog, which resets the host unless it is fed. It covers what the guards cannot: a hung
//! kernel, an unkillable guest, a host that freezes and later continues.
//!
//! It is fed while the remaining lease exceeds its timeout, or while no guarded guest runs. So the reset happens no later
//! than the lease's expiry, and a node whose guests are already dead is not reset.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use ha_core::times::RENEW;
use quorate_daemon::{Daemon, Failure};

/// Written before closing the device, this disarms it. Source: the kernel's watchdog API.
const MAGIC_CLOSE: &[u8] = b"V";

/// Why the watchdog cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WatchdogError {
    /// The timeout cannot be read from sysfs.
    #[error("cannot read the timeout of watchdog {} from {}", device.display(), path.display())]
    Timeout {
        /// The device.
        device: PathBuf,
        /// The sysfs attribute.
        path: PathBuf,
    },
    /// It cannot be opened.
    #[error("cannot open watchdog {}; check that its driver or softdog is loaded and that no other process uses it", device.display())]
    Open {
        /// The device.
        device: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// The watchdog of the node, if it has one.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    device: Option<File>,
    timeout: Duration,
}

impl Watchdog {
    /// Opens the device that node.toml names. From then on the machine is reset unless it is fed.
    ///
    /// # Errors
    /// [`WatchdogError`].
    pub(crate) fn open(daemon: &Daemon) -> Result<Self, Failure> {
        let Some(device) = daemon.node.watchdog.clone() else { return Ok(Self::default()) };
        let path = timeout_path(&device);
        let seconds = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
        let Some(seconds) = seconds else { return Err(WatchdogError::Timeout { device, path }.into()) };
        let opened = OpenOptions::new().write(true).open(&device);
        let opened = opened.map_err(|source| WatchdogError::Open { device: device.clone(), source })?;
        tracing::info!(device = %device.display(), seconds, "watchdog armed; it resets this node if HA guests outlive the lease");
        Ok(Self { device: Some(opened), timeout: Duration::from_secs(seconds) })
    }

    /// A watchdog that writes to a regular file.
    #[cfg(test)]
    pub(crate) fn on(file: File, timeout: Duration) -> Self {
        Self { device: Some(file), timeout }
    }

    /// The lease lifetime, extended so that the watchdog can expire within it.
    pub(crate) fn lifetime(&self, lease: Duration) -> Duration {
        if self.device.is_some() { lease.max(self.timeout + RENEW * 3) } else { lease }
    }

    /// Feeds the watchdog if that is safe.
    pub(crate) fn feed(&mut self, left: Duration, has_guests: bool) {
        if let Some(device) = &mut self.device
            && (left >= self.timeout || !has_guests)
            && let Err(error) = device.write_all(b"\0")
        {
            tracing::error!(%error, "cannot feed the watchdog; this node will be reset");
        }
    }

    /// Disarms the watchdog.
    pub(crate) fn close(&mut self) {
        if let Some(mut device) = self.device.take()
            && let Err(error) = device.write_all(MAGIC_CLOSE)
        {
            tracing::error!(%error, "cannot disarm the watchdog; this node will be reset");
        }
    }
}

/// The sysfs attribute with the timeout in seconds. `/dev/watchdog` is an alias of `watchdog0`.
fn timeout_path(device: &Path) -> PathBuf {
    let name = device.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let name = if name == "watchdog" { "watchdog0".to_owned() } else { name };
    Path::new("/sys/class/watchdog").join(name).join("timeout")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_fed_while_the_reset_would_come_before_the_end_of_the_lease() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut watchdog = Watchdog::on(file.reopen().unwrap(), Duration::from_secs(10));
        let fed = || fs::read(file.path()).unwrap().len();
        assert_eq!(watchdog.lifetime(Duration::from_secs(10)), Duration::from_secs(16));
        watchdog.feed(Duration::from_secs(14), true);
        assert_eq!(fed(), 1);
        watchdog.feed(Duration::from_secs(9), true);
        assert_eq!(fed(), 1, "a guest runs, and the lease was not renewed: let it come");
        watchdog.feed(Duration::ZERO, false);
        assert_eq!(fed(), 2, "no guest runs: nothing to reset the node for");
        watchdog.close();
        assert_eq!(fs::read(file.path()).unwrap().last(), Some(&b'V'));
        assert_eq!(Watchdog::default().lifetime(Duration::from_secs(10)), Duration::from_secs(10));
    }

    #[test]
    fn the_timeout_stands_where_the_kernel_tells_it() {
        let path = |device: &str| timeout_path(Path::new(device)).display().to_string();
        assert_eq!(path("/dev/watchdog"), "/sys/class/watchdog/watchdog0/timeout");
        assert_eq!(path("/dev/watchdog1"), "/sys/class/watchdog/watchdog1/timeout");
    }
}
