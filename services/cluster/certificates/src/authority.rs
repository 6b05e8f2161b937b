//! Loads the cluster CA from the config store.
//!
//! The replacement of a lost CA carries the [cluster's ID](ca::cluster_id), so every node switches to it once its replica has it, however
//! long the node was off. The ring needs no certificate. A node does not switch to another cluster's CA.

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
    read_cache,
};
use quorate_pki::{
    ca::{self, CertificateFacts, ClusterCa},
    paths::{self, CA_CERTIFICATE, CA_KEY},
    tls,
};
use quorate_types::Reason;
use rustls_pki_types::CertificateDer;
use tonic::Code;

pub(super) const REPLACE: &str = "delete pve-root-ca.pem and priv/pve-root-ca.key, and run 'pvecm updatecerts --force'; \
                                  clients must then trust the new CA";

/// A CA that this node may sign with.
pub struct Authority {
    /// The key and the certificate, for signing.
    pub ca: ClusterCa,
    /// The certificate in DER.
    pub certificate: CertificateDer<'static>,
}

/// Why the stored CA cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// Both files are missing.
    #[error("the config store has no CA")]
    Missing,
    /// Only the key exists.
    #[error("the CA's certificate pve-root-ca.pem is missing")]
    NoCertificate,
    /// Only the certificate exists.
    #[error("the CA's key priv/pve-root-ca.key is missing")]
    NoKey,
    /// The files are another cluster's.
    #[error("the CA in the config store is not the one this node trusts")]
    Foreign,
    /// The files cannot be parsed, or do not belong together.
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
            Problem::Damaged => Self::precondition(Reason::CertificateFailed, message),
            _ => Self::without_reason(Code::FailedPrecondition, message),
        }
    }
}

/// The stored CA. The inner error tells why it cannot be used.
///
/// # Errors
/// A config store error.
pub async fn load(node: &NodeAccess) -> Result<Result<Authority, Problem>> {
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

/// The certificate that the node `name` has published, if `ca` issued it.
///
/// # Errors
/// A config store error.
pub async fn published(
    node: &NodeAccess,
    name: &str,
    ca: &CertificateDer<'_>,
) -> Result<Option<CertificateDer<'static>>> {
    let file = node.store.get(&paths::certificate(name)).await?;
    Ok(file.and_then(|file| first(&file.text())).filter(|certificate| tls::is_issued_by(certificate, ca)))
}

/// This node's published certificate, if `ca` issued it for the node's current key.
///
/// # Errors
/// A config store error.
pub async fn own_published(
    node: &NodeAccess,
    ca: &CertificateDer<'_>,
) -> Result<Option<CertificateDer<'static>>> {
    let (found, identity) = (published(node, node.name.as_str(), ca).await?, node.identity.current());
    Ok(found.filter(|der| CertificateFacts::from_der(der).is_ok_and(|facts| identity.key.fits(&facts))))
}
