//! Periodic work of a node: reissues its certificate, publishes that and its gateway address, and performs a deferred key
//! rotation. After a manual separation it drops the cluster's certificate.

use std::time::{Duration, SystemTime};

use clusterd_certificates::fault::{Fault, Wanted};
use quorate_client::{Changes, Event, Watch};
use quorate_daemon::telemetry::chain;
use quorate_formats::floating_address::FloatingAddress;
use quorate_pki::{
    ca::{self, CertificateFacts},
    host,
    paths::{self, CA_CERTIFICATE, CA_KEY},
};
use quorate_proto::{config::v1::get_status_response::State, gateway::v1::UpdateCertificatesResponse};
use quorate_types::Reason;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{adopt, rekey, remove::record, replace, separate};
use crate::{
    LocalNode, authority, corosync,
    error::{Context as _, Error, Result},
    floating,
};

/// Interval at which the certificate is checked between passes.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The start of 2025 in Unix seconds. An earlier clock has not been set yet.
const CLOCK_MIN: u64 = 1_735_689_600;
/// The time after boot in which NTP may still correct a clock by which the certificate is not valid yet.
const CLOCK_WAIT: Duration = Duration::from_secs(300);
/// Interval after a successful pass.
const INTERVAL: Duration = Duration::from_secs(3600);
/// Bounds of the retry backoff. Retries never stop, since a cluster may lack quorum for a long time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Reconciles periodically, and after each change of the identity, until the shutdown.
pub async fn run(node: &LocalNode) {
    let mut identity = node.identity.subscribe();
    let mut ca_files = node.store.watch([CA_CERTIFICATE, CA_KEY]);
    let mut pause = PAUSE_MIN;
    loop {
        identity.mark_unchanged();
        let wait = match reconcile(node).await {
            Ok(true) => INTERVAL,
            Ok(false) => pause,
            Err(error) => {
                tracing::debug!(code = ?error.code(), reason = error.message(), "maintenance deferred");
                pause
            }
        };
        pause = if wait == INTERVAL { PAUSE_MIN } else { (pause * 2).min(PAUSE_MAX) };
        tokio::select! {
            () = sleep(wait) => {}
            () = until_due(node, &mut ca_files) => pause = PAUSE_MIN,
            changed = identity.changed() => if changed.is_err() { return },
            () = node.shutdown.cancelled() => return,
        }
    }
}

/// Returns once the certificate has a fault or is not published.
async fn until_due(node: &LocalNode, ca_files: &mut Watch<Changes>) {
    loop {
        let changed = async {
            while !matches!(ca_files.next().await, Event::Message(it) if it.resync || !it.changes.is_empty())
            {
            }
        };
        _ = timeout(CHECK_INTERVAL, changed).await;
        if let Err(error) = node.identity.repair() {
            tracing::error!(error = chain(&error), "cannot restore this node's key and certificate");
        }
        let is_unpublished = node.identity.current().ca().is_some()
            && matches!(node.store.get(&paths::certificate(node.name.as_str())).await, Ok(None))
            && is_member(node).await;
        if is_unpublished || matches!(fault(node, false).await, Ok(Some(_))) {
            return;
        }
    }
}

/// `UpdateCertificates`: reconciles now. `force` reissues even a valid certificate, and replaces a deleted CA.
///
/// # Errors
/// `NOT_IN_CLUSTER`, `NOT_QUORATE`, `LIFE_CYCLE_BUSY`; a config store error.
pub async fn update(node: &LocalNode, force: bool) -> Result<UpdateCertificatesResponse> {
    let what = "cannot update this node's certificate";
    let before = node.identity.current();
    if before.ca().is_none() && !is_member(node).await {
        return Err(corosync::not_in_cluster(&node.root, what));
    }
    node.require_quorum(what).await?;
    node.identity.repair().context(what)?;
    let mut authority_created = false;
    // Only a replica that is in sync shows whether files are missing.
    let is_in_sync = node.daemons.store_status().await.context(what)?.state() == State::Synchronised;
    let busy = if force {
        Some(node.begin(what).await?)
    } else {
        node.begin(what).await.ok().filter(|_| is_in_sync)
    };
    if let Some(_busy) = busy {
        may_publish(node).await?;
        authority_created = authority::recover(node, force).await.context(what)?;
        match force {
            true => publish(node, renew(node).await.context(what)?).await?,
            false => renew_and_publish(node, true).await.context(what)?,
        }
    }
    reconcile(node).await.context(what)?;
    let pending_nodes = if authority_created { authority::pending_nodes(node).await? } else { Vec::new() };
    let now = node.identity.current();
    let (expires, renewed) = (Some(now.facts.not_after.into()), now.chain.first() != before.chain.first());
    Ok(UpdateCertificatesResponse { expires, renewed, authority_created, pending_nodes })
}

