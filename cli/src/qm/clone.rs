//! `qm clone`, `resize`: more of the same machine, larger disks.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_proto::guest::v1 as api;
use serde_json::json;
use tonic::Request;

use crate::{archive::follow, client::Client, error::Error, exit::Exit, output::Output};

/// Time for a larger disk.
const RESIZE: Duration = Duration::from_secs(60);

/// Clone a VM on its node, even while it is running. Ctrl-C cancels the clone.
///
/// The clone gets a point-in-time copy of the disks, and new MAC addresses and IDs.
#[derive(Debug, clap::Args)]
pub(crate) struct CloneArgs {
    /// VM ID
    vmid: u32,
    /// ID of the clone, unique in the cluster
    newid: u32,
    /// Name of the clone [default: Copy-of-NAME]
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Target storage for all disks [default: each disk's current storage]
    #[arg(long, default_value = "", hide_default_value = true)]
    storage: String,
    /// Accepted for compatibility; clones are always full clones
    #[arg(long, num_args = 0..=1, default_missing_value = "1", value_parser = ["1"])]
    full: Option<String>,
    /// Read bandwidth limit in KiB/s; 0 means unlimited
    #[arg(long, value_name = "KIB", default_value_t = 0)]
    bwlimit: u64,
}

/// Grow a VM disk, even while the VM is running.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm resize 100 virtio0 +8G
  qm resize 100 virtio0 40G")]
pub(crate) struct ResizeArgs {
    /// VM ID
    vmid: u32,
    /// Disk to resize, such as virtio0
    disk: String,
    /// New size, or the amount to add if prefixed with '+'
    size: String,
    /// Fail unless the configuration has this SHA-1 digest
    #[arg(long, default_value = "", hide_default_value = true)]
    digest: String,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

pub(super) async fn clone(args: CloneArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let CloneArgs { vmid, newid: new_vmid, name, storage, bwlimit, .. } = args;
    let bytes_per_second = bwlimit.saturating_mul(1024);
    let request = api::CloneGuestRequest { vmid, new_vmid, name, storage, bytes_per_second };
    let answers =
        client.archives().clone_guest(Request::new(request)).await.map_err(client.failure())?.into_inner();
    let read = |answer: api::CloneGuestResponse| (answer.event, Some(answer.vmid).filter(|vmid| *vmid != 0));
    follow(client, vmid, answers, read, out).await?;
    out.line(&json!({ "event": "cloned", "vmid": new_vmid }), || {
        format!("INFO: cloned VM {vmid} to VM {new_vmid}")
    })?;
    Ok(Exit::Success)
}

pub(super) async fn resize(args: ResizeArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let ResizeArgs { vmid, disk, size, digest, skiplock: skip_lock } = args;
    let message = api::ResizeDiskRequest { vmid, disk, size, digest, skip_lock, ..Default::default() };
    let request = deadline(message, client.timeout_or(RESIZE));
    let bytes =
        client.guests().resize_disk(request).await.map_err(client.failure())?.into_inner().virtual_bytes;
    out.answer(&json!({ "virtual_bytes": bytes }), String::new)?;
    Ok(Exit::Success)
}
