//! Member side of a join, phase one: adds the new node as a non-voting member, like a learner in etcd.
//!
//! A node without votes cannot cost the cluster its quorum if the join fails. It is [promoted](super::promote) once it is
//! in the ring and its replica is in sync.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use corosync_conf::{ClusterConf, NewNode};
use quorate_daemon::telemetry::chain;
use quorate_formats::paths::HA_RESOURCES;
use quorate_pki::{
    ca::{CaError, ClusterCa, Subject},
    paths::{self, CA_CERTIFICATE, CA_KEY},
};
use quorate_proto::{
    gateway::v1::{AdmitNodeRequest, AdmitNodeResponse, CheckNodeResponse},
    membership::v1::GetStatusResponse,
};
use quorate_types::{NodeId, Reason};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{
    candidate::{Candidate, ClusterView, Validated, check, validate},
    clock,
    create::make_directories,
    link_probe, overview, rekey, replace,
    tokens::{self, PresentedToken},
    withdraw,
};
use crate::{
    LocalNode,
    checks::Checks,
    corosync::{self, Change, CurrentConf},
    error::{Context as _, Error, Result},
    files,
};

/// The time in which every HA agent reads the ring's status and renews its lease.
const LEASE_NOTICE: Duration = Duration::from_secs(6);
/// How long membershipd may take to load the new corosync.conf.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(6);
/// A detection time above this many token timeouts allows for a delay. On a LAN, it is two to three.
const LAN_DETECTION_TOKENS: u32 = 4;

/// Validates the candidate, consumes its token, signs its certificate and adds it to corosync.conf without votes.
///
/// # Errors
/// INVALID_ARGUMENT for a malformed request; FAILED_PRECONDITION with all failed checks, or `NOT_IN_CLUSTER`, `NOT_QUORATE`
/// or `TOKEN_USED`; a config store error.
pub async fn admit(
    node: &LocalNode,
    presented: &PresentedToken,
    request: AdmitNodeRequest,
) -> Result<AdmitNodeResponse> {
    let received = SystemTime::now();
    let what = format!("cannot admit node '{}'", request.node_name);
    let Validated { candidate, current, view, .. } =
        validate(node, &what, presented, &request, received).await?;
    let (ca, certificate) = sign(node, &what, &request, &candidate).await?;

    tokens::consume(&node.store, &what, presented).await?;
    let mut warnings = warnings(&request, received, &current.conf);
    let replaced_votes = replace::target(&current.conf, &candidate, &view).map(|known| known.votes);
    let listed = match replaced_votes {
        Some(_) => replace::commit(node, &what, &candidate, (view, &certificate), &mut warnings).await,
        None => add_non_voter(node, &what, &candidate, &view, &certificate).await,
    };
    let listed = match listed {
        Ok(listed) => listed,
        Err(error) if tokens::restore(&node.store, presented).await => {
            return Err(error.outcome("the join token can be used again"));
        }
        Err(error) => return Err(error.outcome("the join token is used up; issue a new one")),
    };
    tracing::info!(name = %candidate.name, node_id = %listed.value, config_version = listed.config_version, "node admitted");
    wait_for_longer_leases(node, listed.config_version).await;
    Ok(AdmitNodeResponse {
        node_id: listed.value.get(),
        authkey: authkey(node, &what, &current.conf, listed.config_version).await?,
        corosync_conf: listed.text,
        ca_pem: ca,
        certificate_pem: certificate,
        warnings,
        replaced_votes,
        clock: Some(SystemTime::now().into()),
    })
}

/// A ring with a corosync member cannot defer the entry of a distant node, which stalls writes. It reports a longer
/// detection time once a new node is configured, and the HA leases must follow before that node starts its ring.
async fn wait_for_longer_leases(node: &LocalNode, config_version: u64) {
    let resources = node.store.get(HA_RESOURCES).await;
    let has_no_ha = resources.is_ok_and(|file| file.is_none_or(|file| file.text().trim().is_empty()));
    if !has_no_ha {
        let notice = lease_notice(config_version, node.timeouts.pause, || node.daemons.ring_status()).await;
        sleep(notice).await;
    }
}

