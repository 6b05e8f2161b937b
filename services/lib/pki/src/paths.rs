//! Paths of the certificates and the nodes' published files in the config store.

/// The cluster CA's certificate.
pub const CA_CERTIFICATE: &str = "pve-root-ca.pem";
/// The cluster CA's private key.
pub const CA_KEY: &str = "priv/pve-root-ca.key";

/// A node's current certificate. Any other certificate of that name is rejected.
#[must_use]
pub fn certificate(node: &str) -> String {
    format!("nodes/{node}/pve-ssl.pem")
}

/// A node's gateway, as `address:port`.
#[must_use]
pub fn gateway(node: &str) -> String {
    format!("nodes/{node}/gateway")
}

/// Marks a node that was admitted but not yet promoted. It contains the node ID.
#[must_use]
pub fn joining(node: &str) -> String {
    format!("nodes/{node}/joining")
}

/// Marks the new name of a node that is being renamed. It contains the old name.
#[must_use]
pub fn renaming(node: &str) -> String {
    format!("nodes/{node}/renaming")
}
