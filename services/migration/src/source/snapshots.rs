//! Volumes that guestd sends as ZFS snapshots, over a connection of its own.

use migration_core::{Input, Plan};
use quorate_proto::{
    guest::v1::{GuestVolume, SendVolumesRequest, VolumeTransfer, send_volumes_request::Tracker},
    migration::v1::migrate_response::Event,
};
use tokio::sync::mpsc;

use crate::{
    error::{Error, Result},
    events::EventPublisher,
    local::LocalClients,
    preflight::Preflight,
    receive::provided_id,
};

/// Whether a volume is sent that way.
pub(crate) fn is_sent(volume: &GuestVolume) -> bool {
    volume.transfer() == VolumeTransfer::Snapshots
}

/// The jobs that record a running VM's writes.
fn trackers(plan: &Plan) -> Vec<Tracker> {
    let tracker = |(block_node, job, target_node)| Tracker { block_node, job, target_node };
    plan.trackers().map(tracker).collect()
}

/// Sends what the target lacks. After the `is_last` transfer, nothing writes to the volumes.
pub(super) async fn send(
    local: &LocalClients,
    preflight: &Preflight,
    is_last: bool,
    (inputs, publisher): (&mpsc::Sender<Input>, &EventPublisher),
) -> Result<()> {
    let Preflight { plan, facts, volumes, network, .. } = preflight;
    let mut request = SendVolumesRequest {
        vmid: plan.vmid,
        migration_id: plan.id.to_string(),
        target: plan.target.to_string(),
        network: network.clone(),
        bytes_per_second: plan.speed.unwrap_or(0),
        trackers: trackers(plan),
        require_stopped: is_last,
        ..SendVolumesRequest::default()
    };
    for volume in volumes {
        if facts.volumes.iter().any(|own| own.volume_id == volume.volume_id && is_sent(own)) {
            request.volumes.insert(volume.volume_id.clone(), provided_id(volume)?);
        }
    }
    // No deadline: the state machine notices a stall.
    let mut responses = local.replicas().send_volumes(request).await?.into_inner();
    while let Some(response) = responses.message().await? {
        if response.complete {
            return Ok(());
        }
        if !response.message.is_empty() {
            publisher.publish(Event::Message(response.message));
        }
        if let Some(progress) = response.progress {
            // guestd limits each step, and `zfs receive` may read nothing for minutes.
            let (done, total) = (progress.done_bytes, progress.total_bytes);
            let _ = inputs.try_send(Input::Copying { done, total, storing: true });
        }
    }
    Err(Error::Internal("guestd has ended the transfer of the snapshots without a result".into()))
}
