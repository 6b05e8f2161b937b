//! This node's part in a cluster shutdown: the hold, which blocks guest starts, and the record of the guests that ran.
//!
//! The hold ends with the boot or a release. The record is on disk, and `onboot/` starts its guests whenever there is no hold.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use guestd_volumes::blocking;
use quorate_daemon::{Daemon, Root, atomic_file, host_power, status, telemetry::chain};
use quorate_formats::guest::startup;
use quorate_proto::guest::v1::HoldGuestsResponse;
use quorate_state::Format;
use quorate_task::{ROOT, Spec};
use quorate_types::{Reason, Vmid};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify, RwLock};
use tonic::Code;

use super::host_shutdown;
use crate::{error::Error, registry::Guests};

/// How long a new hold waits for starts that have already passed its check.
const STARTS_TIMEOUT: Duration = Duration::from_secs(20);

/// The content of `resume.json`.
#[derive(Serialize, Deserialize)]
struct Record {
    guests: Vec<u32>,
}

fn read(path: &Path) -> io::Result<BTreeSet<Vmid>> {
    let content = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        content => content?,
    };
    let record: Record = Format::V1.parse(path.display(), &content).map_err(io::Error::other)?;
    record.guests.into_iter().map(|vmid| Vmid::try_from(vmid).map_err(io::Error::other)).collect()
}

