//! `pvecm cfg export`: the tree for a Proxmox node.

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

/// Writes the shared tree, as it is at one version, as the database of a Proxmox node.
///
/// Stop pve-cluster there, move /var/lib/pve-cluster/config.db away together with config.db-wal and config.db-shm, and
/// put this file in its place. It has the private keys of the cluster, and is made readable for its owner only. Locks
/// and other runtime state are left out. An existing file is not replaced. Works without quorum, with what this node has.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg export /root/config.db")]
pub(super) struct Args {
    /// The database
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
        remark("warning", &format!("'{}' has more than the 1 MiB that pmxcfs allows", printable(path)));
    }
    let text = || format!("{}: version {version}, {entries} entries\n", args.file.display());
    out.answer(&serde_json::json!({ "version": version, "entries": entries }), text)?;
    Ok(Exit::Success)
}
