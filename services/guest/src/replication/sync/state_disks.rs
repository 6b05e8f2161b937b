//! Copies the UEFI variables and the TPM's state, whose writes do not pass through a `quorum` node.

use guestd_qemu::replication::State;
use quorate_daemon::client::deadline;
use quorate_proto::guest::v1 as api;
use quorate_types::Vmid;
use tonic::Streaming;

use super::{
    CALL_TIMEOUT, blocks, client, failed, local, peer_error, replica,
    round::{Machine, Step},
};
use crate::{error::Error, registry::Guests};

/// The head of a volume that holds the state. The rest is the storage's rounding.
const BYTES_MAX: u64 = 8 << 20;
const CHUNK_BYTES: usize = 1 << 20;
/// Reads of a state that changes meanwhile.
const READ_ATTEMPTS: usize = 5;

/// Sends each state that has changed since it was last sent during this export.
pub(super) async fn send(
    step: &Step<'_>,
    machine: &mut Machine,
    state: &State,
    export: u64,
) -> Result<(), Error> {
    let (guests, vmid) = (step.guests, step.vmid());
    for id in state.volumes.keys().filter(|id| !state.disks.values().any(|disk| disk == *id)) {
        let data = read(guests, vmid, id).await?;
        let sent = (export, blocks::hash(&data));
        if machine.sent_states.get(id) == Some(&sent) {
            continue;
        }
        machine.sent_states.remove(id);
        let record = &step.stored()?.value;
        let (generation, volume_id) = (record.generation, id.clone());
        let first =
            api::WriteReplicaStateRequest { vmid: vmid.get(), generation, volume_id, ..Default::default() };
        let mut messages = vec![first];
        for chunk in data.chunks(CHUNK_BYTES) {
            messages
                .push(api::WriteReplicaStateRequest { data: chunk.to_vec().into(), ..Default::default() });
        }
        messages.push(api::WriteReplicaStateRequest { complete: true, ..Default::default() });
        let request = deadline(tokio_stream::iter(messages), CALL_TIMEOUT);
        let written = client(guests, &record.replica)?.write_replica_state(request).await;
        written.map_err(|status| peer_error(vmid, &record.replica, status))?;
        machine.sent_states.insert(id.clone(), sent);
    }
    Ok(())
}

/// Reads until two results are equal, because the VM may be writing.
async fn read(guests: &Guests, vmid: Vmid, id: &str) -> Result<Vec<u8>, Error> {
    let (volume, mut last) = (local::parse(id)?, None);
    for _ in 0..READ_ATTEMPTS {
        let data = guests.volumes.read_head(&volume, BYTES_MAX).await?;
        if last.as_ref() == Some(&data) {
            return Ok(data);
        }
        last = Some(data);
    }
    Err(failed(vmid, format!("{volume} changes constantly")))
}

/// Writes a complete state to this node's copy.
pub(super) async fn receive(
    guests: &Guests,
    caller: &str,
    mut stream: Streaming<api::WriteReplicaStateRequest>,
) -> Result<(), Error> {
    let invalid =
        || quorate_daemon::status::invalid_field("data", "expected a complete state of at most 8 MiB");
    let first = stream.message().await?.ok_or_else(invalid)?;
    let (vmid, mut data, mut is_complete) =
        (Vmid::try_from(first.vmid)?, first.data.to_vec(), first.complete);
    while !is_complete {
        let message = stream.message().await?.ok_or_else(invalid)?;
        data.extend_from_slice(&message.data);
        is_complete = message.complete;
        if data.len() as u64 > BYTES_MAX {
            return Err(invalid().into());
        }
    }
    // A start on this node waits for that lock, so the role cannot change during the write.
    let driver = super::driver::Driver::of(guests, vmid);
    let _export = driver.export(guests).await;
    let record = replica::authorize(guests, vmid, caller, first.generation).await?;
    let volume = replica::check_owned(guests, vmid, &record, &first.volume_id).await?;
    data.truncate(match volume.is_file() {
        true => data.len(),
        false => guests.volumes.volume(&volume).await?.virtual_bytes as usize,
    });
    Ok(guests.volumes.write_head(&volume, data).await?)
}
