//! The status of the floating address, and the findings of `pvecm doctor` about it.

use std::time::Duration;

use floating_core::{Fitness, Offer, RENEWAL, Readiness, WAIT};
use quorate_daemon::findings::{error, warning};
use quorate_formats::floating_address::{Fields, FloatingAddress, PATH};
use quorate_proto::{
    cluster::v1::{
        self as api, FloatingAddressNode, GetFloatingAddressResponse, floating_address_node::State,
    },
    gateway::v1::Finding,
    quorum::v1::{QuorumNode, QuorumStatus, quorum_node},
};
use quorate_types::Reason;

use super::{Floating, session};
use crate::{
    LocalNode,
    error::{Context as _, Result},
    read_cache,
};

const OFFLINE: &str = "it is offline";
const BLOCKED: &str =
    "with two_node, the absent node may still hold the address; if it is off, run 'pvecm expected 1'";
pub(super) const TWO_NODE: &str = "with two_node, the address moves after its holder's death only when you run \
     'pvecm expected 1' on the other node; for automatic failover, add a QDevice or a third node";

pub(super) fn message(setting: &FloatingAddress) -> api::FloatingAddress {
    let Fields { ipv4, ipv6, interface, dns_names } = setting.fields();
    api::FloatingAddress { ipv4, ipv6, interface, dns_names }
}

/// All votes, including those of absent nodes and of the QDevice, and regardless of an override.
pub(super) fn total_votes(status: &QuorumStatus) -> u32 {
    let votes =
        status.nodes.iter().map(|node| node.votes).chain(status.device.iter().map(|device| device.votes));
    votes.fold(0, u32::saturating_add).max(status.expected_votes)
}

pub(super) async fn status(floating: &Floating) -> Result<GetFloatingAddressResponse> {
    let (node, what) = (&floating.node, "cannot show the floating address");
    let mut response = GetFloatingAddressResponse::default();
    let Some(file) = node.store.get(PATH).await.context(what)? else { return Ok(response) };
    match FloatingAddress::parse(&file.content) {
        Ok(setting) => response.address = Some(message(&setting)),
        Err(error) => response.problem = error.to_string(),
    }
    let votes = node.daemons.quorum_status().await.context(what)?;
    let offers = floating.offers.borrow().clone();
    for member in votes.nodes.iter().filter(|member| !member.name.is_empty()) {
        let offer = offers.get(&member.node_id);
        let described = describe(member, offer, votes.quorate);
        if described.state() == State::Holder {
            response.holder.clone_from(&member.name);
            let seconds = offer.and_then(|(offer, _)| offer.held_since?.try_into().ok());
            response.held_since = seconds.map(|seconds| prost_types::Timestamp { seconds, nanos: 0 });
        }
        response.nodes.push(described);
    }
    response.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    if response.holder.is_empty() && response.problem.is_empty() {
        let problem = if !votes.quorate {
            "this node has no quorum; a quorate partition may hold the address"
        } else if response.nodes.iter().any(|node| node.reason == BLOCKED) {
            BLOCKED
        } else if session::awaits_store(node, &votes).await {
            "the config store is read-only, and the QDevice may also vote for another partition; see 'pvecm doctor'"
        } else if response.nodes.iter().all(|node| node.state() == State::Ineligible) {
            "no node can take the address"
        } else {
            "the nodes are waiting until any earlier lease has expired"
        };
        problem.clone_into(&mut response.problem);
    }
    response.failover_time = failover_time(node, &votes).await.and_then(|time| time.try_into().ok());
    Ok(response)
}

