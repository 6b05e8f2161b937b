//! `pvecm cfg activate`: enables the settings that an import has held.

use quorate_proto::cluster::v1::{ActivateImportRequest, restore_service_client::RestoreServiceClient};

use super::backup::SNAPSHOT_TIMEOUT;
use crate::{
    client::Client,
    error::Error,
    output::{Output, printable},
};

/// Enable the HA resources, onboot flags and jobs that were imported from another cluster.
///
/// First make sure that the guests are off in that cluster: HA starts its guests at once, and two copies of a guest destroy
/// its disks. Guests with onboot start at the next boot. Settings that you have changed since the import are kept. An imported
/// floating address takes effect too. Requires quorum.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg activate --dry-run
  pvecm cfg activate")]
pub(crate) struct Args {
    /// List the held settings without enabling them
    #[arg(long)]
    pub(super) dry_run: bool,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.slow_request(ActivateImportRequest { dry_run: args.dry_run }, SNAPSHOT_TIMEOUT);
    let response = RestoreServiceClient::new(client.channel()).activate_import(request).await;
    let settings = response?.into_inner().settings;
    let state = if args.dry_run { "held" } else { "activated" };
    let line = |setting: &String| format!("{state:<11}{}\n", printable(setting));
    let text = || {
        if settings.is_empty() {
            "no settings are held\n".to_owned()
        } else {
            settings.iter().map(line).collect()
        }
    };
    out.answer(&serde_json::json!({ "settings": settings }), text)
}