/// Whether this node has completed its create, join or adoption, whatever certificate it has now.
pub(super) async fn is_member(node: &LocalNode) -> bool {
    node.local_conf().is_some()
        && adopt::check_nothing_pending(node).is_ok()
        && node.gateway_of(node.name.as_str()).await.is_some()
        && node.cluster_conf().await.is_some_and(|conf| conf.node_named(node.name.as_str()).is_some())
}

fn wanted(node: &LocalNode, is_strict: bool) -> Wanted<'_> {
    let (name, full_names) = (node.name.as_str(), host::full_names(&node.name));
    Wanted { name, address: node.address, full_names, is_strict, now: SystemTime::now() }
}

/// Why this node's certificate must be reissued, if it must. For `is_strict`, see [`Wanted`].
pub(crate) async fn fault(node: &LocalNode, is_strict: bool) -> Result<Option<Fault>> {
    let identity = node.identity.current();
    let Some(trusted) = identity.ca() else {
        let fault = wanted(node, is_strict).fault(&identity.chain[0], None);
        return Ok(if is_member(node).await { Some(Fault::Issuer) } else { fault });
    };
    Ok(match authority::load(node).await? {
        Ok(stored) if stored.certificate != *trusted => Some(Fault::Issuer),
        stored => wanted(node, is_strict && stored.is_ok()).fault(&identity.chain[0], Some(trusted)),
    })
}

/// One pass. Returns `false` if it must be retried later.
async fn reconcile(node: &LocalNode) -> Result<bool> {
    // Not during a create or join, and only on a replica of the cluster's store.
    let Some(_busy) = node.begin_pass() else { return Ok(false) };
    let identity = node.identity.current();
    if SystemTime::now() < identity.facts.not_before && quorate_daemon::clock::since_boot() < CLOCK_WAIT {
        return Ok(false);
    }
    if identity.ca().is_none() && !is_member(node).await {
        if let Some(fault) = wanted(node, false).fault(&identity.chain[0], None)
            && quorate_daemon::clock::now() > CLOCK_MIN
        {
            tracing::info!(%fault, "reissuing this node's self-signed certificate");
            node.reset_identity()?;
        }
        return Ok(true);
    }
    match node.daemons.store_status().await?.state() {
        State::Synchronised => {}
        State::Standalone if separate::was_done_by_hand(node).await? => {
            tracing::info!("this node is no longer in a cluster; switching to a self-signed certificate");
            return node.reset_identity().map(|()| true);
        }
        _ => return Ok(false),
    }
    renew_and_publish(node, false).await?;
    rekey::catch_up(node).await
}

/// Publishes this node's certificate and gateway now, after a change of its name or address.
pub(crate) async fn refresh(node: &LocalNode) -> Result<()> {
    let _busy = node.begin("cannot update this node's certificate").await?;
    renew_and_publish(node, false).await
}

/// Adds the full host name to the certificate of a join, since the admitting member does not know it. The caller holds the
/// life cycle lock. A failure is returned as a warning.
pub(super) async fn add_full_name(node: &LocalNode) -> Option<String> {
    if host::full_names(&node.name).is_empty() {
        return None;
    }
    let error = renew_and_publish(node, true).await.err()?;
    Some(format!("the certificate lacks the full host name: {}; run 'pvecm updatecerts'", error.message()))
}

async fn may_publish(node: &LocalNode) -> Result<()> {
    replace::leave_if_replaced(node).await?;
    node.require_address("cannot publish this node's certificate")
}

async fn renew_and_publish(node: &LocalNode, is_strict: bool) -> Result<()> {
    may_publish(node).await?;
    if let Some(fault) = fault(node, is_strict).await?
        && !reinstall_published(node, is_strict).await?
    {
        renew(node).await.context(fault.to_string())?;
    }
    publish(node, ca::to_pem("CERTIFICATE", &node.identity.current().chain[0])).await
}

