//! `qm disk import`, `restore`, `move` and `resize`.

use std::{
    path::{self, Path, PathBuf},
    time::Duration,
};

use quorate_formats::guest::volume::{is_storage_name, storage_of};
use quorate_proto::guest::v1 as api;
use serde_json::json;
use tonic::Request;

use crate::{
    archive::{absolute, follow},
    client::Client,
    error::Error,
    output::Output,
};

/// The default deadline of a resize. On LVM, the new part is overwritten.
const RESIZE: Duration = Duration::from_secs(24 * 3600);

/// Import, restore, move, find, grow or unlink the disks of a VM.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum DiskCommand {
    Import(ImportArgs),
    Move(MoveArgs),
    Rescan(super::rescan::RescanArgs),
    Resize(ResizeArgs),
    Restore(RestoreArgs),
    Unlink(super::unlink::UnlinkArgs),
}

/// Copy a disk image into a new volume of a VM. Ctrl-C cancels the import.
///
/// The image is a raw, qcow2, vmdk, VDI, VHD or VHDX file that refers to no other file, a block device, or a volume.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm disk import 100 debian-13-genericcloud-amd64.qcow2 local
  qm disk import 100 local:import/web.vmdk local --format qcow2 --target-disk scsi1")]
pub(crate) struct ImportArgs {
    /// VM ID
    vmid: u32,
    /// Path on the VM's node, STORAGE:import/NAME, or a volume ID
    source: String,
    /// Storage for the new volume
    storage: String,
    /// Format of the new volume [default: raw]
    #[arg(long, value_parser = ["raw", "qcow2"])]
    format: Option<String>,
    /// Attach the volume under this free key, such as scsi1 [default: add it as an unused disk]
    #[arg(long, value_name = "DISK")]
    target_disk: Option<String>,
}

/// Restore one disk of a backup into a new volume of a VM, which may run. Nothing is overwritten. Ctrl-C cancels the restore.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm disk restore 100 vault:backup/vzdump-qemu-100-2027_01_08-02_00_00.vma scsi0
  qm disk restore 101 nas:backup/vzdump-qemu-100-2027_01_08-02_00_00.vma.zst scsi1 --target-disk scsi5")]
pub(crate) struct RestoreArgs {
    /// VM ID
    vmid: u32,
    /// The backup: STORAGE:backup/NAME, or the path of an archive on the VM's node
    archive: String,
    /// The disk in the backup, such as scsi0
    disk: String,
    /// Storage for the new volume [default: the disk's original storage, or local]
    #[arg(long)]
    storage: Option<String>,
    /// Attach the volume under this free key, such as scsi1 [default: add it as an unused disk]
    #[arg(long, value_name = "DISK")]
    target_disk: Option<String>,
    /// Bandwidth limit in KiB/s; 0 means unlimited
    #[arg(long, value_name = "KIB", default_value_t = 0)]
    bwlimit: u64,
}

/// Move a disk to another storage or format, even while the VM is running. Ctrl-C cancels the move.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm disk move 100 scsi0 nas --delete
  qm disk move 100 scsi0 local --format qcow2")]
pub(crate) struct MoveArgs {
    /// VM ID
    vmid: u32,
    /// Disk to move, such as scsi0
    disk: String,
    /// Target storage
    #[arg(required_unless_present = "to")]
    storage: Option<String>,
    /// Target storage, as an option
    #[arg(long = "storage", value_name = "STORAGE", conflicts_with = "storage")]
    to: Option<String>,
    /// Format of the new volume [default: the current format]
    #[arg(long, value_parser = ["raw", "qcow2"])]
    format: Option<String>,
    /// Delete the old volume instead of keeping it as an unused disk
    #[arg(long)]
    delete: bool,
    /// Fail unless the configuration has this digest
    #[arg(long, default_value = "", hide_default_value = true)]
    digest: String,
    /// Bandwidth limit in KiB/s; 0 means unlimited
    #[arg(long, value_name = "KIB", default_value_t = 0)]
    bwlimit: u64,
}

/// Grow a VM disk, even while the VM is running.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm disk resize 100 virtio0 +8G
  qm disk resize 100 virtio0 40G")]
