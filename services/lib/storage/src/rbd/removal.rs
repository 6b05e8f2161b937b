//! Deleting an image. Ceph deletes none that has snapshots, so all that can prevent it is checked before those are purged.

use std::time::{Duration, Instant};

use quorate_formats::guest::VolumeId;
use serde_json::Value;

use super::{LONG_DEADLINE, Rbd, kernel::Scope, pool::items};
use crate::Error;

/// An OSD remembers a client that was killed for 30 s (`osd_client_watch_timeout`).
const WATCHER_DEADLINE: Duration = Duration::from_secs(40);
const WATCHER_INTERVAL: Duration = Duration::from_secs(1);

impl Rbd {
    /// The clones of all of an image's snapshots, in any pool; none if the image is missing.
    pub(super) fn children(&self, volume: &VolumeId) -> Result<Vec<Value>, Error> {
        match self.client.query(volume, self.on_image(&["children", "--all"], volume, None)?) {
            Err(Error::Missing(_)) => Ok(Vec::new()),
            children => Ok(items(&children?).cloned().collect()),
        }
    }

    /// Deletes an image, or what an interrupted deletion has left of it; `false` if there was none.
    pub(super) fn remove(&self, volume: &VolumeId) -> Result<bool, Error> {
        let removal = self.on_image(&["rm", "--no-progress"], volume, None)?.deadline(LONG_DEADLINE);
        if !self.names()?.contains(volume.file_name()) {
            return Ok(false);
        }
        if let Some(child) = self.children(volume)?.first() {
            return Err(needed_by(volume, child));
        }
        self.release(volume)?;
        match self.wait_until_unused(volume).and_then(|()| self.purge(volume)) {
            Ok(()) | Err(Error::Missing(_)) => {}
            Err(error) => return Err(error),
        }
        self.client.run(volume, removal).map(|_| true)
    }

    /// Unmaps an image before it is changed behind the kernel's back.
    pub(super) fn release(&self, volume: &VolumeId) -> Result<(), Error> {
        if self.unmap(volume, Scope::All)? {
            return Ok(());
        }
        Err(Error::failed(volume, "its device is in use on this node"))
    }

    fn wait_until_unused(&self, volume: &VolumeId) -> Result<(), Error> {
        let end = Instant::now() + WATCHER_DEADLINE;
        loop {
            let status = self.client.query(volume, self.on_image(&["status"], volume, None)?)?;
            let Some(watcher) = items(&status["watchers"]).next() else { return Ok(()) };
            if Instant::now() >= end {
                let address = watcher["address"].as_str().unwrap_or_default();
                return Err(Error::failed(
                    volume,
                    format!("the Ceph client {address} has it open; stop that first"),
                ));
            }
            #[expect(clippy::disallowed_methods, reason = "the interval of a wait with a deadline")]
            std::thread::sleep(WATCHER_INTERVAL);
        }
    }

    fn purge(&self, volume: &VolumeId) -> Result<(), Error> {
        let snapshots = self.snapshot_rows(volume)?;
        for row in snapshots.iter().filter(|row| is_protected(row)) {
            self.client.run(volume, self.on_image(&["snap", "unprotect"], volume, row["name"].as_str())?)?;
        }
        if !snapshots.is_empty() {
            let purge = self.on_image(&["snap", "purge", "--no-progress"], volume, None)?;
            self.client.run(volume, purge.deadline(LONG_DEADLINE))?;
        }
        Ok(())
    }
}

/// Whether a row of `rbd snap ls` is protected. Releases differ in the type of the field.
pub(super) fn is_protected(row: &Value) -> bool {
    row["protected"] == "true" || row["protected"] == true
}

/// The error for an image that has this clone.
pub(super) fn needed_by(volume: &VolumeId, child: &Value) -> Error {
    let [pool, image] = ["pool", "image"].map(|key| child[key].as_str().unwrap_or_default());
    Error::failed(volume, format!("the image {pool}/{image} is a clone of it; delete or flatten that first"))
}
