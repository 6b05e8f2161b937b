//! `pvenode startall` and `stopall`.

use quorate_proto::guest::v1::{StartAllRequest, StopAllRequest};
use serde_json::json;
use tonic::{Response, Status, Streaming};

use crate::{
    client::Client,
    error::Error,
    output::{Output, printable},
};

/// Start the node's guests that have onboot, in startup order. HA guests are skipped.
#[derive(Debug, clap::Args)]
pub(super) struct Start {
    /// Consider only these guests, separated by commas
    #[arg(long, value_name = "VMIDS", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(100..))]
    vms: Vec<u32>,
    /// Also start guests without onboot
    #[arg(long)]
    force: bool,
    /// How many guests of one order start at once [default: max_workers of datacenter.cfg, or 16]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    max_workers: Option<u32>,
}

/// Shut the node's guests down, in reverse startup order. HA guests are skipped.
///
/// Each guest gets the 'down' time of its startup option, or else --timeout (default 3m).
#[derive(Debug, clap::Args)]
pub(super) struct Stop {
    /// Consider only these guests, separated by commas
    #[arg(long, value_name = "VMIDS", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(100..))]
    vms: Vec<u32>,
    /// Stop a guest forcibly when its timeout expires
    #[arg(long, value_name = "BOOLEAN", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "1", default_missing_value = "1", value_parser = clap::builder::BoolishValueParser::new())]
    force_stop: bool,
}

impl Start {
    pub(super) async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let max_workers = self.max_workers.unwrap_or(0);
        let request = StartAllRequest { vmids: self.vms, force: self.force, max_workers };
        print(client.guests().start_all(request).await, |line| line.message, out).await
    }
}

impl Stop {
    pub(super) async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        // 0 selects the default.
        let timeout_ms = client.timeout().map_or(0, crate::time::millis);
        let request = StopAllRequest { vmids: self.vms, timeout_ms, force_stop: self.force_stop };
        print(client.guests().stop_all(request).await, |line| line.message, out).await
    }
}

async fn print<T>(
    response: Result<Response<Streaming<T>>, Status>,
    text: fn(T) -> String,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let mut lines = response?.into_inner();
    while let Some(message) = lines.message().await?.map(text) {
        out.line(&json!({ "message": message }), || printable(&message).into_owned())?;
    }
    Ok(())
}
