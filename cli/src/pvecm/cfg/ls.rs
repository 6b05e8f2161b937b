//! `pvecm cfg ls`: list a directory.

use quorate_proto::config::v1::ListRequest;

use super::entry::Entry;
use crate::{client::Client, error::Error, output::Output};

/// List a directory of the config store. Works without quorum.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg ls
  pvecm cfg ls nodes -r -l")]
pub(crate) struct Args {
    /// Path of the directory [default: the root directory]
    #[arg(value_name = "PATH", default_value = "", hide_default_value = true)]
    path: String,
    /// Show version, writer, size and modification time
    #[arg(long, short)]
    long: bool,
    /// List subdirectories recursively
    #[arg(long, short)]
    recursive: bool,
    /// Read the cluster's latest state instead of the local replica; requires quorum
    #[arg(long)]
    linearizable: bool,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let entries = entries(&args, client).await?;
    out.answer(&entries, || if args.long { Entry::table(&entries) } else { short(&entries) })
}

/// All pages of the list.
async fn entries(args: &Args, client: &Client) -> Result<Vec<Entry>, Error> {
    let request = ListRequest {
        path: args.path.clone(),
        recursive: args.recursive,
        linearizable: args.linearizable,
        ..ListRequest::default()
    };
    let entries = client.store().list_with(request, |page| client.request(page)).await?;
    Ok(entries.into_iter().map(Entry::from).collect())
}

fn short(entries: &[Entry]) -> String {
    entries.iter().map(|entry| entry.name() + "\n").collect()
}
