//! `vzdump`: a guest's configuration and disks become an archive.
//!
//! 1. The guest is locked (`lock: backup`), and what is to be undone if this breaks off is written down.
//! 2. Its disks are kept as they are now ([`moment`]), or read from their files if it is off.
//! 3. They are written into `NAME.part`, which gets its own name when all of it is on the disk.
//! 4. Whatever happened, the disks are let go and the lock is removed.

use std::{
    fs::{self, File, OpenOptions},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use guest_core::{
    VmConfig, Vmid,
    archive::{
        Header, Name,
        config::{self, FIREWALL},
        name::{Compression, Moment},
    },
    references::{self, Disk},
};
use quorate_proto::guest::v1::{self as api, BackupMode, task_event::Event};

use super::{
    dump::{self, Pace, Source, device, dump},
    store::{NOTES_MAX, archive, open, place, prune},
};
use crate::{
    disks::moment,
    error::Error,
    guests::Guests,
    launch::now,
    life_cycle::{Start, check_lock},
    machine::Machine,
    task::{Task, Teller, Undo},
    tree::INFO,
};

/// The lock of a guest that is backed up.
const LOCK: &str = "backup";
/// How long a guest has to switch itself off in mode stop.
const STOP: Duration = Duration::from_secs(600);

/// Makes an archive.
pub(crate) async fn back_up(
    guests: &Arc<Guests>,
    task: &mut Task,
    request: &api::BackupRequest,
) -> Result<api::Archive, Error> {
    let begun = Instant::now();
    let vmid = Vmid::try_from(request.vmid)?;
    let place = place(guests, request).await?;
    if request.notes.len() > NOTES_MAX {
        return Err(Error::Field { field: "notes", reason: format!("more than {NOTES_MAX} bytes") });
    }
    let name = Name { vmid, begun: wall_clock(), compression: compression(request.compression()) };
    let path = place.directory.join(name.to_string());
    let part = place.directory.join(format!("{name}.part"));
    let undo = Undo::Read { lock: LOCK.to_owned(), file: Some(part.clone()) };
    let config = lock(guests, task, vmid, &undo).await?;
    let log = place.directory.join(format!("{}.log", name.stem()));
    task.told = log_to(&log, &task.told);
    task.told.say(format!("starting backup of VM {vmid} on node {}", guests.node));
    task.told.say(format!("creating vzdump archive '{}'", path.display()));
    let written = write(guests, task, request, &config, &part).await;
    let finished = match &written {
        Ok(()) => finish(&part, &path),
        Err(_) => Ok(()),
    };
    task.undo(undo).await;
    if let Err(error) = written.and(finished) {
        let _ = fs::remove_file(log);
        return Err(error);
    }
    let notes = notes(&request.notes, guests, vmid, &config);
    if !notes.is_empty() {
        let file = place.directory.join(format!("{name}.notes"));
        let opened = open(OpenOptions::new().write(true).create(true).truncate(true), &file);
        opened.and_then(|mut file| file.write_all(notes.as_bytes())).map_err(Error::file(file))?;
    }
    let bytes = fs::metadata(&path).map_err(Error::file(&path))?.len();
    let took = begun.elapsed().as_secs_f32();
    task.told.say(format!("archive file size: {:.2} MB, in {took:.1} s", bytes as f64 / 1e6));
    if let Some(keep) = &place.keep {
        for removed in prune(&place.directory, vmid, keep)? {
            task.told.say(format!("removed the older archive '{removed}'"));
        }
    }
    guests.tree.log(INFO, format!("guest {vmid} was backed up to {}", path.display())).await;
    Ok(archive(guests, place.storage.as_deref(), &path, name, bytes, notes))
}

/// Locks a guest, if nothing else has done so; gives its configuration without the lock.
pub(crate) async fn lock(guests: &Guests, task: &Task, vmid: Vmid, undo: &Undo) -> Result<VmConfig, Error> {
    let Undo::Read { lock, .. } = undo else { unreachable!("only reading leaves a guest as it is") };
    let _turn = guests.turn(vmid).await;
    let read = guests.read_newest(vmid).await?;
    check_lock(vmid, &read.config, false)?;
    task.undo_if_broken_off(undo)?;
    let mut locked = read.config.clone();
    locked.set("lock", lock);
    let text = locked.to_string();
    if let Err(error) = guests.write(vmid, &read, text).await {
        task.undo(undo.clone()).await;
        return Err(error);
    }
    Ok(read.config)
}

async fn write(
    guests: &Arc<Guests>,
    task: &Task,
    request: &api::BackupRequest,
    config: &VmConfig,
    part: &Path,
) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let disks = guests.disks(config, |one| one.is_backed_up, "exclude it with backup=0").await?;
    tell_omitted(task, config, &disks, "the archive");
    let mut header = Header { id: rand::random(), time: now(), ..Header::default() };
    header.files.push((config::FILE.to_owned(), config::to_archive(config, &disks).into_bytes()));
    if let Some(rules) = guests.tree.read(&format!("firewall/{vmid}.fw")).await? {
        header.files.push((FIREWALL.to_owned(), rules.content.to_vec()));
    }
    for (index, disk) in disks.iter().enumerate() {
        let bytes = guests.checked(&disk.volume).await?.virtual_bytes;
        header.devices.push(device(index, disk.block_node(), bytes)?);
    }
    task.check()?;
    let compression = compression(request.compression());
    let pace = Pace::new(task.cancelled.clone(), task.counts.clone(), request.bytes_per_second);
    let opened = open(OpenOptions::new().write(true).create(true).truncate(true).mode(0o600), part);
    let file = opened.map_err(Error::file(part))?;
    let work = move |sources| dump(&header, sources, file, compression, pace);
    // Last of all: nothing may keep a guest from going on that was switched off for this.
    let machine = match guests.machine(vmid) {
        Some(machine) if request.mode() == BackupMode::Stop => {
            crate::launch::check_restart(guests, vmid, config).await?;
            let found = guest_core::settings::of_restart(guest_core::Kind::Machine, config);
            for finding in found.iter().filter(|finding| finding.is_rejected()) {
                task.told.say(format!("the VM restarts without a rejected setting: {finding}"));
            }
            Some(start_anew(guests, task, &machine, request).await?)
        }
        other => other,
    };
    read_disks(guests, task, vmid, machine, &disks, work).await
}

