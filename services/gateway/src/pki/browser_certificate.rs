//! An optional custom certificate for browsers: `nodes/NODE/pveproxy-ssl.pem` and `.key`.
//!
//! Connections between nodes keep using the cluster's certificates. ALPN distinguishes the clients: browsers and similar
//! programs also offer HTTP/1.1.

use std::{sync::Arc, time::Duration};

use quorate_client::ConfigStore;
use quorate_daemon::telemetry::chain;
use quorate_pki::ca;
use rustls::{
    ServerConfig,
    crypto::ring,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject as _};

/// How often the certificate is reloaded from the config store.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Selects the custom certificate for browsers and the node certificate for other clients.
#[derive(Debug)]
struct BrowserResolver {
    own: Arc<CertifiedKey>,
    others: Arc<dyn ResolvesServerCert>,
}

impl ResolvesServerCert for BrowserResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_browser =
            hello.alpn().is_some_and(|mut offered| offered.any(|protocol| protocol == b"http/1.1"));
        if is_browser { Some(self.own.clone()) } else { self.others.resolve(hello) }
    }
}

/// A copy of `config` that presents the custom certificate to browsers.
#[must_use]
pub fn with(config: &ServerConfig, own: Arc<CertifiedKey>) -> Arc<ServerConfig> {
    let mut config = config.clone();
    config.cert_resolver = Arc::new(BrowserResolver { own, others: config.cert_resolver.clone() });
    Arc::new(config)
}

/// Loads the custom certificate; `None` if there is none. While configd is unavailable, `current` stays in use.
///
/// # Errors
/// A description of the problem with the files.
pub async fn find(
    store: &ConfigStore,
    node: &str,
    current: Option<Arc<CertifiedKey>>,
) -> Result<Option<Arc<CertifiedKey>>, String> {
    let path = format!("nodes/{node}/pveproxy-ssl");
    let (certificate, key) =
        (store.get(&format!("{path}.pem")).await, store.get(&format!("{path}.key")).await);
    let (Ok(certificate), Ok(key)) = (certificate, key) else { return Ok(current) };
    let Some(certificate) = certificate else { return Ok(None) };
    let Some(key) = key else { return Err(format!("{path}.pem exists, but {path}.key is missing")) };
    load(&certificate.text(), &key.content)
        .map(Some)
        .map_err(|why| format!("{path}.pem cannot be used: {why}"))
}

fn load(certificate: &str, key: &[u8]) -> Result<Arc<CertifiedKey>, String> {
    let certificates = ca::certificates(certificate).map_err(|error| chain(&error))?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| error.to_string())?;
    let both = CertifiedKey::from_der(certificates, key, &ring::default_provider());
    both.map(Arc::new).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn generate() -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let certificate =
            CertificateParams::new(vec!["hp1.example.org".into()]).unwrap().self_signed(&key).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    #[test]
    fn a_certificate_needs_its_own_key() {
        let ((certificate, key), (_, another)) = (generate(), generate());
        assert!(load(&certificate, key.as_bytes()).is_ok());
        for wrong in [another.as_str(), "", "no PEM"] {
            assert!(load(&certificate, wrong.as_bytes()).is_err());
        }
        assert!(load("", key.as_bytes()).is_err());
    }
}
