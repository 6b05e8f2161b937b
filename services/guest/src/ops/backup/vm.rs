//! `vzdump`: backs up a VM's configuration and disks into an archive.
//!
//! 1. Set `lock: backup`.
//! 2. Export a point-in-time view of the disks ([`fleecing`]), or open the images of a stopped VM.
//! 3. Write `NAME.part`, sync it and rename it.
//! 4. On every path, tear down the exports. The engine removes the lock.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use engine_core::PartialFile;
use guest_core::archive::{
    Header, Name,
    config::{self, FIREWALL},
    name::{Compression, Timestamp},
};
use guestd_qemu::{agent, fleecing, isolation, vm::Vm};
use guestd_volumes::{Held, Place, state_file};
use jiff::tz::TimeZone;
use parking_lot::Mutex;
use quorate_client::Priority;
use quorate_daemon::{atomic_file, clock::now};
use quorate_formats::{
    guest::{
        VmConfig,
        references::{self, Disk},
        settings,
        state_disk::{EFI, TPM},
        volume::Format,
    },
    syntax::property,
};
use quorate_proto::{
    guest::v1::{self as api, BackupMode, task_event::Event},
    task::v1::TaskOutcome,
};
use quorate_types::{GuestKind, Vmid};

use super::{
    archives::{NOTES_MAX, describe, destination, mark_inherited, names, open, prune},
    container::{ArchiveFile, dump_container},
    stop_mode,
    vma_writer::{CopyError, Source, Throttle, device, write_archive},
};
use crate::{
    checks::firewall,
    engine,
    error::Error,
    ops::power::{life_cycle::StartOptions, vm::check_restart},
    registry::{Guests, creation},
    task::{ProgressSink, Task},
};

/// The config lock during a backup.
const LOCK: &str = "backup";
/// Default shutdown timeout in stop mode.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);

/// Backs up a guest.
pub(crate) async fn backup(
    guests: &Arc<Guests>,
    task: &mut Task,
    request: &api::BackupRequest,
) -> Result<api::Archive, Error> {
    let started = Instant::now();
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
    let work = async {
        let file =
            PartialFile { storage: destination.storage.clone().unwrap_or_default(), path: part.clone() };
        let config = engine::lock_to_read(guests, &task.operation, kind, LOCK, Some(file)).await?;
        let noun = if kind == GuestKind::Vm { "VM" } else { "container" };
        task.progress.log(format!("starting backup of {noun} {vmid} on node {}", guests.node));
        task.progress.log(format!("creating vzdump archive '{}'", path.display()));
        let written = match kind {
            GuestKind::Vm => dump_vm(guests, task, request, &config, &part).await,
            GuestKind::Container => {
                let file = ArchiveFile {
                    path: &part,
                    compression: name.compression,
                    shutdown_timeout: shutdown_timeout(request),
                };
                let dump = dump_container(guests, task, request, &config, file);
                // A container that was shut down is started again only by the dump, which therefore keeps its own deadline.
                match request.mode() == BackupMode::Stop {
                    true => dump.await,
                    false => destination.place.watch(dump).await.map_err(Error::from).flatten(),
                }
            }
        };
        written?;
        Ok::<_, Error>((config, place.io_as(move || publish(&part, &published)).await?))
    };
    let (config, bytes) = task.run(work).await?;
    let notes = notes(&request.notes, guests, vmid, &config).await;
    let protected = request.protected.then(|| ("protected", String::new()));
    let noted = (!notes.is_empty()).then(|| ("notes", notes.clone()));
    for (extension, text) in protected.into_iter().chain(noted) {
        let file = destination.directory.join(format!("{name}.{extension}"));
        let write = move || {
            let opened = open(OpenOptions::new().write(true).create(true).truncate(true), &file);
            opened.and_then(|mut file| file.write_all(text.as_bytes())).map_err(Error::file(file))
        };
        place.io_as(write).await?;
    }
    let took = started.elapsed().as_secs_f32();
    task.progress.log(format!("archive file size: {:.2} MB, in {took:.1} s", bytes as f64 / 1e6));
    let (directory, keep) = (destination.directory, destination.keep);
    let pruned = async {
        // Also without a retention policy, as the task history expires.
        mark_by_task_history(guests, place, &directory, name).await?;
        let Some(keep) = keep else { return Ok(Vec::new()) };
        let times = [creation_time(&config, TimeZone::system()), recorded_creation(guests, vmid).await?];
        // One that is in the future must not hide the other.
        let created = times.into_iter().flatten().filter(|time| *time <= name.begun).max();
        place.io_as(move || prune(&directory, name, created, &keep)).await
    };
    let pruned: Result<Vec<String>, Error> = pruned.await;
    for removed in pruned.iter().flatten() {
        task.progress.log(format!("pruned old archive '{removed}'"));
    }
    // The archive is complete without its log.
    let _ = place.io(move || Ok(append_log(&log, &lines))).await;
    pruned?;
    guests.cluster_log(Priority::Info, format!("guest {vmid} was backed up to {}", path.display())).await;
    let archive = describe(guests, destination.storage.as_deref(), &path, name, bytes, notes);
    Ok(api::Archive { protected: request.protected, ..archive })
}

