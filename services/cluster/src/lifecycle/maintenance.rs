//! Periodic work of a member: publishes its gateway address and certificate, renews the certificate, and performs a deferred
//! key rotation. After a manual separation it drops the cluster's certificate.

use std::time::{Duration, SystemTime};

use quorate_formats::floating_address::FloatingAddress;
use quorate_pki::{
    ca::{self, ClusterCa},
    paths::{self, CA_CERTIFICATE, CA_KEY},
};
use quorate_proto::{config::v1::get_status_response::State, gateway::v1::UpdateCertificatesResponse};
use rustls_pki_types::CertificateDer;
use tokio::time::sleep;
use tonic::Code;

use super::{rekey, replace, separate};
use crate::{
    LocalNode, corosync,
    error::{Context as _, Error, Result},
};

/// A certificate is renewed when it has less validity left.
const RENEWAL: Duration = Duration::from_secs(30 * 24 * 3600);
/// Interval after a successful pass.
const INTERVAL: Duration = Duration::from_secs(3600);
/// Bounds of the retry backoff. Retries never stop, since a cluster may lack quorum for a long time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Reconciles periodically, and after each change of the identity, until the shutdown.
pub async fn run(node: &LocalNode) {
    let mut identity = node.identity.subscribe();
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
            changed = identity.changed() => if changed.is_err() { return },
            () = node.shutdown.cancelled() => return,
        }
    }
}

/// `UpdateCertificates`: reconciles now. `force` renews the certificate regardless of its expiry.
///
/// # Errors
/// `NOT_IN_CLUSTER`, `NOT_QUORATE`, `LIFE_CYCLE_BUSY`; a config store error.
pub async fn update(node: &LocalNode, force: bool) -> Result<UpdateCertificatesResponse> {
    let what = "cannot update this node's certificate";
    let before = node.identity.current();
    if before.ca().is_none() {
        return Err(corosync::not_in_cluster(&node.root, what));
    }
    node.require_quorum(what).await?;
    if force {
        let _busy = node.begin(what).await?;
        may_publish(node).await?;
        let renewed = renew(node).await.context(what)?;
        publish(node, renewed).await?;
    }
    reconcile(node).await.context(what)?;
    let now = node.identity.current();
    let renewed = now.chain.first() != before.chain.first();
    Ok(UpdateCertificatesResponse { expires: Some(now.facts.not_after.into()), renewed })
}

/// One pass. Returns `false` if it must be retried later.
async fn reconcile(node: &LocalNode) -> Result<bool> {
    let identity = node.identity.current();
    if identity.ca().is_none() {
        return Ok(true);
    }
    // Not during a create or join, and only on a replica of the cluster's store.
    let Some(_busy) = node.begin_pass() else { return Ok(false) };
    match node.daemons.store_status().await?.state() {
        State::Synchronised => {}
        State::Standalone if separate::was_done_by_hand(node).await? => {
            tracing::info!("this node is no longer in a cluster; switching to a self-signed certificate");
            return node.reset_identity().map(|()| true);
        }
        _ => return Ok(false),
    }
    renew_and_publish(node).await?;
    rekey::catch_up(node).await
}

/// Publishes this node's certificate and gateway now, after a change of its name or address.
pub(crate) async fn refresh(node: &LocalNode) -> Result<()> {
    let _busy = node.begin("cannot update this node's certificate").await?;
    renew_and_publish(node).await
}

async fn may_publish(node: &LocalNode) -> Result<()> {
    replace::leave_if_replaced(node).await?;
    node.require_address("cannot publish this node's certificate")
}

/// The certificate is renewed if it expires soon, or was issued for another name or gateway address.
async fn renew_and_publish(node: &LocalNode) -> Result<()> {
    may_publish(node).await?;
    let identity = node.identity.current();
    let left = identity.facts.not_after.duration_since(SystemTime::now()).unwrap_or_default();
    let has_moved =
        node.gateway_of(node.name.as_str()).await.is_some_and(|published| published != node.gateway());
    let is_outdated = left < RENEWAL || has_moved || identity.facts.common_name != node.name.as_str();
    let certificate = if is_outdated { renew(node).await? } else { pem(&identity.chain[0]) };
    publish(node, certificate).await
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
/// FAILED_PRECONDITION if that CA is missing or is not the one that this node already trusts; a config store error.
pub async fn renew(node: &LocalNode) -> Result<String> {
    renew_for(node, crate::floating::stored(node).await?.as_ref()).await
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
    let failed = |message| Err(Error::without_reason(Code::FailedPrecondition, message));
    let (certificate, key) = (node.store.get(CA_CERTIFICATE).await?, node.store.get(CA_KEY).await?);
    let (Some(certificate), Some(key)) = (certificate, key) else {
        return failed(format!(
            "the config store has no CA: it needs both {CA_CERTIFICATE} and {CA_KEY}; 'pvecm cfg rollback' restores a deleted file"
        ));
    };
    let stored = ca::certificates(&certificate.text())?;
    if node.identity.current().ca().is_some_and(|trusted| *trusted != stored[0]) {
        return failed(format!(
            "the CA in the config store is not the one this node trusts; if {CA_CERTIFICATE} was overwritten, restore it with 'pvecm cfg rollback'"
        ));
    }
    let ca = ClusterCa::from_pem(&certificate.text(), &key.text())?;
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
    let names = floating.map(|floating| &floating.dns_names[..]).unwrap_or_default();
    let renewed = ca.sign_with_names(&request, &subject, names, SystemTime::now())?;
    node.identity.install(&renewed, ca.certificate_pem())?;
    tracing::info!("this node's certificate was renewed");
    Ok(renewed)
}

fn pem(certificate: &CertificateDer<'_>) -> String {
    let text = data_encoding::BASE64.encode(certificate);
    let lines: Vec<&str> =
        text.as_bytes().chunks(64).map(|line| std::str::from_utf8(line).expect("base64 is ASCII")).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}
