//! Joins this node to an existing cluster. As in etcd, it is first added without votes and promoted once it has caught up.
//!
//! 1. Check the preconditions: locally (`plan.rs`), at a member (`CheckNode`), and on every link (`probe.rs`).
//! 2. Back up the local config store.
//! 3. Request admission ([`admit`](super::admit)): the member signs a certificate and adds this node without votes.
//! 4. Install the certificate and corosync.conf, reset the store, start the ring, and wait until in sync (`apply.rs`).
//! 5. Request [promotion](super::promote) with the new certificate, and share this node's SSH keys.
//!
//! A root password is first exchanged for a token (`password.rs`). A node that replaces a member has that
//! member's votes from step 3 on.
//!
//! A failure after step 3 is rolled back on both sides (`rollback.rs`). After a crash, clusterd resumes from `journal.rs`.

mod apply;
pub mod journal;
mod network;
pub mod password;
mod plan;
mod probe;
mod rollback;

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use quorate_daemon::{
    client::{DaemonChannel, deadline},
    interfaces,
    telemetry::chain,
};
use quorate_pki::{peer, tls, token::JoinToken};
use quorate_proto::gateway::v1::{
    AdmitNodeRequest, AdmitNodeResponse, CheckNodeRequest, CheckNodeResponse, JoinClusterRequest,
    JoinClusterResponse, ProtocolVersions, cluster_service_client::ClusterServiceClient,
};
use quorate_types::Reason;
use tonic::{Code, Request, metadata::MetadataValue};

use self::plan::Plan;
use super::{address, clock, progress::Progress};
use crate::{
    LocalNode,
    error::{Context as _, Error, Result},
    files,
};

/// The result of `AdmitNode`.
struct Admission {
    /// Address of the member that admitted this node.
    member: String,
    /// Fallback addresses of other members.
    others: Vec<String>,
    answer: AdmitNodeResponse,
}

/// Runs the join and returns the final message of the stream.
///
/// # Errors
/// All failed checks; or a later error, followed by the outcome of the rollback.
pub async fn join(
    node: &LocalNode,
    user: &str,
    mut request: JoinClusterRequest,
    progress: &Progress,
) -> Result<JoinClusterResponse> {
    let _busy = node.begin("cannot join").await?;
    node.require_address("cannot join")?;
    let issued = password::exchange(node, &mut request).await?;
    let is_dry_run = request.validate_only;
    let joined = join_with_token(node, user, request, progress).await;
    if let Some(unused) = issued.filter(|_| is_dry_run || joined.is_err()) {
        unused.revoke(node).await;
    }
    joined
}

