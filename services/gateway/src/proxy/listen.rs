//! Binding the TCP ports, with errors that name the setting to change.

use std::{io, net::SocketAddr};

use quorate_daemon::scoped::ScopedIp;
use tokio::net::TcpListener;

/// The purpose of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// Calls over TLS.
    Gateway,
    /// Metrics.
    Metrics,
}

impl Port {
    /// The key of node.toml that sets the port.
    const fn port_key(self) -> &'static str {
        match self {
            Self::Gateway => "gateway_port",
            Self::Metrics => "metrics_listen",
        }
    }

    /// The key of node.toml that sets the address.
    const fn address_key(self) -> &'static str {
        match self {
            Self::Gateway => "address",
            Self::Metrics => "metrics_listen",
        }
    }
}

/// A port cannot be bound.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// Another socket is bound to it.
    #[error(
        "cannot listen on {address}: port {port} is in use by another program; stop it, or set \
         '{key}' in {node_toml} to a free port",
        port = address.port(),
        key = purpose.port_key()
    )]
    InUse {
        /// Address and port.
        address: SocketAddr,
        /// The port's purpose.
        purpose: Port,
        /// The file that sets the port.
        node_toml: String,
    },
    /// The address does not belong to this host.
    #[error(
"cannot listen on {address}: {ip} is not an address of this host; set '{key}' in {node_toml}",
        ip = address.ip(),
        key = purpose.address_key()
    )]
    NotLocal {
        /// Address and port.
        address: SocketAddr,
        /// The port's purpose.
        purpose: Port,
        /// The file that sets the address.
        node_toml: String,
    },
    /// Any other error of `bind`.
    #[error("cannot listen on {address}; another port can be set as '{}' in {node_toml}", purpose.port_key())]
    Other {
        /// Address and port.
        address: SocketAddr,
        /// The port's purpose.
        purpose: Port,
        /// The file that sets the port.
        node_toml: String,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
}

/// Binds the port.
///
/// # Errors
/// [`PortError`], which names the setting to change.
pub async fn bind(
    address: SocketAddr,
    purpose: Port,
    node_toml: &std::path::Path,
) -> Result<TcpListener, PortError> {
    let node_toml = node_toml.display().to_string();
    let local = match address {
        SocketAddr::V6(v6) if v6.scope_id() == 0 => ScopedIp::from(address.ip()).local(address.port()),
        _ => Ok(address),
    };
    let local = local.map_err(|source| PortError::Other {
        address,
        purpose,
        node_toml: node_toml.clone(),
        source,
    })?;
    TcpListener::bind(local).await.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => PortError::InUse { address, purpose, node_toml },
        io::ErrorKind::AddrNotAvailable => PortError::NotLocal { address, purpose, node_toml },
        _ => PortError::Other { address, purpose, node_toml, source },
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[tokio::test]
    async fn a_port_in_use_names_the_address_and_the_setting() {
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = taken.local_addr().unwrap();

        for (purpose, key) in [(Port::Gateway, "gateway_port"), (Port::Metrics, "metrics_listen")] {
            let error =
                bind(address, purpose, Path::new("/etc/quorate/node.toml")).await.unwrap_err().to_string();
            assert!(error.contains(&address.to_string()), "{error}");
            assert!(error.contains(&format!("'{key}' in /etc/quorate/node.toml")), "{error}");
        }
    }

    #[tokio::test]
    async fn an_address_of_another_host_is_reported_as_not_local() {
        let address = "192.0.2.1:8006".parse().unwrap();
        let error = bind(address, Port::Gateway, Path::new("node.toml")).await.unwrap_err();
        assert!(matches!(error, PortError::NotLocal { .. }), "{error}");
    }
}
