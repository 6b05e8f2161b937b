//! The procedure that changes several nodes, one trial at a time.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
    procedure::{Context, Procedure, pack},
};
use futures_util::future::join_all;
use prost::Message as _;
use prost_types::Any;
use quorate_daemon::client::deadline;
use quorate_proto::cluster::v1::{
    self as api, network_edit::Action, network_service_client::NetworkServiceClient,
    procedure_service_client::ProcedureServiceClient, watch_procedure_response::Update,
};
use quorate_task::Origin;
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::{
    Network, needs, not_ready,
    risks::{self, Acceptance},
};

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A trial can break a connection silently, so each watch is replaced after this time.
const WATCH_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The limit for one node. It exceeds a trial with the slowest rollback.
const NODE_TIMEOUT: Duration = Duration::from_secs(210);

/// The procedure's input is the encoded request, with the guests that its acceptance covers in `accepted_guests`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Rollout {
    remaining: Vec<String>,
    changed: Vec<String>,
    /// The procedure on the first remaining node.
    trial: Option<String>,
}

/// Has all nodes check their edits, and starts the procedure.
pub(super) async fn start(
    network: &Network,
    request: &api::ApplyClusterNetworkRequest,
    user: &str,
) -> Result<api::ApplyClusterNetworkResponse> {
    let node = &*network.node;
    let check = |name: String| async move {
        let response = apply(node, &name, request, true, user).await?;
        Ok(api::NodeNetworkPlan { node: name, diff: response.diff, warnings: response.warnings })
    };
    let plans = join_all(select(node, request).await?.into_iter().map(check))
        .await
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    let accepted_guests = accepted(request, &plans)?;
    let remaining: Vec<String> =
        plans.iter().filter(|plan| !plan.diff.is_empty()).map(|plan| plan.node.clone()).collect();
    let mut procedure_id = String::new();
    if !request.dry_run && !remaining.is_empty() {
        let request = api::ApplyClusterNetworkRequest {
            accept_interruption: false,
            accepted_guests,
            ..request.clone()
        };
        let (procedure, input) =
            (Rollout { remaining, changed: Vec::new(), trial: None }, request.encode_to_vec().into());
        procedure_id =
            network.runner.start_with_input(procedure, network.clone(), user.to_owned(), input).await?;
    }
    Ok(api::ApplyClusterNetworkResponse { procedure_id, plans })
}

/// The guests that the request's acceptance covers. Fails with those of all nodes that it does not cover.
fn accepted(request: &api::ApplyClusterNetworkRequest, plans: &[api::NodeNetworkPlan]) -> Result<Vec<u32>> {
    let acceptance = Acceptance::new(request.accept_interruption, &request.accepted_guests);
    let (mut covered, mut lacking) =
        (BTreeSet::from_iter(request.accepted_guests.iter().copied()), Vec::new());
    for plan in plans {
        let guests: BTreeSet<u32> =
            plan.warnings.iter().flat_map(|problem| &problem.interrupted_guests).copied().collect();
        let uncovered = acceptance.uncovered(&guests);
        if !uncovered.is_empty() {
            lacking.push(format!("node '{}': {}", plan.node, risks::list(&uncovered)));
        }
        covered.extend(guests);
    }
    if lacking.is_empty() {
        return Ok(covered.into_iter().collect());
    }
    let message = format!(
        "the change can interrupt the network or storage of running guests ({}), which can lose writes in an outage; {} {}; {}",
        lacking.join("; "),
        risks::remedy(&acceptance.uncovered(&covered)),
        risks::HOW_TO_ACCEPT,
        clusterd_base::checks::NOTHING_CHANGED
    );
    Err(Error::precondition(Reason::NetworkInterruptsGuests, message))
}