fn describe(member: &QuorumNode, offer: Option<&(Offer, Readiness)>, quorate: bool) -> FloatingAddressNode {
    let (state, reason) = match offer {
        _ if member.state() != quorum_node::State::Member => (State::Ineligible, OFFLINE),
        None => (State::Ineligible, "its clusterd does not respond"),
        Some((offer, _)) if offer.held_since.is_some() => (State::Holder, &*offer.reason),
        Some(_) if !quorate => (State::Ineligible, "it has no quorum"),
        Some((offer, Readiness::Blocked)) if offer.fitness != Fitness::Unfit => (State::Ineligible, BLOCKED),
        Some((offer, readiness)) => match offer.fitness {
            Fitness::Fit if *readiness == Readiness::Waiting => {
                (State::Candidate, "it is waiting until any earlier lease has expired")
            }
            Fitness::Fit => (State::Candidate, "it is quorate and healthy"),
            Fitness::LastResort => (State::LastResort, &*offer.reason),
            Fitness::Unfit => (State::Ineligible, &*offer.reason),
        },
    };
    let interfaces = offer.map(|(offer, _)| offer.interfaces.clone()).unwrap_or_default();
    FloatingAddressNode {
        name: member.name.clone(),
        state: state.into(),
        reason: reason.to_owned(),
        interfaces,
    }
}

/// `None` if the others cannot take over from the node with the most votes.
async fn failover_time(node: &LocalNode, votes: &QuorumStatus) -> Option<Duration> {
    if quorate_client::quorum::is_two_node(votes) {
        return None;
    }
    let detection: Duration = node.daemons.ring_status().await.ok()?.detection_worst_case?.try_into().ok()?;
    let present = votes
        .nodes
        .iter()
        .filter(|it| it.state() == quorum_node::State::Member)
        .map(|it| u64::from(it.votes));
    let left = present.clone().sum::<u64>() - present.max()?;
    let arbiter = u64::from(votes.device.as_ref().map_or(0, |device| device.votes));
    let wait = if left * 2 > total_votes(votes).into() {
        WAIT.max(detection)
    } else if left >= votes.quorum.into() {
        detection + WAIT
    } else if left + arbiter >= votes.quorum.into() {
        // The QNetd server drops a silent node after 1.2 times the timeout.
        let timeout = Duration::from_millis(node.cluster_conf().await?.quorum.device?.timeout.into());
        // The store confirms the vote of `lms` for a quarter heartbeat, or for two if a node was absent already.
        let is_whole = votes.nodes.iter().all(|it| it.state() == quorum_node::State::Member);
        let confirmation = timeout * if is_whole { 1 } else { 8 } / 5 + RENEWAL;
        let wait = if session::can_vote_twice(votes) { WAIT.max(confirmation) } else { WAIT };
        detection + timeout * 6 / 5 + wait
    } else {
        return None;
    };
    Some(wait + RENEWAL)
}

/// The findings and the warnings. A missing quorum and an offline node have findings of their own.
pub(crate) async fn examine(node: &LocalNode) -> Result<Vec<Finding>> {
    if matches!(read_cache::get(&node.store, PATH).await, Ok(None)) {
        return Ok(Vec::new());
    }
    let mut client = api::floating_address_service_client::FloatingAddressServiceClient::new(
        node.daemons.channel(crate::NAME),
    );
    let request = quorate_daemon::client::deadline(api::GetFloatingAddressRequest {}, crate::daemons::READ);
    let status = client.get_floating_address(request).await?.into_inner();
    let problem = Some(&status.problem).filter(|problem| !problem.is_empty()).map(|problem| {
        if status.address.is_none() {
            let remedy =
                "restore the file with 'pvecm cfg rollback', or replace it with 'pvecm floating-address set'";
            return error(Reason::FloatingAddressInvalid, "", "", problem.clone(), remedy);
        }
        let reason = format!("no node holds the floating address: {problem}");
        error(
            Reason::FloatingAddressUnheld,
            "",
            "",
            reason,
            "'pvecm floating-address show' has the cause for each node",
        )
    });
    let ineligible = status
        .nodes
        .iter()
        .filter(|it| it.state() == State::Ineligible && ![OFFLINE, BLOCKED].contains(&&*it.reason));
    let warnings = ineligible.filter(|_| status.address.is_some()).map(|it| {
        let reason = format!("{} cannot take the floating address: {}", it.name, it.reason);
        warning(
            Reason::FloatingAddressNoStandby,
            &it.name,
            "",
            reason,
            "correct that; see docs/guide/floating-address.md",
        )
    });
    Ok(problem.into_iter().chain(warnings).collect())
}
