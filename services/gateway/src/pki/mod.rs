//! The certificates that the TLS port presents. clusterd issues and renews the node certificate; `quorate_pki` loads it.

pub mod expiry;
mod selection;
pub mod server_tls;
