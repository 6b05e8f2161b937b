//! `vzdump`: machines become archives.

use quorate_proto::guest::v1::{self as api, BackupMode, Compression};
use serde::Serialize;
use tonic::Request;

use super::follow;
use crate::{client::Client, error::Error, exit::Exit, global::Global, output::Output};

/// Back up VMs and containers, including running ones.
///
/// A running VM pauses for a few milliseconds, and the archive contains all its disks as of that moment. A running container cannot
/// write while its volumes are copied to temporary files. A guest on another node is
/// backed up by that node, to its own storage. Ctrl-C cancels the backup.
#[derive(Debug, clap::Parser)]
#[command(
    name = "vzdump",
    version,
    max_term_width = 100,
    arg_required_else_help = true,
    after_long_help = "\
Examples:
  vzdump 100 --compress zstd
  vzdump 100 101 --storage backups --mode stop
  vzdump --all --dumpdir /mnt/usb --compress zstd --prune-backups keep-last=3,keep-weekly=4

Exit status: 0 success, 255 any failure; if one VM fails, the remaining VMs are still backed up."
)]
pub(super) struct Cli {
    #[command(flatten)]
    pub(super) global: Global,
    /// IDs of the guests to back up
    #[arg(required_unless_present = "all")]
    vmids: Vec<u32>,
    /// Back up all guests on this node
    #[arg(long, conflicts_with = "vmids", num_args = 0..=1, default_missing_value = "1", value_parser = ["0", "1"])]
    all: Option<String>,
    /// With --all: skip these VMs
    #[arg(long, value_name = "VMIDS", value_delimiter = ',', requires = "all")]
    exclude: Vec<u32>,
    /// Backup mode for a running VM: snapshot and suspend keep it running; stop shuts it down and restarts it
    #[arg(long, value_parser = ["snapshot", "suspend", "stop"], default_value = "snapshot")]
    mode: String,
    /// Minutes to wait for the VM to shut down in stop mode
    #[arg(long, value_name = "MINUTES", default_value_t = 10)]
    stopwait: u64,
    /// Storage for the archives [default: local]
    #[arg(long, default_value = "", hide_default_value = true, conflicts_with = "dumpdir")]
    storage: String,
    /// Directory to write the archives to
    #[arg(long, value_name = "DIR")]
    dumpdir: Option<std::path::PathBuf>,
    /// Compression; 0 means none, 1 means lzo
    #[arg(long, value_parser = ["0", "1", "gzip", "lzo", "zstd"], default_value = "0")]
    compress: String,
    /// Read bandwidth limit in KiB/s; 0 means unlimited
    #[arg(long, value_name = "KIB", default_value_t = 0)]
    bwlimit: u64,
    /// Retention of the VM's older archives, such as keep-last=3,keep-daily=7 [default: from storage.cfg, or keep all]
    #[arg(long, value_name = "KEEP", default_value = "", hide_default_value = true)]
    prune_backups: String,
    /// Notes to store with the archive; {{cluster}}, {{guestname}}, {{node}} and {{vmid}} are substituted
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    notes_template: String,
    /// Protect the archives from pruning and deletion
    #[arg(
        long,
        value_name = "0|1",
        action = clap::ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_value = "false",
        default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new(),
        hide_possible_values = true,
        hide_default_value = true
    )]
    protected: bool,
    /// Addresses or users that get the result through sendmail, separated by commas
    #[arg(long, value_name = "RECIPIENTS")]
    mailto: Option<String>,
    /// When --mailto gets the result [default: always]
    #[arg(long, value_name = "WHEN", value_parser = ["always", "failure"])]
    mailnotification: Option<String>,
    /// Whether the result goes to --mailto or to the matchers [default: auto, which is --mailto if that is set]
    #[arg(long, value_name = "MODE", value_parser = ["auto", "legacy-sendmail", "notification-system"])]
    notification_mode: Option<String>,
}

/// An archive, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Archive {
    event: &'static str,
    vmid: u32,
    node: String,
    path: String,
    volume_id: String,
    file_bytes: u64,
}

pub(super) async fn dump(cli: Cli, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let vmids = match cli.all.as_deref() {
        Some("1") => {
            let request = client.request(api::ListRequest {});
            let guests = client.guests().list(request).await.map_err(client.failure())?.into_inner().guests;
            guests.iter().map(|guest| guest.vmid).filter(|vmid| !cli.exclude.contains(vmid)).collect()
        }
        _ => cli.vmids.clone(),
    };
    let mut failed = None;
    for vmid in vmids {
        let Err(error) = one(&cli, vmid, client, out).await else { continue };
        if error.is_broken_pipe() {
            return Err(error);
        }
        // The last one is reported at the end.
        if let Some(earlier) = failed.replace(error) {
            crate::output::remark("error", &earlier.to_string());
        }
    }
    failed.map_or(Ok(Exit::Success), Err)
}

