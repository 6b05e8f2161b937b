//! Copies the UEFI variables and the TPM's state, whose writes do not pass through a `quorum` node.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use guestd_qemu::{
    replication::{State, graph},
    vm::Vm,
};
use guestd_registry::Registry;
use quorate_daemon::client::deadline;
use quorate_formats::guest::VolumeId;
use quorate_proto::guest::v1::{self as api, WriteReplicaStateRequest as Part};
use quorate_types::Vmid;
use replication_core::Record;
use tokio::time::{Instant, sleep};
use tonic::Streaming;

use super::{CALL_TIMEOUT, blocks, client, driver::Driver, peer_error, replica, round::Machine};
use crate::{
    Error, Replication, Result,
    error::failed,
    peer,
    store::{self, Read},
};

/// The head of a volume that holds the state. The rest is the storage's rounding.
const BYTES_MAX: u64 = 8 << 20;
const CHUNK_BYTES: usize = 1 << 20;
/// How often a state is read while it keeps changing.
const READ_ATTEMPTS: usize = 5;

/// Interval between the checks for a change. swtpm writes through a mapping, of which inotify reports nothing.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a current replica may lack a change. It covers a restart of the other `guestd`.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// Why the replica lacks a state.
pub(super) enum Unsent {
    /// This node's volume cannot be read, so the replica may have the better copy.
    Unreadable(Error),
    /// The other `guestd` does not respond.
    Unanswered(Error),
    /// The replica has failed to store it, and may have a part of it.
    Rejected(Error),
}

impl From<Error> for Unsent {
    fn from(error: Error) -> Self {
        Self::Unreadable(error)
    }
}

impl Unsent {
    pub(super) fn into_error(self) -> Error {
        let (Self::Unreadable(error) | Self::Unanswered(error) | Self::Rejected(error)) = self;
        error
    }
}

fn volumes(state: &State) -> impl Iterator<Item = &String> {
    state.volumes.keys().filter(|id| !state.disks.values().any(|disk| disk == *id))
}

/// Sends the states of a running VM after each write, and never returns.
pub(super) async fn follow(driver: &Driver, vm: &Vm) {
    let follow_one = async |id: &String| {
        let mut path = None;
        // A write sets the time before it changes the data, so each change is sent twice.
        let (mut times, mut sent_at) = ([None; 2], Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            let checked = async {
                let time = Some(modified(&driver.registry, id, &mut path).await?);
                if times != [time; 2] {
                    send_if_current(driver, vm).await?;
                }
                times = [times[1], time];
                Ok(())
            };
            match checked.await {
                Ok(()) => sent_at = Instant::now(),
                Err(Unsent::Unreadable(error)) => driver.note_failure(&error),
                Err(Unsent::Unanswered(error)) if sent_at.elapsed() < DELAY_MAX => {
                    driver.note_failure(&error)
                }
                // The driver makes a disconnected replica stale.
                Err(Unsent::Unanswered(error) | Unsent::Rejected(error)) => {
                    driver.note_failure(&error);
                    graph::yank(vm).await.unwrap_or_else(|error| driver.note_failure(&error.into()));
                    driver.round_due.notify_one();
                }
            }
        }
    };
    let state = vm.replication.state();
    futures_util::future::join_all(volumes(&state).map(follow_one)).await;
    std::future::pending().await
}

/// The time of the last write to a volume's file or device. `path` caches its location.
pub(super) async fn modified(
    registry: &Registry,
    id: &str,
    path: &mut Option<PathBuf>,
) -> Result<SystemTime> {
    let volume: VolumeId = id.parse()?;
    let file = match path.take() {
        Some(file) => file,
        None => registry.storages.with_plugin(&volume, |plugin, volume| plugin.locate(volume)).await?,
    };
    *path = Some(file.clone());
    let storage = registry.storages.storage(volume.storage()).await?;
    storage.io_as(move || fs::metadata(&file).and_then(|it| it.modified()).map_err(Error::file(&file))).await
}

/// Sends the changed states of a running VM, unless its replica is not current.
pub(super) async fn send_if_current(driver: &Driver, vm: &Vm) -> Result<(), Unsent> {
    let registry = &driver.registry;
    let mut machine = driver.machine.lock().await;
    let (state, stored) = (vm.replication.state(), store::sync_record(registry, vm.vmid, Read::Local).await?);
    let is_current =
        |record: &Record| record.state == replication_core::State::Current && record.primary == registry.node;
    let Some((export, record)) = state.export.as_ref().zip(stored.map(|it| it.value).filter(is_current))
    else {
        return Ok(());
    };
    tokio::select! {
        biased;
        // The VM needs the driver, and the next resync sends the states.
        () = vm.replication.broken() => Ok(()),
        () = vm.replication.stopping.cancelled() => Ok(()),
        sent = send((registry, vm.vmid), &record, &mut machine, &state, export.id) => sent,
    }
}

/// Sends each state that has changed since it was last sent during this export.
pub(super) async fn send(
    (registry, vmid): (&Registry, Vmid),
    record: &Record,
    machine: &mut Machine,
    state: &State,
    export: u64,
) -> Result<(), Unsent> {
    for id in volumes(state) {
        let data = read(registry, vmid, id).await?;
        let sent = (export, blocks::hash(&data));
        if machine.sent_states.get(id) == Some(&sent) {
            continue;
        }
        machine.sent_states.remove(id);
        let (generation, volume_id) = (record.generation, id.clone());
        let first = Part { vmid: vmid.get(), generation, volume_id, ..Part::default() };
        let chunks =
            data.chunks(CHUNK_BYTES).map(|chunk| Part { data: chunk.to_vec().into(), ..Part::default() });
        let messages: Vec<Part> =
            [first].into_iter().chain(chunks).chain([Part { complete: true, ..Part::default() }]).collect();
        let request = deadline(tokio_stream::iter(messages), CALL_TIMEOUT);
        let written = client(registry, &record.replica)?.write_replica_state(request).await;
        written.map_err(|status| {
            let is_unanswered = std::error::Error::source(&status).is_some() || peer::is_unanswered(&status);
            let error = peer_error(vmid, &record.replica, status);
            if is_unanswered { Unsent::Unanswered(error) } else { Unsent::Rejected(error) }
        })?;
        machine.sent_states.insert(id.clone(), sent);
    }
    Ok(())
}

/// Reads until two results are equal, because the VM may be writing.
async fn read(registry: &Registry, vmid: Vmid, id: &str) -> Result<Vec<u8>> {
    let (volume, mut last) = (id.parse()?, None);
    for _ in 0..READ_ATTEMPTS {
        let data = registry.volumes.read_head(&volume, BYTES_MAX).await?;
        if last.as_ref() == Some(&data) {
            return Ok(data);
        }
        last = Some(data);
    }
    Err(failed(vmid, format!("{volume} changes constantly")))
}

/// Writes a complete state to this node's copy.
pub(super) async fn receive(
    replication: &Replication,
    caller: &str,
    mut stream: Streaming<Part>,
) -> Result<api::WriteReplicaStateResponse> {
    let registry = &replication.registry;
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
    let driver = Driver::of(replication, vmid);
    let _export = driver.export().await;
    let record = replica::authorize(registry, vmid, caller, first.generation).await?;
    let volume = replica::check_owned(registry, vmid, &record, &first.volume_id).await?;
    data.truncate(match volume.is_file() {
        true => data.len(),
        false => registry.volumes.volume(&volume).await?.virtual_bytes as usize,
    });
    registry.volumes.write_head(&volume, data).await?;
    Ok(api::WriteReplicaStateResponse {})
}
