//! Joining side: applies the admission, starts the ring and requests promotion.

use std::collections::BTreeSet;

use bytes::Bytes;
use clusterd_base::retry;
use quorate_daemon::{
    client::{DaemonChannel, deadline},
    telemetry::chain,
};
use quorate_pki::{ca, fingerprint::Fingerprint, peer, tls};
use quorate_proto::{
    config::v1::EntryKind,
    gateway::v1::{ConfirmNodeRequest, cluster_service_client::ClusterServiceClient},
};
use quorate_types::Reason;
use tonic::Code;

use super::{Admission, journal::JoinJournal, plan::Plan};
use crate::{
    LocalNode, corosync,
    error::{Context as _, Error, Result},
    files,
    lifecycle::{journal::Journal as _, progress::Progress, readiness, tokens, voting},
};

/// This node's state before the join, for a rollback.
pub(super) struct Snapshot {
    /// All directories (`None`) and files of the config store, sorted by path.
    pub(super) entries: Vec<(String, Option<Bytes>)>,
    /// The ring key.
    pub(super) authkey: Option<Vec<u8>>,
}

/// Takes a [`Snapshot`].
///
/// # Errors
/// A config store error, or an unreadable key file.
pub(super) async fn snapshot(node: &LocalNode) -> Result<Snapshot> {
    let mut entries = Vec::new();
    for entry in node.store.list_recursive("").await? {
        let content = match entry.kind() {
            EntryKind::File => node.store.get(&entry.path).await?.map(|file| file.content),
            _ => None,
        };
        entries.push((entry.path, content));
    }
    Ok(Snapshot { entries, authkey: files::read(&node.root.authkey())? })
}

/// Steps 4 and 5 of a join.
///
/// # Errors
/// Any failure; the caller rolls back.
pub(super) async fn apply(
    node: &LocalNode,
    plan: &Plan,
    admission: &Admission,
    what: &str,
    progress: &Progress,
) -> Result<()> {
    let answer = &admission.answer;
    let ca = check_answer(plan, admission, what)?;
    node.identity.install(&answer.certificate_pem, &answer.ca_pem).context(what)?;
    if !answer.authkey.is_empty() {
        node.write_authkey(&answer.authkey).context(what)?;
    }
    let mut journal = JoinJournal {
        member: admission.member.clone(),
        others: admission.others.clone(),
        ca: ca.to_string(),
        votes: answer.replaced_votes.unwrap_or(plan.votes),
        tree_set_aside: false,
    };
    journal.write(&node.root).context(what)?;
    node.write_conf(&answer.corosync_conf).context(what)?;
    complete(node, &mut journal, what, Some(progress)).await
}

/// Resets the config store once, then starts the ring. Idempotent.
async fn start(node: &LocalNode, journal: &mut JoinJournal, progress: Option<&Progress>) -> Result<()> {
    if !journal.tree_set_aside {
        let backup = node.reload_config(true).await?;
        journal.tree_set_aside = true;
        journal.write(&node.root)?;
        if let Some(progress) = progress.filter(|_| !backup.is_empty()) {
            progress.step(format!("the previous config store was archived in {backup}")).await;
        }
    }
    readiness::report(progress, "starting the ring").await;
    node.reload_ring().await
}

/// Validates that the admission is for this node and from the trusted cluster.
fn check_answer(plan: &Plan, admission: &Admission, what: &str) -> Result<Fingerprint> {
    let unusable = |why: String| {
        let message = format!("{what}: invalid response from {}: {why}", admission.member);
        Error::new(Code::DataLoss, Reason::AdmissionUnusable, message).with("member", &admission.member)
    };
    let ca = ca::certificates(&admission.answer.ca_pem).map_err(|error| unusable(error.to_string()))?;
    let ca = Fingerprint::of(&ca[0]);
    if plan.trusted == plan.token.fingerprint && ca != plan.trusted {
        return Err(unusable(format!("its CA has fingerprint {ca}, but the token has {}", plan.trusted)));
    }
    let conf = corosync_conf::ClusterConf::parse(&admission.answer.corosync_conf);
    let conf = conf.map_err(|errors| unusable(format!("its corosync.conf is invalid: {errors}")))?;
    match conf.nodes.iter().any(|node| node.id.get() == admission.answer.node_id) {
        true => Ok(ca),
        false => Err(unusable("its corosync.conf does not list this node".to_owned())),
    }
}

