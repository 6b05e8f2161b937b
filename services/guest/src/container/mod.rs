//! LXC containers.
//!
//! A container is tracked through its monitor process, which is not a child of this daemon and exits last. Its file systems are
//! mounted only in the monitor's mount namespace. It counts as stopped once the devices of its images are released: then no
//! process is left, and all its writes are in the files.
//!
//! | file | holds |
//! |---|---|
//! | `launch.rs`, `life_cycle.rs` | starting LXC and reattaching to it; start, reboot, shutdown, stop |
//! | `stage.rs`, `staging.rs`, `loop_device.rs` | the private mount namespace; abandoning it; images as block devices |
//! | `root_fs.rs`, `tar.rs` | confined access to a container's files; archives of them |
//! | `volumes.rs`, `resize.rs`, `move_volume.rs`, `snapshot.rs` | formatting and copying volumes; growing and moving them; snapshots |
//! | `native.rs`, `files.rs` | snapshots that the storage takes; copying a subvolume file by file |
//! | `network.rs`, `interfaces.rs` | veth devices on bridges; the interfaces inside a container |
//! | `attach.rs` | commands and consoles |
//! | `reservation.rs` | the VMID and volumes of a new container |
//! | `create.rs`, `templates.rs`, `clone.rs`, `link.rs` | new containers |
//! | `backup.rs`, `restore.rs` | backups |
//! | `guard.rs` | the HA guard, and fencing |
//! | `restart.rs` | restart-mode migration |

pub(crate) mod attach;
pub(crate) mod backup;
mod clone;
mod create;
pub(crate) mod files;
mod guard;
mod interfaces;
mod launch;
mod life_cycle;
mod link;
mod loop_device;
mod move_volume;
mod native;
mod network;
mod reservation;
mod resize;
mod restart;
mod restore;
mod root_fs;
mod snapshot;
mod stage;
mod staging;
mod tar;
mod templates;
mod volumes;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use guest_core::container::log;
use quorate_daemon::atomic_file::AtomicWrite;
use quorate_lxc::Volumes;
use quorate_state::Format;
use quorate_types::{GuestKind, Vmid};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

pub(crate) use launch::{reattach_all, version};
pub(crate) use life_cycle::defer_dns_changes;

use crate::{
    clock::now,
    console::Slots,
    error::Error,
    guests::{Guests, LoadedConfig},
    lease,
    process::Process,
    run_dir,
};

/// The state that a restarted guestd needs in order to reattach.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RunState {
    /// When it was started, in seconds since 1970.
    started: u64,
    /// The image with its root.
    image: PathBuf,
    /// It was asked to shut down, and has time until then, in seconds since 1970.
    #[serde(rename = "ends_by")]
    shutdown_deadline: Option<u64>,
    /// The images that it has mounted exclusively, by key. Empty if a release without mount points started it.
    #[serde(default)]
    volumes: BTreeMap<String, PathBuf>,
    /// The CPUs that it is bound to.
    #[serde(default)]
    cpus: Vec<usize>,
}

impl RunState {
    /// Waits until its images are no longer mounted.
    async fn wait_until_unmounted(&self, vmid: Vmid, directory: &Path) {
        // HA may have started it elsewhere, and nodes that share a host also share its loop devices.
        if let Some(volumes) = Volumes::load(directory) {
            return loop_device::wait_while(vmid, &self.image, || volumes.is_in_use()).await;
        }
        for image in std::iter::once(&self.image).chain(self.volumes.values()) {
            loop_device::wait_until_detached(vmid, image).await;
        }
    }
}

/// A container that runs.
#[derive(Debug)]
pub(crate) struct Container {
    /// The guest.
    pub(crate) vmid: Vmid,
    /// Its monitor.
    pub(crate) process: Process,
    /// Its directory of small files.
    directory: PathBuf,
    /// What LXC knows its node by.
    lxc_path: PathBuf,
    /// Cancelled when it is over and all of it is cleared away.
    pub(crate) cleaned_up: CancellationToken,
    /// Held by the clients of its console.
    pub(crate) consoles: Slots,
    run_state: Mutex<RunState>,
    exit_expected: AtomicBool,
}

/// The containers that run.
#[derive(Debug, Default)]
pub(crate) struct Containers(Mutex<BTreeMap<Vmid, Arc<Container>>>);

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Containers {
    /// That of a guest.
    pub(crate) fn get(&self, vmid: Vmid) -> Option<Arc<Container>> {
        lock(&self.0).get(&vmid).cloned()
    }

    /// All of them.
    pub(crate) fn all(&self) -> Vec<Arc<Container>> {
        lock(&self.0).values().cloned().collect()
    }
}

impl Container {
    fn new(guests: &Guests, vmid: Vmid, process: Process, run_state: RunState) -> Self {
        Self {
            vmid,
            process,
            directory: guests.guest_run_dir(vmid),
            lxc_path: launch::lxc_path(guests),
            cleaned_up: CancellationToken::new(),
            consoles: Slots::default(),
            exit_expected: AtomicBool::new(run_state.shutdown_deadline.is_some()),
            run_state: Mutex::new(run_state),
        }
    }