async fn one(cli: &Cli, vmid: u32, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = Request::new(wanted(cli, vmid)?);
    let answers = client.archives().backup(request).await.map_err(client.failure())?.into_inner();
    let read = |answer: api::BackupResponse| (answer.event, answer.archive);
    let archive = follow(client, vmid, answers, read, out).await?;
    if let Some(warning) = missing_protection(cli, &archive) {
        crate::output::remark("warning", &warning);
    }
    let api::Archive { path, volume_id, file_bytes, node, .. } = archive;
    let text = format!("INFO: finished backup of VM {vmid}: {path} on node {node}");
    out.line(&Archive { event: "archive", vmid, node, path, volume_id, file_bytes }, || text)?;
    Ok(())
}

/// The warning for a node that has ignored `--protected`.
fn missing_protection(cli: &Cli, archive: &api::Archive) -> Option<String> {
    let api::Archive { node, path, protected, .. } = archive;
    (cli.protected && !protected).then(|| {
        format!(
            "the archive is not protected, as node {node} runs release 0.1.0; create {path}.protected there"
        )
    })
}

fn wanted(cli: &Cli, vmid: u32) -> Result<api::BackupRequest, Error> {
    let directory = match &cli.dumpdir {
        None => String::new(),
        Some(directory) => {
            let whole = std::path::absolute(directory);
            let whole = whole.map_err(|source| Error::ReadInput { path: directory.clone(), source })?;
            whole.to_string_lossy().into_owned()
        }
    };
    let mode = match cli.mode.as_str() {
        "stop" => BackupMode::Stop,
        "suspend" => BackupMode::Suspend,
        _ => BackupMode::Snapshot,
    };
    let compression = match cli.compress.as_str() {
        "gzip" => Compression::Gzip,
        "zstd" => Compression::Zstd,
        "lzo" | "1" => Compression::Lzo,
        _ => Compression::Unspecified,
    };
    let notification = [
        ("mailto", &cli.mailto),
        ("mailnotification", &cli.mailnotification),
        ("notification-mode", &cli.notification_mode),
    ]
    .into_iter()
    .filter_map(|(key, value)| Some(api::ConfigEntry { key: key.to_owned(), value: value.clone()? }));
    Ok(api::BackupRequest {
        vmid,
        mode: mode.into(),
        storage: cli.storage.clone(),
        directory,
        compression: compression.into(),
        bytes_per_second: cli.bwlimit.saturating_mul(1024),
        prune_backups: cli.prune_backups.clone(),
        notes: cli.notes_template.clone(),
        stop_timeout_ms: cli.stopwait.saturating_mul(60_000),
        protected: cli.protected,
        notification: notification.collect(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn a_node_that_ignores_the_protection_is_reported() {
        let warning = |line: &str, protected| {
            let archive = api::Archive { path: "/a.vma".into(), protected, ..Default::default() };
            missing_protection(&Cli::try_parse_from(line.split(' ')).unwrap(), &archive)
        };
        assert!(warning("vzdump 100 --protected", false).unwrap().contains("/a.vma.protected"));
        assert_eq!([warning("vzdump 100 --protected", true), warning("vzdump 100", false)], [None, None]);
    }

    #[test]
    fn the_options_of_the_original_are_understood() {
        let line = "vzdump 100 101 --mode stop --compress zstd --storage nfs --bwlimit 100 --prune-backups keep-last=2";
        let cli = Cli::try_parse_from(line.split(' ')).unwrap();
        assert_eq!(cli.vmids, [100, 101]);
        let wanted = wanted(&cli, 100).unwrap();
        assert_eq!((wanted.mode(), wanted.compression()), (BackupMode::Stop, Compression::Zstd));
        assert_eq!((wanted.bytes_per_second, wanted.prune_backups.as_str()), (102_400, "keep-last=2"));
        assert!(Cli::try_parse_from(["vzdump", "--all", "1", "--exclude", "100,101"]).is_ok());
        for bad in
            ["vzdump", "vzdump --all 1 100", "vzdump 100 --storage a --dumpdir /b", "vzdump 100 --mode fast"]
        {
            assert!(Cli::try_parse_from(bad.split(' ')).is_err(), "{bad}");
        }
    }
}