async fn dump_vm(
    guests: &Arc<Guests>,
    task: &Task,
    request: &api::BackupRequest,
    config: &VmConfig,
    part: &Path,
) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let disks = guests.storages.disks(config, |one| one.is_backed_up, "exclude it with backup=0").await?;
    log_omitted(&task.progress, config, &disks, "the archive");
    let mut header = Header { id: rand::random(), time: now(), ..Header::default() };
    header.files.push((config::FILE.to_owned(), config::to_archive(config, &disks).into_bytes()));
    if let Some(rules) = guests.store.get(&firewall::path(vmid)).await? {
        header.files.push((FIREWALL.to_owned(), rules.content.to_vec()));
    }
    for (index, disk) in disks.iter().enumerate() {
        let bytes = disk_bytes(guests, disk).await?;
        header.devices.push(device(index, disk.block_node(), bytes)?);
    }
    task.check_cancelled()?;
    let compression = compression(request.compression());
    let throttle = Throttle::new(task.cancelled.clone(), task.counters.clone(), request.bytes_per_second);
    let path = part.to_owned();
    let file =
        guests.storages.place_of(part).await.io_as(move || create_partial(&path).map(Held::new)).await?;
    let work = move |sources| write_archive(&header, sources, file.into_inner(), compression, throttle);
    // The shutdown comes last, so that no failing step can leave the VM stopped.
    let vm = match guests.vm(vmid) {
        Some(vm) if request.mode() == BackupMode::Stop => {
            // The restarted QEMU exports the disks, so it must open those that the archive's configuration names.
            let keeps_pending =
                config.pending_keys().iter().any(|key| disks.iter().any(|disk| disk.key == *key));
            let current = config.without_sections();
            let config = if keeps_pending { &current } else { config };
            check_restart(guests, vmid, config).await?;
            if keeps_pending {
                task.progress.log("the pending changes stay pending, because one affects an archived disk");
            }
            let found = settings::of_restart(GuestKind::Vm, config);
            for finding in found.iter().filter(|finding| finding.is_rejected()) {
                task.progress.log(format!("the VM restarts without a rejected setting: {finding}"));
            }
            stop_mode::shut_down(guests, task, vm.vmid, shutdown_timeout(request)).await?;
            let restarted = restart_paused(guests, task, vmid, keeps_pending).await;
            stop_mode::record_restart(guests, vmid, restarted)?
        }
        other => other,
    };
    let output = Output { directory: part.parent().unwrap_or(part), storages: BTreeSet::new() };
    let read = read_disks(guests, task, vmid, vm.clone(), &disks, output, work).await;
    match vm.filter(|vm| read.is_err() && vm.run_state().paused_by_daemon) {
        // Resumes it.
        Some(vm) => read.and(fleecing::teardown(&vm).await.map_err(Error::from)),
        None => read,
    }
}