/// Polls until the ring uses `config_version`, and returns the time that the leases need from then on.
async fn lease_notice<F>(config_version: u64, pause: Duration, ring_status: impl Fn() -> F) -> Duration
where
    F: Future<Output = Result<GetStatusResponse>>,
{
    let is_current = |ring: &GetStatusResponse| ring.config_version >= config_version && ring.synchronised;
    let reloaded = async {
        loop {
            if let Some(ring) = ring_status().await.ok().filter(is_current) {
                return ring;
            }
            sleep(pause).await;
        }
    };
    let Ok(ring) = timeout(RELOAD_TIMEOUT, reloaded).await else { return LEASE_NOTICE };
    let [token, detection] = [ring.token_timeout, ring.detection_worst_case]
        .map(|time| time.and_then(|time| Duration::try_from(time).ok()).unwrap_or_default());
    if detection <= token * LAN_DETECTION_TOKENS { Duration::ZERO } else { LEASE_NOTICE }
}

/// Dry run of [`admit`].
///
/// # Errors
/// As [`admit`].
pub async fn would_admit(
    node: &LocalNode,
    presented: &PresentedToken,
    request: &AdmitNodeRequest,
) -> Result<CheckNodeResponse> {
    let received = SystemTime::now();
    let what = format!("cannot admit node '{}'", request.node_name);
    let Validated { candidate, current, view, node_id } =
        validate(node, &what, presented, request, received).await?;
    let here = |known: &&corosync_conf::Node| view.online.contains(&known.id.get());
    let nodes = current.conf.nodes.iter().filter(here);
    let nodes = nodes.map(|known| overview::describe(known, view.gateways.get(known.name.as_str()).cloned()));
    Ok(CheckNodeResponse {
        node_id: node_id.map_or(0, NodeId::get),
        warnings: warnings(request, received, &current.conf),
        nodes: nodes.collect(),
        replaced_votes: replace::target(&current.conf, &candidate, &view).map(|known| known.votes),
        ring_ports: link_probe::ports(&current.conf).into_iter().map(u32::from).collect(),
        clock: Some(SystemTime::now().into()),
    })
}

/// Returns the CA certificate and the node's new certificate, in PEM.
async fn sign(
    node: &LocalNode,
    what: &str,
    request: &AdmitNodeRequest,
    candidate: &Candidate,
) -> Result<(String, String)> {
    let certificate = node.store.get(CA_CERTIFICATE).await.context(what)?;
    let key = node.store.get(CA_KEY).await.context(what)?;
    let (Some(certificate), Some(key)) = (certificate, key) else {
        let message = format!(
            "{what}: {CA_CERTIFICATE} or {CA_KEY} is missing from the config store; 'pvecm doctor' on a member shows the remedy"
        );
        return Err(Error::precondition(Reason::CaMissing, message));
    };
    let ca = ClusterCa::from_pem(&certificate.text(), &key.text()).context(what)?;
    let mut addresses = super::address::ips(&candidate.addresses);
    if !addresses.contains(&candidate.gateway.ip()) {
        addresses.push(candidate.gateway.ip());
    }
    let subject = Subject { name: candidate.name.clone(), addresses };
    let signed = ca.sign(&request.csr_pem, &subject, SystemTime::now());
    let signed = signed.map_err(|error| match error {
        CaError::Request(_) => Error::invalid_field("csr_pem", chain(&error)),
        error => Error::from(error).context(what),
    })?;
    Ok((ca.certificate_pem().to_owned(), signed))
}

/// Adds the node to corosync.conf, then publishes its certificate. In this order, a candidate that is rejected at the last
/// moment never overwrites the certificate of an existing member.
async fn add_non_voter(
    node: &LocalNode,
    what: &str,
    candidate: &Candidate,
    view: &ClusterView,
    certificate: &str,
) -> Result<corosync::Changed<NodeId>> {
    let listed = corosync::update(node, what, |current: &mut CurrentConf| {
        // Other nodes may have joined since the first validation.
        let mut checks = Checks::default();
        let id = check(&current.conf, candidate, view, &mut checks);
        checks.finish(what)?;
        let id = id.ok_or_else(|| Error::without_reason(Code::ResourceExhausted, "no node ID is free"))?;
        let addresses = current
            .conf
            .links()
            .into_iter()
            .zip(candidate.addresses.iter().map(ToString::to_string))
            .collect();
        let new = NewNode { name: candidate.name.clone(), id, votes: 0, addresses };
        current.tree.add_node(&new).map_err(Error::invalid_argument)?;
        Ok(Change::Write(id))
    })
    .await?;
    if let Err(error) = publish(node, candidate, listed.value, certificate).await {
        let error = error.context(what);
        return Err(match withdraw::unlist(node, what, &candidate.name).await {
            Ok(_) => error,
            Err(_) => {
                let name = &candidate.name;
                error.outcome(format!(
                    "the node stays in corosync.conf without votes; if its next join is rejected, run 'pvecm delnode {name}'"
                    ))
            }
        });
    }
    Ok(listed)
}

