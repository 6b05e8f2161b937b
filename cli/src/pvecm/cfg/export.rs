//! `pvecm cfg export`: exports the config store for a Proxmox VE node.

use std::path::PathBuf;

use quorate_config_backup::{
    Node, Snapshot, database,
    paths::{IMPORT_HOLD, is_runtime_state},
};
use quorate_formats::{paths::REPLICATION_CFG, replication};

use super::backup;
use crate::{
    client::Client,
    error::Error,
    output::{Output, printable, warn},
};

/// Largest file that pmxcfs writes.
const PMXCFS_FILE_MAX: usize = 1 << 20;

/// Export a consistent snapshot of the config store as the database of a Proxmox VE node.
///
/// On that node, stop pve-cluster, move /var/lib/pve-cluster/config.db away together with config.db-wal and config.db-shm,
/// and put this file in its place. It contains the cluster's private keys and is created with mode 0600. Locks and other
/// runtime state are omitted, and so are node certificates, whose keys never leave their nodes, and synchronous replication jobs.
/// An existing file is not replaced. Works without quorum, from this node's replica.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg export /root/config.db")]
pub(crate) struct Args {
    /// Database to create
    #[arg(value_name = "CONFIG.DB")]
    file: PathBuf,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (header, mut tree) = backup::snapshot(client).await?;
    tree.retain(|path, _| !is_runtime_state(path));
    // Proxmox VE creates a missing key but keeps an existing certificate, so the two would not match.
    let lacks_key = |path: &&String| key_of(path).is_some_and(|key| !tree.contains_key(&key));
    for path in tree.keys().filter(lacks_key).cloned().collect::<Vec<_>>() {
        tree.remove(&path);
        if !path.ends_with("/pve-ssl.pem") {
            warn(format!("'{}' is omitted because its key is missing", printable(&path)));
        }
    }
    // A key that was imported from Proxmox VE does not match the certificate that Quorate issued later.
    let is_reissued = |path: &&String| {
        let node = path.strip_suffix("/pve-ssl.pem").or_else(|| path.strip_suffix("/pve-ssl.key"));
        node.is_some_and(|node| tree.contains_key(&format!("{node}/gateway")))
    };
    for path in tree.keys().filter(is_reissued).cloned().collect::<Vec<_>>() {
        tree.remove(&path);
    }
    if let Some(warning) = omit_synchronous_jobs(&mut tree) {
        warn(&warning);
    }
    if tree.contains_key(IMPORT_HOLD) {
        warn("held settings are exported as inactive; see 'pvecm cfg activate --dry-run'");
    }
    let (version, entries) = (header.version, tree.len());
    let written = database::write(&args.file, version, &tree);
    written.map_err(|source| Error::Export { path: args.file.clone(), source })?;
    for (path, _) in tree.iter().filter(|(_, copied)| copied.node.size() > PMXCFS_FILE_MAX) {
        warn(format!("'{}' exceeds pmxcfs's limit of 1 MiB", printable(path)));
    }
    let text = || format!("{}: version {version}, {entries} entries\n", args.file.display());
    out.answer(&serde_json::json!({ "version": version, "entries": entries }), text)
}

/// Proxmox VE would run them as scheduled jobs. Returns a warning.
fn omit_synchronous_jobs(tree: &mut Snapshot) -> Option<String> {
    let Node::File(content) = &mut tree.get_mut(REPLICATION_CFG)?.node else { return None };
    let mut config = match replication::Config::parse(content) {
        Ok(config) => config,
        Err(error) => {
            return Some(format!("{REPLICATION_CFG}: {error}; remove any job with 'mode sync' there"));
        }
    };
    config.remove_synchronous().then(|| {
        *content = config.to_string().into();
        "synchronous replication jobs are omitted; on Proxmox VE, delete their replicas, which become outdated".to_owned()
    })
}

/// The path of the private key, if `path` is a certificate of the cluster or of a node.
fn key_of(path: &str) -> Option<String> {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["pve-root-ca.pem"] => Some("priv/pve-root-ca.key".to_owned()),
        [.., "pve-ssl.pem" | "pveproxy-ssl.pem"] => Some(format!("{}.key", path.strip_suffix(".pem")?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use quorate_config_backup::Entry;

    use super::*;

    #[test]
    fn only_scheduled_replication_jobs_are_exported() {
        let scheduled = "local: 101-0\n\ttarget hp2\n";
        let node = Node::File(format!("{scheduled}\nlocal: 100-0\n\ttarget hp2\n\tmode sync\n").into());
        let mut tree =
            Snapshot::from([(REPLICATION_CFG.to_owned(), Entry { node, version: 1, modified: 0 })]);
        assert!(omit_synchronous_jobs(&mut tree).is_some());
        assert_eq!(tree[REPLICATION_CFG].node, Node::File(scheduled.into()));
        assert_eq!(omit_synchronous_jobs(&mut tree), None);
    }
}
