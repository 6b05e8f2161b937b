//! Allocating and filling volumes as part of a task.

use std::{ops::ControlFlow, sync::atomic::Ordering};

use guest_core::command_line::firmware::Ovmf;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    references::Disk,
    state_disk::{EFI, TPM},
    volume::Format,
};
use quorate_storage::{Source, Transfer};
use quorate_types::Vmid;

use crate::{
    error::Error,
    guests::Guests,
    task::{Task, UndoRecord},
};

/// Parses the `format` field of a request.
pub(crate) fn requested_format(text: &str) -> Result<Option<Format>, Error> {
    let invalid = |_| Error::InvalidField {
        field: "format",
        reason: format!("invalid format '{}': expected raw or qcow2", text.escape_debug()),
    };
    Some(text).filter(|text| !text.is_empty()).map(str::parse::<Format>).transpose().map_err(invalid)
}

/// The format of a disk's copy. swtpm reads only raw files, and only a raw UEFI store may be larger than its variables.
pub(crate) fn format_of_copy(config: &VmConfig, disk: &Disk, bytes: u64, wanted: Option<Format>) -> Format {
    let is_fixed = disk.key == TPM || disk.key == EFI && bytes != Ovmf::of(config).variable_bytes;
    wanted.filter(|_| !is_fixed).unwrap_or(disk.volume.format())
}

impl Guests {
    /// Allocates a volume that the task's rollback deletes.
    pub(crate) async fn allocate_in(
        &self,
        task: &Task,
        undo: &mut UndoRecord,
        storage: &str,
        vmid: Vmid,
        bytes: u64,
        format: Option<Format>,
    ) -> Result<VolumeId, Error> {
        let volume = self.allocate(storage, vmid, bytes, format, "").await?.volume_id.parse()?;
        task.add_volume(undo, &volume)?;
        Ok(volume)
    }

    /// Copies a volume that no guest writes to into a newly allocated one.
    pub(crate) async fn copy_volume(
        &self,
        task: &Task,
        from: &VolumeId,
        to: &VolumeId,
        bytes_per_second: u64,
    ) -> Result<(), Error> {
        let source = Source::of_volume(self.check_volume(from).await?);
        self.watch_storages([from.storage().to_owned()].into(), self.fill(task, source, to, bytes_per_second))
            .await?
    }

    /// Copies an image into a newly allocated volume, with the task's progress and cancellation.
    pub(crate) async fn fill(
        &self,
        task: &Task,
        source: Source,
        to: &VolumeId,
        bytes_per_second: u64,
    ) -> Result<(), Error> {
        let (cancelled, counters, bytes) =
            (task.cancelled.child_token(), task.counters.clone(), source.virtual_bytes);
        // The copy must not outlive a call that has given up on the storage.
        let _abandoned = cancelled.clone().drop_guard();
        self.active_volumes.note(to, None).await;
        let before = counters.total.fetch_add(bytes, Ordering::Relaxed);
        let mut observe = move |fraction: f64| {
            counters.set_done(before + (fraction * bytes as f64) as u64);
            if cancelled.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let copied = self.with_plugin(to, move |plugin, volume| {
            plugin.import(&source, volume, Transfer { bytes_per_second, observe: &mut observe })
        });
        let copied = copied.await;
        task.check_cancelled()?;
        copied
    }
}