async fn publish(node: &LocalNode, candidate: &Candidate, id: NodeId, certificate: &str) -> Result<()> {
    let name = candidate.name.as_str();
    // Written only after corosync.conf: the marker lets a later candidate of this name replace the entry.
    node.store.put(&paths::joining(name), format!("{id}\n"), None).await?;
    node.store.put(&paths::certificate(name), certificate.to_owned(), None).await?;
    node.store.put(&paths::gateway(name), format!("{}\n", candidate.gateway), None).await?;
    make_directories(node, name).await
}

/// The ring key for the new node: a rotated key that this member is about to activate, else the current one.
async fn authkey(node: &LocalNode, what: &str, conf: &ClusterConf, version: u64) -> Result<Bytes> {
    if !conf.totem.is_protected() {
        return Ok(Bytes::new());
    }
    let local = node.local_conf().and_then(|text| ClusterConf::parse(&text).ok());
    let local = local.map_or(0, |conf| conf.totem.config_version);
    let newer = rekey::newer(&node.store, local, version).await;
    if let Some(key) = newer.context(what)? {
        return Ok(key);
    }
    let key = files::read(&node.root.authkey())?;
    Ok(key.unwrap_or_default().into())
}

fn warnings(request: &AdmitNodeRequest, received: SystemTime, conf: &ClusterConf) -> Vec<String> {
    let mut warnings: Vec<String> =
        conf.check_for_join().warnings.iter().map(|warning| format!("corosync.conf: {warning}")).collect();
    warnings.extend(clock::warn_if_ahead(request.clock, received));
    let ours = env!("CARGO_PKG_VERSION");
    if !request.software_version.is_empty() && request.software_version != ours {
        let theirs = &request.software_version;
        warnings.push(format!("the node runs version {theirs}, this member {ours}"));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future::ready};

    use super::*;

    fn ring(config_version: u64, fast_detection: bool, detection_ms: u64) -> GetStatusResponse {
        GetStatusResponse {
            config_version,
            fast_detection,
            synchronised: true,
            token_timeout: Duration::from_millis(337).try_into().ok(),
            detection_worst_case: Duration::from_millis(detection_ms).try_into().ok(),
            ..GetStatusResponse::default()
        }
    }

    /// The notice for `config_version` 2 if membershipd returns these statuses in turn.
    async fn notice(statuses: Vec<GetStatusResponse>) -> Duration {
        let statuses = RefCell::new(statuses.into_iter());
        let next = || ready(Ok(statuses.borrow_mut().next().expect("no poll follows a current status")));
        lease_notice(2, Duration::ZERO, next).await
    }

    #[tokio::test]
    async fn a_join_waits_for_the_leases_only_if_the_ring_allows_for_a_delay() {
        assert_eq!(notice(vec![ring(2, true, 636)]).await, Duration::ZERO);
        assert_eq!(notice(vec![ring(2, true, 8_800)]).await, LEASE_NOTICE);
        assert_eq!(notice(vec![ring(2, false, 636)]).await, Duration::ZERO);
        assert_eq!(notice(vec![ring(2, false, 8_800)]).await, LEASE_NOTICE);
    }

    #[tokio::test]
    async fn only_a_synchronized_ring_that_lists_the_new_node_decides_the_wait() {
        let forming = GetStatusResponse { synchronised: false, ..ring(2, true, 636) };
        assert_eq!(notice(vec![ring(1, true, 636), forming, ring(2, true, 8_800)]).await, LEASE_NOTICE);
    }
}