    /// When it was started, in seconds since 1970.
    pub(crate) fn started(&self) -> u64 {
        lock(&self.run_state).started
    }

    /// The key under which it has an image mounted, if it has.
    fn key_of(&self, image: &Path) -> Result<Option<String>, Error> {
        let run_state = lock(&self.run_state);
        if run_state.volumes.is_empty() && run_state.image == image {
            let reason = "an earlier release started the container; reboot it first".to_owned();
            return Err(Error::container(self.vmid, "rootfs")(reason));
        }
        Ok(run_state.volumes.iter().find(|(_, path)| *path == image).map(|(key, _)| key.clone()))
    }

    /// The arguments of nsenter(1) for the namespace in which its file systems are mounted.
    fn nsenter_arguments(&self) -> [String; 2] {
        [format!("--target={}", self.process.pid()), "--mount".to_owned()]
    }

    /// Until when it may shut down, in seconds since 1970; `None`: nobody has asked it to.
    fn shutdown_deadline(&self) -> Option<u64> {
        lock(&self.run_state).shutdown_deadline
    }

    /// Takes note of that, for the next guestd as well.
    fn set_shutdown_deadline(&self, shutdown_deadline: Option<u64>) {
        let mut run_state = lock(&self.run_state);
        run_state.shutdown_deadline = shutdown_deadline;
        self.exit_expected.store(shutdown_deadline.is_some(), Ordering::Relaxed);
        // Its directory is cleared away with it, and it may be over at this moment.
        if let Err(error) = save_run_state(&self.directory, &run_state)
            && self.directory.join(RUN_STATE_FILE).exists()
        {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::warn!(
                vmid = self.vmid.get(),
                error,
                "cannot save the container's shutdown deadline; a restart of guestd will lose it"
            );
        }
    }
}

impl Guests {
    /// Like [`Self::load_latest_config`], but rejects a VM.
    async fn load_container_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        require_container(vmid, self.load_latest_config(vmid).await?)
    }
}

fn require_container(vmid: Vmid, loaded: LoadedConfig) -> Result<LoadedConfig, Error> {
    match loaded.kind {
        GuestKind::Container => Ok(loaded),
        is @ GuestKind::Vm => Err(Error::WrongGuestType { vmid: vmid.get(), is }),
    }
}

/// Takes note of a container, and follows it to its end.
fn supervise(guests: &Arc<Guests>, container: Container) -> Arc<Container> {
    let container = Arc::new(container);
    lock(&guests.containers.0).insert(container.vmid, container.clone());
    guests.set_failure(container.vmid, None);
    guests.update_running_gauge();
    guests.notify_changed(container.vmid);
    tokio::spawn(watch_monitor(guests.clone(), container.clone()));
    container
}

async fn watch_monitor(guests: Arc<Guests>, container: Arc<Container>) {
    let (vmid, run_state) = (container.vmid, lock(&container.run_state).clone());
    container.process.exited().await;
    run_state.wait_until_unmounted(vmid, &container.directory).await;
    guard::retire(&container.directory).await;
    let was_expected = container.exit_expected.load(Ordering::Relaxed);
    let output = fs::read(container.directory.join(launch::LOG)).unwrap_or_default();
    let failure = log::failure(&String::from_utf8_lossy(&output)).filter(|_| !was_expected);
    let failure = failure.map(|why| format!("the container exited unexpectedly: {why}"));
    lease::release(&guests, vmid).await;
    if failure.is_some() {
        guests.set_failure(vmid, failure.clone());
    }
    lock(&guests.containers.0).remove(&vmid);
    guests.update_running_gauge();
    run_dir::clean(&container.directory);
    guests.notify_changed(vmid);
    // Before `cleaned_up`, which ends that user's task.
    let user = guests.stopped_by(vmid).await;
    container.cleaned_up.cancel();
    quorate_task::as_user(user, guests.log_stopped(vmid, failure)).await;
}

/// The file with [`RunState`] in a container's run directory.
pub(crate) const RUN_STATE_FILE: &str = "container.json";

/// Writes the run state atomically.
fn save_run_state(directory: &Path, run_state: &RunState) -> Result<(), Error> {
    let path = directory.join(RUN_STATE_FILE);
    let text = serde_json::to_vec(&Format::V1.marked(run_state))
        .expect("numbers and a path that came from text are JSON");
    AtomicWrite::new().no_sync().write(&path, text).map_err(Error::file(path))
}

/// What was written down; `None` if there is no container.
fn load_run_state(directory: &Path) -> Option<RunState> {
    serde_json::from_slice(&fs::read(directory.join(RUN_STATE_FILE)).ok()?).ok()
}

/// Whether the time of a container that was asked to shut down is over.
fn has_passed(shutdown_deadline: u64) -> bool {
    now() >= shutdown_deadline
}
