//! `vzdump`: backs up a VM or a container.
//!
//! 1. Set `lock: backup`.
//! 2. Write `NAME.part` in the guest's archive format, sync it and rename it. The engine removes the lock.
//! 3. Write the notes and the log, and prune.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use engine_core::PartialFile;
use guest_core::archive::{Name, name::Compression};
use guestd_volumes::Place;
use parking_lot::Mutex;
use quorate_client::Priority;
use quorate_daemon::{atomic_file, clock::now};
use quorate_formats::guest::VmConfig;
use quorate_proto::guest::v1::{self as api, BackupMode, task_event::Event};
use quorate_types::{GuestKind, Reason, Vmid};

use super::{
    archives::{NOTES_MAX, describe, destination, open},
    container,
    retention::{self, wall_clock},
    vm,
    vma_writer::Throttle,
};
use crate::{
    checks::firewall,
    engine,
    error::Error,
    registry::Guests,
    task::{ProgressSink, Task},
};

/// The config lock during a backup.
const LOCK: &str = "backup";
/// Default shutdown timeout in stop mode.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);

/// The input of an archive's writer.
pub(super) struct Dump<'a> {
    pub(super) vmid: Vmid,
    /// The locked configuration.
    pub(super) config: &'a VmConfig,
    pub(super) firewall_rules: Option<Bytes>,
    pub(super) part: &'a Path,
    pub(super) compression: Compression,
    pub(super) throttle: Throttle,
    /// In stop mode, the time that the guest has to shut down.
    pub(super) shutdown_timeout: Option<Duration>,
}

/// Backs up a guest.
pub(crate) async fn backup(
    guests: &Arc<Guests>,
    task: &mut Task,
    request: &api::BackupRequest,
) -> Result<api::Archive, Error> {
    let (started, start_time) = (Instant::now(), now());
    let vmid = Vmid::try_from(request.vmid)?;
    let destination = destination(guests, request).await?;
    if request.notes.len() > NOTES_MAX {
        return Err(Error::InvalidField {
            field: "notes",
            reason: format!("too long: the limit is {NOTES_MAX} bytes"),
        });
    }
    let kind = guests.load_config(vmid).await?.kind;
    let named = || Name {
        kind,
        vmid,
        begun: wall_clock(&jiff::ZonedDateTime::now()),
        compression: compression(request.compression()),
    };
    let name = unused_name(&destination.place, &destination.directory, named).await?;
    let path = destination.directory.join(name.to_string());
    let part = destination.directory.join(format!("{name}.part"));
    let log = destination.directory.join(format!("{}.log", name.stem()));
    let lines = Arc::default();
    task.progress = tee(&lines, &task.progress);
    let (task, place, published) = (&*task, &destination.place, path.clone());
    let write_beside = |extension: &str, text: String| {
        let file = destination.directory.join(format!("{name}.{extension}"));
        place.io_as(move || {
            let opened = open(OpenOptions::new().write(true).create(true).truncate(true), &file);
            opened.and_then(|mut file| file.write_all(text.as_bytes())).map_err(Error::file(file))
        })
    };
    let stops = guests.tasks.stop_count(vmid);
    let work = async {
        let file =
            PartialFile { storage: destination.storage.clone().unwrap_or_default(), path: part.clone() };
        let config = engine::lock_to_read(guests, &task.operation, kind, LOCK, Some(file)).await?;
        let noun = if kind == GuestKind::Vm { "VM" } else { "container" };
        task.progress.log(format!("starting backup of {noun} {vmid} on node {}", guests.node));
        task.progress.log(format!("creating vzdump archive '{}'", path.display()));
        let is_stop_mode = request.mode() == BackupMode::Stop;
        let dump = Dump {
            vmid,
            config: &config,
            firewall_rules: guests.store.get(&firewall::path(vmid)).await?.map(|file| file.content),
            part: &part,
            compression: name.compression,
            throttle: Throttle::new(task.cancelled.clone(), task.counters.clone(), request.bytes_per_second),
            shutdown_timeout: is_stop_mode.then(|| shutdown_timeout(request)),
        };
        match kind {
            GuestKind::Vm => vm::write(guests, task, dump).await?,
            // Only the writer restarts a container that it has shut down, so it keeps its own deadline.
            GuestKind::Container if is_stop_mode => container::write(guests, task, dump).await?,
            GuestKind::Container => place.watch(container::write(guests, task, dump)).await??,
        }
        // First, so that no crash leaves the archive unprotected.
        if request.protected {
            write_beside("protected", String::new()).await?;
        }
        Ok::<_, Error>((config, place.io_as(move || publish(&part, &published)).await?))
    };
    let result = task.run(work).await;
    if result.as_ref().is_err_and(|error| error.reason() == Reason::ShutdownTimeout) {
        super::stop_mode::restart_after_late_shutdown(guests, task, vmid, stops).await;
    }
    let (config, bytes) = result?;
    let notes = notes(&request.notes, guests, vmid, &config).await;
    if !notes.is_empty() {
        write_beside("notes", notes.clone()).await?;
    }
    let took = started.elapsed().as_secs_f32();
    task.progress.log(format!("archive file size: {:.2} MB, in {took:.1} s", bytes as f64 / 1e6));
    let pruned = retention::apply(guests, &task.progress, &destination, name, &config, start_time).await;
    // The archive is complete without its log.
    let _ = place.io(move || Ok(append_log(&log, &lines))).await;
    pruned?;
    guests.cluster_log(Priority::Info, format!("guest {vmid} was backed up to {}", path.display())).await;
    let archive = describe(guests, destination.storage.as_deref(), &path, name, bytes, notes);
    Ok(api::Archive { protected: request.protected, ..archive })
}

