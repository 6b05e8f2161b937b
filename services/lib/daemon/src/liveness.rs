//! Liveness probe of a daemon: a gRPC health check over its socket.
//!
//! Any response counts, including NOT_SERVING and errors. A daemon that accepts the connection but does not respond is hung.

use std::{path::PathBuf, time::Duration};

use tokio::net::UnixStream;
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::{
    client::{DaemonChannel, daemon_channel, deadline},
    paths::Root,
};

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// The daemon responded.
    Responsive,
    /// The probe timed out.
    Unresponsive,
    /// Nothing listens on the socket: the daemon is starting or has exited.
    NotListening,
}

/// Probes one daemon.
#[derive(Debug)]
pub struct LivenessProbe {
    health: HealthClient<DaemonChannel>,
    socket: PathBuf,
    service: &'static str,
}

impl LivenessProbe {
    /// A probe of a daemon of the node below `root`. Needs a runtime.
    #[must_use]
    pub fn new(root: &Root, daemon: &str) -> Self {
        // The gateway's overall health includes the other daemons, so check a service of its own.
        let service = if daemon == "gatewayd" { "quorate.gateway.v1.AccessService" } else { "" };
        Self { health: HealthClient::new(daemon_channel(root, daemon)), socket: root.socket(daemon), service }
    }

    /// Sends one health check.
    pub async fn probe(&mut self, timeout: Duration) -> Liveness {
        let request = HealthCheckRequest { service: self.service.to_owned() };
        match self.health.check(deadline(request, timeout)).await.map_err(|status| status.code()) {
            Err(Code::DeadlineExceeded) => Liveness::Unresponsive,
            // A broken connection: either keep-alive gave up on a hung daemon, or nothing listens.
            Err(Code::Unavailable) if UnixStream::connect(&self.socket).await.is_ok() => {
                Liveness::Unresponsive
            }
            Err(Code::Unavailable) => Liveness::NotListening,
            Ok(_) | Err(_) => Liveness::Responsive,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;
    use crate::{node::NodeConfig, server::Server, start::Daemon};

    const SOON: Duration = Duration::from_millis(50);

    #[tokio::test]
    async fn a_probe_distinguishes_absent_hung_and_responsive_daemons() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        std::fs::create_dir_all(root.run_dir()).unwrap();
        let mut probe = LivenessProbe::new(&root, "configd");
        assert_eq!(probe.probe(SOON).await, Liveness::NotListening);

        let silent = UnixListener::bind(root.socket("configd")).unwrap();
        assert_eq!(probe.probe(SOON).await, Liveness::Unresponsive);
        drop(silent);
        std::fs::remove_file(root.socket("configd")).unwrap();

        let daemon = Daemon::new("configd", root, NodeConfig::named("hp1".parse().unwrap()));
        let server = Server::new(&daemon).bind(&daemon.socket()).unwrap();
        tokio::spawn(server.serve(daemon.shutdown.clone()));
        let patient = Duration::from_secs(20);
        while probe.probe(patient).await == Liveness::NotListening {}
        assert_eq!(probe.probe(patient).await, Liveness::Responsive);
    }
}
