//! `ha-manager crm-command disarm-ha` and `arm-ha`.

use std::time::{Duration, Instant};

use quorate_proto::ha::v1::{ArmRequest, DisarmRequest, GetStatusRequest};
use tonic::Status;

use crate::{client::Client, error::Error};

/// How long the nodes may take to confirm that they are disarmed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Stop fencing and recovery in the whole cluster, as before work on the network. Returns when all members have confirmed it.
#[derive(Debug, clap::Args)]
pub(crate) struct DisarmArgs {
    /// freeze: guests keep their state, and changes wait; ignore: guests are operated as without HA
    #[arg(value_parser = ["freeze", "ignore"])]
    resource_mode: String,
}

pub(super) async fn disarm(args: DisarmArgs, client: &Client) -> Result<(), Error> {
    let request = client.request(DisarmRequest { resource_mode: args.resource_mode.clone() });
    client.ha().disarm(request).await?;
    let began = Instant::now();
    loop {
        let request = client.with_new_deadline().request(GetStatusRequest {});
        let status = client.ha().get_status(request).await?.into_inner();
        if status.quorate && status.armed_state == "disarmed" && status.resource_mode == args.resource_mode {
            return Ok(());
        }
        if began.elapsed() >= client.timeout_or(CONFIRM_TIMEOUT) {
            let cause = match &status.armed_nodes[..] {
                [] => "quorum was lost, or the request was replaced; see 'ha-manager status'".to_owned(),
                nodes => format!(
                    "{} did not confirm it; start had or upgrade there, or undo the request with 'ha-manager crm-command arm-ha'",
                    nodes.join(", ")
                ),
            };
            return Err(Error::from(Status::failed_precondition(format!(
                "HA is not fully disarmed: {cause}"
            ))));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn arm(client: &Client) -> Result<(), Error> {
    client.ha().arm(client.request(ArmRequest {})).await?;
    Ok(())
}
