//! Loads the cluster CA from the config store, and replaces a lost one.
//!
//! A replacement carries the [cluster's ID](ca::cluster_id), so every node switches to it once its replica has it, however
//! long the node was off. The ring needs no certificate. A node does not switch to another cluster's CA.

use std::time::{Duration, SystemTime};

use quorate_client::Transaction;
use quorate_pki::{
    ca::{self, CertificateFacts, ClusterCa},
    paths::{self, CA_CERTIFICATE, CA_KEY},
    tls,
    token::TOKEN_DIRECTORY,
};
use quorate_types::Reason;
use rustls_pki_types::CertificateDer;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::{
    LocalNode, corosync,
    error::{Error, Result},
    lifecycle::online,
    read_cache,
};

/// Time for the other nodes to switch to a new CA.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const REPLACE: &str = "delete pve-root-ca.pem and priv/pve-root-ca.key, and run 'pvecm updatecerts --force'; \
                                  clients must then trust the new CA";

/// A CA that this node may sign with.
pub(crate) struct Authority {
    pub(crate) ca: ClusterCa,
    pub(crate) certificate: CertificateDer<'static>,
}

/// Why the stored CA cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Problem {
    #[error("the config store has no CA")]
    Missing,
    #[error("the CA's certificate pve-root-ca.pem is missing")]
    NoCertificate,
    #[error("the CA's key priv/pve-root-ca.key is missing")]
    NoKey,
    #[error("the CA in the config store is not the one this node trusts")]
    Foreign,
    #[error("the CA's files pve-root-ca.pem and priv/pve-root-ca.key are damaged or do not match")]
    Damaged,
}

impl Problem {
    pub(super) fn remedy(self) -> &'static str {
        match self {
            Self::Missing => {
                "restore pve-root-ca.pem and priv/pve-root-ca.key with 'pvecm cfg rollback', or create a new CA with \
                 'pvecm updatecerts --force' on a node that has its certificate"
            }
            Self::NoCertificate | Self::NoKey | Self::Foreign | Self::Damaged => {
                "restore the file with 'pvecm cfg rollback'; or delete both pve-root-ca.pem and priv/pve-root-ca.key, and \
                 create a new CA with 'pvecm updatecerts --force'"
            }
        }
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        let message = format!("{problem}; {}", problem.remedy());
        match problem {
            Problem::Damaged => Self::new(Code::FailedPrecondition, Reason::CertificateFailed, message),
            _ => Self::without_reason(Code::FailedPrecondition, message),
        }
    }
}

/// The stored CA. The outer error is the config store's.
pub(crate) async fn load(node: &LocalNode) -> Result<Result<Authority, Problem>> {
    let certificate = read_cache::get(&node.store, CA_CERTIFICATE).await?;
    let (text, key) = match (certificate, read_cache::get(&node.store, CA_KEY).await?) {
        (Some(certificate), Some(key)) => (certificate.text(), key.text()),
        (Some(_), None) => return Ok(Err(Problem::NoKey)),
        (None, Some(_)) => return Ok(Err(Problem::NoCertificate)),
        (None, None) => return Ok(Err(Problem::Missing)),
    };
    let Some(certificate) = first(&text) else { return Ok(Err(Problem::Damaged)) };
    let differs = node.identity.current().cluster_id().is_some_and(|id| id != ca::cluster_id(&certificate));
    // If the stored CA has certified this node's key, then the local file is the wrong one.
    if differs && own_published(node, &certificate).await?.is_none() {
        return Ok(Err(Problem::Foreign));
    }
    Ok(ClusterCa::from_pem(&text, &key).map(|ca| Authority { ca, certificate }).map_err(|_| Problem::Damaged))
}

fn first(pem: &str) -> Option<CertificateDer<'static>> {
    ca::certificates(pem).ok()?.into_iter().next()
}

async fn published(
    node: &LocalNode,
    name: &str,
    ca: &CertificateDer<'_>,
) -> Result<Option<CertificateDer<'static>>> {
    let file = node.store.get(&paths::certificate(name)).await?;
    Ok(file.and_then(|file| first(&file.text())).filter(|certificate| tls::is_issued_by(certificate, ca)))
}

/// This node's published certificate, if `ca` issued it for the node's current key.
pub(crate) async fn own_published(
    node: &LocalNode,
    ca: &CertificateDer<'_>,
) -> Result<Option<CertificateDer<'static>>> {
    let (found, identity) = (published(node, node.name.as_str(), ca).await?, node.identity.current());
    Ok(found.filter(|der| CertificateFacts::from_der(der).is_ok_and(|facts| identity.key.fits(&facts))))
}

/// Restores a deleted CA certificate from this node's copy. If the key is gone too, `force` creates a new CA.
/// Returns whether it did.
pub(crate) async fn recover(node: &LocalNode, force: bool) -> Result<bool> {
    let Some(trusted) = node.identity.current().ca().cloned() else { return Ok(false) };
    if node.store.get(CA_CERTIFICATE).await?.is_some() {
        return Ok(false);
    }
    let mut transaction = Transaction::default();
    if let Some(key) = node.store.get(CA_KEY).await? {
        let pem = ca::to_pem("CERTIFICATE", &trusted);
        ClusterCa::from_pem(&pem, &key.text()).map_err(|_| Problem::Damaged)?;
        transaction.check(CA_KEY, key.version);
        transaction.put(CA_CERTIFICATE, pem, Some(0));
        node.store.transact(transaction).await?;
        return Ok(false);
    }
    if !force {
        return Ok(false);
    }
    let conf = corosync::read(node, "cannot create a CA").await?.conf;
    let ca = ClusterCa::successor(&conf.totem.cluster_name, &trusted, SystemTime::now())?;
    node.store.ensure_dir("priv").await?;
    // Join tokens pin the old CA.
    for token in node.store.list(TOKEN_DIRECTORY).await? {
        node.store.delete(&token.path, None).await?;
    }
    transaction.put(CA_KEY, ca.key_pem(), Some(0));
    transaction.put(CA_CERTIFICATE, ca.certificate_pem().to_owned(), Some(0));
    match node.store.transact(transaction).await {
        Ok(_) => node.log("root@pam", "the cluster has a new CA; all join tokens were revoked").await,
        Err(error) => {
            // The command may run on all nodes at once.
            return node
                .store
                .get_linearizable(CA_CERTIFICATE)
                .await?
                .map(|_| false)
                .ok_or_else(|| error.into());
        }
    }
    Ok(true)
}

/// Waits briefly for the online nodes, and returns all nodes that have no certificate of the current CA.
pub(crate) async fn pending_nodes(node: &LocalNode) -> Result<Vec<String>> {
    let (authority, deadline) = (load(node).await??, Instant::now() + PEER_TIMEOUT);
    let members = node.cluster_conf().await.map(|conf| conf.nodes).unwrap_or_default();
    let online = online(&node.daemons.quorum_status().await?);
    loop {
        let (mut pending, mut is_awaited) = (Vec::new(), false);
        for member in &members {
            if published(node, member.name.as_str(), &authority.certificate).await?.is_none() {
                pending.push(member.name.to_string());
                is_awaited |= online.contains(&member.id.get());
            }
        }
        if !is_awaited || deadline < Instant::now() {
            return Ok(pending);
        }
        sleep(node.timeouts.pause).await;
    }
}
