//! `placement: require-failover-capacity`: rejects a start, or more memory for a running guest, if a node failure would then leave
//! an HA guest without a place.
//!
//! The check follows the acquisition of the guest's lease, from which on the guest counts on every node. So concurrent starts
//! cannot all take the same spare memory.

use std::time::Duration;

use quorate_client::unavailable;
use quorate_daemon::{
    client::{daemon_channel, deadline},
    status,
    telemetry::chain,
};
use quorate_formats::{
    datacenter::DatacenterConfig,
    guest::{VmConfig, consistency::memory_mib},
    paths::DATACENTER_CFG,
};
use quorate_proto::ha::v1::{CheckStartRequest, placement_service_client::PlacementServiceClient};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::{error::Error, guests::Guests};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Checks a start that holds its lease.
pub(crate) async fn check_failover_capacity(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let Some((code, reason, cause)) = objection(guests, vmid).await? else { return Ok(()) };
    let message = format!("guest {vmid} was not started, because {cause}");
    Err(status::error(code, reason, message, [("vmid", vmid.to_string())]).into())
}

/// Checks the pending change with which a running guest gets from `config` to `next`, if it adds memory. The change must
/// be stored, because had reads it.
pub(crate) async fn check_added_memory(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    next: &VmConfig,
) -> Result<(), String> {
    if memory_mib(next) <= memory_mib(config) {
        return Ok(());
    }
    let objection = objection(guests, vmid).await.map_err(|error| chain(&error))?;
    objection.map_or(Ok(()), |(.., cause)| Err(cause))
}

/// Why the guest must not run with its configured or pending memory; `None` if it may.
async fn objection(guests: &Guests, vmid: Vmid) -> Result<Option<(Code, Reason, String)>, Error> {
    let file = guests.store.get(DATACENTER_CFG).await?;
    if !file.is_some_and(|file| DatacenterConfig::parse(&file.text()).requires_failover_capacity()) {
        return Ok(None);
    }
    let mut had = PlacementServiceClient::new(daemon_channel(&guests.root, "had"));
    Ok(match had.check_start(deadline(CheckStartRequest { vmid: vmid.get() }, TIMEOUT)).await {
        Ok(response) if response.get_ref().keeps_capacity => None,
        Ok(response) => Some((
            Code::FailedPrecondition,
            Reason::FailoverCapacityRequired,
            format!(
                "datacenter.cfg requires failover capacity: {}; stop or migrate other guests; see 'pvecm capacity'",
                response.get_ref().reason
            ),
        )),
        Err(error) => Some((
            Code::Unavailable,
            Reason::PlacementUnavailable,
            format!(
                "datacenter.cfg requires failover capacity and it cannot be checked: {}",
                unavailable::explained(&guests.root, "had", error).message()
            ),
        )),
    })
}
