//! `NodeService`: changes the name or the addresses of a node.
//!
//! | module | holds |
//! |---|---|
//! | `rename/` | the `node-rename` procedure |
//! | `address/` | the `address-change` procedure |
//! | `catch_up.rs` | on a node that was offline during a change of addresses, ports or encryption |
//! | `conf.rs` | reads and replaces this node's corosync.conf, with or without quorum |
//! | `replication.rs` | the jobs and records of disk replication that name a node |
//! | `identity.rs` | node.toml, and the restart of the daemons that have read it |
//!
//! Both procedures only roll forward. Every step is idempotent, so repeating the command completes one that has failed.

mod address;
pub mod catch_up;
mod conf;
mod identity;
pub(crate) mod rename;
pub(crate) mod replication;

use std::{sync::Arc, time::Duration};

use quorate_daemon::caller;
use quorate_proto::cluster::v1::{
    ChangeAddressRequest, ChangeAddressResponse, GetConfRequest, GetConfResponse, InstallConfRequest,
    InstallConfResponse, RenameNodeRequest, RenameNodeResponse, node_service_server::NodeService,
};
use quorate_types::Reason;
use tonic::{Request, Response, Status};

use crate::{
    LocalNode,
    error::{Error, Result},
    procedure::Runner,
};

/// Time limit of one step, including its retries.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The gRPC service for names and addresses.
#[derive(Clone)]
pub struct Nodes {
    node: Arc<LocalNode>,
    runner: Runner,
}

impl Nodes {
    /// The service of this node.
    #[must_use]
    pub fn new(node: Arc<LocalNode>, runner: Runner) -> Self {
        Self { node, runner }
    }

    /// Resumes an interrupted procedure, or one that has restarted clusterd.
    pub fn resume(&self) {
        self.runner.resume::<rename::Rename>(&self.node);
        self.runner.resume::<address::AddressChange>(&self.node);
    }
}

#[quorate_service_macro::service]
impl NodeService for Nodes {
    async fn rename_node(
        &self,
        request: Request<RenameNodeRequest>,
    ) -> Result<Response<RenameNodeResponse>, Status> {
        let user = caller::of(&request);
        Ok(Response::new(rename::start(&self.node, &self.runner, request.into_inner(), user).await?))
    }

    async fn change_address(
        &self,
        request: Request<ChangeAddressRequest>,
    ) -> Result<Response<ChangeAddressResponse>, Status> {
        let user = caller::of(&request);
        Ok(Response::new(address::start(&self.node, &self.runner, request.into_inner(), user).await?))
    }

    async fn get_conf(&self, _: Request<GetConfRequest>) -> Result<Response<GetConfResponse>, Status> {
        Ok(Response::new(conf::newest(&self.node).await?))
    }

    async fn install_conf(
        &self,
        request: Request<InstallConfRequest>,
    ) -> Result<Response<InstallConfResponse>, Status> {
        let (node, user, text) =
            (self.node.clone(), caller::of(&request), request.into_inner().corosync_conf);
        self.node.detach(async move { conf::install(&node, &text, &user).await }).await?;
        Ok(Response::new(InstallConfResponse {}))
    }
}

/// Repeats an idempotent step while its failure may pass, for at most [`STEP_TIMEOUT`].
async fn retry<T, F: Future<Output = Result<T>>>(step: impl Fn() -> F) -> Result<T> {
    let may_pass =
        |error: &Error| error.is_transient() || error.is_conflict() || error.is(Reason::LifeCycleBusy);
    clusterd_base::retry::within(STEP_TIMEOUT, POLL_INTERVAL, may_pass, step).await
}
