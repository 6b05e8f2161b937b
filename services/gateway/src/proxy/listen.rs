//! Binding the TCP ports, with errors that name the setting to change.

use std::{io, net::SocketAddr, path::Path};

use quorate_daemon::{scoped::ScopedIp, telemetry::chain};
use tokio::net::TcpListener;

/// The keys of node.toml that configure a port.
#[derive(Debug, Clone, Copy)]
pub struct Port {
    address_key: &'static str,
    port_key: &'static str,
}

impl Port {
    /// Calls over TLS.
    pub const GATEWAY: Self = Self { address_key: "address", port_key: "gateway_port" };
    /// Metrics.
    pub const METRICS: Self = Self { address_key: "metrics_listen", port_key: "metrics_listen" };
}

/// Binds the port.
///
/// # Errors
/// The cause as text, which names the setting to change.
pub async fn bind(address: SocketAddr, keys: Port, node_toml: &Path) -> Result<TcpListener, String> {
    let Port { address_key, port_key } = keys;
    let (ip, port, node_toml) = (address.ip(), address.port(), node_toml.display());
    let failed = |error: io::Error| {
        format!(
            "cannot listen on {address}; another port can be set as '{port_key}' in {node_toml}: {}",
            chain(&error)
        )
    };
    let local = match address {
        SocketAddr::V6(v6) if v6.scope_id() == 0 => ScopedIp::from(ip).local(port).map_err(failed)?,
        _ => address,
    };
    TcpListener::bind(local).await.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => format!(
            "cannot listen on {address}: port {port} is in use by another program; stop it, or set \
             '{port_key}' in {node_toml} to a free port"
        ),
        io::ErrorKind::AddrNotAvailable => format!(
            "cannot listen on {address}: {ip} is not an address of this host; set '{address_key}' in {node_toml}"
        ),
        _ => failed(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_in_use_names_the_address_and_the_setting() {
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = taken.local_addr().unwrap();

        for (purpose, key) in [(Port::GATEWAY, "gateway_port"), (Port::METRICS, "metrics_listen")] {
            let error = bind(address, purpose, Path::new("/etc/quorate/node.toml")).await.unwrap_err();
            assert!(error.contains(&address.to_string()), "{error}");
            assert!(error.contains(&format!("'{key}' in /etc/quorate/node.toml")), "{error}");
        }
    }

    #[tokio::test]
    async fn an_address_of_another_host_is_reported_as_not_local() {
        let address = "192.0.2.1:8006".parse().unwrap();
        let error = bind(address, Port::GATEWAY, Path::new("node.toml")).await.unwrap_err();
        assert!(
            error.ends_with("192.0.2.1 is not an address of this host; set 'address' in node.toml"),
            "{error}"
        );
    }
}
