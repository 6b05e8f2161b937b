//! `pvecm cfg rollback`: write an old version of a file again.

use quorate_formats::replication;
use quorate_proto::config::v1::PutRequest;

use super::{entry::Entry, version};
use crate::{client::Client, error::Error, output::Output};

/// Restore an earlier version of a file by writing it as a new version; the history is kept.
///
/// Also works for deleted files, and creates missing directories. If the file is written concurrently, nothing is changed.
/// Preview the change with `pvecm cfg diff PATH VERSION`. Requires quorum.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg history storage.cfg
  pvecm cfg diff storage.cfg 1180
  pvecm cfg rollback storage.cfg 1180")]
pub(crate) struct Args {
    /// Path of the file
    #[arg(value_name = "PATH")]
    path: String,
    /// Store version, from `pvecm cfg history`
    #[arg(value_name = "VERSION", value_parser = crate::number::version)]
    version: u64,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    if replication::parse_path(args.path.trim_start_matches("/etc/pve").trim_start_matches('/')).is_some() {
        return Err(Error::invalid(
            "path: an old replication record would let HA start the guest on an outdated replica; to replace a damaged \
             one, run 'pvesr delete --force' and create the job again",
        ));
    }
    let old = version::get(client, &args.path, args.version).await?;
    let present = version::present(client, &args.path).await?;
    let expected_version = Some(present.map_or(0, |(version, _)| version));
    let request = client.request(PutRequest {
        path: args.path,
        content: old.content,
        expected_version,
        request_id: Default::default(),
        make_parents: true,
    });
    let answer = client.config().put(request).await?.into_inner();
    let entry = Entry::of(answer.entry)?;
    let from = old.version.map_or(args.version, |old| old.version);
    out.answer(&entry, || format!("{}: restored version {from} as version {}\n", entry.name(), entry.version))
}
