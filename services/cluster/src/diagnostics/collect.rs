//! Queries every node of the cluster for its facts.

use std::time::{Duration, SystemTime};

use corosync_conf::Node;
use futures_util::future::join_all;
use quorate_daemon::client::deadline;
use quorate_pki::validity;
use quorate_proto::gateway::v1::{
    ExamineNodeRequest, NodeFacts, diagnostics_service_client::DiagnosticsServiceClient,
};

use super::{
    evaluate::{Clock, NodeFailure, NodeReport, NodeResponse},
    facts,
    policies::firewall_status,
};
use crate::{LocalNode, error::Error};

/// Timeout for one node.
const LIMIT: Duration = Duration::from_secs(10);

/// The reports of all configured nodes; only this node's if it is standalone.
pub(super) async fn all(node: &LocalNode, proposed: &str) -> Vec<NodeReport> {
    let members = node.cluster_conf().await.map(|conf| conf.nodes).unwrap_or_default();
    let addresses = |member: &Node| member.addresses.values().cloned().collect();
    let local = async {
        let (facts, firewall) =
            tokio::join!(facts::collect(node, proposed), firewall_status(node.daemons.channel("filterd")));
        let own = members.iter().find(|member| member.name == node.name);
        NodeReport {
            name: node.name.to_string(),
            id: own.map(|member| member.id.get()),
            addresses: own.map(addresses).unwrap_or_default(),
            answer: Ok(NodeResponse { facts, clock: None, firewall }),
        }
    };
    let remote = members.iter().filter(|member| member.name != node.name).map(|member| async move {
        let answer = match query(node, member, proposed).await {
            Err(failure @ NodeFailure::Unreachable(_)) => {
                Err(diagnose(node, member).await.unwrap_or(failure))
            }
            answer => answer,
        };
        NodeReport {
            name: member.name.to_string(),
            id: Some(member.id.get()),
            addresses: addresses(member),
            answer,
        }
    });
    let (local, mut reports) = tokio::join!(local, join_all(remote));
    reports.push(local);
    reports
}

/// A wrong clock, if that is why a member cannot be reached.
async fn diagnose(node: &LocalNode, member: &Node) -> Option<NodeFailure> {
    let address = node.gateway_of(member.name.as_str()).await?;
    validity::diagnose_member(&node.identity.current(), &address).await.map(NodeFailure::Validity)
}

async fn query(node: &LocalNode, member: &Node, proposed: &str) -> Result<NodeResponse, NodeFailure> {
    let channel = node.connect(member).await.map_err(NodeFailure::Unreachable)?;
    let request = ExamineNodeRequest { corosync_conf: proposed.to_owned() };
    let mut client = DiagnosticsServiceClient::new(channel.clone());
    let timed =
        async { (SystemTime::now(), client.examine_node(deadline(request, LIMIT)).await, SystemTime::now()) };
    let ((sent, response, arrived), firewall) = tokio::join!(timed, firewall_status(channel));
    let response =
        response.map_err(Error::from).map_err(|error| match error.metadata("daemon").as_deref() {
            Some(crate::NAME) => NodeFailure::ClusterdDown(error.to_string()),
            _ => NodeFailure::Unreachable(error.to_string()),
        })?;
    let facts = response.into_inner().facts.unwrap_or_default();
    let clock = clock(&facts, sent, arrived);
    Ok(NodeResponse { facts, clock, firewall })
}

/// The remote clock's offset, computed as in NTP; `None` if the response has no timestamps.
fn clock(facts: &NodeFacts, sent: SystemTime, arrived: SystemTime) -> Option<Clock> {
    let received = SystemTime::try_from(facts.received?).ok()?;
    let answered = SystemTime::try_from(facts.answered?).ok()?;
    let ahead = f64::midpoint(seconds(received, sent), seconds(answered, arrived));
    let error = (seconds(arrived, sent) - seconds(answered, received)).max(0.0) / 2.0;
    Some(Clock { ahead, error })
}

/// Signed seconds from `from` to `to`.
fn seconds(to: SystemTime, from: SystemTime) -> f64 {
    match to.duration_since(from) {
        Ok(after) => after.as_secs_f64(),
        Err(before) => -before.duration().as_secs_f64(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_compared_without_the_time_that_the_node_took() {
        let at = |milliseconds: u64| SystemTime::UNIX_EPOCH + Duration::from_millis(milliseconds);
        // Ten ms there, 500 ms of work, ten ms back; its clock is three seconds ahead.
        let facts = NodeFacts {
            received: Some(at(13_010).into()),
            answered: Some(at(13_510).into()),
            ..NodeFacts::default()
        };
        let clock = clock(&facts, at(10_000), at(10_520)).unwrap();
        assert!((clock.ahead - 3.0).abs() < 1e-6 && (clock.error - 0.01).abs() < 1e-6, "{clock:?}");
    }
}
