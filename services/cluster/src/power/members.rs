//! The calls of a cluster shutdown to each node, this one included.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_proto::{
    cluster::v1::{PowerAction, SetNodePowerRequest, power_service_client::PowerServiceClient},
    guest::v1::{self as guest, hold_service_client::HoldServiceClient},
    quorum::v1::{QuorumStatus, quorum_node::State},
};
use tonic::Code;

use super::Power;
use crate::error::{Error, Result};

/// Deadline of a call, and the margin on top of a guest's shutdown timeout.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a call is retried while a daemon restarts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

async fn retry<T, F: Future<Output = Result<T>>>(node: &str, call: impl Fn() -> F) -> Result<T> {
    let mut first_failure = None;
    loop {
        match call().await {
            Err(error)
                if matches!(error.code(), Code::Unavailable | Code::Unknown)
                    && first_failure.get_or_insert_with(Instant::now).elapsed() < RETRY_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result.map_err(|error| error.context(format!("node '{node}'"))),
        }
    }
}

impl Power {
    /// The online nodes, this one last.
    pub(super) fn online(&self, votes: &QuorumStatus) -> Vec<String> {
        let own = self.node.name.to_string();
        let members =
            votes.nodes.iter().filter(|node| node.state() == State::Member).map(|node| node.name.clone());
        members.filter(|name| !name.is_empty() && *name != own).chain([own.clone()]).collect()
    }

    async fn guestd(&self, node: &str) -> Result<HoldServiceClient<DaemonChannel>> {
        Ok(HoldServiceClient::new(self.node.channel_to(node, "guestd").await?))
    }

    pub(super) async fn hold(
        &self,
        node: &str,
        request: guest::HoldGuestsRequest,
    ) -> Result<guest::HoldGuestsResponse> {
        retry(node, || async {
            Ok(self.guestd(node).await?.hold_guests(deadline(request, CALL_TIMEOUT)).await?.into_inner())
        })
        .await
    }

    /// Returns the node's warnings.
    pub(super) async fn shut_down(
        &self,
        node: &str,
        vmids: &[u32],
        timeout: Duration,
    ) -> Result<Vec<String>> {
        retry(node, || async {
            let request =
                deadline(guest::ShutDownHeldGuestsRequest { vmids: vmids.to_vec() }, timeout + CALL_TIMEOUT);
            Ok(self.guestd(node).await?.shut_down_held_guests(request).await?.into_inner().warnings)
        })
        .await
    }

    /// Releases every node that responds, and returns those that were held.
    pub(super) async fn release(&self, nodes: &[String]) -> Result<Vec<String>> {
        let calls = nodes.iter().map(|node| {
            retry(node, move || async move {
                let request = deadline(guest::ReleaseGuestsRequest {}, CALL_TIMEOUT);
                let response = self.guestd(node).await?.release_guests(request).await?;
                Ok(response.get_ref().was_held.then(|| node.clone()))
            })
        });
        join_all(calls).await.into_iter().filter_map(Result::transpose).collect()
    }

    /// Never retried: the node may be booting again.
    pub(super) async fn power_off(&self, node: &str, dry_run: bool, user: &str) -> Result<()> {
        let request = SetNodePowerRequest { action: PowerAction::Shutdown.into(), force: true, dry_run };
        if node == self.node.name.as_str() {
            return self.set_power(&request, user).await.map(drop);
        }
        let mut client = PowerServiceClient::new(self.node.peer(node).await?);
        let response = client.set_node_power(deadline(request, CALL_TIMEOUT)).await;
        response.map(drop).map_err(|status| match status.code() {
            Code::FailedPrecondition => status.into(),
            _ => Error::from(status).context(format!("node '{node}'")),
        })
    }
}
