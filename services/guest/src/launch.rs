//! Starting QEMU.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, OpenOptions},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use guest_core::{
    VmConfig, Vmid, VolumeId,
    command_line::{self, Disk, Files, Surroundings},
    keys::KeyError,
    network::Card,
};
use tokio::process::Command;

use crate::{
    error::Error,
    guard,
    guests::Guests,
    host,
    machine::{self, Facts, Machine},
    process::Process,
};

/// The program.
pub(crate) const QEMU: &str = "qemu-system-x86_64";
/// How long it may take until its control sockets are there.
pub(crate) const START: Duration = Duration::from_secs(30);

/// What is to be started.
pub(crate) struct Launch<'a> {
    /// The guest.
    pub(crate) vmid: Vmid,
    /// Its configuration.
    pub(crate) config: &'a VmConfig,
    /// The machine type, instead of the configuration's.
    pub(crate) machine: Option<String>,
    /// It waits for this migration.
    pub(crate) incoming: Option<String>,
    /// It is under high availability: a guard ends it with the lease that this node has in this epoch.
    pub(crate) guarded_in: Option<u64>,
}

/// Now, in seconds since 1970.
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Whether the host's processors can virtualise and KVM is there. Opening the device proves nothing: it opens where no guest
/// runs.
pub(crate) fn has_kvm() -> bool {
    let processors = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = processors.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    Path::new("/dev/kvm").exists() && flags.split_whitespace().any(|flag| flag == "vmx" || flag == "svm")
}

/// Starts QEMU; the guest does not run yet. Whoever lets it run, or leaves it so, says with [`Machine::has_started`] that its
/// start is complete.
///
/// # Errors
/// [`Error`]; nothing is left of the process then.
pub(crate) async fn launch(guests: &Arc<Guests>, what: Launch<'_>) -> Result<Arc<Machine>, Error> {
    let directory = guests.directory(what.vmid);
    let around = Surroundings {
        machine: what.machine,
        is_incoming: what.incoming.is_some(),
        ..surroundings(guests, what.vmid, what.config).await?
    };
    let arguments = command_line::arguments(what.config, &around)?;
    crate::firewall::check(guests, guest_core::Kind::Machine, what.vmid, what.config).await?;
    prepare(&directory)?;
    let facts = Facts { started: now(), incoming: what.incoming, starting: true, ..Facts::default() };
    machine::store(&directory, &facts)?;
    let started = start(what.vmid, &directory, &arguments, facts).await;
    let started = match started {
        Ok(machine) => plug_in(&machine, &around.cards).await.map(|()| machine),
        Err(error) => Err(error),
    };
    let started = match (started, what.guarded_in) {
        (Ok(machine), Some(epoch)) => guard::arm(guests, &machine, epoch).await.map(|()| machine),
        (started, _) => started,
    };
    match started {
        Ok(machine) => {
            if machine.facts().incoming.is_some() {
                machine.has_started(false)?;
            }
            let machine = Arc::new(machine);
            guests.follow(machine.clone());
            Ok(machine)
        }
        Err(error) => {
            kill_left(&directory).await;
            Err(error)
        }
    }
}

