//! Clients of the other daemons on this node.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quorate_client::Watch;
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
};
use quorate_proto::{
    config::v1::{self as config, config_service_client::ConfigServiceClient},
    membership::v1::{self as membership, membership_service_client::MembershipServiceClient},
    quorum::v1::{self as quorum, QuorumStatus, quorum_service_client::QuorumServiceClient},
};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_client::HealthClient,
};

use crate::error::Result;

/// Deadline of a call that only reads a daemon's memory.
pub const READ: Duration = quorate_daemon::client::DEADLINE;
/// Deadline of a replicated write, which may wait for a synchronization and a majority.
pub const WRITE: Duration = Duration::from_secs(20);
/// Deadline of a reload, during which configd may archive and open a database.
pub const RELOAD: Duration = Duration::from_secs(20);
const HEALTH_CHECK: Duration = Duration::from_secs(2);

/// One reconnecting channel per daemon. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Daemons {
    root: Root,
    channels: Arc<Mutex<BTreeMap<String, DaemonChannel>>>,
}

impl Daemons {
    /// Clients of the daemons below `root`. They connect on first use.
    #[must_use]
    pub fn new(root: &Root) -> Self {
        Self { root: root.clone(), channels: Arc::default() }
    }

    /// The node's root directory.
    #[must_use]
    pub fn root(&self) -> &Root {
        &self.root
    }

    /// The channel to a daemon.
    #[must_use]
    pub fn channel(&self, daemon: &str) -> DaemonChannel {
        let mut channels = self.channels.lock();
        channels.entry(daemon.to_owned()).or_insert_with(|| daemon_channel(&self.root, daemon)).clone()
    }

    /// Client of configd.
    #[must_use]
    pub fn config(&self) -> ConfigServiceClient<DaemonChannel> {
        ConfigServiceClient::new(self.channel("configd"))
    }

    /// Client of quorumd.
    #[must_use]
    pub fn quorum(&self) -> QuorumServiceClient<DaemonChannel> {
        QuorumServiceClient::new(self.channel("quorumd"))
    }

    /// Client of membershipd.
    #[must_use]
    pub fn membership(&self) -> MembershipServiceClient<DaemonChannel> {
        MembershipServiceClient::new(self.channel("membershipd"))
    }

    /// The state of the ring.
    ///
    /// # Errors
    /// UNAVAILABLE if membershipd is down.
    pub async fn ring_status(&self) -> Result<membership::GetStatusResponse> {
        Ok(self.membership().get_status(deadline(membership::GetStatusRequest {}, READ)).await?.into_inner())
    }

    /// The votes.
    ///
    /// # Errors
    /// UNAVAILABLE if quorumd is down.
    pub async fn quorum_status(&self) -> Result<QuorumStatus> {
        let response = self.quorum().get_status(deadline(quorum::GetStatusRequest {}, READ)).await?;
        Ok(response.into_inner().status.unwrap_or_default())
    }

    /// The state of the local replica.
    ///
    /// # Errors
    /// UNAVAILABLE if configd is down.
    pub async fn store_status(&self) -> Result<config::GetStatusResponse> {
        Ok(self.config().get_status(deadline(config::GetStatusRequest {}, READ)).await?.into_inner())
    }

    /// The overall health of a daemon.
    ///
    /// # Errors
    /// UNAVAILABLE if it is down.
    pub async fn health(&self, daemon: &str) -> Result<ServingStatus> {
        let request = deadline(HealthCheckRequest::default(), HEALTH_CHECK);
        Ok(HealthClient::new(self.channel(daemon)).check(request).await?.into_inner().status())
    }

    /// Follows the health of a daemon's service; the empty name stands for the whole daemon.
    #[must_use]
    pub fn watch_health(&self, daemon: &str, service: &'static str) -> Watch<HealthCheckResponse> {
        let client = HealthClient::new(self.channel(daemon));
        Watch::new(move || {
            let mut client = client.clone();
            async move { client.watch(HealthCheckRequest { service: service.to_owned() }).await }
        })
    }
}
