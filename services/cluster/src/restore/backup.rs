//! Snapshots of the local config store.

use std::{path::Path, time::Duration};

use clusterd_base::blocking;
use quorate_client::ConfigStore;
use quorate_config_backup::{Snapshot, archive};
use quorate_daemon::{client::deadline, telemetry::chain};
use quorate_proto::config::v1::{BackupRequest, backup_response::Header};
use quorate_types::Reason;
use tonic::Code;

use crate::error::{Error, Result};

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

/// Reads the whole store at one version. Needs no quorum.
pub(super) async fn snapshot(store: &ConfigStore) -> Result<(Header, Snapshot)> {
    let parts = store.history_client().backup(deadline(BackupRequest {}, SNAPSHOT_TIMEOUT)).await?;
    quorate_config_backup::receive(parts.into_inner()).await?.ok_or_else(|| {
        Error::new(Code::Unavailable, Reason::Incomplete, "configd sent an incomplete snapshot; retry")
    })
}

/// Writes a backup of the whole store to a new file with mode 0600.
///
/// # Errors
/// configd's; `ARCHIVE` if the file exists or cannot be written.
pub async fn write(store: &ConfigStore, path: &Path) -> Result<()> {
    let (header, snapshot) = snapshot(store).await?;
    let path = path.to_owned();
    blocking(move || {
        archive::create(&path, &header, &snapshot).map(drop).map_err(|error| {
            let message = format!("cannot write the backup {}: {}", path.display(), chain(&error));
            Error::new(Code::Internal, Reason::Archive, message)
        })
    })
    .await?
}
