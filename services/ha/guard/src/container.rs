//! The guard's view of a container. It has ended once its processes are dead and its volumes are released.

use std::{io, path::Path};

use quorate_lxc::{ContainerFiles, Processes, Volumes};

use crate::process::Process;

/// A guarded container.
pub(crate) struct Container {
    processes: Processes,
    volumes: Option<Volumes>,
}

impl Container {
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        if !Path::new("/proc/thread-self/children").exists() {
            return Err(io::Error::other(
                "cannot find the container's init: the kernel lacks CONFIG_PROC_CHILDREN",
            ));
        }
        let missing = || io::Error::new(io::ErrorKind::NotFound, "the container is not running");
        Ok(Self {
            processes: Processes::open(directory).ok_or_else(missing)?,
            volumes: Volumes::load(directory),
        })
    }

    /// Follows a reboot to the new init, and returns whether anything of the container is left. An init that has outlived its
    /// monitor is killed, because nothing else would find it.
    pub(crate) fn poll(&mut self) -> bool {
        self.processes.refresh();
        if !self.processes.has_monitor() {
            self.processes.kill();
        }
        self.is_alive()
    }

    pub(crate) fn kill(&mut self) {
        self.processes.kill();
        self.processes.thaw_file_systems();
    }

    fn is_alive(&self) -> bool {
        self.processes.is_alive() || self.volumes.as_ref().is_some_and(Volumes::is_in_use)
    }
}

/// Whether the container with this run directory has a monitor, or a volume to which the kernel may still write.
pub(crate) fn may_write(directory: &Path) -> io::Result<bool> {
    let files = ContainerFiles(directory);
    for mark in files.monitor_marks() {
        if Process::open(&files.pid(), &mark)?.is_some() {
            return Ok(true);
        }
    }
    Ok(Volumes::load(directory).is_some_and(|volumes| volumes.is_in_use()))
}