fn shutdown_timeout(request: &api::BackupRequest) -> Duration {
    match request.stop_timeout_ms {
        0 => SHUTDOWN_TIMEOUT,
        milliseconds => Duration::from_millis(milliseconds),
    }
}

/// Also collects the task's messages, for the log beside the archive.
fn tee(lines: &Arc<Mutex<String>>, progress: &ProgressSink) -> ProgressSink {
    let (lines, progress) = (lines.clone(), progress.clone());
    ProgressSink::new(move |event| {
        if let Some(Event::Message(message)) = &event.event {
            let now = jiff::ZonedDateTime::now().strftime("%Y-%m-%d %H:%M:%S").to_string();
            lines.lock().push_str(&format!("{now} INFO: {message}\n"));
        }
        progress.send(event);
    })
}

fn append_log(path: &Path, lines: &Mutex<String>) -> io::Result<()> {
    let lines = lines.lock().clone();
    open(OpenOptions::new().append(true).create(true).mode(0o600), path)?.write_all(lines.as_bytes())
}

/// Creates the file of an archive that is being written.
pub(super) fn create_partial(path: &Path) -> Result<File, Error> {
    open(OpenOptions::new().write(true).create(true).truncate(true).mode(0o600), path)
        .map_err(Error::file(path))
}

/// The first of the names, one for each second, that no archive in the directory has.
async fn unused_name<N: std::fmt::Display>(
    place: &Place,
    directory: &Path,
    mut named: impl FnMut() -> N,
) -> Result<N, Error> {
    const ATTEMPTS: usize = 5;
    for _ in 0..ATTEMPTS {
        let name = named();
        let path = directory.join(name.to_string());
        if !place.io(move || Ok(fs::symlink_metadata(path).is_ok())).await? {
            return Ok(name);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Err(Error::file(directory.join(named().to_string()))(std::io::ErrorKind::AlreadyExists.into()))
}

/// Renames a complete archive to its final name, durably, and returns its size.
fn publish(part: &Path, path: &Path) -> Result<u64, Error> {
    fs::rename(part, path).map_err(Error::file(path))?;
    atomic_file::sync_parent(path).map_err(Error::file(path.parent().unwrap_or(path)))?;
    Ok(fs::metadata(path).map_err(Error::file(path))?.len())
}

fn compression(wanted: api::Compression) -> Compression {
    match wanted {
        api::Compression::Unspecified => Compression::None,
        api::Compression::Gzip => Compression::Gzip,
        api::Compression::Zstd => Compression::Zstd,
        api::Compression::Lzo => Compression::Lzo,
    }
}

async fn notes(template: &str, guests: &Guests, vmid: Vmid, config: &VmConfig) -> String {
    let name = config.get("name").or(config.get("hostname")).unwrap_or_default();
    let cluster = if template.contains("{{cluster}}") { guests.cluster_name().await } else { None };
    template
        .replace("{{cluster}}", cluster.as_deref().unwrap_or("standalone node"))
        .replace("{{guestname}}", name)
        .replace("{{node}}", &guests.node)
        .replace("{{vmid}}", &vmid.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, FakeStore};

    #[tokio::test]
    async fn an_archive_of_the_same_second_is_not_replaced() {
        let configd = FakeStore::default();
        let (root, guests) = testing::guests("hp1", &configd);
        fs::write(root.path().join("0"), "").unwrap();
        let (place, mut seconds) = (guests.storages.place(root.path()).await, 0..9_u8);
        assert_eq!(unused_name(&place, root.path(), || seconds.next().unwrap()).await.unwrap(), 1);
    }
}
