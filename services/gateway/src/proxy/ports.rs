//! The TCP ports. The Unix socket does not depend on them: while they cannot be bound, local commands still work and show why.

use std::{net::SocketAddr, time::Duration};

use quorate_daemon::{Daemon, last_error, tasks::BoxError, telemetry::chain};
use tokio::{net::TcpListener, time::sleep};

use super::listen::{self, Port};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The bound ports.
pub struct Ports {
    /// Calls over TLS.
    pub tls: TcpListener,
    /// The address of `tls`.
    pub address: SocketAddr,
    /// Metrics, if node.toml enables them.
    pub metrics: Option<TcpListener>,
}

impl Ports {
    /// Resolves the node's address and binds the ports.
    ///
    /// # Errors
    /// The cause and its remedy, as text.
    pub async fn bind(daemon: &Daemon) -> Result<Self, String> {
        let bind = async {
            let node_toml = daemon.root.node_toml();
            let address = SocketAddr::new(daemon.node.resolve_address().await?, daemon.node.gateway_port);
            let tls = listen::bind(address, Port::GATEWAY, &node_toml).await?;
            let metrics = match daemon.node.metrics_listen {
                Some(address) => Some(listen::bind(address, Port::METRICS, &node_toml).await?),
                None => None,
            };
            // Without the scope ID, which means nothing to other nodes.
            let address = SocketAddr::new(address.ip(), tls.local_addr()?.port());
            Ok::<_, BoxError>(Self { address, tls, metrics })
        };
        bind.await.map_err(|error| chain(error.as_ref()))
    }

    /// Retries after a failed `attempt` until it succeeds; `None` at the shutdown.
    pub async fn wait(daemon: &Daemon, mut attempt: Result<Self, String>) -> Option<Self> {
        let mut reported = String::new();
        loop {
            match attempt {
                Ok(ports) => {
                    last_error::clear(&daemon.socket());
                    return Some(ports);
                }
                Err(error) if error != reported => {
                    tracing::error!(error, "serving only the Unix socket until the port can be bound");
                    last_error::record(&daemon.root, daemon.name, &error);
                    reported = error;
                }
                Err(_) => {}
            }
            daemon.shutdown.run_until_cancelled(sleep(RETRY_INTERVAL)).await?;
            attempt = Self::bind(daemon).await;
        }
    }
}
