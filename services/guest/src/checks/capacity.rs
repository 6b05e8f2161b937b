//! `placement: require-failover-capacity`: rejects a start after which a node failure would leave an HA guest without a place.
//!
//! The check follows the acquisition of the guest's lease, from which on the guest counts on every node. So concurrent starts
//! cannot all take the same spare memory.

use std::time::Duration;

use quorate_client::unavailable;
use quorate_daemon::{
    client::{daemon_channel, deadline},
    status,
};
use quorate_formats::{datacenter::DatacenterConfig, paths::DATACENTER_CFG};
use quorate_proto::ha::v1::{CheckStartRequest, placement_service_client::PlacementServiceClient};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::{error::Error, guests::Guests};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Checks a start that holds its lease.
pub(crate) async fn check_failover_capacity(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let file = guests.store.get(DATACENTER_CFG).await?;
    if !file.is_some_and(|file| DatacenterConfig::parse(&file.text()).requires_failover_capacity()) {
        return Ok(());
    }
    let mut had = PlacementServiceClient::new(daemon_channel(&guests.root, "had"));
    let (code, reason, message) = match had
        .check_start(deadline(CheckStartRequest { vmid: vmid.get() }, TIMEOUT))
        .await
    {
        Ok(response) if response.get_ref().keeps_capacity => return Ok(()),
        Ok(response) => (
            Code::FailedPrecondition,
            Reason::FailoverCapacityRequired,
            format!(
                "guest {vmid} was not started, because datacenter.cfg requires failover capacity: {}; stop or \
                     migrate other guests; see 'pvecm capacity'",
                response.get_ref().reason
            ),
        ),
        Err(error) => (
            Code::Unavailable,
            Reason::PlacementUnavailable,
            format!(
                "guest {vmid} was not started, because datacenter.cfg requires failover capacity and it cannot be \
                     checked: {}",
                unavailable::explained(&guests.root, "had", error).message()
            ),
        ),
    };
    Err(status::error(code, reason, message, [("vmid", vmid.to_string())]).into())
}
