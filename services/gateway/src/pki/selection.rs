//! Selects the certificate for a handshake: the floating address's, the node's custom one, or the node certificate.
//!
//! Other nodes verify the cluster's CA, and so may gRPC clients. They offer HTTP/2 without HTTP/1.1 (ALPN), and nodes send
//! either no server name or one without a dot. The certificates guide has the rules as a table.

use std::{net::IpAddr, sync::Arc};

use quorate_pki::{custom::Custom, host, identity::Identity};
use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

/// The custom certificates that this node serves.
#[derive(Debug, Clone, Default)]
pub(super) struct CustomCertificates {
    pub(super) node: Option<Custom>,
    pub(super) floating: Option<Custom>,
}

/// The resolver of one connection.
pub(super) struct Selection {
    pub(super) certificates: Arc<CustomCertificates>,
    pub(super) identity: Arc<Identity>,
    /// The address that the client connected to. Used if the client sends no server name.
    pub(super) address: Option<IpAddr>,
    /// Presents the node certificate.
    pub(super) fallback: Arc<dyn ResolvesServerCert>,
}

impl Selection {
    fn custom(&self, name: Option<&str>, protocols: &[&[u8]]) -> Option<&Custom> {
        let offers = |protocol: &str| protocols.contains(&protocol.as_bytes());
        let (node, floating) = (self.certificates.node.as_ref(), self.certificates.floating.as_ref());
        if offers("h2") && !offers("http/1.1") {
            let (name, own) = (name.filter(|name| name.contains('.'))?, &self.identity.facts);
            // Since release 0.2, gRPC clients verify the floating address's names with the cluster's CA.
            let is_floating = own.covers(name) && !host::is_full_name(&own.common_name, name);
            return covering([floating, node.filter(|_| !is_floating)], name, &own.common_name);
        }
        let address = self.address.map(|address| address.to_canonical().to_string());
        let name = name.or(address.as_deref()).unwrap_or_default();
        covering([floating, node], name, &self.identity.facts.common_name)
            .or(node.filter(|_| offers("http/1.1")))
    }
}

/// The first of the floating address's and the node's certificate that covers `name`. For the node's own name, the last.
fn covering<'a>(certificates: [Option<&'a Custom>; 2], name: &str, node: &str) -> Option<&'a Custom> {
    let mut found = certificates.into_iter().flatten().filter(|custom| custom.facts.covers(name));
    if host::is_full_name(node, name) { found.next_back() } else { found.next() }
}

impl ResolvesServerCert for Selection {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let protocols: Vec<&[u8]> = hello.alpn().into_iter().flatten().collect();
        match self.custom(hello.server_name(), &protocols) {
            Some(custom) => Some(custom.certified.clone()),
            None => self.fallback.resolve(hello),
        }
    }
}

impl std::fmt::Debug for Selection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Selection")
    }
}
