//! `/etc/pve`: the config store as a FUSE file system.
//!
//! Reads are served from the [`View`](crate::view::View), which holds committed data only. The kernel caches replies until they
//! are invalidated. Writes become cluster operations. Without permission to mount, configd logs that once and continues without
//! a mount.
//!
//! | file | holds |
//! |---|---|
//! | `point.rs` | the mount point |
//! | `filesystem.rs` | the FUSE request handlers |
//! | `shared.rs` | their shared state |
//! | `reading.rs` | requests that are served from memory |
//! | `listings.rs` | directories, and the kernel's cache of them |
//! | `changes.rs`, `writing.rs`, `flush.rs` | namespace operations, writes, write-back |
//! | `retries.rs` | files that are replaced while they are being opened |
//! | `holders.rs` | whether a close is the last of its file |
//! | `stuck.rs` | releasing a killed configd that cannot exit |
//! | `notices.rs` | invalidation of the kernel's caches |
//! | `inodes.rs`, `files.rs`, `pending.rs` | inode numbers, open files, buffered writes |
//! | `attributes.rs`, `fixed.rs`, `errno.rs` | modes, links and generated files, errors |
//!
//! Sources: pmxcfs(8); Linux, Documentation/filesystems/fuse, and fs/fuse for which
//! lock is held when.

mod attributes;
mod changes;
mod errno;
mod files;
mod filesystem;
mod fixed;
mod flush;
mod holders;
mod inodes;
mod listings;
mod notices;
mod pending;
mod point;
mod reading;
mod retries;
mod shared;
pub(crate) mod stuck;
#[cfg(test)]
mod tests;
mod writing;

use std::{
    fmt, io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    thread,
    time::Duration,
};

use fuser::{Config, MountOption, Session, SessionACL};
use nix::unistd::{Group, geteuid};
use quorate_daemon::{Daemon, telemetry::chain};
use quorate_types::NodeName;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinError,
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};

pub(crate) use attributes::is_private;
pub(crate) use fixed::{Links, is_shadowed};

use crate::{commit::Committer, generated::Generated, view::View};
use filesystem::Pve;
use shared::Shared;

/// The group of all entries, and its GID if it does not exist. Source: Debian's base-passwd.
const GROUP: &str = "www-data";
const GROUP_DEFAULT: u32 = 33;
/// Number of FUSE threads. One may be busy with a large write.
const THREADS: usize = 2;
/// Timeout for flushing unsent files at shutdown.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the session to end after the unmount.
const SESSION_END_TIMEOUT: Duration = Duration::from_secs(1);

/// The mount point, or the reason why there is no mount. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Mounted(Arc<watch::Sender<String>>);

impl Mounted {
    fn set(&self, text: String) {
        self.0.send_replace(text);
    }

    /// Waits until the mount has succeeded or failed, and returns the text.
    pub(crate) async fn decided(&self) -> String {
        let mut text = self.0.subscribe();
        let decided = text.wait_for(|text| !text.is_empty()).await;
        decided.expect("the sender lives in self").clone()
    }

    fn off(&self, why: &str) {
        tracing::warn!(reason = why, "the config store is not mounted");
        self.set(format!("off, because {why}"));
    }
}

impl fmt::Display for Mounted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.borrow();
        f.write_str(if text.is_empty() { "off, because configd is still starting" } else { &text })
    }
}

/// The settings and dependencies of a mount.
pub(crate) struct Settings {
    at: PathBuf,
    wanted: bool,
    node: NodeName,
    mounted: Mounted,
    view: View,
    committer: Committer,
    generated: Arc<dyn Generated>,
}

