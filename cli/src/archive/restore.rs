//! `qmrestore`: archives become machines.

use quorate_proto::guest::v1 as api;
use serde_json::json;
use tonic::Request;

use super::{follow, stream};
use crate::{client::Client, error::Error, exit::Exit, global::Global, output::Output};

/// Restore a VM from a vzdump archive, including one made by Proxmox VE.
///
/// Existing data is not modified until the whole archive has been read and verified. Ctrl-C cancels the restore.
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
  ssh pve vzdump 100 --stdout | qmrestore - 100

Exit status: 0 success, 255 any failure."
)]
pub(super) struct Cli {
    #[command(flatten)]
    pub(super) global: Global,
    /// Archive to restore: a file path, STORAGE:backup/NAME, or - for standard input
    archive: String,
    /// ID of the restored VM
    vmid: u32,
    /// Target storage for all disks [default: each disk's original storage, or local]
    #[arg(long, default_value = "", hide_default_value = true)]
    storage: String,
    /// Generate new MAC addresses and IDs, or with 0 keep them [default: new ones if another guest has them]
    #[arg(long, value_name = "0|1", num_args = 0..=1, require_equals = true, default_missing_value = "1")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    unique: Option<bool>,
    /// Overwrite an existing stopped VM on this node
    #[arg(long)]
    force: bool,
    /// Also restore the settings that give access to the host, such as args and hookscript; only for root on a node
    #[arg(long)]
    trust_archive: bool,
    /// Start the VM after the restore
    #[arg(long)]
    start: bool,
    /// Add the VM to this resource pool
    #[arg(long, default_value = "", hide_default_value = true)]
    pool: String,
    /// Read bandwidth limit in KiB/s; 0 means unlimited
    #[arg(long, value_name = "KIB", default_value_t = 0)]
    bwlimit: u64,
}

pub(super) async fn restore(cli: Cli, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let vmid = cli.vmid;
    let request = api::RestoreRequest {
        vmid,
        archive: archive(&cli.archive)?,
        storage: cli.storage,
        unique: cli.unique == Some(true),
        keep_identity: cli.unique == Some(false),
        force: cli.force,
        start: cli.start,
        bytes_per_second: cli.bwlimit.saturating_mul(1024),
        pool: cli.pool,
        entries: Vec::new(),
        trust_archive: cli.trust_archive,
    };
    if cli.archive == stream::STDIN {
        stream::restore(client, api::GuestType::VirtualMachine, request, out).await?;
    } else {
        let answers =
            client.archives().restore(Request::new(request)).await.map_err(client.failure())?.into_inner();
        let read = |answer: api::RestoreResponse| (answer.event, Some(answer.vmid).filter(|vmid| *vmid != 0));
        follow(client, vmid, answers, read, out).await?;
    }
    out.line(&json!({ "event": "restored", "vmid": vmid }), || format!("INFO: restored VM {vmid}"))?;
    Ok(Exit::Success)
}

/// A file by its whole path: the daemon works somewhere else.
pub(crate) fn archive(given: &str) -> Result<String, Error> {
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
