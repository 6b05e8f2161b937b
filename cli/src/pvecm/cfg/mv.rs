//! `pvecm cfg mv`: rename.

use quorate_proto::config::v1::RenameRequest;

use super::{
    conf_outcome::{self, Outcome},
    entry::Entry,
};
use crate::{client::Client, error::Error, output::Output};

/// Rename a file or an empty directory in the config store; an existing file is replaced atomically. Requires quorum.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg mv corosync.conf.new corosync.conf")]
pub(crate) struct Args {
    /// Source path
    #[arg(value_name = "FROM")]
    from: String,
    /// Destination path
    #[arg(value_name = "TO")]
    to: String,
    #[command(flatten)]
    conf: conf_outcome::WaitArgs,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let outcome = Outcome::expect(&args.conf, client, &args.to).await;
    let request =
        client.request(RenameRequest { from: args.from, to: args.to, request_id: Default::default() });
    let answer = client.config().rename(request).await?.into_inner();
    Outcome::wait(outcome, client).await?;
    out.answer(&Entry::of(answer.entry)?, String::new)
}
