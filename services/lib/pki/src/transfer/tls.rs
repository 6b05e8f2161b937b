//! Mutual TLS with the cluster's certificates. The client verifies the server's node name.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_daemon::Root;
use rustls::{CipherSuite, ClientConfig, RootCertStore, ServerConfig, server::WebPkiClientVerifier};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The node's key or certificate cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the node's key and certificate in {}", path.display())]
pub struct IdentityError {
    /// Their directory.
    pub path: PathBuf,
    /// The cause.
    pub source: BoxError,
}

/// The node's key and certificate chain as gatewayd stores them: the node's certificate first, the CA's last.
struct Identity {
    key: PrivateKeyDer<'static>,
    chain: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
}

/// The server configuration; requires a client certificate.
///
/// # Errors
/// [`IdentityError`].
pub fn server_config(root: &Root) -> Result<Arc<ServerConfig>, IdentityError> {
    with_identity(root, |identity| {
        let provider = Arc::new(crate::tls::provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(identity.roots, provider.clone()).build()?;
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(identity.chain, identity.key)?;
        Ok(Arc::new(config))
    })
}

/// The client configuration. `protocols` is the ALPN list.
///
/// # Errors
/// [`IdentityError`].
pub fn client_config(root: &Root, protocols: &[&[u8]]) -> Result<Arc<ClientConfig>, IdentityError> {
    with_identity(root, |identity| {
        // Encryption dominates the CPU cost of a migration, and AES-128 is as strong as the key exchange.
        let mut provider = crate::tls::provider();
        provider
            .cipher_suites
            .sort_by_key(|offered| offered.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(identity.roots)
            .with_client_auth_cert(identity.chain, identity.key)?;
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(Arc::new(config))
    })
}

/// The files are read on every call, since the certificate may have been renewed.
fn with_identity<T>(
    root: &Root,
    make: impl FnOnce(Identity) -> Result<T, BoxError>,
) -> Result<T, IdentityError> {
    let directory = root.state_dir("gatewayd");
    let made = read(&directory).and_then(make);
    made.map_err(|source| IdentityError { path: directory, source })
}

fn read(directory: &Path) -> Result<Identity, BoxError> {
    let key = PrivateKeyDer::from_pem_slice(&fs::read(directory.join("node.key"))?)?;
    let pem = fs::read(directory.join("node.pem"))?;
    let chain = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>()?;
    let [_, .., ca] = &chain[..] else {
        return Err("the certificate is not signed by a cluster CA".into());
    };
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone())?;
    Ok(Identity { key, chain, roots: Arc::new(roots) })
}
