//! `PowerService`: the reboot and power-off of this node, and the shutdown of the cluster.
//!
//! | file | holds |
//! |---|---|
//! | `host.rs` | this node's reboot and power-off |
//! | `members.rs` | the calls to each node |
//! | `plan.rs` | the checks and the order of a cluster shutdown |
//! | `shutdown.rs` | its procedure |

mod host;
mod members;
mod plan;
mod shutdown;

use std::sync::Arc;

use quorate_daemon::{Daemon, caller, host_power};
use quorate_proto::cluster::v1::{self as api, power_service_server::PowerService};
use tonic::{Request, Response, Status};

use self::shutdown::ClusterShutdown;
use crate::{LocalNode, procedure::Runner, update::job::Jobs};

/// Implements `PowerService`. Cheap to clone.
#[derive(Clone)]
pub struct Power {
    node: Arc<LocalNode>,
    runner: Runner,
    jobs: Jobs,
}

impl Power {
    /// Creates the service.
    #[must_use]
    pub fn new(daemon: &Daemon, node: Arc<LocalNode>, runner: Runner) -> Self {
        Self { jobs: Jobs::new(&node.root, daemon.manager.is_present()), node, runner }
    }

    /// Resumes an interrupted cluster shutdown.
    pub fn resume(&self) {
        self.runner.resume::<ClusterShutdown>(self);
    }
}

#[quorate_service_macro::service]
impl PowerService for Power {
    async fn set_node_power(
        &self,
        request: Request<api::SetNodePowerRequest>,
    ) -> Result<Response<api::SetNodePowerResponse>, Status> {
        let quorum_warning = self.set_power(request.get_ref(), &caller::of(&request)).await?;
        Ok(Response::new(api::SetNodePowerResponse { quorum_warning }))
    }

    async fn shut_down_cluster(
        &self,
        request: Request<api::ShutDownClusterRequest>,
    ) -> Result<Response<api::ShutDownClusterResponse>, Status> {
        let api::ShutDownClusterRequest { force, dry_run } = *request.get_ref();
        let mut plan = self.plan(force).await?;
        if !dry_run {
            let procedure =
                ClusterShutdown::new(plan.nodes.clone(), force, host_power::boot_id(&self.node.root));
            plan.procedure_id = self.runner.start(procedure, self.clone(), caller::of(&request)).await?;
        }
        Ok(Response::new(plan))
    }

    async fn cancel_cluster_shutdown(
        &self,
        request: Request<api::CancelClusterShutdownRequest>,
    ) -> Result<Response<api::CancelClusterShutdownResponse>, Status> {
        // The procedure, on whichever node, fails at its next step.
        let votes = self.node.daemons.quorum_status().await?;
        let nodes = self.release(&self.online(&votes)).await?;
        if !nodes.is_empty() {
            self.node.log(caller::of(&request), "cancelled the cluster shutdown").await;
        }
        Ok(Response::new(api::CancelClusterShutdownResponse { nodes }))
    }
}
