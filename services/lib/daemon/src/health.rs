//! Per-service health, following the gRPC health checking protocol.
//!
//! A service is SERVING when it can handle requests correctly. The empty service name denotes the whole daemon, which
//! is SERVING when all of its services are.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tonic_health::{ServingStatus, server::HealthReporter};

use crate::service_manager::ServiceManager;

/// Publishes the serving status of a daemon's services.
#[derive(Debug, Clone)]
pub struct Health {
    reporter: HealthReporter,
    services: Arc<Mutex<BTreeMap<&'static str, bool>>>,
    manager: ServiceManager,
}

impl Health {
    pub(crate) fn new(manager: ServiceManager) -> Self {
        Self { reporter: HealthReporter::new(), services: Arc::default(), manager }
    }

    pub(crate) fn reporter(&self) -> HealthReporter {
        self.reporter.clone()
    }

    /// Registers a service, initially as not serving.
    pub(crate) fn declare(&self, service: &'static str) {
        self.services.lock().insert(service, false);
    }

    /// Publishes the status of all registered services.
    pub(crate) async fn publish(&self) {
        let services = self.services.lock().clone();
        for (service, serving) in services {
            self.set(service, serving).await;
        }
    }

    /// Sets the serving status of a service, given by its full name such as `quorate.quorum.v1.QuorumService`. Watchers
    /// are notified of a change.
    pub async fn set(&self, service: &'static str, serving: bool) {
        let (changed, waiting) = {
            let mut services = self.services.lock();
            let before = services.insert(service, serving);
            let waiting = services.iter().filter(|(_, serving)| !**serving).map(|(service, _)| *service);
            (before != Some(serving), waiting.collect::<Vec<_>>())
        };
        if changed {
            tracing::info!(service, serving, "health");
            self.manager.status(&line(&waiting));
        }
        self.reporter.set_service_status(service, status(serving)).await;
        self.reporter.set_service_status("", status(waiting.is_empty())).await;
    }

    /// Sets all services to not serving, and ends the watches, which would otherwise delay the shutdown.
    pub(crate) async fn set_none_serving(&self) {
        let services: Vec<_> = self.services.lock().keys().copied().collect();
        for service in &services {
            self.set(service, false).await;
        }
        let mut reporter = self.reporter();
        for service in services.into_iter().chain([""]) {
            reporter.clear_service_status(service).await;
            reporter.set_service_status(service, ServingStatus::NotServing).await;
        }
    }
}

/// The status line for `systemctl status`.
fn line(waiting: &[&str]) -> String {
    if waiting.is_empty() { "serving".to_owned() } else { format!("not serving yet: {}", waiting.join(", ")) }
}

fn status(serving: bool) -> ServingStatus {
    if serving { ServingStatus::Serving } else { ServingStatus::NotServing }
}

#[cfg(test)]
mod tests {
    use tonic_health::pb::{HealthCheckRequest, health_check_response, health_client::HealthClient};

    use crate::{Daemon, Root, Server, client::daemon_channel, node::NodeConfig};

    #[tokio::test]
    async fn a_shutdown_ends_health_watches_instead_of_waiting_for_them() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        std::fs::create_dir_all(root.run_dir()).unwrap();
        let mut client = HealthClient::new(daemon_channel(&root, "quorumd"));
        let daemon = Daemon::new("quorumd", root, NodeConfig::named("hp1".parse().unwrap()));
        let server = Server::new(&daemon).bind(&daemon.socket()).unwrap();
        let served = tokio::spawn(server.serve(daemon.shutdown.clone()));
        let mut watch = client.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
        assert_eq!(
            watch.message().await.unwrap().unwrap().status(),
            health_check_response::ServingStatus::Serving
        );

        daemon.shutdown.cancel();

        // If the shutdown ran into its timeout instead, the stream would stay open or fail.
        let end = async { while watch.message().await.unwrap().is_some() {} };
        tokio::time::timeout(std::time::Duration::from_secs(30), end).await.unwrap();
        served.await.unwrap().unwrap();
    }
}