/// Names each volume of the current configuration that is not among the copied disks.
pub(crate) fn log_omitted(progress: &ProgressSink, config: &VmConfig, disks: &[Disk], copy: &str) {
    for reference in references::active(config) {
        let is_copied = reference.is_attached() && disks.iter().any(|disk| disk.key == reference.key);
        if !is_copied && reference.target != references::Target::Iso && !reference.is_cloudinit() {
            progress.log(format!("{reference} is not included in {copy}"));
        }
    }
}

/// The size of a disk in an archive or a clone. swtpm resizes its file at any time, so a TPM's state has a fixed size there.
pub(crate) async fn disk_bytes(guests: &Guests, disk: &Disk) -> Result<u64, Error> {
    let bytes = guests.volumes.check_volume(&disk.volume).await?.virtual_bytes;
    Ok(if disk.key == TPM && disk.volume.format() == Format::Raw {
        bytes.max(state_file::STATE_BYTES)
    } else {
        bytes
    })
}

/// Files that are deleted when this is dropped.
#[derive(Default)]
struct Scratch(Vec<PathBuf>);

impl Drop for Scratch {
    fn drop(&mut self) {
        self.0.iter().for_each(|path| drop(fs::remove_file(path)));
    }
}

/// What the reader of a VM's disks writes to. It is given up if any of that hangs.
pub(crate) struct Output<'a> {
    /// The directory of its file, if it has one, and of the images of [`fleecing::start`].
    pub(crate) directory: &'a Path,
    /// The storages of its volumes.
    pub(crate) storages: BTreeSet<String>,
}

/// Runs `work` on a blocking thread with a point-in-time view of these disks.
pub(crate) async fn read_disks(
    guests: &Guests,
    task: &Task,
    vmid: Vmid,
    vm: Option<Arc<Vm>>,
    disks: &[Disk],
    Output { directory, mut storages }: Output<'_>,
    work: impl FnOnce(Vec<(String, Source)>) -> Result<(), CopyError> + Send + 'static,
) -> Result<(), Error> {
    fs::create_dir_all(guests.run_dir()).map_err(Error::file(guests.run_dir()))?;
    // QEMU does not present the whole of a raw state disk, so it is copied instead of exported.
    let is_copied =
        |disk: &Disk| matches!(disk.key.as_str(), EFI | TPM) && disk.volume.format() == Format::Raw;
    let (mut sources, mut scratch) = (Vec::new(), Scratch::default());
    for disk in disks {
        let socket = guests.run_dir().join(format!("{vmid}-{}.sock", disk.key));
        let (mut path, bytes) =
            (guests.volumes.check_volume(&disk.volume).await?.path, disk_bytes(guests, disk).await?);
        if is_copied(disk) && (bytes <= state_file::COPY_MAX || !disk.volume.is_file()) {
            let copy = socket.with_extension("raw");
            scratch.0.push(copy.clone());
            guests.volumes.copy_state(&disk.volume, &copy, bytes).await?;
            path = copy;
        }
        sources.push((disk.key.clone(), Source::File(path, disk.volume.format(), socket)));
    }
    if let Some(vm) = &vm {
        // The others do not change while the VM runs, and are read from their files.
        let written = vm.written_disks().await?;
        let live: Vec<Disk> =
            disks.iter().filter(|disk| written.contains(&disk.key) && !is_copied(disk)).cloned().collect();
        if !live.is_empty() {
            agent::freeze(vm).await.into_iter().for_each(|message| task.progress.log(message));
            let began = Instant::now();
            let exports = fleecing::start(&guests.volumes, vm, &live, directory).await;
            let took = began.elapsed().as_millis();
            agent::thaw(vm).await;
            let exports = exports?;
            task.progress.log(format!("point-in-time snapshot of the disks taken in {took} ms"));
            for (key, source) in &mut sources {
                if let Some(export) = exports.iter().find(|export| export.key == *key) {
                    *source = Source::Fleecing(export.clone());
                }
            }
        }
        if vm.run_state().paused_by_daemon {
            vm.execute("cont", serde_json::Value::Null).await?;
            vm.set_paused_by_daemon(false)?;
        }
    }
    storages.extend(disks.iter().map(|disk| disk.volume.storage().to_owned()));
    let place = guests.storages.place(directory).await;
    let copied = guests
        .storages
        .watch_storages(storages, place.io_as(move || work(sources).map_err(Error::copy(vmid))))
        .await;
    let torn_down = match &vm {
        Some(vm) if !vm.cleaned_up.is_cancelled() => fleecing::teardown(vm).await,
        _ => Ok(()),
    };
    copied??;
    Ok(torn_down?)
}

