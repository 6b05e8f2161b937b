//! The guard's view of a container: suspending it, and the cases in which it must be killed instead. It has ended once its
//! processes are dead and its volumes are released.
//!
//! A suspended container's cgroup is frozen and its links are down, but its file systems stay mounted and keep writing. That is
//! harmless, because no other node mounts an image while this one can write to it: see `image_lock.rs` of guestd.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
};

use nix::libc::{ENODEV, O_DIRECT};
use quorate_formats::{guest::runtime::RuntimeFiles, ha::local_lease::Moment};
use quorate_lxc::{ContainerFiles, Processes, Suspendable, Volumes};
use quorate_open_images::Image;

use crate::{log, marks::Marks, notes::Notes, process::Process};

/// The size and alignment of a direct read.
const BLOCK: usize = 4096;

/// The read that shows whether the storages respond and the locks still exist.
enum Probe {
    Due,
    Running(JoinHandle<Result<(), String>>),
    Passed,
}

/// A guarded container.
pub(crate) struct Container {
    vmid: u32,
    directory: PathBuf,
    processes: Processes,
    volumes: Option<Volumes>,
    suspendable: Option<Suspendable>,
    /// This guard or its predecessor has begun to suspend it.
    is_frozen: bool,
    notes: Option<Notes>,
    marks: Marks,
    probe: Probe,
}

impl Container {
    pub(crate) fn open(directory: &Path, vmid: u32) -> io::Result<Self> {
        if !Path::new("/proc/thread-self/children").exists() {
            return Err(io::Error::other(
                "cannot find the container's init: the kernel lacks CONFIG_PROC_CHILDREN",
            ));
        }
        let missing = || io::Error::new(io::ErrorKind::NotFound, "the container is not running");
        Ok(Self {
            vmid,
            directory: directory.to_owned(),
            processes: Processes::open(directory)?.ok_or_else(missing)?,
            volumes: Volumes::load(directory)?,
            suspendable: Suspendable::load(directory),
            is_frozen: false,
            notes: None,
            marks: Marks::load(directory, vmid),
            probe: Probe::Due,
        })
    }

    /// Continues from the state that the previous guard has left.
    pub(crate) fn inherit(&mut self) {
        self.is_frozen = RuntimeFiles(&self.directory).frozen().exists();
        self.marks = Marks::load(&self.directory, self.vmid);
    }

    /// Suspends the container, or checks that it still is suspended. The error is the cause for which it must be killed.
    pub(crate) fn freeze(&mut self, now: Moment) -> Result<(), String> {
        if self.suspendable.is_none() {
            return Err("the container's volumes or settings do not permit a suspension".to_owned());
        }
        self.marks.cancel_check();
        self.probe = Probe::Due;
        if !self.is_frozen {
            self.is_frozen = true;
            self.processes.refresh();
            let frozen = RuntimeFiles(&self.directory).frozen();
            let paused = self.processes.is_frozen().then(|| ContainerFiles(&self.directory).paused());
            for path in paused.into_iter().chain([frozen]) {
                fs::write(path, "").map_err(|error| format!("its suspension cannot be recorded: {error}"))?;
            }
            log(&format!(
                "at {} ms the lease of this node has ended; fencing: freezing the container",
                now.as_millis()
            ));
        }
        self.silence()?;
        if self.notes.is_none() {
            let images: Vec<Image> = self.images().cloned().map(Image::of_container).collect();
            let started = Notes::start(&images, self.vmid, |_| None);
            self.notes = Some(started.map_err(|error| format!("its volumes cannot be watched: {error}"))?);
        }
        self.notes.as_ref().and_then(Notes::kill_cause).map_or(Ok(()), Err)
    }

    /// Completes or restores a suspension that has begun.
    fn silence(&mut self) -> Result<(), String> {
        let files = ContainerFiles(&self.directory);
        self.processes.refresh();
        // The next init would get a new cgroup and new links.
        if !self.processes.has_init() {
            return Err("the container is starting or stopping".to_owned());
        }
        if !self.processes.is_frozen() {
            // First, or a successor of this guard could leave the container frozen for good.
            let _ = fs::remove_file(files.paused());
            self.processes.set_frozen(true).map_err(|error| format!("it cannot be frozen: {error}"))?;
        }
        if !files.silenced().exists() {
            // Without its links, a kill could not unmount that, and so might never release the image locks. With them, it
            // would write outdated data.
            if let Some(kind) = self.processes.own_network_mount() {
                return Err(format!("the container has mounted a network file system ({kind})"));
            }
            if let Some(kind) = self.processes.extra_share() {
                return Err(format!("the container has a writable file system ({kind}) besides its volumes"));
            }
            self.set_links(false)?;
            let recorded = fs::write(files.silenced(), self.error_count().to_string());
            recorded.map_err(|error| format!("its suspension cannot be recorded: {error}"))?;
        }
        Ok(())
    }

