//! The certificates that the TLS port presents. clusterd issues and renews the node certificate; `quorate_pki` loads it.

pub mod browser_certificate;
pub mod expiry;
pub mod server_tls;
