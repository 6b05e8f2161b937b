//! `pvecm cfg import`: imports the database of a Proxmox VE node.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use quorate_proto::cluster::v1::BackupFormat;

use super::{
    restore::Options,
    upload::{Upload, unusable},
};
use crate::{client::Client, error::Error, output::Output};

const FORMAT: BackupFormat = BackupFormat::PmxcfsDatabase;

/// Import the files of a Proxmox VE node's database into the config store.
///
/// The database is /var/lib/pve-cluster/config.db on that node. Stop pve-cluster there before you copy it, and copy
/// config.db-wal with it if that exists. The database is only read. Nothing is changed if one of its VMIDs is in use or appears
/// twice, or if a path is a file on one side and a directory on the other. corosync.conf is imported only on request, and
/// locks never are. Files that are not in the database are kept. Requires quorum.
///
/// HA resources, onboot flags and jobs stay inactive until `pvecm cfg activate`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg import /root/config.db --dry-run
  pvecm cfg import /root/config.db --prefix nodes/pve1
  pvecm cfg import /root/config.db --force")]
pub(crate) struct Args {
    /// Database to import
    #[arg(value_name = "CONFIG.DB")]
    file: PathBuf,
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let upload = open(&args.file).map_err(|error| unusable(FORMAT, &args.file, error.into()))?;
    args.options.restore(upload, client, out).await
}

/// Opens a database and its write-ahead log.
fn open(path: &Path) -> io::Result<Upload> {
    // SQLite keeps its auxiliary files next to the target of a symbolic link.
    let database = path.canonicalize()?;
    let auxiliary = |suffix: &str| {
        let mut name = database.clone().into_os_string();
        name.push(suffix);
        match File::open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    };
    // A rollback journal with a header belongs to an interrupted transaction (https://sqlite.org/lockingv3.html, 4.0).
    let mut first_byte = [0];
    if let Some(mut journal) = auxiliary("-journal")?
        && journal.read(&mut first_byte)? == 1
        && first_byte != [0]
    {
        return Err(io::Error::other(
            "its rollback journal shows an unfinished transaction; open the database with sqlite3 to recover it",
        ));
    }
    let wal = auxiliary("-wal")?.map(|file| Box::new(file) as Box<dyn Read + Send>);
    Ok(Upload { path: path.to_owned(), format: FORMAT, data: Box::new(File::open(&database)?), wal })
}
