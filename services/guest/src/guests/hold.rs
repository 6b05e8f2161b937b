//! The hold of a cluster shutdown, which blocks guest starts, and the record of the guests that ran.
//!
//! The hold ends with the boot or a release. The record is on disk, and `boot/onboot.rs` starts its guests whenever there is no hold.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use guestd_volumes::blocking;
use quorate_daemon::{Daemon, Root, atomic_file, host_power, status, telemetry::chain};
use quorate_state::Format;
use quorate_types::{Reason, Vmid};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify, RwLock};
use tonic::Code;

use crate::error::{Error, RegistryError};

/// The content of `resume.json`.
#[derive(Serialize, Deserialize)]
struct Record {
    guests: Vec<u32>,
}

fn read(path: &Path) -> io::Result<BTreeSet<Vmid>> {
    let Some(content) = quorate_daemon::if_found(fs::read(path))? else { return Ok(BTreeSet::new()) };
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
    pub(crate) generation: Mutex<u64>,
    /// Shared by the shutdowns in progress.
    pub(crate) stopping: RwLock<()>,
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
        Err(RegistryError::Unavailable(format!(
            "guest {vmid} cannot start while the cluster is shutting down; to abort that, run 'pvecm shutdown --cancel'"
        )).into())
    }

    pub(crate) fn require(&self) -> Result<(), Error> {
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

    pub(crate) async fn edit(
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
