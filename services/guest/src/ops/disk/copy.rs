//! Filling volumes as part of a task.

use std::{ops::ControlFlow, sync::atomic::Ordering};

use quorate_formats::guest::{VolumeId, references::Disk, state_disk::TPM, volume::Format};
use quorate_storage::{Image, Source};

use crate::{
    error::Error,
    guests::{Guests, Task},
};

/// Parses the `format` field of a request.
pub(crate) fn requested_format(text: &str) -> Result<Option<Format>, Error> {
    let invalid = |_| {
        Error::invalid("format", format!("invalid format '{}': expected raw or qcow2", text.escape_debug()))
    };
    Some(text).filter(|text| !text.is_empty()).map(str::parse::<Format>).transpose().map_err(invalid)
}

/// The format of a disk's copy. swtpm reads only raw files.
pub(crate) fn format_of_copy(disk: &Disk, wanted: Option<Format>) -> Format {
    wanted.filter(|_| disk.key != TPM).unwrap_or(disk.volume.format())
}

/// Copies the image of a volume that no guest writes to into a newly allocated one.
pub(crate) async fn copy_volume(
    guests: &Guests,
    task: &Task,
    (from, image): (&VolumeId, Image),
    to: &VolumeId,
    bytes_per_second: u64,
) -> Result<(), Error> {
    let copy = fill(guests, task, Source::of_volume(image), to, bytes_per_second);
    guests.storages.watch_storages([from.storage().to_owned()].into(), copy).await?
}

/// Copies an image into a newly allocated volume, with the task's progress and cancellation.
pub(crate) async fn fill(
    guests: &Guests,
    task: &Task,
    source: Source,
    to: &VolumeId,
    bytes_per_second: u64,
) -> Result<(), Error> {
    let (cancelled, counters, bytes) =
        (task.cancelled.child_token(), task.counters.clone(), source.virtual_bytes);
    // The copy must not outlive a call that has given up on the storage.
    let _abandoned = cancelled.clone().drop_guard();
    counters.wait_until_watched().await;
    let before = counters.total.fetch_add(bytes, Ordering::Relaxed);
    let observe = move |fraction: f64| {
        counters.set_done(before + (fraction * bytes as f64) as u64);
        if cancelled.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let copied = guests.volumes.import(source, to, bytes_per_second, observe).await;
    task.check_cancelled()?;
    copied?;
    Ok(guests.volumes.check_copy(to).await?)
}
