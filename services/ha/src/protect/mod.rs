//! Gives HA VMs with local disks a synchronous replica, and replaces a replica that is lost. guestd owns the jobs; had only
//! chooses their nodes.
//!
//! | file | contents |
//! |---|---|
//! | `request.rs` | the option `replica` of a resource |
//! | `healer.rs` | replaces the replicas of this node's VMs |

mod healer;
mod request;

use std::time::Duration;

use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
};
use quorate_proto::guest::v1::{
    ConfigEntry, SetReplicationJobRequest, SetReplicationJobResponse,
    replication_job_service_client::ReplicationJobServiceClient,
};
use tonic::Status;

pub(crate) use self::{
    healer::Healer,
    request::{Wish, kept_jobs},
};
use crate::model::Models;

/// Deadline of a call to guestd, which inspects the disks. A busy host must not leave a VM without its replica.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The access to the model and to guestd's jobs; cheap to clone.
#[derive(Clone)]
pub(crate) struct Protector {
    models: Models,
    guestd: DaemonChannel,
}

impl Protector {
    pub(crate) fn new(root: &Root, models: Models) -> Self {
        Self { models, guestd: daemon_channel(root, "guestd") }
    }

    /// Sends a request that also sets the job's target.
    async fn set_job(
        &self,
        mut request: SetReplicationJobRequest,
        target: &str,
    ) -> Result<SetReplicationJobResponse, Status> {
        request.entries.push(entry("target", target));
        let request = quorate_task::on_behalf(deadline(request, CALL_TIMEOUT));
        Ok(ReplicationJobServiceClient::new(self.guestd.clone())
            .set_replication_job(request)
            .await?
            .into_inner())
    }
}

fn entry(key: &str, value: &str) -> ConfigEntry {
    ConfigEntry { key: key.to_owned(), value: value.to_owned() }
}
