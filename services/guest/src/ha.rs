//! HA-managed guests: their guards, and the rule that only the HA agent starts and stops them.
//!
//! Such a guest may run only while its node holds the HA lease, which had renews. A separate process, `quorate-guard`, is armed
//! before the guest's first instruction and kills it when the lease expires. This module starts guards and replaces dead or
//! stopped ones. As a second line of defense, it also kills guests whose lease has expired.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use quorate_daemon::clock::since_boot;
use quorate_formats::{
    guest::runtime::RuntimeFiles,
    ha::{
        LocalLease, Sid,
        resources::{self, RequestedState, Resource},
    },
};
use quorate_types::Vmid;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};
use tokio_util::sync::CancellationToken;

use crate::{container::Container, error::Error, guests::Guests, process::Process, qemu::vm::Vm};

/// The program.
const GUARD: &str = "quorate-guard";
/// Interval between checks of the guards.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a guard may take to report that it is armed.
const ARM_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum remaining lease time for starting a guard, which would otherwise kill the VM immediately.
const MIN_LEASE_LEFT: Duration = Duration::from_secs(2);

/// The HA state of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HaState {
    /// The guest is an HA resource.
    is_listed: bool,
    /// It is one, and its requested state is not `ignored`.
    pub(crate) is_managed: bool,
    /// Version of `ha/resources.cfg`; 0 if it does not exist.
    pub(crate) version: u64,
    /// The epoch of this node's lease at the time of the query.
    pub(crate) epoch: u64,
}

impl HaState {
    /// The epoch in which the guest is started, if it needs a guard.
    pub(crate) fn guard_epoch(self) -> Option<u64> {
        self.is_managed.then_some(self.epoch)
    }
}

impl Guests {
    /// This node's HA lease, as published by its agent.
    pub(crate) fn ha_lease(&self) -> LocalLease {
        let path = self.root.run_dir().join(LocalLease::FILE);
        LocalLease::parse(&fs::read_to_string(path).unwrap_or_default())
    }

    /// The guest's HA state, according to this node's replica.
    pub(crate) async fn ha(&self, vmid: Vmid) -> Result<HaState, Error> {
        // Read the lease first, so that the result is never attributed to a later epoch.
        let lease = self.ha_lease();
        let epoch = lease.epoch;
        let Some(file) = self.store.get(resources::PATH).await? else {
            return Ok(HaState { is_listed: false, is_managed: false, version: 0, epoch });
        };
        let sid = vmid.into();
        // If the file is invalid, the agent's last valid version applies.
        let entry = match listed_resources(&file.content) {
            Some(all) => all.get(&sid).map(is_managed),
            None => lease.guarded.contains(&sid).then_some(true),
        };
        Ok(HaState {
            is_listed: entry.is_some(),
            is_managed: entry == Some(true),
            version: file.version,
            epoch,
        })
    }

    /// Rejects a request for an HA-managed guest unless it comes from the HA agent.
    pub(crate) async fn check_ha(&self, vmid: Vmid, for_ha: bool) -> Result<HaState, Error> {
        let ha = self.ha(vmid).await?;
        if ha.is_managed && !for_ha { Err(Error::HaManaged(vmid.get())) } else { Ok(ha) }
    }

    /// Rejects a request that would leave an invalid entry in the HA resources, even an ignored one.
    pub(crate) async fn check_not_ha_resource(&self, vmid: Vmid) -> Result<(), Error> {
        if self.ha(vmid).await?.is_listed { Err(Error::HaManaged(vmid.get())) } else { Ok(()) }
    }
}

/// The HA resources; `None` if the file is invalid.
fn listed_resources(file: &[u8]) -> Option<BTreeMap<Sid, Resource>> {
    Some(resources::Resources::parse(std::str::from_utf8(file).ok()?).ok()?.all())
}

fn is_managed(resource: &Resource) -> bool {
    resource.wanted != RequestedState::Ignored
}

/// The HA-managed resources; `None` if the file is invalid.
fn managed_resources(file: &[u8]) -> Option<Vec<Sid>> {
    Some(listed_resources(file)?.into_iter().filter(|(_, it)| is_managed(it)).map(|(sid, _)| sid).collect())
}

/// The guard's path: next to this executable, else in `PATH`.
fn program() -> PathBuf {
    let own = std::env::current_exe().ok();
    let beside = own.and_then(|own| Some(own.parent()?.join(GUARD))).filter(|path| path.exists());
    beside.unwrap_or_else(|| GUARD.into())
}

/// Starts a guard for a VM in this lease epoch, and waits until it is armed.
///
/// # Errors
/// [`Error::HaNoLease`]; [`Error::GuardFailed`].
pub(crate) async fn start_guard(guests: &Guests, vm: &Vm, epoch: u64) -> Result<(), Error> {
    arm(guests, vm.vmid, &vm.directory, epoch).await?;
    vm.set_guard(find_guard(&vm.directory));
    Ok(())
}

/// Rejects a start unless the lease of this epoch lasts long enough to arm a guard.
pub(crate) fn check_lease(guests: &Guests, vmid: Vmid, epoch: u64) -> Result<(), Error> {
    let is_short = guests.ha_lease().left_in(epoch, since_boot()) < MIN_LEASE_LEFT;
    if is_short { Err(Error::HaNoLease(vmid.get())) } else { Ok(()) }
}

