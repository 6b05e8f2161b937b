//! `pvereport`: the support report of a node.

use std::time::Duration;

use clap::Parser;
use quorate_proto::system::v1::{GetReportRequest, system_service_client::SystemServiceClient};

use crate::{client::Client, error::Error, global::Global, output::Output, program::Program};

/// The deadline for another node's report, whose sources have 25 s.
const TIMEOUT: Duration = Duration::from_secs(40);
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Print a support report of this node: versions, hardware, services, findings, configuration and logs.
///
/// It omits keys, passwords, tokens, commands and notes, but has host names, addresses and user names. It changes nothing and
/// needs no daemon, except with --at. A section that cannot be read states the cause.
#[derive(Debug, Parser)]
#[command(
    name = "pvereport",
    version,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pvereport > report.txt
  pvereport --at hp2 > hp2.txt

Exit status: 0 success, 255 any failure."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
}

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        false
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let text = if self.global.at.is_some() {
            let mut system =
                SystemServiceClient::new(client.channel()).max_decoding_message_size(RESPONSE_BYTES_MAX);
            system.get_report(client.slow_request(GetReportRequest {}, TIMEOUT)).await?.into_inner().text
        } else {
            let path = self.global.root;
            std::fs::read_dir(&path).map_err(Error::unreadable(path))?;
            quorate_system::report::text(&client.root()).await
        };
        out.answer(&serde_json::json!({ "report": text }), || text.clone())
    }
}