/// The nodes to change. This one is last, so that a mistake does not cut the caller off.
async fn select(node: &NodeAccess, request: &api::ApplyClusterNetworkRequest) -> Result<Vec<String>> {
    let own = node.name.to_string();
    let mut names: Vec<String> = match node.cluster_conf().await {
        Some(conf) => conf.nodes.iter().map(|member| member.name.to_string()).collect(),
        None if needs::is_clustered(node)? => return Err(not_ready("corosync.conf is invalid")),
        None => vec![own.clone()],
    };
    if let Some(name) = request.nodes.iter().find(|name| !names.contains(name)) {
        let message = format!("the cluster has no node '{name:.64}'; 'pvecm nodes' lists its nodes");
        return Err(Error::new(Code::NotFound, Reason::NodeUnknown, message));
    }
    names.retain(|name| request.nodes.is_empty() || request.nodes.contains(name));
    if let Some(edits) = request.node_edits.iter().find(|edits| !names.contains(&edits.node)) {
        return Err(Error::invalid_field(
            "node_edits",
            format!("'{:.64}' is not one of the nodes to change", edits.node),
        ));
    }
    // Without edits, a node would apply its pending changes.
    if let Some(name) = names.iter().find(|name| edits(request, name).is_empty()) {
        return Err(Error::invalid_field(
            "edits",
            format!("none for node '{name}'; give it a value, or leave it out"),
        ));
    }
    check_addresses(request, &names)?;
    names.sort_by_key(|name| (*name == own, name.clone()));
    Ok(names)
}

/// Rejects one address for two nodes, which neither sees in its own checks. A new bridge without ports is private to its node.
fn check_addresses(request: &api::ApplyClusterNetworkRequest, names: &[String]) -> Result<()> {
    let mut owners = BTreeMap::new();
    for name in names {
        for edit in edits(request, name) {
            let setting = |key: &str| edit.settings.get(key).map_or("", |value| value.trim());
            if edit.action() == Action::Ensure
                && edit.r#type == "bridge"
                && matches!(setting("bridge_ports"), "" | "none")
            {
                continue;
            }
            for ip in ["cidr", "cidr6"]
                .into_iter()
                .filter_map(|key| setting(key).split('/').next()?.parse::<IpAddr>().ok())
            {
                if let Some(other) = owners.insert(ip, name).filter(|other| *other != name) {
                    let cause = format!(
                        "nodes '{other}' and '{name}' would both get {ip}; give each its own address"
                    );
                    return Err(Error::invalid_field("edits", cause));
                }
            }
        }
    }
    Ok(())
}

fn edits(request: &api::ApplyClusterNetworkRequest, name: &str) -> Vec<api::NetworkEdit> {
    let own = request.node_edits.iter().filter(|edits| edits.node == name).flat_map(|edits| &edits.edits);
    let mut edits: Vec<_> = request.edits.iter().chain(own).cloned().collect();
    edits
        .iter_mut()
        .filter(|edit| edit.action() == Action::Create)
        .for_each(|edit| edit.set_action(Action::Ensure));
    edits
}

async fn apply(
    node: &NodeAccess,
    name: &str,
    request: &api::ApplyClusterNetworkRequest,
    dry_run: bool,
    user: &str,
) -> Result<api::ApplyNetworkResponse> {
    let request = api::ApplyNetworkRequest {
        require_confirmation: request.require_confirmation,
        digest: String::new(),
        dry_run,
        edits: edits(request, name),
        // A dry run only collects the guests, so that one error can name those of all nodes.
        accept_interruption: dry_run,
        accepted_guests: request.accepted_guests.clone(),
    };
    let request = Origin { user: user.to_owned(), is_async: false }.apply(deadline(request, CALL_TIMEOUT));
    match NetworkServiceClient::new(node.channel_to(name, clusterd_base::NAME).await?)
        .apply_network(request)
        .await
    {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(naming(name, status.into())),
    }
}

fn naming(name: &str, error: Error) -> Error {
    let node = format!("node '{name}'");
    if error.message().contains(&node) { error } else { error.context(node) }
}

impl Procedure for Rollout {
    const KIND: &'static str = "network-rollout";
    const ROOT_ONLY: bool = false;
    type Env = Network;

    fn description(&self) -> String {
        format!("change the network of {}", self.remaining.join(", "))
    }

    fn locks(&self) -> Vec<String> {
        vec![Self::KIND.to_owned()]
    }

    async fn run(mut self, network: Network, context: Context) -> Result<Any> {
        let request = api::ApplyClusterNetworkRequest::decode(context.input().await?)
            .map_err(|error| Error::internal(format!("the journaled request is invalid: {error}")))?;
        while let Some(name) = self.remaining.first().cloned() {
            if let Err(error) = self.change(&network.node, &name, &request, &context).await {
                let list =
                    |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
                self.remaining.retain(|other| *other != name);
                return Err(error.outcome(format!(
                    "nodes changed: {}; not attempted: {}",
                    list(&self.changed),
                    list(&self.remaining)
                )));
            }
        }
        Ok(pack("NetworkApplyResult", &api::NetworkApplyResult { nodes: self.changed }))
    }
}