async fn join_with_token(
    node: &LocalNode,
    user: &str,
    request: JoinClusterRequest,
    progress: &Progress,
) -> Result<JoinClusterResponse> {
    let (validate_only, votes) = (request.validate_only, request.votes);
    let (mut plan, mut checks) = plan::make(node, request).await?;
    let what = format!("cannot join cluster '{}'", plan.token.cluster);
    let (member, channel, checked) = match connect(node, &plan, &what, progress).await {
        Err(error) if !checks.passed() => {
            checks.merge(&plan.members.join(", "), &what, &error);
            return checks.finish(&what).and(Err(error));
        }
        connected => connected?,
    };
    // Among nodes on one host, the one that has the address also has the port: do not report both.
    let is_taken = checked.as_ref().is_err_and(|error| error.has_violation(Reason::AddressTaken));
    if !node.timeouts.probe.is_zero() && !is_taken {
        address::check_ports(&plan.links, &plan.addresses, &mut checks);
    }
    let found = match checked {
        Ok(found) => found,
        Err(error) if checks.passed() => return Err(rejected(&what, error)),
        Err(error) => {
            checks.merge(&member, &what, &error);
            CheckNodeResponse::default()
        }
    };
    probe::check(node, &mut plan, &found, &mut checks).await;
    let outside = match interfaces::configured() {
        Ok(own) => network::warnings(&address::ips(&plan.addresses), &found.nodes, &own),
        Err(error) => {
            vec![format!("the addresses were not compared with the cluster's ring network: {error}")]
        }
    };
    checks.finish(&what).map_err(|error| outside.iter().fold(error, Error::outcome))?;
    plan.warnings.extend(outside);
    if let Some(kept) = found.replaced_votes {
        if votes.is_some_and(|votes| votes != kept) {
            plan.warnings
                .push(format!("--votes has no effect: the replaced member's {kept} vote(s) are kept"));
        }
        plan.votes = kept;
    }
    if validate_only {
        return Ok(preview(node, plan, found, progress).await);
    }
    let backup = back_up(node).await.context(&what)?;
    match enter(node, &plan, (member, channel), &what, progress).await {
        Ok(admission) => {
            let AdmitNodeResponse { node_id, mut warnings, .. } = admission.answer;
            warnings.extend(super::maintenance::add_full_name(node).await);
            Ok(JoinClusterResponse {
                message: format!("node '{}' is a member of cluster '{}'", node.name, plan.token.cluster),
                done: true,
                warnings: [plan.warnings, warnings, Vec::from_iter(super::share_ssh_keys(node, user).await)]
                    .concat(),
                node_id,
                backup_path: backup.display().to_string(),
            })
        }
        Err(JoinFailure { error, is_restored: true }) => {
            // Best effort: a leftover archive is harmless.
            let _ = files::remove(&backup);
            Err(error)
        }
        Err(JoinFailure { error, is_restored: false }) => {
            Err(error.outcome(format!("this node's previous files are in {}", backup.display())))
        }
    }
}

/// A failed join.
struct JoinFailure {
    error: Error,
    /// Whether this node's files are as before, so that the backup is not needed.
    is_restored: bool,
}

/// Archives the config store, which the join replaces, and returns the path.
async fn back_up(node: &LocalNode) -> Result<PathBuf> {
    // `pvecm add` of release 0.1 has just written its own archive under the current time.
    let mut seconds = quorate_daemon::clock::now();
    let path = |seconds| node.root.state_dir(&format!("before-join-{seconds}.tar"));
    while path(seconds).exists() {
        seconds += 1;
    }
    crate::restore::backup::write(&node.store, &path(seconds)).await?;
    Ok(path(seconds))
}

/// Steps 3 to 5, with the rollback.
async fn enter(
    node: &LocalNode,
    plan: &Plan,
    (member, channel): (String, DaemonChannel),
    what: &str,
    progress: &Progress,
) -> Result<Admission, JoinFailure> {
    let answer = request_admission(node, plan, what, channel).await;
    let answer = answer.map_err(|error| JoinFailure { error, is_restored: true })?;
    progress.step(format!("admitted as node {} of cluster '{}'", answer.node_id, plan.token.cluster)).await;
    let others = plan.token.addresses.iter().filter(|other| **other != member).cloned().collect();
    let admission = Admission { member, others, answer };
    let snapshot = apply::snapshot(node).await;
    let applied = match &snapshot {
        Ok(_) => apply::apply(node, plan, &admission, what, progress).await,
        Err(error) => Err(error.clone().context(what)),
    };
    if let Err(error) = applied {
        // Succeeds if the node was promoted and only the response was lost.
        rollback::roll_back(node, &admission, snapshot.ok(), error, progress).await?;
    }
    Ok(admission)
}

/// Reports the steps of a dry run.
async fn preview(
    node: &LocalNode,
    plan: Plan,
    found: CheckNodeResponse,
    progress: &Progress,
) -> JoinClusterResponse {
    let (name, cluster) = (&node.name, &plan.token.cluster);
    let addresses: Vec<String> = plan.addresses.iter().map(ToString::to_string).collect();
    let (id, votes) = (found.node_id, plan.votes);
    let node_at = format!("id {id}, votes {votes}, at {}", addresses.join(" and "));
    progress.step(format!("would be admitted to cluster '{cluster}' as node '{name}': {node_at}")).await;
    if found.replaced_votes.is_some() {
        progress
            .step("would replace the offline member of that name, keep its guests and revoke its certificate")
            .await;
    }
    progress.step("would archive this node's config store and replace it with the cluster's").await;
    let message = format!("node '{name}' can join cluster '{cluster}'; nothing was changed");
    JoinClusterResponse {
        message,
        done: true,
        warnings: [plan.warnings, found.warnings].concat(),
        node_id: id,
        backup_path: String::new(),
    }
}