/// The surroundings of an ordinary start.
async fn surroundings(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<Surroundings, Error> {
    Ok(Surroundings {
        vmid,
        directory: guests.directory(vmid),
        has_kvm: has_kvm(),
        disks: disks(guests, config).await?,
        cards: command_line::cards(config)?,
        machine: None,
        is_incoming: false,
    })
}

/// Fails if the values, the disks or the firewall of a running VM would keep it from starting again.
pub(crate) async fn check_restart(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    guests.check_startable(vmid, config).await?;
    let mut next = config.clone();
    guest_core::settings::apply_supported_pending(guest_core::Kind::Machine, &mut next);
    guest_core::settings::check_runnable(&next).map_err(|KeyError { key, reason }| Error::Container {
        vmid: vmid.get(),
        key,
        reason,
    })?;
    command_line::arguments(&next, &surroundings(guests, vmid, &next).await?)?;
    crate::firewall::check(guests, guest_core::Kind::Machine, vmid, config).await
}

/// Fails if a VM whose configuration is `now` could not start after a rollback to `next`.
pub(crate) async fn check_rollback(
    guests: &Guests,
    vmid: Vmid,
    now: &VmConfig,
    next: &VmConfig,
) -> Result<(), Error> {
    crate::settings::check(vmid, guest_core::Kind::Machine, next)?;
    // filterd has rules only for the NICs of the current configuration.
    let mut known = next.clone();
    for key in command_line::cards(next)?.iter().map(|card| format!("net{}", card.number)) {
        if now.get(&key) != next.get(&key) {
            known.remove(&key);
        }
    }
    check_restart(guests, vmid, &known).await
}

/// Makes an empty directory for this user alone.
pub(crate) fn prepare(directory: &Path) -> Result<(), Error> {
    if directory.exists() {
        fs::remove_dir_all(directory).map_err(Error::file(directory))?;
    }
    let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(Error::file(directory))
}

async fn start(vmid: Vmid, directory: &Path, arguments: &[String], facts: Facts) -> Result<Machine, Error> {
    let failed = |reason: String| Error::Qemu { vmid: vmid.get(), reason };
    let files = Files(directory);
    let stderr = OpenOptions::new().create(true).append(true).mode(0o600).open(files.stderr());
    let stderr = stderr.map_err(Error::file(files.stderr()))?;
    let mut command = Command::new(QEMU);
    command.args(arguments).current_dir(directory).stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
    // It divides itself: what is waited for here ends when the control sockets are there, the guest is nobody's child.
    let ended = tokio::time::timeout(START, command.kill_on_drop(true).status()).await;
    let status = match ended {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => {
            return Err(failed(format!(
                "cannot run {QEMU}: {error}; is the package qemu-system-x86 installed?"
            )));
        }
        Err(_) => return Err(failed(format!("no sign of life within {} s", START.as_secs()))),
    };
    if !status.success() {
        let said = machine::stderr(directory);
        // Asked only now: a start that succeeds does not wait for it.
        let option = arguments.iter().position(|word| word == "-machine");
        let machine_type = option.and_then(|at| arguments.get(at + 1)).map_or("", String::as_str);
        return Err(failed(match host::outdated(machine_type).await {
            Some(why) => format!("{why} ({})", said.lines().next().unwrap_or("it said nothing")),
            None => said,
        }));
    }
    let process = Process::of_file(&files.pid(), &files.mark());
    let process =
        process.ok_or_else(|| failed(format!("it ended at once: {}", machine::stderr(directory))))?;
    let attached = Machine::attach(vmid, directory.to_owned(), process, facts).await;
    attached.map_err(Error::qmp(vmid))
}

/// Kills what a start that failed has left.
async fn kill_left(directory: &Path) {
    let files = Files(directory);
    if let Some(process) = Process::of_file(&files.pid(), &files.mark()) {
        if let Err(error) = process.kill() {
            tracing::error!(%error, pid = process.pid(), "cannot be killed");
            return;
        }
        process.ended().await;
    }
    crate::guests::clear(directory);
}

/// The drives with the files behind their volumes.
async fn disks(guests: &Guests, config: &VmConfig) -> Result<Vec<Disk>, Error> {
    let mut disks = Vec::new();
    for drive in command_line::drives(config)? {
        let (file, format) = match drive.volume() {
            Some(volume) => (Some(existing(guests, volume).await?), volume.format()),
            None => (None, guest_core::volume::Format::Raw),
        };
        let is_direct = file.as_deref().is_some_and(can_be_direct);
        disks.push(Disk { drive, file, format, is_direct });
    }
    Ok(disks)
}

async fn existing(guests: &Guests, volume: &VolumeId) -> Result<PathBuf, Error> {
    let path = guests.volume_path(volume).await?;
    if path.exists() { Ok(path) } else { Err(Error::VolumeUnknown(volume.to_string())) }
}

/// Whether the file system can read past the host's cache.
fn can_be_direct(path: &Path) -> bool {
    OpenOptions::new().read(true).custom_flags(nix::libc::O_DIRECT).open(path).is_ok()
}

/// Applies `link_down`, and plugs the host's end of each card into its bridge.
async fn plug_in(machine: &Machine, cards: &[Card]) -> Result<(), Error> {
    let vmid = machine.vmid;
    for card in cards {
        if card.is_down() {
            let link = serde_json::json!({ "name": format!("net{}", card.number), "up": false });
            machine.execute("set_link", link).await?;
        }
        let Some(bridge) = &card.bridge else { continue };
        let tap = command_line::tap_name(vmid, card.number);
        let arguments = ["link", "set", "dev", &tap, "master", bridge, "up"];
        let output = Command::new("ip").args(arguments).stdin(Stdio::null()).output().await;
        let reason = match output {
            Ok(output) if output.status.success() => continue,
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => format!("cannot run ip: {error}"),
        };
        let reason = format!("net{} cannot be plugged into the bridge '{bridge}': {reason}", card.number);
        return Err(Error::Qemu { vmid: vmid.get(), reason });
    }
    Ok(())
}

/// Names of the disks in QEMU's block graph, by key.
pub(crate) fn block_nodes(config: &VmConfig) -> Result<std::collections::HashMap<String, String>, Error> {
    let drives = command_line::drives(config)?.into_iter().filter(|drive| drive.volume().is_some());
    Ok(drives
        .map(|drive| (drive.slot.to_string(), drive.block_node()))
        .collect::<BTreeMap<_, _>>()
        .into_iter()
        .collect())
}
