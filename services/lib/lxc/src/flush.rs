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

use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat2, sync, syncfs};

use crate::mounts::{self, Share};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The host's shares of a container by device, opened in advance. An open needs the server, but a flush does so only if there are
/// cached writes.
#[derive(Debug, Clone, Default)]
pub(crate) struct OpenShares(BTreeMap<String, Arc<OnceLock<OwnedFd>>>);

impl OpenShares {
    /// Opens each new share of this init on a thread of its own.
    pub(crate) fn update(&mut self, init: u32) -> io::Result<()> {
        for (device, share) in shares(init)? {
            // A descriptor would keep the container from unmounting its own.
            if share.is_of_host && !self.0.contains_key(&device) {
                let (root, slot) = (open_root(init)?, self.0.entry(device).or_default().clone());
                thread::Builder::new()
                    .spawn(move || open_share(&root, &share.point).map(|directory| slot.set(directory)))?;
            }
        }
        Ok(())
    }
}

/// The file systems of a container that is about to be killed.
pub(crate) struct Flush {
    namespace: fs::File,
    root: OwnedFd,
    shares: BTreeMap<String, Share>,
    open: OpenShares,
}

impl Flush {
    /// Holds the mounts of this init. It accesses no storage.
    pub(crate) fn prepare(init: u32, open: OpenShares) -> io::Result<Self> {
        Ok(Self {
            namespace: fs::File::open(format!("/proc/{init}/ns/mnt"))?,
            root: open_root(init)?,
            shares: shares(init)?,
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
        // A directory may be unreadable, as under `root_squash`.
        if !self.shares.iter().all(|(device, share)| self.flush(device, share).is_ok()) {
            sync();
        }
        drop(self.namespace);
        drop(self.root);
    }

    fn flush(&self, device: &str, share: &Share) -> io::Result<()> {
        // A write that has failed cannot arrive late.
        let _ = match self.open.0.get(device).and_then(|slot| slot.get()) {
            Some(directory) => syncfs(directory),
            None => syncfs(open_share(&self.root, &share.point)?),
        };
        Ok(())
    }
}

fn shares(init: u32) -> io::Result<BTreeMap<String, Share>> {
    let (container, host) = (fs::read(format!("/proc/{init}/mountinfo"))?, fs::read("/proc/self/mountinfo")?);
    Ok(mounts::shares(&String::from_utf8_lossy(&container), &String::from_utf8_lossy(&host)))
}

fn open_root(init: u32) -> io::Result<OwnedFd> {
    Ok(open(format!("/proc/{init}/root"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

fn open_share(root: &OwnedFd, point: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(openat2(root, point, flags, Mode::empty(), ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS)?)
}
