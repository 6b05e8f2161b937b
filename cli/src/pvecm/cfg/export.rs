//! `pvecm cfg export`: exports the config store for a Proxmox VE node.

use std::path::PathBuf;

use quorate_config_backup::{database, paths::is_runtime_state};

use super::backup;
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, printable, remark},
};

/// Largest file that pmxcfs writes.
const PMXCFS_FILE_MAX: usize = 1 << 20;

/// Export a consistent snapshot of the config store as the database of a Proxmox VE node.
///
/// On that node, stop pve-cluster, move /var/lib/pve-cluster/config.db away together with config.db-wal and config.db-shm,
/// and put this file in its place. It contains the cluster's private keys and is created with mode 0600. Locks and other
/// runtime state are omitted. An existing file is not replaced. Works without quorum, from this node's replica.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg export /root/config.db")]
pub(super) struct Args {
    /// Database to create
    #[arg(value_name = "CONFIG.DB")]
    file: PathBuf,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let (header, mut tree) = backup::snapshot(client).await?;
    tree.retain(|path, _| !is_runtime_state(path));
    let (version, entries) = (header.version, tree.len());
    let written = database::write(&args.file, version, &tree);
    written.map_err(|source| Error::Export { path: args.file.clone(), source })?;
    for (path, _) in tree.iter().filter(|(_, copied)| copied.node.size() > PMXCFS_FILE_MAX) {
        remark("warning", &format!("'{}' exceeds pmxcfs's limit of 1 MiB", printable(path)));
    }
    let text = || format!("{}: version {version}, {entries} entries\n", args.file.display());
    out.answer(&serde_json::json!({ "version": version, "entries": entries }), text)?;
    Ok(Exit::Success)
}
