//! `vzdump` of a container: a tar archive of its files, in the format of Proxmox VE.
//!
//! A running container is archived from temporary snapshots or copies of its volumes, or is shut down for the duration in stop mode.

use std::{io::Write as _, path::Path, sync::Arc, time::Duration};

use guest_core::{
    archive::name::Compression,
    container::{IdMap, copy::portable},
};
use quorate_formats::guest::{VmConfig, VolumeId, container::Mount};
use quorate_proto::guest::v1::{BackupMode, BackupRequest};
use quorate_types::Vmid;

use super::{
    stage::{self, Located},
    tar,
    volumes::Destination,
};
use crate::{
    backup::{
        compression::Compressor,
        relay::{self, Chunks, Relay},
        vma_writer::{CopyError, Throttle},
        vzdump::create_partial,
    },
    content::scratch::ScratchFile,
    error::Error,
    guests::Guests,
    life_cycle::StartOptions,
    storage::Held,
    task::Task,
};

/// Where and how an archive is written.
pub(crate) struct ArchiveFile<'a> {
    pub(crate) path: &'a Path,
    pub(crate) compression: Compression,
    /// The time that a container has to shut down in stop mode.
    pub(crate) shutdown_timeout: Duration,
}

impl Guests {
    /// Writes the archive of a container whose configuration is locked.
    pub(crate) async fn dump_container(
        self: &Arc<Self>,
        task: &Task,
        request: &BackupRequest,
        config: &VmConfig,
        archive: ArchiveFile<'_>,
    ) -> Result<(), Error> {
        let vmid = Vmid::try_from(request.vmid)?;
        let (included, omitted): (Vec<Mount>, Vec<Mount>) = Mount::all(config)
            .map_err(Error::setting(vmid))?
            .into_iter()
            .partition(|mount| mount.is_backed_up);
        for mount in omitted {
            task.progress.log(format!("{} (/{}) is not included in the archive", mount.key, mount.target));
        }
        let mut located = self.locate_mounts(vmid, included).await?;
        let ids = IdMap::of(config).map_err(Error::setting(vmid))?;
        let text = portable(config).to_string();
        let rules =
            self.store.get(&crate::firewall::path(vmid)).await?.map(|file| file.content).unwrap_or_default();
        let (path, compression) = (archive.path.to_owned(), archive.compression);
        let start = move || {
            let compressor = Compressor::new(create_partial(&path)?, compression);
            compressor.map(Held::new).map_err(|error| Error::copy(vmid)(CopyError::Archive(error)))
        };
        let place = self.place_of(archive.path).await;
        let compressor = place.io(start).await?;
        let mut throttle =
            Throttle::new(task.cancelled.clone(), task.counters.clone(), request.bytes_per_second);
        let produce = move |mut relay: Relay| async move {
            let write = move |stage: &stage::Stage| {
                tar::create(stage, (text.as_bytes(), &rules), &mut relay, &mut throttle)
                    .map_err(Error::copy(vmid))
            };
            if !self.is_running(vmid) {
                return stage::with_mounted(self, vmid, &located, ids, write).await;
            }
            if request.mode() != BackupMode::Stop {
                let copies = self.switch_to_copies(task, vmid, &mut located, archive.path).await?;
                let written = stage::with_mounted(self, vmid, &located, ids, write).await;
                for copy in copies {
                    copy.delete().await;
                }
                return written;
            }
            self.check_container_start(vmid, config).await?;
            task.progress.log("shutting down the guest (stop mode)");
            self.shut_down(vmid, archive.shutdown_timeout, false, true, false).await?;
            let written = stage::with_mounted(self, vmid, &located, ids, write).await;
            task.progress.log("restarting the guest");
            let options = StartOptions { skip_lock: true, was_running: true, ..StartOptions::default() };
            self.start(vmid, options).await.and(written)
        };
        let store = move |mut chunks: Chunks| async move {
            // The chunks come back, so that the producer does not fail before the cause is known.
            let (stored, _chunks) =
                place.io(move || Ok((compress(&mut chunks, compressor.into_inner()), chunks))).await?;
            stored.map_err(|error| Error::copy(vmid)(CopyError::Archive(error)))
        };
        relay::run(produce, store).await
    }

    /// Replaces each volume with a snapshot, or else with a point-in-time copy beside its file or the `archive`. Returns the copies.
    async fn switch_to_copies(
        self: &Arc<Self>,
        task: &Task,
        vmid: Vmid,
        located: &mut [Located],
        archive: &Path,
    ) -> Result<Vec<ScratchFile>, Error> {
        let (mut files, mut copies) = (Vec::new(), Vec::new());
        let began = std::time::Instant::now();
        let snapshotted = self.switch_to_temporary(vmid, located).await?;
        for one in located.iter_mut().filter(|one| !snapshotted.contains(&one.mount.key)) {
            let place =
                if one.mount.volume().is_some_and(VolumeId::is_file) { one.path.as_path() } else { archive };
            let file = ScratchFile::beside(self, place).await?;
            let copy = file.path().to_owned();
            copies.push((one.clone(), Destination { path: copy.clone(), is_zeroed: true }));
            files.push(file);
            one.path = copy;
            one.mount.is_read_only = false;
        }
        let copied = task.cancelled.run_until_cancelled(self.copy_images(vmid, &copies)).await;
        copied.ok_or(Error::Cancelled(vmid.get()))??;
        task.progress
            .log(format!("point-in-time copy of the volumes taken in {} ms", began.elapsed().as_millis()));
        Ok(files)
    }
}

/// Writes all chunks, and completes the archive.
fn compress(chunks: &mut Chunks, mut compressor: Compressor) -> std::io::Result<()> {
    while let Some(chunk) = chunks.blocking_recv() {
        if let Err(error) = compressor.write_all(&chunk) {
            return Err(compressor.explain(error));
        }
    }
    compressor.finish()
}
