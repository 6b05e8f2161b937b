//! LXC containers.
//!
//! A container is tracked through its monitor process, which is not a child of this daemon and exits last. Its root is a file
//! system image that LXC mounts only in the container's mount namespace. It counts as stopped once the image's loop device is
//! detached: then no process is left, and all its writes are in the file.
//!
//! | file | holds |
//! |---|---|
//! | `launch.rs` | starting LXC, and reattaching after a restart of guestd |
//! | `life_cycle.rs` | start, shutdown, stop |
//! | `create.rs` | creating a container from a template |
//! | `restart.rs` | restart-mode migration |
//! | `loop_device.rs` | whether an image is in use |

mod create;
mod launch;
mod life_cycle;
mod loop_device;
mod restart;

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
use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

pub(crate) use launch::{reattach_all, version};

use crate::{clock::now, error::Error, guests::Guests, lease, process::Process, run_dir};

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
    cleaned_up: CancellationToken,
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
            exit_expected: AtomicBool::new(run_state.shutdown_deadline.is_some()),
            run_state: Mutex::new(run_state),
        }
    }

    /// When it was started, in seconds since 1970.
    pub(crate) fn started(&self) -> u64 {
        lock(&self.run_state).started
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
    let (vmid, image) = (container.vmid, lock(&container.run_state).image.clone());
    container.process.exited().await;
    loop_device::wait_until_detached(vmid, &image).await;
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
    container.cleaned_up.cancel();
    guests.log_stopped(vmid, failure).await;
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
