//! A watchdog device. Source: the kernel's watchdog API, and its IPMI driver documentation.
//!
//! The settings come from sysfs instead of an ioctl, so an unusable watchdog is rejected before opening it starts its timer.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

/// Written before closing the device, this disarms it.
const MAGIC_CLOSE: &[u8] = b"V";
/// A shorter timeout could expire before a guard has killed its guest.
const TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// `WDIOF_ALARMONLY` in a driver's options: its expiry raises an alarm and resets nothing.
const ALARM_ONLY: u32 = 0x400;
/// The identity of `mei_wdt`, which has that option. Older kernels do not show the options in sysfs.
const INTEL_AMT: &str = "iamt_wdt";

/// An open, and therefore running, watchdog.
pub(super) struct Device {
    path: PathBuf,
    file: File,
    /// The sysfs directory with its `timeout` and `nowayout`.
    settings: PathBuf,
    can_be_disarmed: bool,
}

impl Device {
    /// Opens the device. From then on, the host is reset unless it is fed.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Self::open_with(path, Path::new("/sys"))
    }

    /// Like [`Self::open`], with sysfs mounted at `sys`.
    pub(super) fn open_with(path: &Path, sys: &Path) -> io::Result<Self> {
        let cannot_open = |error: io::Error| {
            io::Error::other(format!(
                "cannot open it: {error}; check that its driver or softdog is loaded and that no other process uses it"
            ))
        };
        let settings = settings_directory(&path.canonicalize().map_err(cannot_open)?, sys);
        let timeout = read_timeout(&settings)?;
        if timeout < TIMEOUT_MIN {
            return Err(io::Error::other(format!(
                "its timeout of {} s leaves the guards no time; set at least {} s in its module's options",
                timeout.as_secs(),
                TIMEOUT_MIN.as_secs()
            )));
        }
        if attribute(&settings, "action").as_deref() == Some("none") {
            return Err(io::Error::other(
                "it would never reset the host; load ipmi_watchdog with action=reset",
            ));
        }
        if is_alarm_only(&settings) {
            return Err(io::Error::other(
                "it only raises an alarm, and would never reset the host; use another driver or softdog",
            ));
        }
        let can_be_disarmed = !matches!(attribute(&settings, "nowayout").as_deref(), Some("1" | "Y"));
        let file = OpenOptions::new().write(true).open(path).map_err(cannot_open)?;
        Ok(Self { path: path.to_owned(), file, settings, can_be_disarmed })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The time from the last feeding until the reset.
    pub(super) fn timeout(&self) -> io::Result<Duration> {
        read_timeout(&self.settings)
    }

    /// False with the driver's `nowayout` option: the watchdog must then be fed until the host shuts down.
    pub(super) fn can_be_disarmed(&self) -> bool {
        self.can_be_disarmed
    }

    pub(super) fn feed(&mut self) -> io::Result<()> {
        self.file.write_all(b"\0")
    }

    pub(super) fn disarm(mut self) -> io::Result<()> {
        self.file.write_all(MAGIC_CLOSE)
    }
}

/// `/dev/watchdog` is an alias of `watchdog0`. ipmi_watchdog predates the watchdog class: it takes `/dev/watchdog`, in which case
/// there is no `watchdog0`, and its module parameters hold the values that its ioctls report.
fn settings_directory(device: &Path, sys: &Path) -> PathBuf {
    let class = sys.join("class/watchdog");
    if !device.ends_with("watchdog") {
        return class.join(device.file_name().unwrap_or_default());
    }
    let (first, ipmi) = (class.join("watchdog0"), sys.join("module/ipmi_watchdog/parameters"));
    if !first.exists() && ipmi.exists() { ipmi } else { first }
}

fn is_alarm_only(settings: &Path) -> bool {
    let options = attribute(settings, "options")
        .and_then(|text| u32::from_str_radix(text.trim_start_matches("0x"), 16).ok());
    options.is_some_and(|options| options & ALARM_ONLY != 0)
        || attribute(settings, "identity").as_deref() == Some(INTEL_AMT)
}

fn attribute(settings: &Path, name: &str) -> Option<String> {
    fs::read_to_string(settings.join(name)).ok().map(|text| text.trim().to_owned())
}

fn read_timeout(settings: &Path) -> io::Result<Duration> {
    let seconds = attribute(settings, "timeout").and_then(|text| text.parse().ok());
    seconds.map(Duration::from_secs).ok_or_else(|| {
        let path = settings.join("timeout");
        io::Error::other(format!(
            "cannot read its timeout from {}; use another driver or softdog",
            path.display()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watchdog_that_only_raises_an_alarm_is_rejected() {
        for (identity, options, resets) in [
            ("iamt_wdt", None, false),
            ("other", Some("0x8480"), false),
            ("iTCO_wdt", Some("0x8180"), true),
            ("Software Watchdog", None, true),
        ] {
            let sys = tempfile::tempdir().unwrap();
            let (device, settings) =
                (sys.path().join("watchdog"), sys.path().join("class/watchdog/watchdog0"));
            fs::create_dir_all(&settings).unwrap();
            fs::write(&device, "").unwrap();
            for (name, value) in [("timeout", Some("10")), ("identity", Some(identity)), ("options", options)]
            {
                value
                    .into_iter()
                    .for_each(|value| fs::write(settings.join(name), format!("{value}\n")).unwrap());
            }
            let error = Device::open_with(&device, sys.path()).err().map(|error| error.to_string());
            assert_eq!(
                error.map(|text| text.contains("only raises an alarm")),
                (!resets).then_some(true),
                "{identity}"
            );
        }
    }
}
