//! Copies the UEFI variables and the TPM's state, each as a whole. `gates.rs` does so for each change.

use std::{
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use guest_core::command_line::firmware::VARIABLE_BYTES_4M;
use guestd_qemu::{
    replication::state_disks::{Gates, flash_image},
    tpm,
    vm::Vm,
};
use guestd_registry::Registry;
use quorate_daemon::{client::deadline, clock::since_boot};
use quorate_formats::guest::{
    VmConfig, VolumeId,
    state_disk::{self, EFI, TPM},
};
use quorate_proto::guest::v1::{self as api, WriteReplicaStateRequest as Part};
use quorate_types::Vmid;
use replication_core::{Record, State, gate, replica::ExportId};
use tokio::time::Instant;
use tonic::Streaming;

use super::{CALL_TIMEOUT, client, driver::Driver, flash, other_node, peer_error, replica};
use crate::{Error, Replication, Result, error::failed, store};

/// The head of a volume that holds the state. The rest is the storage's rounding.
const BYTES_MAX: u64 = 8 << 20;
const CHUNK_BYTES: usize = 1 << 20;

/// Where a state is read.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Volume,
    /// The gate's copy of the UEFI variables.
    Image(&'a Path),
}

/// A state as it was read.
pub(super) struct Content {
    data: Vec<u8>,
    /// The time before the read, which orders the contents during one export.
    sequence: u64,
}

impl Source<'_> {
    pub(super) async fn read(self, registry: &Registry, id: &str) -> Result<Content> {
        let sequence = since_boot().as_nanos() as u64;
        let mut data = match self {
            Self::Volume => registry.volumes.read_head(&id.parse()?, BYTES_MAX).await?,
            Self::Image(path) => fs::read(path).map_err(Error::file(path))?,
        };
        data.truncate(match self {
            Self::Volume => tpm::used_part(&data).len(),
            Self::Image(_) => VARIABLE_BYTES_4M as usize,
        });
        Ok(Content { data, sequence })
    }
}

/// The other node's copy, during one export.
pub(super) struct Destination<'a> {
    pub(super) registry: &'a Registry,
    pub(super) vmid: Vmid,
    pub(super) record: &'a Record,
    pub(super) export_id: u64,
}

impl Destination<'_> {
    /// Sends all states of a VM whose replica is attached.
    pub(super) async fn send_all(&self, vm: &Vm) -> Result<()> {
        if vm.replication.state().state_volumes().next().is_none() {
            return Ok(());
        }
        let gates = Gates::load(&vm.directory).await;
        let gates =
            gates.ok_or_else(|| failed(self.vmid, "its UEFI variables or TPM state are not attached"))?;
        if let Some(id) = &gates.efi {
            self.send(id, Source::Image(&flash_image(&vm.directory))).await?;
        }
        match &gates.tpm {
            Some(id) => self.send(id, Source::Volume).await,
            None => Ok(()),
        }
    }

    /// Sends a state until it is the same afterwards. A read may have met a write, and a call may have overtaken the gate's.
    pub(super) async fn send(&self, id: &str, source: Source<'_>) -> Result<()> {
        let (began, mut content) = (Instant::now(), source.read(self.registry, id).await?);
        // The VM has not run since its migration from the replica's node.
        if matches!(source, Source::Image(_))
            && self.record.state == State::Current
            && flash::is_blank(&content.data)
        {
            return Ok(());
        }
        while began.elapsed() < CALL_TIMEOUT {
            let written = self.write(id, &content).await;
            let sent = std::mem::replace(&mut content, source.read(self.registry, id).await?);
            if sent.data == content.data {
                return written;
            }
        }
        Err(failed(self.vmid, format!("{id} changes constantly")))
    }

    /// Replaces the content of the replica's volume, durably.
    pub(super) async fn write(&self, id: &str, Content { data, sequence }: &Content) -> Result<()> {
        let (vmid, node) = (self.vmid, other_node(self.registry, self.record));
        let first = Part {
            vmid: vmid.get(),
            generation: self.record.generation,
            volume_id: id.to_owned(),
            export_id: self.export_id,
            sequence: *sequence,
            ..Part::default()
        };
        let chunks =
            data.chunks(CHUNK_BYTES).map(|chunk| Part { data: chunk.to_vec().into(), ..Part::default() });
        let messages: Vec<Part> =
            [first].into_iter().chain(chunks).chain([Part { complete: true, ..Part::default() }]).collect();
        let request = deadline(tokio_stream::iter(messages), CALL_TIMEOUT);
        let written = client(self.registry, node)?.write_replica_state(request).await;
        written.map(drop).map_err(|status| peer_error(vmid, node, status))
    }
}

/// Whether release 0.2.1 would refuse to start the VM from its replica: it has a state disk, and its job lacks `async-efi-tpm`.
pub(super) async fn needs_new_release(
    registry: &Registry,
    vmid: Vmid,
    record: &Record,
    config: &VmConfig,
) -> Result<bool> {
    let mut volumes = [EFI, TPM].into_iter().filter_map(|key| state_disk::of(config, key).ok().flatten());
    if !volumes.any(|(volume, _)| record.volumes.contains(&volume.without_base().to_string())) {
        return Ok(false);
    }
    let jobs = store::definitions(registry, vmid).await?.unwrap_or_default();
    let mut settings = jobs.iter().flat_map(|job| &job.settings);
    Ok(!settings.any(|(key, value)| key == "async-efi-tpm" && value == "1"))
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
    let export = driver.export().await;
    let record = replica::authorize(registry, vmid, caller, first.generation).await?;
    let volume = replica::check_owned(registry, vmid, &record, &first.volume_id).await?;
    let version = gate::Version { export: ExportId(first.export_id), sequence: first.sequence };
    if first.export_id != 0 {
        let latest = driver.received_states.lock().get(&first.volume_id).copied();
        let is_newer = gate::is_newer(replica::id_of(&export).map(ExportId), latest, version);
        if !is_newer.map_err(|refusal| super::refused(vmid, &refusal))? {
            return Ok(api::WriteReplicaStateResponse {});
        }
    }
    data.truncate(match volume.is_file() {
        true => data.len(),
        false => registry.volumes.volume(&volume).await?.virtual_bytes as usize,
    });
    registry.volumes.write_head(&volume, data).await?;
    driver.received_states.lock().insert(first.volume_id, version);
    Ok(api::WriteReplicaStateResponse {})
}
