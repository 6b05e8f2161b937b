//! Guests that have a process on a node without their configuration or lease, for releases whose guestd does not report them.

use quorate_daemon::{
    client::{DaemonChannel, deadline},
    findings::{Finding, error},
};
use quorate_proto::guest::v1::{ListRequest, guest_service_client::GuestServiceClient};
use quorate_types::Reason;

use super::check::LOCAL;
use crate::error::Result;

/// The conflicts in the list of guests behind a node's gateway.
pub(super) async fn findings(gateway: DaemonChannel) -> Result<Vec<Finding>> {
    let listed = GuestServiceClient::new(gateway).list(deadline(ListRequest {}, LOCAL)).await?;
    let strays = listed.into_inner().guests.into_iter().filter(|guest| !guest.ownership_conflict.is_empty());
    let remedy = "bring the guest's process, configuration and lease to one node; see docs/guide/recovery.md";
    let findings = strays.map(|guest| {
        let object = format!("guest:{}", guest.vmid);
        error(Reason::GuestStray, &guest.node, &object, guest.ownership_conflict, remedy)
    });
    Ok(findings.collect())
}
