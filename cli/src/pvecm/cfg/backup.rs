//! `pvecm cfg backup`: writes a snapshot of the config store to an archive.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_config_backup::{Snapshot, archive};
use quorate_daemon::clock;
use quorate_proto::config::v1::{BackupRequest, backup_response::Header};

use crate::{client::Client, error::Error, output::Output};

/// Default time limit for reading the whole config store.
pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

/// Write a consistent snapshot of the config store to a tar archive.
///
/// The cluster keeps running meanwhile. The archive contains the cluster's private keys, so it is created with mode 0600
/// and must be kept as safe as those. It starts with a MANIFEST.json that records the cluster, the version and the SHA-256
/// of every file. An existing file is not replaced. Works without quorum, from this node's replica.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg backup /root/config.tar
  pvecm cfg backup - | ssh backup 'cat > config.tar'
  tar -tf /root/config.tar")]
pub(crate) struct Args {
    /// Archive to create; - for standard output
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (header, snapshot) = snapshot(client).await?;
    if args.file.as_os_str() == "-" {
        let mut bytes = Vec::new();
        archive::write(&mut bytes, &header, &snapshot).map_err(failed(&args.file))?;
        return out.raw(&bytes);
    }
    let manifest = archive::create(&args.file, &header, &snapshot).map_err(failed(&args.file))?;
    let text = || {
        let (entries, bytes) = (header.entries, header.content_bytes);
        format!("{}: version {}, {entries} entries, {bytes} bytes\n", args.file.display(), header.version)
    };
    out.answer(&manifest, text)
}

/// The path of the automatic backup before a change, in the state directory, which only root can read.
pub(in crate::pvecm) fn before(client: &Client, change: &str) -> PathBuf {
    let seconds = clock::now();
    client.root().state_dir(&format!("before-{change}-{seconds}.tar"))
}

/// Writes a backup to a new file, without `priv` directories and keys, for a node that must not keep its cluster's secrets.
///
/// # Errors
/// [`Error::Archive`], and configd's errors.
pub(in crate::pvecm) async fn write_public(client: &Client, file: &Path) -> Result<(), Error> {
    let (header, mut snapshot) = snapshot(client).await?;
    snapshot.retain(|path, _| !path.split('/').any(|name| name == "priv" || name.contains(".key")));
    archive::create(file, &header, &snapshot).map(drop).map_err(failed(file))
}

/// Reads the whole config store at one version.
pub(super) async fn snapshot(client: &Client) -> Result<(Header, Snapshot), Error> {
    let request = client.slow_request(BackupRequest {}, SNAPSHOT_TIMEOUT);
    let parts = client.history().backup(request).await?.into_inner();
    let received = quorate_config_backup::receive(parts).await?;
    received.ok_or(Error::Incomplete("the snapshot of the config store"))
}

fn failed(file: &Path) -> impl Fn(archive::ArchiveError) -> Error {
    let path = file.to_owned();
    move |source| Error::Archive { path: path.clone(), source: source.into() }
}
