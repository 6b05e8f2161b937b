//! Keeps a fenced container's root volume mounted until its other file systems are written back.
//!
//! The image lock, the watchdog and the guest lease all follow the container's own volumes. This extends them to its cached
//! writes to shares and devices of the host, which no unmount would wait for.

use std::{
    collections::BTreeMap,
    fs, io,
    os::fd::OwnedFd,
    path::Path,
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, major, minor, open, openat2, sync, syncfs};

use crate::mounts::{self, Share};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The host's shares of a container by device, opened in advance. An open needs the server, but a flush does so only if there are
/// cached writes.
#[derive(Debug, Clone, Default)]
pub(crate) struct OpenShares(BTreeMap<String, Arc<OnceLock<OwnedFd>>>);

impl OpenShares {
    /// Opens each new share of this init on a thread of its own.
    pub(crate) fn update(&mut self, monitor: u32, init: u32) -> io::Result<()> {
        for (device, share) in shares(monitor, init)? {
            // A descriptor would keep the container from unmounting its own.
            if share.is_of_host && !self.0.contains_key(&device) {
                let slot = self.0.entry(device.clone()).or_default().clone();
                thread::Builder::new().spawn(move || {
                    open_in_advance(init, &device, &share.point).map(|directory| slot.set(directory))
                })?;
            }
        }
        Ok(())
    }
}

/// Unlike [`View::open`], this does not keep the root volume mounted while it hangs.
fn open_in_advance(init: u32, device: &str, point: &Path) -> Option<OwnedFd> {
    let directory = open(format!("/proc/{init}/root{}", point.display()), DIRECTORY, Mode::empty()).ok()?;
    // The container may have redirected the path.
    let found = fstat(&directory).ok()?.st_dev;
    (format!("{}:{}", major(found), minor(found)) == device).then_some(directory)
}

/// The mounts of an init, which outlive it.
struct View {
    _namespace: fs::File,
    root: OwnedFd,
    shares: BTreeMap<String, Share>,
}

impl View {
    fn of(monitor: u32, init: u32) -> io::Result<Self> {
        let root = open(format!("/proc/{init}/root"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { _namespace: namespace(init)?, root, shares: shares(monitor, init)? })
    }

    fn open(&self, share: &Share) -> rustix::io::Result<OwnedFd> {
        openat2(
            &self.root,
            &share.point,
            DIRECTORY,
            Mode::empty(),
            ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
        )
    }
}

/// The file systems of a container that is about to be killed.
pub(crate) struct Flush {
    /// The monitor's mount namespace, which has the container's own volumes.
    volumes: fs::File,
    /// `None` while it stops or reboots.
    view: Option<View>,
    open: OpenShares,
}

impl Flush {
    /// Holds the mounts of these processes. It accesses no storage.
    pub(crate) fn prepare(monitor: u32, init: Option<u32>, open: OpenShares) -> io::Result<Self> {
        Ok(Self {
            volumes: namespace(monitor)?,
            view: init.and_then(|init| View::of(monitor, init).ok()),
            open,
        })
    }

    /// Waits for the last process, flushes the shares, and releases the root volume last. This blocks for as long as a storage does.
    #[expect(
        clippy::disallowed_methods,
        reason = "it has its own thread, and giving up would release the lock"
    )]
    pub(crate) fn run(self, is_alive: impl Fn() -> bool) {
        while is_alive() {
            thread::sleep(POLL_INTERVAL);
        }
        let open: BTreeMap<_, _> =
            self.open.0.iter().filter_map(|(device, slot)| Some((device, slot.get()?))).collect();
        for directory in open.values() {
            // A write that has failed cannot arrive late.
            let _ = syncfs(directory);
        }
        if let Some(view) = self.view {
            let mut others = view.shares.iter().filter(|(device, _)| !open.contains_key(device));
            // A directory may be unreadable, as under `root_squash`.
            if !others.all(|(_, share)| view.open(share).map(syncfs).is_ok()) {
                sync();
            }
        }
        drop(self.volumes);
    }
}

fn namespace(pid: u32) -> io::Result<fs::File> {
    fs::File::open(format!("/proc/{pid}/ns/mnt"))
}

fn shares(monitor: u32, init: u32) -> io::Result<BTreeMap<String, Share>> {
    Ok(mounts::shares(&mounts::read(init)?, &mounts::read(monitor)?, &mounts::read("self")?))
}