/// The reason why there is no mount.
#[derive(Debug, thiserror::Error)]
enum MountError {
    #[error("node.toml sets mount = false")]
    Disabled,
    #[error("configd does not run as root")]
    NotRoot,
    #[error("/dev/fuse is missing; load the fuse kernel module, then restart configd")]
    NoFuse,
    #[error(transparent)]
    Point(#[from] point::PointError),
    #[error("the kernel rejected the mount")]
    Session(#[source] io::Error),
    #[error("the mount could not be initialized")]
    Panicked(#[from] JoinError),
}

/// An active mount.
struct Running {
    at: PathBuf,
    shared: Arc<Shared>,
    /// Resolves when the session has ended.
    ended: oneshot::Receiver<io::Result<()>>,
    /// Closes when the threads that send notices have exited.
    notifying: mpsc::Receiver<()>,
}

impl Settings {
    pub(crate) fn new(
        daemon: &Daemon,
        mounted: Mounted,
        view: View,
        committer: Committer,
        generated: Arc<dyn Generated>,
    ) -> Self {
        let (at, wanted, node) = (daemon.root.mount_point(), daemon.node.mount, daemon.node.name.clone());
        Self { at, wanted, node, mounted, view, committer, generated }
    }
}

/// Mounts the config store, and unmounts it at shutdown. Drops `writing` after the last flush.
pub(crate) async fn keep_mounted(settings: Settings, shutdown: CancellationToken, writing: DropGuard) {
    let mounted = settings.mounted.clone();
    let running = match mount(settings).await {
        Ok(running) => running,
        Err(error) => {
            mounted.off(&chain(&error));
            return shutdown.cancelled().await;
        }
    };
    mounted.set(running.at.display().to_string());
    tracing::info!(at = %running.at.display(), "mounted the config store");
    let Running { at, shared, mut ended, mut notifying } = running;
    tokio::select! {
        ended = &mut ended => {
            shared.end_notices();
            let why = match ended {
                Ok(Err(error)) => format!("the FUSE session failed: {error}"),
                Ok(Ok(())) | Err(_) => "it was unmounted manually; restart configd to mount it".to_owned(),
            };
            mounted.off(&why);
            return shutdown.cancelled().await;
        }
        () = shutdown.cancelled() => {}
    }
    shared.is_stopping.store(true, Ordering::SeqCst);
    if !matches!(timeout(FINAL_FLUSH_TIMEOUT, shared.flush_unsent(None)).await, Ok(Ok(()))) {
        tracing::warn!("cannot commit buffered changes before shutdown");
    }
    drop(writing);
    shared.end_notices();
    // The process cannot exit while a notice waits for a request that gets no reply (`stuck.rs`).
    let is_stuck = timeout(SESSION_END_TIMEOUT, notifying.recv()).await.is_err();
    if let Err(error) = if is_stuck { point::abort(&at) } else { point::detach(&at) } {
        tracing::warn!(at = %at.display(), %error, "cannot unmount the config store");
    }
    // Programs that have files open keep the session until they close them, or this process ends.
    let _ = timeout(SESSION_END_TIMEOUT, ended).await;
}

async fn mount(settings: Settings) -> Result<Running, MountError> {
    if !settings.wanted {
        return Err(MountError::Disabled);
    }
    if !geteuid().is_root() {
        return Err(MountError::NotRoot);
    }
    if !std::path::Path::new("/dev/fuse").exists() {
        return Err(MountError::NoFuse);
    }
    let Settings { at, node, view, committer, generated, .. } = settings;
    let notices = view.subscribe();
    let shared = Shared::new(view, committer, generated, node, group());
    let own = Arc::clone(&shared);
    let (notifies, notifying) = mpsc::channel(1);
    let started = tokio::task::spawn_blocking(move || start(at, own, notifies)).await;
    let (at, ended) = started??;
    tokio::spawn(notices::follow(Arc::clone(&shared), notices));
    Ok(Running { at, shared, ended, notifying })
}

/// The GID of [`GROUP`].
fn group() -> u32 {
    match Group::from_name(GROUP) {
        Ok(Some(group)) => group.gid.as_raw(),
        _ => {
            tracing::info!(group = GROUP, gid = GROUP_DEFAULT, "group not found, using its default GID");
            GROUP_DEFAULT
        }
    }
}

/// Mounts, and starts the threads of the session and of its notices.
fn start(
    at: PathBuf,
    shared: Arc<Shared>,
    notifies: mpsc::Sender<()>,
) -> Result<(PathBuf, oneshot::Receiver<io::Result<()>>), MountError> {
    let at = point::prepare(&at)?;
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(point::SOURCE.to_owned()),
        MountOption::DefaultPermissions,
        MountOption::NoSuid,
        MountOption::NoDev,
    ];
    config.acl = SessionACL::All;
    config.n_threads = Some(THREADS);
    let session = Session::new(Pve(Arc::clone(&shared)), &at, &config).map_err(MountError::Session)?;
    if let Some(device) = point::device_at(&at) {
        shared.device.get_or_init(|| device);
    }
    shared.set_notifier(Some(session.notifier()));
    let (notifier, lock_notifier, own) = (session.notifier(), session.notifier(), Arc::clone(&shared));
    let (end, ended) = oneshot::channel();
    let spawn = |name: &str, work: Box<dyn FnOnce() + Send>| {
        thread::Builder::new().name(name.to_owned()).spawn(work).map(drop).map_err(MountError::Session)
    };
    let notifies_locks = notifies.clone();
    let notify = move || {
        notices::run(&shared, &shared.jobs, &notifier);
        drop(notifies);
    };
    let notify_locks = move || {
        notices::run(&own, &own.lock_jobs, &lock_notifier);
        drop(notifies_locks);
    };
    spawn("mount-notices", Box::new(notify))?;
    spawn("mount-locks", Box::new(notify_locks))?;
    spawn("mount-session", Box::new(move || drop(end.send(session.run()))))?;
    Ok((at, ended))
}