/// The journaled part of a join: starts the ring, waits until ready, and requests promotion.
///
/// # Errors
/// DEADLINE_EXCEEDED if the node does not become ready; an error of a local daemon or of the member.
pub(super) async fn complete(
    node: &LocalNode,
    journal: &mut JoinJournal,
    what: &str,
    progress: Option<&Progress>,
) -> Result<()> {
    start(node, journal, progress).await.context(what)?;
    readiness::wait(&node.daemons, &node.timeouts, progress).await.context(what)?;
    readiness::report(progress, "requesting this node's votes").await;
    request_promotion(node, journal).await.context(format!("{what}: the node did not get its votes"))?;
    if journal.votes > 0 {
        voting::wait_for_votes(node, &node.name).await;
    }
    JoinJournal::remove(&node.root)
}

/// Retries until the timeout, because the member's view of the ring may lag.
async fn request_promotion(node: &LocalNode, journal: &JoinJournal) -> Result<()> {
    let may_pass = |error: &Error| match error.code() {
        Code::Aborted => !error.is(Reason::ConfRolledBack),
        Code::Unavailable | Code::Unknown | Code::DeadlineExceeded | Code::Cancelled => true,
        Code::FailedPrecondition => error.is(Reason::NotQuorate) || error.is(Reason::NodeNotInRing),
        _ => false,
    };
    retry::within(node.timeouts.confirm, node.timeouts.pause, may_pass, || call_confirm_node(node, journal))
        .await
}

async fn call_confirm_node(node: &LocalNode, journal: &JoinJournal) -> Result<()> {
    let message = ConfirmNodeRequest { node_name: node.name.to_string(), votes: journal.votes };
    call_member(node, journal, |mut member| {
        let request = deadline(message.clone(), node.timeouts.member);
        async move { Ok(member.confirm_node(request).await.map(drop)?) }
    })
    .await
}

/// Calls the member that admitted this node. If it is unreachable, fails over to the members in the token and in the store.
///
/// # Errors
/// The error of the first member that responds; UNAVAILABLE if none does.
pub(super) async fn call_member<F>(
    node: &LocalNode,
    journal: &JoinJournal,
    call: impl Fn(Member) -> F,
) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    let mut asked = BTreeSet::new();
    let mut silent = Vec::new();
    let named = std::iter::once(&journal.member).chain(&journal.others).cloned().collect::<Vec<_>>();
    for address in named.into_iter().chain(other_gateways(node).await) {
        if !asked.insert(address.clone()) {
            continue;
        }
        let answer = match member_client(node, journal, &address).await {
            Ok(client) => call(client).await,
            Err(error) => Err(error),
        };
        match answer {
            Err(error) if matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) => {
                tracing::debug!(address, reason = error.message(), "member is unreachable");
                silent.push(error);
            }
            answer => return answer,
        }
    }
    Err(silent.into_iter().next().expect("at least the member that admitted this node was asked"))
}

/// The other members' gateway addresses, according to the local replica.
async fn other_gateways(node: &LocalNode) -> Vec<String> {
    match corosync::read(node, "").await {
        Ok(current) => tokens::gateways(node, &current.conf).await.split_off(1),
        Err(_) => Vec::new(),
    }
}

/// Client of another node's `ClusterService`.
pub(super) type Member = ClusterServiceClient<DaemonChannel>;

/// Connects to a member with this node's new certificate.
///
/// # Errors
/// UNAVAILABLE if it cannot be reached.
async fn member_client(node: &LocalNode, journal: &JoinJournal, address: &str) -> Result<Member> {
    let ca = journal.ca.parse::<Fingerprint>().map_err(Error::internal)?;
    let config = tls::client_config(ca, Some(&node.identity.current()))
        .map_err(|error| Error::internal(chain(&error)))?;
    let channel = peer::connect(address, config, node.timeouts.dial).await;
    let channel = channel.map_err(|error| Error::without_reason(Code::Unavailable, chain(&error)))?;
    Ok(ClusterServiceClient::new(channel))
}
