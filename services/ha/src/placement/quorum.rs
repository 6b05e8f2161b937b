//! The quorum's part in the failover capacity, and the warnings about maintenance and recovery.

use std::time::Duration;

use quorate_client::quorum::{is_two_node, loss_without};
use quorate_daemon::client::{DEADLINE, deadline};
use quorate_formats::ha::resources::RequestedState;
use quorate_proto::{
    ha::v1::{self as api, explain_guest_request::Scenario},
    quorum::v1::{
        GetStatusRequest, QuorumStatus, quorum_node::State, quorum_service_client::QuorumServiceClient,
    },
};

use super::{Service, answers};
use crate::cluster::TWO_NODE;

/// The check of a new resource must not make the call that added it time out.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const NO_RESPONSE: &str = "quorumd does not respond, so the quorum was not considered";

impl Service {
    async fn quorum(&self) -> Option<QuorumStatus> {
        let request = deadline(GetStatusRequest {}, DEADLINE);
        QuorumServiceClient::new(self.quorumd.clone()).get_status(request).await.ok()?.into_inner().status
    }

    /// Corrects the answer for each node whose failure would cost the quorum, which the HA guests of all nodes need.
    pub(super) async fn count_quorum(&self, response: &mut api::GetCapacityResponse) {
        // The response may cover only one node.
        let snapshot = self.models.view().snapshot;
        let is_wanted = snapshot.files.resources().values().any(|it| it.wanted == RequestedState::Started);
        if !is_wanted && response.nodes.iter().all(|node| node.ha_guests == 0) {
            return;
        }
        let Some(status) = self.quorum().await else { return response.warnings.push(NO_RESPONSE.to_owned()) };
        if is_two_node(&status) {
            response.warnings.push(TWO_NODE.to_owned());
        }
        let current = (!status.quorate).then(|| "the cluster has no quorum".to_owned());
        for member in status.nodes.iter().filter(|node| node.state() == State::Member) {
            if let Some(loss) = loss_without(&status, &[&member.name]).or_else(|| current.clone()) {
                answers::lose_quorum(response, &member.name, loss);
            }
        }
    }

    /// Why a node should not be powered off, alone or together with the nodes that are `in_maintenance`.
    pub(crate) async fn maintenance_warning(&self, node: &str, in_maintenance: &[&str]) -> Option<String> {
        let Some(status) = self.quorum().await else { return Some(NO_RESPONSE.to_owned()) };
        let (loss, advice) = match loss_without(&status, &[node]) {
            Some(loss) => (loss, "do not reboot it or power it off until another node or a QDevice votes"),
            None => (
                loss_without(&status, &[in_maintenance, &[node]].concat())?,
                "do not take them down at the same time",
            ),
        };
        Some(format!("{loss}, which stops HA guests and all changes; {advice}"))
    }

    /// Why the quorum would keep HA from recovering a guest.
    pub(super) async fn recovery_warning(&self, guest: &api::PlacementGuest) -> Option<String> {
        let Some(status) = self.quorum().await else { return Some(NO_RESPONSE.to_owned()) };
        if is_two_node(&status) {
            return Some(TWO_NODE.to_owned());
        }
        let loss = loss_without(&status, &[&guest.node])?;
        Some(format!(
            "HA could not recover guest {}: {loss}; it needs another online node or a QDevice",
            guest.vmid
        ))
    }

    /// Why HA could not recover a guest if its node failed now.
    pub(crate) async fn recovery_warnings(&self, vmid: u32) -> Vec<String> {
        let request = api::ExplainGuestRequest { vmid, scenario: Scenario::Failure.into(), as_it_is: false };
        let cause = match tokio::time::timeout(CHECK_TIMEOUT, self.explain(request)).await {
            Ok(Ok(response)) => return response.warnings,
            Ok(Err(error)) => tonic::Status::from(error).message().to_owned(),
            Err(_) => "the check timed out".to_owned(),
        };
        vec![format!("cannot check whether HA could recover guest {vmid}: {cause}; see 'pvecm capacity'")]
    }
}