fn rejected(what: &str, error: Error) -> Error {
    error.context(format!("{what}: the member rejected the request"))
}

/// Returns the first member that responds to `CheckNode`, with its response. A reachable gateway is not enough: the clusterd
/// behind it may be down.
async fn connect(
    node: &LocalNode,
    plan: &Plan,
    what: &str,
    progress: &Progress,
) -> Result<(String, DaemonChannel, Result<CheckNodeResponse>)> {
    let config = tls::client_config(plan.trusted, None).map_err(|error| Error::internal(chain(&error)))?;
    let (mut errors, mut unresponsive) = (Vec::new(), None);
    for address in &plan.members {
        progress.step(format!("connecting to {address}")).await;
        match peer::connect(address, config.clone(), node.timeouts.dial).await {
            Ok(channel) => match check_admission(node, plan, channel.clone()).await {
                Err(error) if matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) => {
                    unresponsive.get_or_insert((address.clone(), channel, Err(error)));
                }
                checked => return Ok((address.clone(), channel, checked)),
            },
            Err(error) => errors.push(error),
        }
    }
    if let Some(first) = unresponsive {
        return Ok(first);
    }
    let error = Error::from_dial_errors(what, &errors);
    if plan.members.iter().any(|member| plan.token.addresses.contains(member)) {
        return Err(error);
    }
    Err(error.outcome(format!("the token lists the members {}", plan.token.addresses.join(", "))))
}

async fn request_admission(
    node: &LocalNode,
    plan: &Plan,
    what: &str,
    channel: DaemonChannel,
) -> Result<AdmitNodeResponse> {
    let key = node.identity.current().key.clone();
    let csr_pem = key.request(&node.name).context(what)?;
    let request = with_token(
        &plan.token,
        AdmitNodeRequest { csr_pem, ..application(node, plan) },
        node.timeouts.member,
    );
    let answer = ClusterServiceClient::new(channel).admit_node(request).await;
    let mut answer = answer.map_err(|error| rejected(what, error.into()))?.into_inner();
    answer.warnings.extend(clock::warn_if_behind(answer.clock, SystemTime::now()));
    Ok(answer)
}

/// Runs the member's admission checks.
async fn check_admission(node: &LocalNode, plan: &Plan, channel: DaemonChannel) -> Result<CheckNodeResponse> {
    let message = CheckNodeRequest { admission: Some(application(node, plan)) };
    let request = with_token(&plan.token, message, node.timeouts.member);
    let mut answer = ClusterServiceClient::new(channel).check_node(request).await?.into_inner();
    answer.warnings.extend(clock::warn_if_behind(answer.clock, SystemTime::now()));
    Ok(answer)
}

fn application(node: &LocalNode, plan: &Plan) -> AdmitNodeRequest {
    AdmitNodeRequest {
        node_name: node.name.to_string(),
        node_id: plan.node_id,
        link_addresses: address::by_link_number(&plan.links, &plan.addresses),
        csr_pem: String::new(),
        replace: plan.force,
        gateway_address: node.gateway(),
        software_version: env!("CARGO_PKG_VERSION").to_owned(),
        clock: Some(SystemTime::now().into()),
        protocol: Some(ProtocolVersions { oldest: node.protocols.oldest(), newest: node.protocols.newest() }),
    }
}

fn with_token<T>(token: &JoinToken, message: T, limit: Duration) -> Request<T> {
    let mut request: Request<_> = deadline(message, limit);
    let bearer: MetadataValue<_> =
        format!("Bearer {token}").parse().expect("a token is base64url, which is ASCII");
    request.metadata_mut().insert("authorization", bearer);
    request
}
