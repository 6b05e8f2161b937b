//! `pct mount`, `unmount`, `df`, `fstrim` and `fsck`.

use std::time::Duration;

use quorate_proto::guest::v1 as api;
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::Error,
    output::{Output, note, tabulate, warn_all},
    qm::shared::Guest,
};

/// The default deadline. After a crash, multiple mount protection delays the mount of each volume.
const MOUNT: Duration = Duration::from_secs(180);
/// The default deadline for a pass over whole volumes.
const SCAN: Duration = Duration::from_secs(24 * 3600);

/// Return the free space of a container's volumes to their storages, even while it is running.
#[derive(Debug, clap::Args)]
pub(crate) struct TrimArgs {
    /// Container ID
    vmid: u32,
    /// Trim only the root file system
    #[arg(long)]
    ignore_mountpoints: bool,
}

/// Check a volume of a stopped container, and make the repairs that need no confirmation.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Container ID
    vmid: u32,
    /// Volume to check: rootfs, or a mount point such as mp0
    #[arg(long, value_name = "KEY", default_value = "rootfs")]
    device: String,
    /// Also check a file system that is marked as clean
    #[arg(long)]
    force: bool,
}

pub(super) async fn mount(args: &Guest, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.slow_request(api::MountContainerRequest { vmid: args.vmid }, MOUNT);
    let api::MountContainerResponse { path, skipped_keys } =
        client.containers().mount_container(request).await?.into_inner();
    for key in &skipped_keys {
        note(format!("{key} is a path of the host, and is not mounted"));
    }
    // Scripts take the path from between the quotes.
    out.answer(&json!({ "path": path, "skipped_keys": skipped_keys }), || {
        format!("mounted CT {} in '{path}'\n", args.vmid)
    })
}

pub(super) async fn unmount(args: &Guest, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.slow_request(api::UnmountContainerRequest { vmid: args.vmid }, MOUNT);
    client.containers().unmount_container(request).await?;
    out.done()
}

pub(super) async fn df(args: &Guest, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.slow_request(api::ListFileSystemsRequest { vmid: args.vmid }, MOUNT);
    let response = client.containers().list_file_systems(request).await?.into_inner();
    let mut rows = Vec::new();
    let mut document = Vec::new();
    for api::FileSystemUsage { key, source, path, total_bytes, used_bytes, available_bytes } in
        response.file_systems
    {
        document.push(json!({
            "key": key, "source": source, "path": path,
            "total_bytes": total_bytes, "used_bytes": used_bytes, "available_bytes": available_bytes,
        }));
        let percent = format!("{:.1}", 100.0 * used_bytes as f64 / total_bytes.max(1) as f64);
        let [total, used, available] =
            [total_bytes, used_bytes, available_bytes].map(|bytes| size(bytes, ""));
        rows.push(vec![key, source, total, used, available, percent, path]);
    }
    out.answer(&document, || tabulate(&["MP", "Volume", "Size", "Used", "Avail", "Use%", "Path"], rows))
}

/// A size such as `7.8G`.
fn size(bytes: u64, separator: &str) -> String {
    let power = (bytes.max(1).ilog2() / 10).clamp(1, 4);
    format!(
        "{:.1}{separator}{}",
        bytes as f64 / 1024_u64.pow(power) as f64,
        ["K", "M", "G", "T"][power as usize - 1]
    )
}

pub(super) async fn fstrim(args: &TrimArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let message = api::TrimFileSystemsRequest { vmid: args.vmid, rootfs_only: args.ignore_mountpoints };
    let response = client.containers().trim_file_systems(client.slow_request(message, SCAN)).await;
    let api::TrimFileSystemsResponse { file_systems, warnings } = response?.into_inner();
    warn_all(&warnings);
    let entry = |one: &api::TrimmedFileSystem| json!({ "key": one.key, "path": one.path, "trimmed_bytes": one.trimmed_bytes });
    let line = |one: &api::TrimmedFileSystem| {
        format!("{}: {}iB ({} bytes) trimmed\n", one.path, size(one.trimmed_bytes, " "), one.trimmed_bytes)
    };
    out.answer(&file_systems.iter().map(entry).collect::<Value>(), || file_systems.iter().map(line).collect())
}

pub(super) async fn fsck(args: &CheckArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let message =
        api::CheckFileSystemRequest { vmid: args.vmid, key: args.device.clone(), force: args.force };
    client.containers().check_file_system(client.slow_request(message, SCAN)).await?;
    out.answer(&json!({}), || format!("{}: clean\n", args.device))
}
