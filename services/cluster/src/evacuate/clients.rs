//! Calls to the daemons of this node, in the name and with the rights of the caller.

use std::time::Duration;

use quorate_client::ConfigStore;
use quorate_daemon::{
    Root,
    caller::{self, ACCESS_HEADER, CALLER_HEADER, PUBLIC},
    client::{DaemonChannel, deadline},
};
use quorate_proto::{
    ha::v1::{mover_service_client::MoverServiceClient, placement_service_client::PlacementServiceClient},
    migration::v1::migration_service_client::MigrationServiceClient,
    quorum::v1::{GetStatusRequest, QuorumNode},
};
use serde::{Deserialize, Serialize};
use tonic::{Request, Status, metadata::MetadataValue};

use crate::{
    daemons::Daemons,
    error::{Error, Result},
};

/// Deadline of unary calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The caller on whose behalf an evacuation runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Principal {
    pub(super) name: String,
    /// Whether the caller is a web session.
    pub(super) is_session: bool,
}

impl Principal {
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        Self { name: caller::of(request), is_session: !caller::sees_private(request) }
    }

    /// A request without a deadline, with the headers that the gateway would set for this caller.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        // migrationd takes a call from a node as already forwarded, and would not pass it on to the guest's owner.
        if let Ok(name) = self.name.parse()
            && !self.name.starts_with("node:")
        {
            request.metadata_mut().insert(CALLER_HEADER, name);
        }
        if self.is_session {
            request.metadata_mut().insert(ACCESS_HEADER, MetadataValue::from_static(PUBLIC));
        }
        request
    }

    /// Like [`Self::request`], with the default deadline.
    pub(super) fn unary<T>(&self, message: T) -> Request<T> {
        let mut request = self.request(message);
        request.set_timeout(CALL_TIMEOUT);
        request
    }
}

/// Clients of the local daemons; cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Clients {
    pub(super) store: ConfigStore,
    daemons: Daemons,
}

impl Clients {
    pub(super) fn new(root: &Root, store: ConfigStore) -> Self {
        Self { store, daemons: Daemons::new(root) }
    }

    pub(super) fn migrations(&self) -> MigrationServiceClient<DaemonChannel> {
        MigrationServiceClient::new(self.daemons.channel("migrationd"))
    }

    pub(super) fn mover(&self) -> MoverServiceClient<DaemonChannel> {
        MoverServiceClient::new(self.daemons.channel("had"))
    }

    pub(super) fn planner(&self) -> PlacementServiceClient<DaemonChannel> {
        PlacementServiceClient::new(self.daemons.channel("had"))
    }

    /// Replaces a connection error with one that names the daemon.
    pub(super) fn explain(&self, daemon: &str, status: Status) -> Error {
        quorate_client::unavailable::explained(self.daemons.root(), daemon, status).into()
    }

    /// The nodes of the cluster.
    pub(super) async fn nodes(&self) -> Result<Vec<QuorumNode>> {
        let response = self.daemons.quorum().get_status(deadline(GetStatusRequest {}, CALL_TIMEOUT)).await;
        let status = response.map_err(|status| self.explain("quorumd", status))?.into_inner().status;
        Ok(status.unwrap_or_default().nodes)
    }
}
