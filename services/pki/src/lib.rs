//! Credentials and TLS connections, shared by gatewayd and clusterd.
//!
//! | module | holds |
//! |---|---|
//! | [`ca`] | the cluster CA, node keys and certificates |
//! | [`identity`] | this node's key and certificate on disk |
//! | [`token`] | join tokens and their stored records |
//! | [`fingerprint`], [`tls`] | certificate pinning, and the TLS configuration of both sides |
//! | [`peer`] | connecting to another node's gateway |
//! | [`paths`] | where the config store keeps certificates and gateway addresses |

pub mod ca;
pub mod fingerprint;
pub mod identity;
pub mod paths;
pub mod peer;
pub mod tls;
pub mod token;