    /// Resumes a suspended container once its locks and takeover marks allow that, and returns whether it runs. The error is the
    /// cause for which it must be killed.
    pub(crate) fn let_run(&mut self, now: Moment) -> Result<bool, String> {
        let folders: BTreeSet<PathBuf> =
            self.images().filter_map(|image| Some(image.parent()?.to_owned())).collect();
        if !self.is_frozen {
            self.marks.record(now, || Ok(folders));
            if self.suspendable.is_none() {
                self.processes.open_shares();
            }
            return Ok(true);
        }
        self.silence()?;
        if !self.has_locks()? {
            return Ok(false);
        }
        if self.marks.check(now, || Ok(folders))? {
            self.thaw(now)?;
        } else if let Some(folder) = self.marks.take_hung(now) {
            log(&format!(
                "container {} stays frozen until its takeover mark in {} can be read: {}",
                self.vmid,
                folder.display(),
                self.marks.obstacle(&folder)
            ));
        }
        Ok(!self.is_frozen)
    }

    /// Advances the [`Probe`], and returns whether it has passed.
    fn has_locks(&mut self) -> Result<bool, String> {
        self.probe = match std::mem::replace(&mut self.probe, Probe::Due) {
            Probe::Due => {
                let devices = self.volumes.as_ref().map(Volumes::devices).unwrap_or_default();
                let thread =
                    thread::Builder::new().spawn(move || devices.iter().try_for_each(|it| read_block(it)));
                thread.map_or(Probe::Due, Probe::Running)
            }
            Probe::Running(thread) if thread.is_finished() => match thread.join() {
                Ok(read) => read.map(|()| Probe::Passed)?,
                Err(_) => Probe::Due,
            },
            unchanged => unchanged,
        };
        Ok(matches!(self.probe, Probe::Passed))
    }

    fn thaw(&mut self, now: Moment) -> Result<(), String> {
        let files = ContainerFiles(&self.directory);
        let before = fs::read_to_string(files.silenced()).ok().and_then(|text| text.parse::<u64>().ok());
        if before.is_some_and(|before| self.error_count() > before) {
            return Err("a file system has had an error during its suspension; see the kernel log".to_owned());
        }
        fs::remove_file(files.silenced())
            .map_err(|error| format!("its suspension cannot be ended: {error}"))?;
        self.set_links(true)?;
        if !files.paused().exists() {
            self.processes.set_frozen(false).map_err(|error| format!("it cannot be thawed: {error}"))?;
        }
        (self.is_frozen, self.notes, self.probe) = (false, None, Probe::Due);
        let _ = fs::remove_file(RuntimeFiles(&self.directory).frozen());
        log(&format!("at {} ms the lease of this node continues; thawing the container", now.as_millis()));
        Ok(())
    }

    /// The kernel of a frozen container would still answer ARP and TCP.
    fn set_links(&self, is_up: bool) -> Result<(), String> {
        for name in self.suspendable.iter().flat_map(|record| &record.links) {
            let state = if is_up { "up" } else { "down" };
            // A container can delete its end of the pair, which deletes this one.
            if let Err(error) = quorate_netlink::set_link_up(name, is_up)
                && error.raw_os_error() != Some(ENODEV)
            {
                return Err(format!("{name} cannot be set {state}: {error}"));
            }
        }
        Ok(())
    }

    fn images(&self) -> impl Iterator<Item = &PathBuf> {
        self.suspendable.iter().flat_map(|record| &record.images)
    }

    fn error_count(&self) -> u64 {
        self.volumes.as_ref().map_or(0, Volumes::error_count)
    }

    /// Follows a reboot to the new init, and returns whether anything of the container is left. An init that has outlived its
    /// monitor is killed, because nothing else would find it.
    pub(crate) fn poll(&mut self) -> bool {
        self.processes.refresh();
        if !self.processes.has_monitor() {
            self.processes.kill();
        }
        let is_alive = self.processes.is_alive() || self.volumes.as_ref().is_some_and(Volumes::is_in_use);
        if let Some(notes) = self.notes.take_if(|_| !is_alive) {
            notes.remove();
        }
        is_alive
    }

    pub(crate) fn kill(&mut self) {
        if let Err(error) = self.processes.fence() {
            log(&format!("cannot wait for the container's cached writes to shares: {error}"));
        }
    }
}

/// Reads from a volume's storage, past the page cache. NFS 4 and CephFS fail that once the lock of its image is lost.
fn read_block(device: &Path) -> Result<(), String> {
    let mut buffer = vec![0_u8; 2 * BLOCK];
    let start = buffer.as_ptr().align_offset(BLOCK);
    let file = OpenOptions::new().read(true).custom_flags(O_DIRECT).open(device);
    file.and_then(|mut file| file.read_exact(&mut buffer[start..start + BLOCK])).map_err(|error| {
        format!("{} cannot be read after its suspension, so its lock may be lost: {error}", device.display())
    })
}

/// Whether the container with this run directory can run, or has a volume to which the kernel may write after a takeover.
pub(crate) fn may_write(directory: &Path) -> io::Result<bool> {
    let files = ContainerFiles(directory);
    let is_silenced = files.silenced().exists();
    for mark in files.monitor_marks() {
        if Process::open(&files.pid(), &mark)?.is_some() {
            return Ok(
                !(is_silenced && Processes::open(directory)?.is_some_and(|processes| processes.is_frozen()))
            );
        }
    }
    // A suspended container that was killed has neither processes nor links, and its locks outlast its write-back.
    let is_harmless = is_silenced && RuntimeFiles(directory).kill_cause().exists();
    Ok(!is_harmless && Volumes::load(directory)?.is_some_and(|volumes| volumes.is_in_use()))
}
