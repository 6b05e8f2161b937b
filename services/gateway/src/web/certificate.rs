//! A certificate for browsers, if the operator brings one that they know: `nodes/NODE/pveproxy-ssl.pem`, its key beside it.
//!
//! The nodes among themselves keep the cluster's certificates. Who is who shows in what a client offers to speak: browsers, and
//! programs like them, also HTTP/1.1.

use std::{sync::Arc, time::Duration};

use quorate_daemon::telemetry::chain;
use quorate_pki::ca;
use rustls::{
    ServerConfig,
    crypto::ring,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject as _};

use crate::tree::Tree;

/// How often the tree is asked for another one.
pub const LOOK: Duration = Duration::from_secs(60);

/// What browsers get in place of the cluster's certificate.
#[derive(Debug)]
struct ForBrowsers {
    own: Arc<CertifiedKey>,
    others: Arc<dyn ResolvesServerCert>,
}

impl ResolvesServerCert for ForBrowsers {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_browser =
            hello.alpn().is_some_and(|mut spoken| spoken.any(|protocol| protocol == b"http/1.1"));
        if is_browser { Some(self.own.clone()) } else { self.others.resolve(hello) }
    }
}

/// The same server, with a certificate of its own for browsers.
#[must_use]
pub fn with(config: &ServerConfig, own: Arc<CertifiedKey>) -> Arc<ServerConfig> {
    let mut config = config.clone();
    config.cert_resolver = Arc::new(ForBrowsers { own, others: config.cert_resolver.clone() });
    Arc::new(config)
}

/// The certificate in the tree; `None` if there is none, or the tree does not answer.
///
/// # Errors
/// In words, what is wrong with the files.
pub async fn find(tree: &Tree, node: &str) -> Result<Option<Arc<CertifiedKey>>, String> {
    let path = format!("nodes/{node}/pveproxy-ssl");
    let (certificate, key) =
        (tree.read(&format!("{path}.pem")).await, tree.read(&format!("{path}.key")).await);
    let Ok(Some(certificate)) = certificate else { return Ok(None) };
    let Ok(Some(key)) = key else { return Err(format!("there is no {path}.key beside {path}.pem")) };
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

    fn made() -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let certificate =
            CertificateParams::new(vec!["hp1.example.org".into()]).unwrap().self_signed(&key).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    #[test]
    fn a_certificate_needs_its_own_key() {
        let ((certificate, key), (_, another)) = (made(), made());
        assert!(load(&certificate, key.as_bytes()).is_ok());
        for wrong in [another.as_str(), "", "no PEM"] {
            assert!(load(&certificate, wrong.as_bytes()).is_err());
        }
        assert!(load("", key.as_bytes()).is_err());
    }
}
