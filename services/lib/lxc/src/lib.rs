//! What fencing needs to know about an LXC container: its [`Processes`], its mounted [`Volumes`], and whether it is
//! [`Suspendable`].
//!
//! guestd, the HA guard and the watchdog's feeder share this crate. It reads only the container's run directory, `/proc` and
//! `/sys`, so that no daemon, program of LXC or storage can delay it. The flush after a kill has its own thread.

mod flush;
mod mounts;
mod processes;
mod suspendable;
mod volumes;

use std::path::{Path, PathBuf};

pub use processes::Processes;
pub use suspendable::Suspendable;
pub use volumes::Volumes;

/// The files in a container's run directory, `ROOT/run/quorate/guests/VMID`.
#[derive(Debug, Clone, Copy)]
pub struct ContainerFiles<'a>(pub &'a Path);

impl ContainerFiles<'_> {
    /// LXC's configuration. The run directory of a VM has none.
    #[must_use]
    pub fn settings(self) -> PathBuf {
        self.0.join("lxc.conf")
    }

    /// The PID file of LXC's monitor.
    #[must_use]
    pub fn pid(self) -> PathBuf {
        self.0.join("lxc.pid")
    }

    /// The PID file of the helper that keeps the file systems frozen during a copy. The helper has this path as an argument, and
    /// thaws them on SIGTERM.
    #[must_use]
    pub fn freezer_pid(self) -> PathBuf {
        self.0.join("freezer.pid")
    }

    /// Exists while a guard keeps the container frozen and its links down. Nothing else may thaw it then. The content is
    /// [`Volumes::error_count`] at the start of that.
    #[must_use]
    pub fn silenced(self) -> PathBuf {
        self.0.join("guard.silenced")
    }

    /// While the container is [silenced](Self::silenced), this exists if it must stay frozen afterwards.
    #[must_use]
    pub fn paused(self) -> PathBuf {
        self.0.join("guard.paused")
    }

    /// The record of [`Suspendable`].
    fn suspendable(self) -> PathBuf {
        self.0.join("guard.suspendable")
    }

    /// The record of [`Volumes`].
    fn volumes(self) -> PathBuf {
        self.0.join("guard.volumes")
    }

    /// The monitor has one of these arguments: it gives itself a title, and keeps its command line if it may not.
    #[must_use]
    pub fn monitor_marks(self) -> [String; 2] {
        let lxc_path = self.0.ancestors().nth(3).unwrap_or(self.0).display();
        let vmid = self.0.file_name().unwrap_or_default().to_string_lossy();
        [format!("[lxc monitor] {lxc_path} {vmid}"), self.settings().to_string_lossy().into_owned()]
    }
}
