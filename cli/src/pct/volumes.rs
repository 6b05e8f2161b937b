//! `pct resize`, `move-volume` and `snapshot`.

use quorate_proto::guest::v1 as api;

use crate::{
    client::Client,
    error::Error,
    output::Output,
    qm::{self, shared::CONTAINER},
};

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

pub(super) async fn resize(args: ResizeArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let ResizeArgs { vmid, disk, size, digest } = args;
    let message =
        api::ResizeDiskRequest { vmid, disk, size, digest, skip_lock: false, r#type: CONTAINER.into() };
    qm::disk::send_resize(message, client, out).await
}

pub(super) async fn move_volume(args: MoveArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let MoveArgs { vmid, volume: disk, storage, to, delete, digest } = args;
    let storage = storage.or(to).unwrap_or_default();
    let r#type = CONTAINER.into();
    let message = api::MoveDiskRequest { vmid, disk, storage, delete, digest, r#type, ..Default::default() };
    qm::disk::follow_move(message, client, out).await
}

pub(super) async fn snapshot(args: SnapshotArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let SnapshotArgs { vmid, name, description } = args;
    let message =
        api::CreateSnapshotRequest { vmid, name, description, with_memory: false, r#type: CONTAINER.into() };
    qm::snapshot::take(message, client, out).await
}
