//! Reads and writes the state files in `var/lib/quorate/guestd/replication/VMID/`, which have format 1.

use std::{fs, path::PathBuf};

use guestd_volumes::blocking;
use quorate_daemon::{
    atomic_file::{self, AtomicWrite},
    telemetry::chain,
};
use quorate_state::Format;
use quorate_types::{Reason, Vmid};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Error, Result, error::rejected};

/// Reads a file. Returns `None` if it is missing or damaged, and fails if a later release has written it.
pub(super) async fn read<T: DeserializeOwned>(vmid: Vmid, path: PathBuf) -> Result<Option<T>> {
    let file = path.clone();
    let content = quorate_daemon::if_found(blocking(move || fs::read(file)).await);
    let Some(content) = content.map_err(Error::file(&path))? else { return Ok(None) };
    match Format::V1.parse(path.display(), &content) {
        Ok(value) => Ok(Some(value)),
        Err(quorate_state::Error::Newer(newer)) => Err(rejected(vmid, Reason::StateFormatNewer, newer)),
        Err(error) => {
            tracing::error!(path = %path.display(), error = chain(&error), "a file of replication is damaged");
            Ok(None)
        }
    }
}

/// Replaces a file atomically and durably.
pub(super) async fn write(path: PathBuf, value: &(impl Serialize + Sync)) -> Result<()> {
    let text = serde_json::to_vec(&Format::V1.marked(value)).expect("strings and numbers are JSON");
    blocking(move || AtomicWrite::new().create_parents().write(&path, text).map_err(Error::file(&path))).await
}

/// Removes a file durably. A missing file is no error.
pub(super) async fn remove(path: PathBuf) -> Result<()> {
    blocking(move || atomic_file::remove(&path).map_err(Error::file(&path))).await
}