/// [`start_guard`] for the guest of either kind that has this run directory.
pub(crate) async fn arm(guests: &Guests, vmid: Vmid, directory: &Path, epoch: u64) -> Result<(), Error> {
    check_lease(guests, vmid, epoch)?;
    let vmid = vmid.get();
    let failed = |reason: String| Error::GuardFailed { vmid, reason };
    let log_path = directory.join("guard.log");
    let log = fs::OpenOptions::new().create(true).append(true).open(&log_path);
    let log = log.map_err(Error::file(&log_path))?;
    // Before the guard checks the lease, so that the watchdog's feeder knows every guest that passes that check.
    let path = RuntimeFiles(directory).guard_epoch();
    fs::write(&path, epoch.to_string()).map_err(Error::file(&path))?;
    let mut command = Command::new(program());
    command.arg("--root").arg(guests.root.as_path()).arg(directory).arg(epoch.to_string());
    // It outlives this daemon.
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).process_group(0);
    let mut child = command.spawn().map_err(|error| failed(format!("cannot run {GUARD}: {error}")))?;
    let pid = child.id().unwrap_or_default();
    let path = directory.join("guard.pid");
    fs::write(&path, pid.to_string()).map_err(Error::file(&path))?;
    let mut line = String::new();
    let output = child.stdout.take().expect("it is piped");
    let armed = tokio::time::timeout(ARM_TIMEOUT, BufReader::new(output).read_line(&mut line)).await;
    if !matches!(armed, Ok(Ok(_))) || line.trim() != "armed" {
        let _ = child.kill().await;
        let output = fs::read_to_string(&log_path).unwrap_or_default();
        return Err(failed(output.lines().last().unwrap_or("not armed within 10 s").to_owned()));
    }
    tracing::info!(vmid, pid, "HA guard armed");
    Ok(())
}

/// The guest's guard process, which an earlier guestd may have started.
pub(crate) fn find_guard(directory: &Path) -> Option<Process> {
    Process::from_pid_file(&directory.join("guard.pid"), &directory.to_string_lossy())
}

/// A running guest of either kind.
enum Guest {
    Vm(Arc<Vm>),
    Container(Arc<Container>),
}

impl Guest {
    fn vmid(&self) -> Vmid {
        match self {
            Self::Vm(vm) => vm.vmid,
            Self::Container(container) => container.vmid,
        }
    }

    fn kill(&self) {
        match self {
            Self::Vm(vm) => _ = vm.process.kill(),
            Self::Container(container) => container.fence(),
        }
    }

    fn is_guarded(&self) -> bool {
        match self {
            Self::Vm(vm) => vm.is_guarded(),
            Self::Container(container) => container.is_guarded(),
        }
    }

    async fn start_guard(&self, guests: &Guests, epoch: u64) -> Result<(), Error> {
        match self {
            Self::Vm(vm) => start_guard(guests, vm, epoch).await,
            Self::Container(container) => container.start_guard(guests, epoch).await,
        }
    }

    fn stop_guard(&self) {
        match self {
            Self::Vm(vm) => vm.stop_guard(),
            Self::Container(container) => container.stop_guard(),
        }
    }
}

/// Checks all guards periodically, until shutdown.
pub(crate) async fn supervise_guards(guests: Arc<Guests>, shutdown: CancellationToken) {
    // The file as last parsed, and its resources. Parsing thousands of them takes far longer than reading the file.
    let mut parsed = (None, Some(Vec::new()));
    while shutdown.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
        let containers = guests.containers.all().into_iter().map(Guest::Container);
        let running: Vec<Guest> = guests.vms().into_iter().map(Guest::Vm).chain(containers).collect();
        if running.is_empty() {
            continue;
        }
        let mut lease = guests.ha_lease();
        let file = guests.store.get(resources::PATH).await;
        // If the file cannot be read, no guard is removed.
        let is_read = file.is_ok();
        if let Ok(file) = file
            && file != parsed.0
        {
            let resources = file.as_ref().map_or(Some(Vec::new()), |file| managed_resources(&file.content));
            parsed = (file, resources);
        }
        let managed = parsed.1.as_deref().filter(|_| is_read);
        for guest in running {
            // The calls since the lease was read may have taken seconds. An outdated copy must not kill a guest.
            if lease.left(since_boot()) < MIN_LEASE_LEFT {
                lease = guests.ha_lease();
            }
            check_guard(&guests, &guest, &lease, managed).await;
        }
    }
}

async fn check_guard(guests: &Guests, guest: &Guest, lease: &LocalLease, managed: Option<&[Sid]>) {
    let sid = Sid::from(guest.vmid());
    let vmid = guest.vmid().get();
    let epoch_file = RuntimeFiles(&guests.guest_run_dir(guest.vmid())).guard_epoch();
    let epoch = fs::read_to_string(&epoch_file).ok().and_then(|text| text.parse::<u64>().ok());
    let left = lease.left_in(epoch.unwrap_or(lease.epoch), since_boot());
    if left.is_zero() && epoch.is_some() {
        tracing::error!(vmid, "this node's HA lease has expired; killing the guest");
        guest.kill();
        return;
    }
    let is_needed = lease.guarded.contains(&sid) || managed.is_some_and(|managed| managed.contains(&sid));
    if is_needed && !guest.is_guarded() && left >= MIN_LEASE_LEFT {
        // A stopped (SIGSTOP) guard would kill the guest too late.
        guest.stop_guard();
        if let Err(error) = guest.start_guard(guests, epoch.unwrap_or(lease.epoch)).await {
            tracing::error!(
                vmid,
                error = quorate_daemon::telemetry::chain(&error),
                "cannot start the HA guard"
            );
        }
        guests.notify_changed(guest.vmid());
    } else if !is_needed && managed.is_some() && epoch.is_some() {
        let _ = fs::remove_file(&epoch_file);
        guest.stop_guard();
        guests.notify_changed(guest.vmid());
    }
}
