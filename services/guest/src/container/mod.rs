//! Containers: LXC's processes, as guests of this node beside the machines.
//!
//! A container is held by the process of its monitor, which is no child of this daemon and ends after all others of it. Its root
//! is an image with a file system of its own, that LXC mounts in the container's own view of the files alone. It is over when the
//! kernel has let go of that image: then no process of it is left, and all that it wrote is in the file.
//!
//! | file | holds |
//! |---|---|
//! | `launch.rs` | starting LXC, and finding again what an earlier guestd has started |
//! | `life_cycle.rs` | what `pct` asks for |
//! | `create.rs` | a new container, filled from a template |
//! | `restart.rs` | the part of a migration that is not that of a machine which is off |
//! | `image.rs` | whether an image is in use |

mod create;
mod image;
mod launch;
mod life_cycle;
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

use guest_core::{Vmid, container::log};
use quorate_state::Format;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

pub(crate) use launch::{find_again, version};

use crate::{
    error::Error,
    guests::{Guests, clear},
    launch::now,
    lease,
    process::Process,
};

/// What must be known of a container when it is found again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Facts {
    /// When it was started, in seconds since 1970.
    started: u64,
    /// The image with its root.
    image: PathBuf,
    /// It was asked to shut down, and has time until then, in seconds since 1970.
    ends_by: Option<u64>,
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
    place: PathBuf,
    /// Cancelled when it is over and all of it is cleared away.
    gone: CancellationToken,
    facts: Mutex<Facts>,
    asked_to_end: AtomicBool,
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
    fn new(guests: &Guests, vmid: Vmid, process: Process, facts: Facts) -> Self {
        Self {
            vmid,
            process,
            directory: guests.directory(vmid),
            place: launch::place(guests),
            gone: CancellationToken::new(),
            asked_to_end: AtomicBool::new(facts.ends_by.is_some()),
            facts: Mutex::new(facts),
        }
    }

    /// When it was started, in seconds since 1970.
    pub(crate) fn started(&self) -> u64 {
        lock(&self.facts).started
    }

    /// Until when it may shut down, in seconds since 1970; `None`: nobody has asked it to.
    fn ends_by(&self) -> Option<u64> {
        lock(&self.facts).ends_by
    }

    /// Takes note of that, for the next guestd as well.
    fn set_ends_by(&self, ends_by: Option<u64>) {
        let mut facts = lock(&self.facts);
        facts.ends_by = ends_by;
        self.asked_to_end.store(ends_by.is_some(), Ordering::Relaxed);
        // Its directory is cleared away with it, and it may be over at this moment.
        if let Err(error) = store(&self.directory, &facts)
            && self.directory.join(FACTS).exists()
        {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::warn!(
                vmid = self.vmid.get(),
                error,
                "the next guestd will not know that the container is to end"
            );
        }
    }
}

/// Takes note of a container, and follows it to its end.
fn follow(guests: &Arc<Guests>, container: Container) -> Arc<Container> {
    let container = Arc::new(container);
    lock(&guests.containers.0).insert(container.vmid, container.clone());
    guests.set_failure(container.vmid, None);
    guests.count_running();
    guests.changed(container.vmid);
    tokio::spawn(keep(guests.clone(), container.clone()));
    container
}

async fn keep(guests: Arc<Guests>, container: Arc<Container>) {
    let (vmid, image) = (container.vmid, lock(&container.facts).image.clone());
    container.process.ended().await;
    image::released(vmid, &image).await;
    let was_asked = container.asked_to_end.load(Ordering::Relaxed);
    let said = fs::read(container.directory.join(launch::LOG)).unwrap_or_default();
    let failure = log::failure(&String::from_utf8_lossy(&said)).filter(|_| !was_asked);
    let failure = failure.map(|why| format!("the container ended unasked: {why}"));
    lease::give_back(&guests, vmid).await;
    if failure.is_some() {
        guests.set_failure(vmid, failure.clone());
    }
    lock(&guests.containers.0).remove(&vmid);
    guests.count_running();
    clear(&container.directory);
    guests.changed(vmid);
    container.gone.cancel();
    guests.log_end(vmid, failure).await;
}

/// The file with [`Facts`] in a container's run directory.
pub(crate) const FACTS: &str = "container.json";

/// Writes down what must be known when a container is found again.
fn store(directory: &Path, facts: &Facts) -> Result<(), Error> {
    let path = directory.join(FACTS);
    let text = serde_json::to_vec(&Format::V1.marked(facts))
        .expect("numbers and a path that came from text are JSON");
    let staged = path.with_extension("new");
    fs::write(&staged, text).and_then(|()| fs::rename(&staged, &path)).map_err(Error::file(path))
}

/// What was written down; `None` if there is no container.
fn load(directory: &Path) -> Option<Facts> {
    serde_json::from_slice(&fs::read(directory.join(FACTS)).ok()?).ok()
}

/// Whether the time of a container that was asked to shut down is over.
fn is_over(ends_by: u64) -> bool {
    now() >= ends_by
}
