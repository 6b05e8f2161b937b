//! `qmrestore`: archives become machines.

use quorate_proto::guest::v1 as api;
use serde_json::json;
use tonic::Request;

use super::follow;
use crate::{client::Client, error::Error, exit::Exit, global::Global, output::Output};

/// Makes a virtual machine from an archive of `vzdump`, also of Proxmox VE's.
///
/// Nothing that is there is touched before all of the archive was read and found good. Ctrl-C takes the restore back.
#[derive(Debug, clap::Parser)]
#[command(
    name = "qmrestore",
    version,
    max_term_width = 100,
    arg_required_else_help = true,
    after_long_help = "\
Examples:
  qmrestore /var/lib/vz/dump/vzdump-qemu-100-2026_12_17-18_00_00.vma.zst 7100
  qmrestore local:backup/vzdump-qemu-100-2026_12_17-18_00_00.vma.zst 101 --unique
  qmrestore vzdump-qemu-100-2026_12_17-18_00_00.vma.zst 100 --force --storage fast

Exit status: 0 success, 255 any failure."
)]
pub(super) struct Cli {
    #[command(flatten)]
    pub(super) global: Global,
    /// The archive: a file, or STORAGE:backup/NAME
    archive: String,
    /// Number of the new machine
    vmid: u32,
    /// Storage for all its disks [default: the one that each was on, else local]
    #[arg(long, default_value = "", hide_default_value = true)]
    storage: String,
    /// Give it addresses and ids of its own, since the machine that the archive is of lives on
    #[arg(long)]
    unique: bool,
    /// Replace a machine of this node that is off
    #[arg(long)]
    force: bool,
    /// Start it afterwards
    #[arg(long)]
    start: bool,
    /// Most KiB per second that are read; 0: no limit
    #[arg(long, value_name = "KIB", default_value_t = 0)]
    bwlimit: u64,
}

pub(super) async fn restore(cli: Cli, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let vmid = cli.vmid;
    let request = api::RestoreRequest {
        vmid,
        archive: archive(&cli.archive)?,
        storage: cli.storage,
        unique: cli.unique,
        force: cli.force,
        start: cli.start,
        bytes_per_second: cli.bwlimit.saturating_mul(1024),
    };
    let answers =
        client.archives().restore(Request::new(request)).await.map_err(client.failure())?.into_inner();
    let read = |answer: api::RestoreResponse| (answer.event, Some(answer.vmid).filter(|vmid| *vmid != 0));
    follow(client, vmid, answers, read, out).await?;
    out.line(&json!({ "event": "restored", "vmid": vmid }), || format!("INFO: machine {vmid} is there"))?;
    Ok(Exit::Success)
}

/// A file by its whole path: the daemon works somewhere else.
fn archive(given: &str) -> Result<String, Error> {
    if given.contains(":backup/") {
        return Ok(given.to_owned());
    }
    let whole =
        std::path::absolute(given).map_err(|source| Error::ReadInput { path: given.into(), source })?;
    Ok(whole.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_gets_its_whole_path_and_a_volume_stays() {
        assert_eq!(archive("local:backup/a.vma").unwrap(), "local:backup/a.vma");
        assert_eq!(archive("/a/b.vma").unwrap(), "/a/b.vma");
        assert!(archive("b.vma").unwrap().starts_with('/'));
    }
}
