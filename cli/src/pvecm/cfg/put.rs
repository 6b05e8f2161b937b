//! `pvecm cfg put`: write a whole file.

use std::{io, path::PathBuf};

use quorate_formats::{datacenter, paths::DATACENTER_CFG};
use quorate_proto::config::v1::PutRequest;

use super::{
    conf_outcome::{self, Outcome},
    entry::Entry,
};
use crate::{
    client::Client,
    error::Error,
    input,
    output::{Output, warn},
};

/// The most that a call can carry: far more than a file may have, which the daemon decides.
const READ_MAX: u64 = 4 << 20;

/// Create or replace a file in the config store.
///
/// Returns once members with a majority of the votes have it on disk. For corosync.conf, it also waits until the nodes
/// have applied the file, and fails if they roll it back.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg put datacenter.cfg FILE
  echo 'keyboard: de' | pvecm cfg put datacenter.cfg
  pvecm cfg put new/path/file FILE -p
  pvecm cfg put datacenter.cfg FILE --expected-version 17   only if unchanged since version 17
  pvecm cfg put datacenter.cfg FILE --expected-version 0    only if it does not exist")]
pub(crate) struct Args {
    /// Path of the file in the config store
    #[arg(value_name = "PATH")]
    path: String,
    /// Local file with the new content; - for standard input
    #[arg(value_name = "FILE", default_value = "-")]
    file: PathBuf,
    /// Write only if the file has this version; 0 means that it must not exist
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = crate::number::version)]
    expected_version: Option<u64>,
    /// Create missing parent directories
    #[arg(long, short)]
    parents: bool,
    #[command(flatten)]
    conf: conf_outcome::WaitArgs,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let content = if args.file.as_os_str() == "-" {
        input::read(io::stdin(), &args.file, READ_MAX + 1)?
    } else {
        input::read_file(&args.file, READ_MAX + 1)?
    };
    if content.len() as u64 > READ_MAX {
        return Err(Error::InputTooLong { path: args.file, max: READ_MAX });
    }
    let may_lack_parents = !args.parents && args.path.contains('/');
    let is_datacenter = args.path.trim_start_matches('/') == DATACENTER_CFG;
    let mistakes = if is_datacenter { datacenter::mistakes(&content) } else { Vec::new() };
    let outcome = Outcome::expect(&args.conf, client, &args.path).await;
    let request = client.request(PutRequest {
        path: args.path,
        content: content.into(),
        expected_version: args.expected_version,
        request_id: Default::default(),
        make_parents: args.parents,
    });
    let answer = client.config().put(request).await.map_err(Error::from);
    let answer = answer.map_err(|error| error.hinting_at_parents(may_lack_parents))?.into_inner();
    let entry = Entry::of(answer.entry)?;
    Outcome::wait(outcome, client).await?;
    for mistake in mistakes {
        warn(&mistake);
    }
    out.answer(&entry, || format!("{}: {} bytes, version {}\n", entry.name(), entry.size, entry.version))
}
