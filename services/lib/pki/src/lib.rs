//! Credentials and TLS connections, shared by gatewayd, clusterd, guestd and migrationd.
//!
//! | module | holds |
//! |---|---|
//! | [`ca`] | the cluster CA, node keys and certificates |
//! | [`identity`] | this node's key and certificate on disk |
//! | [`custom`], [`host`] | custom certificates; the host's full names |
//! | [`token`] | join tokens and their stored records |
//! | [`fingerprint`], [`tls`] | certificate pinning, and the TLS configuration of both sides |
//! | [`nodes`], [`peer`] | finding another node's gateway, and connecting to it |
//! | [`probe`] | asking missing nodes whether they still run |
//! | [`transfer`] | bulk data between nodes |
//! | [`validity`] | diagnosing a connection that fails because of a wrong clock |
//! | [`paths`] | where the config store keeps certificates and gateway addresses |

pub mod ca;
pub mod custom;
pub mod fingerprint;
pub mod host;
pub mod identity;
pub mod nodes;
pub mod paths;
pub mod peer;
pub mod probe;
pub mod tls;
pub mod token;
pub mod transfer;
pub mod validity;