impl Rollout {
    async fn change(
        &mut self,
        node: &NodeAccess,
        name: &str,
        request: &api::ApplyClusterNetworkRequest,
        context: &Context,
    ) -> Result<()> {
        if self.trial.is_none() {
            context.check_resumable()?;
            context.check_not_cancelled()?;
            self.trial = Some(apply(node, name, request, false, context.user()).await?.procedure_id);
            context.save(&*self).await?;
        }
        if let Some(id) = self.trial.take().filter(|id| !id.is_empty()) {
            follow(node, name, &id, context).await.map_err(|error| naming(name, error))?;
            self.changed.push(name.to_owned());
        }
        self.remaining.remove(0);
        context.save(&*self).await
    }
}

/// Waits for the result of a node's trial, through any outage that it causes.
async fn follow(node: &NodeAccess, name: &str, id: &str, context: &Context) -> Result<()> {
    let (start, mut after) = (Instant::now(), 0);
    while start.elapsed() < NODE_TIMEOUT {
        let watched = tokio::select! {
            watched = tokio::time::timeout(WATCH_TIMEOUT, watch(node, name, id, &mut after, context)) => watched,
            () = context.cancelled(), if !context.is_cancelled() => continue,
        };
        match watched {
            Ok(Ok(Some(finished))) => {
                let failure = |error: api::ProcedureError| {
                    Err(Error::from_encoded(error.code.into(), error.message, error.details))
                };
                return finished.error.map_or(Ok(()), failure);
            }
            Ok(Err(error)) if error.is(Reason::ProcedureNotFound) => return Err(error),
            _ => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
    let message = format!(
        "node '{name}' has not reported the result of procedure {id} within {} s",
        NODE_TIMEOUT.as_secs()
    );
    Err(Error::new(Code::Unavailable, Reason::NodeUnreachable, message))
}

/// Passes a cancellation on, and relays the events after the sequence number `after`.
async fn watch(
    node: &NodeAccess,
    name: &str,
    id: &str,
    after: &mut u64,
    context: &Context,
) -> Result<Option<api::Procedure>> {
    let mut client = ProcedureServiceClient::new(node.channel_to(name, clusterd_base::NAME).await?);
    if context.is_cancelled() {
        client.cancel_procedure(api::CancelProcedureRequest { id: id.to_owned() }).await?;
    }
    let request = api::WatchProcedureRequest { id: id.to_owned(), after_sequence: *after };
    let mut updates = client.watch_procedure(request).await?.into_inner();
    while let Some(message) = updates.message().await? {
        match message.update {
            Some(Update::Event(event)) => {
                *after = event.sequence;
                context.event(event.level(), format!("{name}: {}", event.message), event.detail);
            }
            Some(Update::Finished(procedure)) => return Ok(Some(procedure)),
            None => {}
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acceptance_covers_the_guests_that_were_named_or_running() {
        let plan = |node: &str, interrupted_guests| api::NodeNetworkPlan {
            node: node.to_owned(),
            warnings: vec![api::NetworkProblem { interrupted_guests, ..Default::default() }],
            ..Default::default()
        };
        let plans = [plan("hp1", vec![100, 101]), plan("hp2", vec![]), plan("hp3", vec![102])];
        let with = |accept_interruption, accepted_guests| {
            let request = api::ApplyClusterNetworkRequest {
                accept_interruption,
                accepted_guests,
                ..Default::default()
            };
            accepted(&request, &plans)
        };
        assert_eq!(with(true, vec![]).unwrap(), [100, 101, 102]);
        assert_eq!(with(false, vec![7, 100, 101, 102]).unwrap(), [7, 100, 101, 102]);
        let error = with(false, vec![100]).unwrap_err();
        assert!(error.is(Reason::NetworkInterruptsGuests));
        assert!(error.message().contains("(node 'hp1': 101; node 'hp3': 102)"), "{}", error.message());
    }
}