/// Stop mode: starts the VM again, paused; `None` if it is to stay stopped.
async fn restart_paused(
    guests: &Arc<Guests>,
    task: &Task,
    vmid: Vmid,
    keeps_pending: bool,
) -> Result<Option<Arc<Vm>>, Error> {
    let options = StartOptions { paused: true, keeps_pending, ..stop_mode::start_options() };
    if !stop_mode::start_again(guests, task, vmid, options).await? {
        return Ok(None);
    }
    let vm = guests.running_vm(vmid)?;
    vm.set_paused_by_daemon(true)?;
    for number in vm.run_state().isolated_nics {
        task.progress.log(isolation::describe(vmid, number));
    }
    Ok(Some(vm))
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
pub(crate) fn create_partial(path: &Path) -> Result<File, Error> {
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

/// The time in a VM's `meta`, which a restore keeps. A container has none.
fn creation_time(config: &VmConfig, zone: TimeZone) -> Option<Timestamp> {
    let seconds = property::find(config.get("meta")?, "ctime")?.parse::<i64>().ok()?;
    local_time(seconds, zone)
}

/// When the VMID was last given to a new guest, on any node.
pub(super) async fn recorded_creation(guests: &Guests, vmid: Vmid) -> Result<Option<Timestamp>, Error> {
    let seconds = creation::time(guests, vmid).await?;
    Ok(seconds.and_then(|seconds| local_time(i64::try_from(seconds).ok()?, TimeZone::system())))
}

/// Marks the archives from before the task that created a container. Release 0.2.0 recorded no other creation time.
///
/// Its configuration cannot distinguish a rebuilt container from one with a new NIC, nor its root volume from a restored one.
async fn mark_by_task_history(
    guests: &Guests,
    place: &Place,
    directory: &Path,
    new: Name,
) -> Result<(), Error> {
    if new.kind != GuestKind::Container
        || !creation::time(guests, new.vmid).await.is_ok_and(|time| time.is_none())
    {
        return Ok(());
    }
    let (tasks, id) = (quorate_task::Store::new(&guests.root), new.vmid.to_string());
    let last_creation = tokio::task::spawn_blocking(move || {
        let mut records = tasks.names().ok()?.into_iter().filter_map(|name| tasks.read(&name).ok()?);
        let record = records.rfind(|record| {
            record.upid.kind == "vzcreate"
                && record.upid.id == id
                && matches!(record.outcome(), TaskOutcome::Ok | TaskOutcome::Warning)
        })?;
        local_time(i64::try_from(record.upid.start).ok()?, TimeZone::system())
    });
    // A creation after the backup comes from a wrong clock.
    let Some(created) = last_creation.await.ok().flatten().filter(|created| *created <= new.begun) else {
        return Ok(());
    };
    let directory = directory.to_owned();
    let mark = move || -> Result<(), Error> {
        for name in names(&directory)? {
            if (name.kind, name.vmid) == (new.kind, new.vmid) && name.begun < created {
                mark_inherited(&directory, name).map_err(Error::file(&directory))?;
            }
        }
        Ok(())
    };
    place.io_as(mark).await
}

fn local_time(seconds: i64, zone: TimeZone) -> Option<Timestamp> {
    Some(wall_clock(&jiff::Timestamp::from_second(seconds).ok()?.to_zoned_datetime(zone)))
}

fn wall_clock(now: &jiff::ZonedDateTime) -> Timestamp {
    let small = |number: i8| number.unsigned_abs();
    Timestamp {
        year: now.year().unsigned_abs(),
        month: small(now.month()),
        day: small(now.day()),
        hour: small(now.hour()),
        minute: small(now.minute()),
        second: small(now.second()),
    }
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

    #[tokio::test]
    async fn a_new_guest_keeps_the_unmarked_archives_on_another_node() {
        let configd = FakeStore::default();
        let ((_first, creator), (_second, guests)) =
            (testing::guests("hp1", &configd), testing::guests("hp2", &configd));
        let (vmid, kind) = (Vmid::try_from(100).unwrap(), GuestKind::Vm);
        let directory = guests.storages.backup_storage("local").await.unwrap().prepare("dump").await.unwrap();
        let earlier = directory.join("vzdump-qemu-100-2020_01_01-18_00_00.vma");
        fs::write(&earlier, "").unwrap();
        // Like a container, it has no `meta`.
        let config = VmConfig::parse(b"memory: 16\n").unwrap();
        for is_continued in [true, false] {
            let operation = creator.volumes.journal.begin(vmid);
            let reservation = engine::Reservation::new(&creator, &operation, kind, true, "").await.unwrap();
            reservation.continued(is_continued).commit(&config, &[]).await.unwrap();
            assert_eq!(super::super::archives::is_own(&guests, &earlier, kind, vmid).await, is_continued);
        }

        let [own, new] = [2098, 2099].map(|year| format!("vzdump-qemu-100-{year}_01_01-18_00_00.vma"));
        for name in [&own, &new] {
            fs::write(directory.join(name), "").unwrap();
        }
        let created = recorded_creation(&guests, vmid).await.unwrap();
        let removed = prune(&directory, new.parse().unwrap(), created, &"keep-last=1".parse().unwrap());
        assert_eq!(removed.unwrap(), [own]);
        assert!(earlier.exists());
    }

    #[tokio::test]
    async fn a_container_without_a_recorded_time_keeps_the_archives_from_before_its_creation_task() {
        let configd = FakeStore::default();
        let (root, guests) = testing::guests("hp1", &configd);
        let tasks = guests.root.state_dir("tasks").join("finished");
        fs::create_dir_all(&tasks).unwrap();
        // In the middle of 2021, 2023 and 2025. Only the first has created container 100.
        let failure = r#"{"code":6,"reason":"GUEST_EXISTS","message":"it exists"}"#;
        for (start, task, error) in [
            ("60E00000", "vzcreate:100", "null"),
            ("64A00000", "vzcreate:100", failure),
            ("68600000", "vzcreate:101", "null"),
            ("68600001", "vzrestore:100", "null"),
        ] {
            let record = format!(
                r#"{{"format_version":1,"upid":"UPID:hp1:00000001:00000001:{start}:{task}:root@pam:","root_only":false,
                "daemon":"guestd","resume_key":"","warnings":0,"done_bytes":0,"total_bytes":0,
                "cancel_requested":false,"end_time":1800000000,"error":{error}}}"#
            );
            fs::write(tasks.join(format!("{start}-00000001-00000001.json")), record).unwrap();
        }
        let [earlier, own, new] =
            [2020, 2022, 2026].map(|year| format!("vzdump-lxc-100-{year}_01_01-18_00_00.tar"));
        for name in [&earlier, &own, &new] {
            fs::write(root.path().join(name), "").unwrap();
        }
        let (place, new) = (guests.storages.place(root.path()).await, new.parse::<Name>().unwrap());
        mark_by_task_history(&guests, &place, root.path(), new).await.unwrap();
        assert_eq!(prune(root.path(), new, None, &"keep-last=1".parse().unwrap()).unwrap(), [own]);
        assert!(root.path().join(format!("{earlier}.inherited")).exists());
    }

    #[test]
    fn the_creation_time_comes_from_meta() {
        let created = |text: &str| creation_time(&VmConfig::parse(text.as_bytes()).unwrap(), TimeZone::UTC);
        let expected = Timestamp { year: 2023, month: 11, day: 14, hour: 22, minute: 13, second: 20 };
        assert_eq!(created("meta: creation-qemu=8.1.5,ctime=1700000000\n"), Some(expected));
        assert_eq!([created("memory: 16\n"), created("meta: ctime=x\n")], [None, None]);
    }
}
