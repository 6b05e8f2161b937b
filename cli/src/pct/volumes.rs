//! `pct resize`, `move-volume` and `snapshot`.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_proto::guest::v1 as api;
use serde_json::json;

use super::commands::CONTAINER;
use crate::{client::Client, error::Error, exit::Exit, output::Output, qm};

/// Time for checking and growing a file system. On LVM, the new part is overwritten first.
const RESIZE: Duration = Duration::from_secs(24 * 3600);

/// Grow a volume of a container and its file system, even while the container is running.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pct resize 101 rootfs +2G
  pct resize 101 mp0 40G")]
pub(crate) struct ResizeArgs {
    /// Container ID
    vmid: u32,
    /// Volume to resize: rootfs, or a mount point such as mp0
    disk: String,
    /// New size, or the amount to add if prefixed with '+'
    size: String,
    /// Fail unless the configuration has this digest
    #[arg(long, default_value = "", hide_default_value = true)]
    digest: String,
}

/// Move a volume of a stopped container to another storage. Ctrl-C cancels the move.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pct move-volume 101 rootfs local-lvm --delete")]
pub(crate) struct MoveArgs {
    /// Container ID
    vmid: u32,
    /// Volume to move: rootfs, or a mount point such as mp0
    volume: String,
    /// Target storage
    #[arg(required_unless_present = "to")]
    storage: Option<String>,
    /// Target storage, as an option
    #[arg(long = "storage", value_name = "STORAGE", conflicts_with = "storage")]
    to: Option<String>,
    /// Delete the old volume instead of keeping it as an unused one
    #[arg(long)]
    delete: bool,
    /// Fail unless the configuration has this digest
    #[arg(long, default_value = "", hide_default_value = true)]
    digest: String,
}

/// Create a snapshot of a container, by copying its volumes. A running container cannot write meanwhile.
#[derive(Debug, clap::Args)]
pub(crate) struct SnapshotArgs {
    /// Container ID
    vmid: u32,
    /// Snapshot name: a letter followed by letters, digits, '-' and '_'
    name: String,
    /// Description of the snapshot
    #[arg(long, default_value = "", hide_default_value = true)]
    description: String,
}

pub(super) async fn resize(args: ResizeArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let ResizeArgs { vmid, disk, size, digest } = args;
    let message =
        api::ResizeDiskRequest { vmid, disk, size, digest, skip_lock: false, r#type: CONTAINER.into() };
    let response = client.guests().resize_disk(deadline(message, client.timeout_or(RESIZE))).await;
    let bytes = response.map_err(client.failure())?.into_inner().virtual_bytes;
    out.answer(&json!({ "virtual_bytes": bytes }), String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn move_volume(
    args: MoveArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let MoveArgs { vmid, volume: disk, storage, to, delete, digest } = args;
    let storage = storage.or(to).unwrap_or_default();
    let r#type = CONTAINER.into();
    let message = api::MoveDiskRequest { vmid, disk, storage, delete, digest, r#type, ..Default::default() };
    qm::disk::follow_move(message, client, out).await
}

pub(super) async fn snapshot(
    args: SnapshotArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let SnapshotArgs { vmid, name, description } = args;
    let message =
        api::CreateSnapshotRequest { vmid, name, description, with_memory: false, r#type: CONTAINER.into() };
    qm::snapshot::take(message, client, out).await
}