fn write(path: &Path, vmids: &BTreeSet<Vmid>) -> io::Result<()> {
    if vmids.is_empty() {
        return atomic_file::remove(path);
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let record = Record { guests: vmids.iter().map(|vmid| vmid.get()).collect() };
    atomic_file::write(path, serde_json::to_vec(&Format::V1.marked(&record))?)
}

/// The guests to start after a hold.
pub(crate) struct Resume {
    pub(crate) vmids: BTreeSet<Vmid>,
    generation: u64,
}

/// The hold and its record.
pub(crate) struct Hold {
    root: Root,
    path: PathBuf,
    /// Counts the holds, and serializes changes.
    generation: Mutex<u64>,
    /// Shared by the shutdowns in progress.
    stopping: RwLock<()>,
    released: Notify,
}

impl Hold {
    pub(crate) fn new(daemon: &Daemon) -> Self {
        Self {
            root: daemon.root.clone(),
            path: daemon.state_dir().join("resume.json"),
            generation: Mutex::default(),
            stopping: RwLock::default(),
            released: Notify::new(),
        }
    }

    /// Rejects a start during a hold, with an error that HA retries.
    pub(crate) fn check_start(&self, vmid: Vmid) -> Result<(), Error> {
        if !host_power::is_held(&self.root) {
            return Ok(());
        }
        Err(Error::Unavailable(format!(
            "guest {vmid} cannot start while the cluster is shutting down; to abort that, run 'pvecm shutdown --cancel'"
        )))
    }

    fn require(&self) -> Result<(), Error> {
        if host_power::is_held(&self.root) {
            return Ok(());
        }
        let message = "the cluster shutdown was cancelled, or the node has rebooted";
        Err(status::plain(Code::FailedPrecondition, Reason::ProcedureCancelled, message).into())
    }

    /// Ends the hold, and returns whether there was one.
    pub(crate) async fn release(&self) -> Result<bool, Error> {
        let _generation = self.generation.lock().await;
        let was_held = host_power::is_held(&self.root);
        host_power::set_held(&self.root, false).map_err(Error::file(self.root.run_dir()))?;
        if was_held {
            self.released.notify_one();
        }
        Ok(was_held)
    }

    /// Waits for a release, and then for the guests that are still shutting down.
    pub(crate) async fn released(&self) {
        self.released.notified().await;
        drop(self.stopping.write().await);
    }

    /// The recorded guests; `None` during a hold.
    pub(crate) async fn to_resume(&self) -> Option<Resume> {
        let generation = self.generation.lock().await;
        if host_power::is_held(&self.root) {
            return None;
        }
        let vmids = self.edit(|_| ()).await.inspect_err(|error| {
            tracing::error!(
                error = chain(error),
                "cannot restart the guests that a cluster shutdown has stopped"
            );
        });
        Some(Resume { vmids: vmids.unwrap_or_default(), generation: *generation })
    }

    /// Reduces the record to the `waiting` guests, unless a later hold has changed it.
    pub(crate) async fn record_resumed(&self, resume: &Resume, waiting: &BTreeSet<Vmid>) {
        let (generation, waiting) = (self.generation.lock().await, waiting.clone());
        if *generation == resume.generation
            && let Err(error) = self.edit(move |vmids| vmids.retain(|vmid| waiting.contains(vmid))).await
        {
            tracing::warn!(error = chain(&error), "cannot update the record of the cluster shutdown");
        }
    }

    async fn edit(
        &self,
        change: impl FnOnce(&mut BTreeSet<Vmid>) + Send + 'static,
    ) -> Result<BTreeSet<Vmid>, Error> {
        let path = self.path.clone();
        let edited = blocking(move || {
            let before = read(&path)?;
            let mut after = before.clone();
            change(&mut after);
            if after != before {
                write(&path, &after)?;
            }
            Ok(after)
        });
        edited.await.map_err(Error::file(&self.path))
    }
}

/// Begins a hold, or with `refresh` requires one, and records the guests that run or wait for their start.
pub(crate) async fn hold_guests(guests: &Guests, refresh: bool) -> Result<(), Error> {
    let mut generation = guests.hold.generation.lock().await;
    *generation += 1;
    if refresh {
        guests.hold.require()?;
    } else {
        host_power::set_held(&guests.root, true).map_err(Error::file(guests.root.run_dir()))?;
    }
    let own = if refresh { Vec::new() } else { guests.own_vmids().await?.into_iter().collect() };
    let mut active = guests.onboot.queue.all();
    guests.onboot.queue.clear();
    let starts = async {
        for vmid in own {
            drop(guests.lock_guest(vmid).await);
        }
    };
    let _ = tokio::time::timeout(STARTS_TIMEOUT, starts).await;
    active.extend(guests.running_vmids());
    guests.onboot.queue.readmit(&active);
    guests.hold.edit(|vmids| vmids.extend(active)).await.map(drop)
}

/// The running and the busy guests.
pub(crate) async fn shutdown_inventory(guests: &Guests) -> Result<HoldGuestsResponse, Error> {
    let mut response = HoldGuestsResponse::default();
    for vmid in guests.own_vmids().await? {
        let config = match guests.load_config(vmid).await {
            // The guest may be locked by a running task.
            Err(error @ Error::ConfigStore(_)) => return Err(error),
            loaded => loaded.map(|loaded| loaded.config).unwrap_or_default(),
        };
        if guests.is_running(vmid) {
            response.running.insert(vmid.get(), config.get("startup").unwrap_or_default().to_owned());
        }
        if let Some(lock) = config.lock().filter(|lock| *lock == "migrate" || guests.tasks.is_busy(vmid)) {
            response.locked.insert(vmid.get(), lock.to_owned());
        }
    }
    Ok(response)
}

/// Shuts guests down in parallel, as a `stopall` task, and returns its warnings.
pub(crate) async fn shut_down_held(guests: &Arc<Guests>, vmids: &[u32]) -> Result<Vec<String>, Error> {
    let _stopping = guests.hold.stopping.read().await;
    hold_guests(guests, true).await?;
    let running = host_shutdown::running(guests, |vmid| vmids.contains(&vmid.get())).await;
    let group = running.into_iter().map(|(vmid, it)| (vmid, it.down.unwrap_or(startup::DOWN))).collect();
    let spec = Spec { summary: "the cluster is shutting down".to_owned(), ..Spec::new("stopall", "") };
    let task = guests.recorder.begin(spec, ROOT).await;
    let warnings = host_shutdown::shut_down_group(guests, &task, group).await;
    task.finish(Ok(())).await;
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_keeps_format_1_and_rejects_a_newer_one() {
        const FIXTURE: &str = r#"{"format_version":1,"guests":[100,205]}"#;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("resume.json");
        let vmids = [100, 205].map(|vmid| Vmid::try_from(vmid).unwrap()).into();
        write(&path, &vmids).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), FIXTURE);
        assert_eq!(read(&path).unwrap(), vmids);
        fs::write(&path, FIXTURE.replace(":1", ":2")).unwrap();
        assert!(read(&path).unwrap_err().to_string().contains("newer version"));
    }
}