/// Names each volume of the current configuration that is not among the copied disks.
pub(crate) fn tell_omitted(task: &Task, config: &VmConfig, disks: &[Disk], copy: &str) {
    for reference in references::active(config) {
        let is_copied = reference.is_attached() && disks.iter().any(|disk| disk.key == reference.key);
        if !is_copied && reference.target != references::Target::Iso {
            task.told.say(format!("{reference} is not included in {copy}"));
        }
    }
}

/// Has a thread read these disks as they are at one moment.
pub(crate) async fn read_disks(
    guests: &Guests,
    task: &Task,
    vmid: Vmid,
    machine: Option<Arc<Machine>>,
    disks: &[Disk],
    work: impl FnOnce(Vec<(String, Source)>) -> Result<(), dump::CopyError> + Send + 'static,
) -> Result<(), Error> {
    fs::create_dir_all(guests.run_dir()).map_err(Error::file(guests.run_dir()))?;
    let mut sources = Vec::new();
    for disk in disks {
        let socket = guests.run_dir().join(format!("{vmid}-{}.sock", disk.key));
        let path = guests.volume_path(&disk.volume).await?;
        sources.push((disk.key.clone(), Source::File(path, disk.volume.format(), socket)));
    }
    if let Some(machine) = &machine {
        // The others do not change while the VM runs, and are read from their files.
        let live: Vec<Disk> = disks.iter().filter(|disk| disk.is_live).cloned().collect();
        if !live.is_empty() {
            let began = Instant::now();
            let views = moment::keep(guests, machine, &live).await?;
            task.told
                .say(format!("the disks are kept as they are now, after {} ms", began.elapsed().as_millis()));
            for (key, source) in &mut sources {
                if let Some(view) = views.iter().find(|view| view.key == *key) {
                    *source = Source::View(view.clone());
                }
            }
        }
        if machine.facts().stands_still_for_us {
            machine.execute("cont", serde_json::Value::Null).await?;
            machine.stands_still_for_us(false)?;
        }
    }
    let copied = tokio::task::spawn_blocking(move || work(sources)).await;
    let released = match &machine {
        Some(machine) if !machine.gone.is_cancelled() => moment::release(machine).await,
        _ => Ok(()),
    };
    let copied =
        copied.map_err(|_| Error::Field { field: "vmid", reason: "reading its disks broke".to_owned() })?;
    copied.map_err(Error::copy(vmid))?;
    released
}

/// Mode stop: the guest is switched off, and started again without running yet.
async fn start_anew(
    guests: &Arc<Guests>,
    task: &Task,
    machine: &Machine,
    request: &api::BackupRequest,
) -> Result<Arc<Machine>, Error> {
    let vmid = machine.vmid;
    let within = match request.stop_timeout_ms {
        0 => STOP,
        milliseconds => Duration::from_millis(milliseconds),
    };
    task.told.say("the guest is asked to switch itself off");
    // Whoever takes the backup back now waits: the guest may switch itself off all the same, and is to run again.
    guests.shut_down(vmid, within, false, true, false).await?;
    let how = Start { skip_lock: true, paused: true, was_running: true, ..Start::default() };
    guests.start(vmid, how).await?;
    let machine = guests.running(vmid)?;
    machine.stands_still_for_us(true)?;
    Ok(machine)
}

/// Has everything that is told written into a file as well; one that cannot be written is done without.
fn log_to(path: &Path, told: &Teller) -> Teller {
    let told = told.clone();
    let file = open(OpenOptions::new().append(true).create(true).mode(0o600), path).ok();
    Teller::new(move |event| {
        if let (Some(Event::Message(message)), Some(mut file)) = (&event.event, file.as_ref()) {
            let now = jiff::ZonedDateTime::now().strftime("%Y-%m-%d %H:%M:%S").to_string();
            let _ = writeln!(file, "{now} INFO: {message}");
        }
        told.tell(event);
    })
}

/// Gives an archive that is complete its name.
fn finish(part: &Path, path: &Path) -> Result<(), Error> {
    fs::rename(part, path).map_err(Error::file(path))?;
    let directory = path.parent().unwrap_or(path);
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(Error::file(directory))
}

fn compression(wanted: api::Compression) -> Compression {
    match wanted {
        api::Compression::Unspecified => Compression::None,
        api::Compression::Gzip => Compression::Gzip,
        api::Compression::Zstd => Compression::Zstd,
        api::Compression::Lzo => Compression::Lzo,
    }
}

fn notes(template: &str, guests: &Guests, vmid: Vmid, config: &VmConfig) -> String {
    let name = config.get("name").unwrap_or_default();
    template
        .replace("{{guestname}}", name)
        .replace("{{node}}", &guests.node)
        .replace("{{vmid}}", &vmid.to_string())
}

fn wall_clock() -> Moment {
    let now = jiff::ZonedDateTime::now();
    let small = |number: i8| number.unsigned_abs();
    Moment {
        year: now.year().unsigned_abs(),
        month: small(now.month()),
        day: small(now.day()),
        hour: small(now.hour()),
        minute: small(now.minute()),
        second: small(now.second()),
    }
}
