//! Guests under high availability: their guards, and who may start and stop them.
//!
//! Such a guest runs only while its node has a lease, which had renews (`ha_core`). A process of its own, `quorate-guard`, stands
//! beside its QEMU from before its first instruction, and ends it with the lease. Here guards are started, and replaced when they
//! are gone or stand still; and as guestd is there anyway, it ends guests whose time is over, too.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use guest_core::Vmid;
use ha_core::{LocalLease, Sid, resources};
use quorate_daemon::clock::since_boot;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};
use tokio_util::sync::CancellationToken;

use crate::{error::Error, guests::Guests, machine::Machine, process::Process};

/// The program.
const GUARD: &str = "quorate-guard";
/// How often guards are looked at.
const EVERY: Duration = Duration::from_secs(1);
/// How long a guard may take to stand.
const ARMED: Duration = Duration::from_secs(10);
/// What must be left of the lease for a guard to be started: it would end the guest at once.
const LEFT: Duration = Duration::from_secs(2);

/// The file in a guest's directory with the epoch in which it was started, or came under guard.
const EPOCH: &str = "guard.epoch";

/// What high availability has to do with a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ha {
    /// The guest is under it.
    pub(crate) is_managed: bool,
    /// Version of the file that says so, 0 if there is none.
    pub(crate) version: u64,
    /// Epoch of this node's lease when that was asked.
    pub(crate) epoch: u64,
}

impl Ha {
    /// The epoch in which the guest is started, if it needs a guard.
    pub(crate) fn guarded_in(self) -> Option<u64> {
        self.is_managed.then_some(self.epoch)
    }
}

impl Guests {
    /// What the node's agent tells about its lease.
    pub(crate) fn ha_lease(&self) -> LocalLease {
        let path = self.root.run_dir().join(LocalLease::FILE);
        LocalLease::parse(&fs::read_to_string(path).unwrap_or_default())
    }

    /// Whether a guest is under high availability, as this replica knows it.
    pub(crate) async fn ha(&self, vmid: Vmid) -> Result<Ha, Error> {
        // First: what follows belongs to this epoch, or to none.
        let lease = self.ha_lease();
        let epoch = lease.epoch;
        let Some(file) = self.tree.read(resources::PATH).await? else {
            return Ok(Ha { is_managed: false, version: 0, epoch });
        };
        let sid = vmid.into();
        // What the file said before stays in force: the node's agent knows it.
        let is_managed =
            managed(&file.content).map_or_else(|| lease.guarded.contains(&sid), |all| all.contains(&sid));
        Ok(Ha { is_managed, version: file.version, epoch })
    }

    /// Refuses a guest under high availability to all but its agent.
    pub(crate) async fn check_ha(&self, vmid: Vmid, for_ha: bool) -> Result<Ha, Error> {
        let ha = self.ha(vmid).await?;
        if ha.is_managed && !for_ha { Err(Error::HaManaged(vmid.get())) } else { Ok(ha) }
    }
}

/// The guests under high availability; `None` if the file makes no sense.
fn managed(file: &[u8]) -> Option<Vec<Sid>> {
    let resources = resources::Resources::parse(std::str::from_utf8(file).ok()?).ok()?;
    Some(resources.all().into_keys().collect())
}

/// Where the program lies: beside this one.
fn program() -> PathBuf {
    let own = std::env::current_exe().ok();
    let beside = own.and_then(|own| Some(own.parent()?.join(GUARD))).filter(|path| path.exists());
    beside.unwrap_or_else(|| GUARD.into())
}

