//! The files in the run directory of a VM. guestd creates them, and the HA guard finds the QEMU process by them.

use std::path::{Path, PathBuf};

/// The sockets and files in a VM's run directory.
#[derive(Debug, Clone)]
pub struct RuntimeFiles<'a>(pub &'a Path);

impl RuntimeFiles<'_> {
    /// The QMP socket.
    #[must_use]
    pub fn qmp(&self) -> PathBuf {
        self.0.join("qmp.sock")
    }

    /// A second QMP socket, kept free for commands that must get through while the first is blocked.
    #[must_use]
    pub fn oob(&self) -> PathBuf {
        self.0.join("oob.sock")
    }

    /// The socket of a serial port.
    #[must_use]
    pub fn serial(&self, number: u32) -> PathBuf {
        self.0.join(format!("serial{number}.sock"))
    }

    /// The PID file.
    #[must_use]
    pub fn pid(&self) -> PathBuf {
        self.0.join("pid")
    }

    /// The lease epoch in which the VM's guard was first armed. The file exists while the VM must not outlive that lease.
    #[must_use]
    pub fn guard_epoch(&self) -> PathBuf {
        self.0.join("guard.epoch")
    }

    /// QEMU's error log.
    #[must_use]
    pub fn stderr(&self) -> PathBuf {
        self.0.join("stderr.log")
    }

    /// The command-line argument that identifies this VM's QEMU process.
    #[must_use]
    pub fn mark(&self) -> String {
        socket_option(&self.qmp())
    }
}

/// A path as the value of a QEMU option, in which commas are doubled.
#[must_use]
pub fn escape_path(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

/// The QEMU option value for a listening Unix socket.
#[must_use]
pub fn socket_option(path: &Path) -> String {
    format!("unix:{},server=on,wait=off", escape_path(path))
}