/// Installs the published certificate if that is valid, which keeps the fingerprint. Returns whether it was.
async fn reinstall_published(node: &LocalNode, is_strict: bool) -> Result<bool> {
    let authority = authority::load(node).await??;
    let Some(published) = authority::own_published(node, &authority.certificate).await? else {
        // Without its certificate, a replaced installation cannot recognize itself, and would supersede the new one.
        let records = record::all(&node.store).await?;
        let was_replaced =
            records.iter().any(|(_, _, it)| it.is_replacement() && it.name == node.name.as_str());
        if was_replaced && node.identity.current().ca().is_none() {
            return Err(failed(
                "this node was once reinstalled; if this is its latest installation, run 'pvecm updatecerts --force'",
            ));
        }
        return Ok(false);
    };
    let is_valid = wanted(node, is_strict).fault(&published, Some(&authority.certificate)).is_none();
    if is_valid {
        node.identity.install(&ca::to_pem("CERTIFICATE", &published), authority.ca.certificate_pem())?;
        tracing::info!("this node's certificate was restored from the config store");
    }
    Ok(is_valid)
}

fn failed(message: impl Into<String>) -> Error {
    Error::precondition(Reason::CertificateFailed, message)
}

/// Publishes this node's certificate and gateway address in the config store.
pub(crate) async fn publish(node: &LocalNode, certificate: String) -> Result<()> {
    let name = node.name.as_str();
    put_if_changed(node, &paths::certificate(name), certificate).await?;
    put_if_changed(node, &paths::gateway(name), format!("{}\n", node.gateway())).await
}

async fn put_if_changed(node: &LocalNode, path: &str, content: String) -> Result<()> {
    let current = node.store.get(path).await?;
    if !current.as_ref().is_some_and(|file| is_same(path, &file.text(), &content)) {
        tracing::info!(path, "updating this node's entry");
        node.store.put(path, content, Some(current.map_or(0, |file| file.version))).await?;
    }
    Ok(())
}

/// Certificates are compared in DER, since their PEM may be wrapped differently.
fn is_same(path: &str, current: &str, content: &str) -> bool {
    if !path.ends_with(".pem") {
        return current == content;
    }
    let first = |pem: &str| ca::certificates(pem).ok().and_then(|found| found.into_iter().next());
    first(current).is_some_and(|current| first(content) == Some(current))
}

/// Signs a new certificate with the CA in the config store, installs it and returns it.
///
/// # Errors
/// FAILED_PRECONDITION if that CA is missing or is another cluster's; a config store error.
pub async fn renew(node: &LocalNode) -> Result<String> {
    renew_for(node, floating::stored(node).await?.as_ref()).await
}

/// Renews the certificate for a changed floating address. The change of the identity makes [`run`] publish it.
pub(crate) async fn renew_now(node: &LocalNode, floating: Option<&FloatingAddress>) -> Result<()> {
    let busy = |why| Err(Error::without_reason(Code::Unavailable, why));
    let Some(_busy) = node.begin_pass() else { return busy("another cluster operation is in progress") };
    if node.daemons.store_status().await?.state() != State::Synchronised {
        return busy("the config store is not in sync");
    }
    may_publish(node).await?;
    renew_for(node, floating).await.map(drop)
}

async fn renew_for(node: &LocalNode, floating: Option<&FloatingAddress>) -> Result<String> {
    let (authority, wanted) = (authority::load(node).await??, wanted(node, true));
    if wanted.now < CertificateFacts::from_der(&authority.certificate)?.not_before {
        return Err(failed("by this node's clock, the cluster CA is not valid yet; set the clock"));
    }
    let request = node.identity.current().key.request(&node.name)?;
    // As at a join, the certificate also covers the node's link addresses.
    let conf = node.cluster_conf().await;
    let links = conf
        .iter()
        .filter_map(|conf| conf.node_named(node.name.as_str()))
        .flat_map(|own| own.addresses.values());
    let mut subject = node.subject();
    for address in
        links.filter_map(|link| link.parse().ok()).chain(floating.into_iter().flat_map(FloatingAddress::ips))
    {
        if !subject.addresses.contains(&address) {
            subject.addresses.push(address);
        }
    }
    let mut names = floating.map(|floating| floating.dns_names.clone()).unwrap_or_default();
    names.retain(|name| !wanted.full_names.contains(name));
    names.extend_from_slice(&wanted.full_names);
    let renewed = authority.ca.sign_with_names(&request, &subject, &names, wanted.now)?;
    // Installing it would cause the next renewal at once.
    if let Some(fault) = wanted.fault(&ca::certificates(&renewed)?[0], Some(&authority.certificate)) {
        return Err(failed(format!("the cluster CA cannot issue a valid certificate: {fault}")));
    }
    node.identity.install(&renewed, authority.ca.certificate_pem())?;
    tracing::info!("this node's certificate was renewed");
    Ok(renewed)
}
