//! The TLS configurations of [`quorate_pki::transfer`], with this daemon's error.

use std::sync::Arc;

use quorate_daemon::Root;
use quorate_pki::transfer::{self, IdentityError};
use rustls::{ClientConfig, ServerConfig};

use crate::error::Error;

/// The server configuration; requires a client certificate.
pub(crate) fn server(root: &Root) -> Result<Arc<ServerConfig>, Error> {
    transfer::server_config(root).map_err(convert)
}

/// The client configuration. `protocols` is the ALPN list.
pub(crate) fn client(root: &Root, protocols: &[&[u8]]) -> Result<Arc<ClientConfig>, Error> {
    transfer::client_config(root, protocols).map_err(convert)
}

fn convert(IdentityError { path, source }: IdentityError) -> Error {
    Error::Identity { path, source }
}