/// Puts a guard beside a guest's process that was started in this epoch, and waits until it stands.
///
/// # Errors
/// [`Error::HaNoLease`]; [`Error::Guard`].
pub(crate) async fn arm(guests: &Guests, machine: &Machine, epoch: u64) -> Result<(), Error> {
    let vmid = machine.vmid.get();
    if guests.ha_lease().left_in(epoch, since_boot()) < LEFT {
        return Err(Error::HaNoLease(vmid));
    }
    let failed = |reason: String| Error::Guard { vmid, reason };
    let log_path = machine.directory.join("guard.log");
    let log = fs::OpenOptions::new().create(true).append(true).open(&log_path);
    let log = log.map_err(Error::file(&log_path))?;
    let mut command = Command::new(program());
    command.arg("--root").arg(guests.root.as_path()).arg(&machine.directory).arg(epoch.to_string());
    // It outlives this daemon.
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).process_group(0);
    let mut child = command.spawn().map_err(|error| failed(format!("cannot run {GUARD}: {error}")))?;
    let pid = child.id().unwrap_or_default();
    let path = machine.directory.join("guard.pid");
    fs::write(&path, pid.to_string()).map_err(Error::file(&path))?;
    let path = machine.directory.join(EPOCH);
    fs::write(&path, epoch.to_string()).map_err(Error::file(&path))?;
    let mut line = String::new();
    let output = child.stdout.take().expect("it is piped");
    let armed = tokio::time::timeout(ARMED, BufReader::new(output).read_line(&mut line)).await;
    if !matches!(armed, Ok(Ok(_))) || line.trim() != "armed" {
        let _ = child.kill().await;
        let said = fs::read_to_string(&log_path).unwrap_or_default();
        return Err(failed(said.lines().last().unwrap_or("it does not stand within 10 s").to_owned()));
    }
    machine.set_guard(find(&machine.directory));
    tracing::info!(vmid, pid, "under guard");
    Ok(())
}

/// The guard that an earlier guestd has put beside a process, or this one.
pub(crate) fn find(directory: &Path) -> Option<Process> {
    Process::of_file(&directory.join("guard.pid"), &directory.to_string_lossy())
}

/// Looks after all guards, until shutdown.
pub(crate) async fn keep(guests: Arc<Guests>, shutdown: CancellationToken) {
    while shutdown.run_until_cancelled(tokio::time::sleep(EVERY)).await.is_some() {
        let machines = guests.machines();
        if machines.is_empty() {
            continue;
        }
        let lease = guests.ha_lease();
        let file = guests.tree.read(resources::PATH).await;
        // What cannot be read changes nothing.
        let managed = file.ok().and_then(|file| file.map_or(Some(Vec::new()), |file| managed(&file.content)));
        for machine in machines {
            look(&guests, &machine, &lease, managed.as_deref()).await;
        }
    }
}

async fn look(guests: &Guests, machine: &Machine, lease: &LocalLease, managed: Option<&[Sid]>) {
    let sid = Sid::from(machine.vmid);
    let vmid = machine.vmid.get();
    let epoch_file = machine.directory.join(EPOCH);
    let epoch = fs::read_to_string(&epoch_file).ok().and_then(|text| text.parse::<u64>().ok());
    let left = lease.left_in(epoch.unwrap_or(lease.epoch), since_boot());
    if left.is_zero() && epoch.is_some() {
        tracing::error!(vmid, "this node's lease for high availability has ended, and the guest with it");
        let _ = machine.process.kill();
        return;
    }
    let is_needed = lease.guarded.contains(&sid) || managed.is_some_and(|managed| managed.contains(&sid));
    if is_needed && !machine.is_guarded() && left >= LEFT {
        // One that stands still would end the guest late.
        machine.dismiss_guard();
        if let Err(error) = arm(guests, machine, epoch.unwrap_or(lease.epoch)).await {
            tracing::error!(vmid, error = quorate_daemon::telemetry::chain(&error), "it has no guard");
        }
        guests.changed(machine.vmid);
    } else if !is_needed && managed.is_some() && epoch.is_some() {
        let _ = fs::remove_file(&epoch_file);
        machine.dismiss_guard();
        guests.changed(machine.vmid);
    }
}