pub(crate) struct ResizeArgs {
    /// VM ID
    vmid: u32,
    /// Disk to resize, such as virtio0
    disk: String,
    /// New size, or the amount to add if prefixed with '+'
    size: String,
    /// Fail unless the configuration has this digest
    #[arg(long, default_value = "", hide_default_value = true)]
    digest: String,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// The source of an import as guestd needs it. The shell does not expand `~` after `import-from=`.
pub(super) fn absolute_source(source: &str) -> String {
    if storage_of(source).is_some_and(is_storage_name) && !Path::new(source).exists() {
        return source.to_owned();
    }
    let in_home = source.strip_prefix("~/").zip(std::env::home_dir()).map(|(rest, home)| home.join(rest));
    let file = in_home.unwrap_or_else(|| PathBuf::from(source));
    path::absolute(&file).unwrap_or(file).display().to_string()
}

pub(super) async fn disk(command: DiskCommand, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match command {
        DiskCommand::Import(args) => import(args, client, out).await,
        DiskCommand::Move(args) => move_disk(args, client, out).await,
        DiskCommand::Rescan(args) => super::rescan::rescan(super::shared::MACHINE, &args, client, out).await,
        DiskCommand::Resize(args) => resize(args, client, out).await,
        DiskCommand::Restore(args) => restore(args, client, out).await,
        DiskCommand::Unlink(args) => super::unlink::unlink(args, client, out).await,
    }
}

pub(super) async fn import(args: ImportArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = Request::new(api::ImportDiskRequest {
        vmid: args.vmid,
        source: absolute_source(&args.source),
        storage: args.storage,
        format: args.format.unwrap_or_default(),
        target_disk: args.target_disk.unwrap_or_default(),
    });
    let responses = client.archives().import_disk(request).await?.into_inner();
    let read = |api::ImportDiskResponse { event, volume_id, key }| {
        (event, (!volume_id.is_empty()).then_some((key, volume_id)))
    };
    let (key, volume) = follow(client, args.vmid, responses, read, out).await?;
    out.line(&json!({ "event": "imported", "key": key, "volume_id": volume }), || {
        format!("{key}: successfully imported disk '{volume}'")
    })
}

async fn restore(args: RestoreArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = api::RestoreDiskRequest {
        vmid: args.vmid,
        archive: absolute(&args.archive)?,
        disk: args.disk,
        storage: args.storage.unwrap_or_default(),
        target_disk: args.target_disk.unwrap_or_default(),
        bytes_per_second: args.bwlimit.saturating_mul(1024),
    };
    let responses = client.archives().restore_disk(request).await?.into_inner();
    let read = |api::RestoreDiskResponse { event, volume_id, key }| {
        (event, (!volume_id.is_empty()).then_some((key, volume_id)))
    };
    let (key, volume) = follow(client, args.vmid, responses, read, out).await?;
    out.line(&json!({ "event": "restored", "key": key, "volume_id": volume }), || {
        format!("{key}: successfully restored disk '{volume}'")
    })
}

pub(super) async fn move_disk(args: MoveArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let MoveArgs { vmid, disk, storage, to, format, delete, digest, bwlimit } = args;
    let storage = storage.or(to).unwrap_or_default();
    let message = api::MoveDiskRequest {
        vmid,
        disk,
        storage,
        format: format.unwrap_or_default(),
        delete,
        digest,
        bytes_per_second: bwlimit.saturating_mul(1024),
        ..Default::default()
    };
    follow_move(message, client, out).await
}

/// Moves a VM's disk or a container's volume, and prints the progress.
pub(crate) async fn follow_move(
    request: api::MoveDiskRequest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let (vmid, key) = (request.vmid, request.disk.clone());
    let responses = client.archives().move_disk(request).await?.into_inner();
    let read =
        |api::MoveDiskResponse { event, volume_id }| (event, Some(volume_id).filter(|id| !id.is_empty()));
    let volume = follow(client, vmid, responses, read, out).await?;
    out.line(&json!({ "event": "moved", "key": key, "volume_id": volume }), || {
        format!("INFO: moved {key} to {volume}")
    })
}

pub(super) async fn resize(args: ResizeArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let ResizeArgs { vmid, disk, size, digest, skiplock: skip_lock } = args;
    let message = api::ResizeDiskRequest { vmid, disk, size, digest, skip_lock, ..Default::default() };
    send_resize(message, client, out).await
}

/// Grows a VM's disk or a container's volume.
pub(crate) async fn send_resize(
    message: api::ResizeDiskRequest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.slow_request(message, RESIZE);
    let bytes = client.guests().resize_disk(request).await?.into_inner().virtual_bytes;
    out.answer(&json!({ "virtual_bytes": bytes }), String::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_relative_paths_are_completed() {
        for source in ["/a/b.img", "local:import/a.qcow2", "local:100/a.raw"] {
            assert_eq!(absolute_source(source), source);
        }
        assert_eq!(Path::new(&absolute_source("./a.img")), std::env::current_dir().unwrap().join("a.img"));
        assert_eq!(Path::new(&absolute_source("~/a.img")), std::env::home_dir().unwrap().join("a.img"));
    }
}
