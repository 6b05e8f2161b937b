//! guestd's part in fencing: it begins each suspension, and kills a guest that its guard has failed to fence. Like the guard, this
//! waits for no other daemon and no storage.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use guestd_host::{
    guard::{self, lasts, record_cause},
    process::Process,
};
use guestd_qemu::vm::kill_vm;
use guestd_registry::Registry;
use quorate_daemon::{clock::since_boot, tick};
use quorate_formats::{
    guest::{
        VmConfig,
        references::{self, Target},
        runtime::RuntimeFiles,
    },
    ha::{LocalLease, local_lease::Verdict},
};
use quorate_proto::guest::v1::MountProtection;
use quorate_types::{GuestKind, Vmid};
use tokio_util::sync::CancellationToken;

use crate::{
    Fencing, late_writes,
    suspension::PAUSE_AHEAD,
    volume_marks::{UNMARKABLE, is_unmarkable},
};

/// Interval between checks while no lease is about to end, and otherwise.
const SLOW_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const FAST_INTERVAL: Duration = Duration::from_millis(200);
/// The time that a guard gets to freeze or kill its guest.
const GUARD_TIME: Duration = Duration::from_millis(1400);
/// The time for replacing the guard of a frozen guest. Without one, nothing releases its image locks for a takeover.
const UNGUARDED_MAX: Duration = Duration::from_secs(15);

pub(crate) const LEASE_ENDED: &str = "this node's HA lease has ended";
const LEASE_LOST: &str = "this node has lost its HA lease, so another node may have taken the guest over";

/// The known state of the lease epoch in which a guest's guard was armed.
enum Epoch {
    Unguarded,
    Known(u64),
    /// Its file cannot be read, but the guard has the epoch, and is not known to have failed.
    LeftToGuard,
    /// Neither the file nor a guard has it. Like an unknown lease, this counts as expired.
    Lost,
}

impl Epoch {
    fn read(directory: &Path) -> Self {
        match guard::try_guard_epoch(directory) {
            Ok(epoch) => epoch.map_or(Self::Unguarded, Self::Known),
            // A guest that is not known to need a guard is never fenced.
            Err(_) if guard::may_be_guarded(directory) || !RuntimeFiles(directory).guard_epoch().exists() => {
                Self::LeftToGuard
            }
            Err(_) => Self::Lost,
        }
    }
}

/// Checks the lease of each guarded guest, until shutdown.
pub(crate) async fn enforce_lease(fencing: Arc<Fencing>, shutdown: CancellationToken) {
    let registry = &fencing.registry;
    // When each fault of a guard was first seen.
    let mut faults = BTreeMap::new();
    let mut suspended = BTreeSet::new();
    loop {
        // In this order, no guest is checked against a lease that is older than its epoch, or than the time.
        let with_epoch = |vmid| match Epoch::read(&registry.guest_run_dir(vmid)) {
            Epoch::Known(epoch) => Some((vmid, Some(epoch))),
            Epoch::Lost => Some((vmid, None)),
            Epoch::Unguarded | Epoch::LeftToGuard => None,
        };
        let guarded: Vec<_> = registry.vmids_with_process().into_iter().filter_map(with_epoch).collect();
        let now = since_boot();
        let (lease, is_stale) = if guarded.is_empty() { (None, false) } else { fencing.read_lease() };
        let (mut interval, earlier) = (SLOW_INTERVAL, std::mem::take(&mut faults));
        for (vmid, epoch) in guarded {
            let verdict =
                epoch.map_or(Verdict::Suspend, |epoch| verdict_since(lease.as_deref(), vmid, epoch, now));
            let verdict = if is_stale { defer_to_guard(registry, vmid, verdict) } else { verdict };
            if !lasts(verdict, SLOW_INTERVAL + PAUSE_AHEAD) {
                interval = FAST_INTERVAL;
            }
            if let Some((cause, limit)) = check(&fencing, vmid, verdict) {
                // The lease could not be read and may have been renewed, so the kill waits for further reads.
                let limit = if is_stale { limit.max(GUARD_TIME) } else { limit };
                let since = earlier.get(&(vmid, limit)).copied().unwrap_or(now);
                faults.insert((vmid, limit), since);
                if now >= since + limit {
                    kill_for(registry, vmid, &cause);
                }
            }
        }
        publish_container_suspensions(&fencing, &mut suspended);
        if shutdown.run_until_cancelled(tick(interval)).await.is_none() {
            return;
        }
    }
}

/// Logs and publishes the containers that their guards have suspended or resumed. `known` has those that were suspended at the
/// last call, and is updated.
fn publish_container_suspensions(fencing: &Fencing, known: &mut BTreeSet<Vmid>) {
    let containers = fencing.registry.containers.all();
    let current = containers.iter().map(|it| it.vmid).filter(|vmid| fencing.is_suspended(*vmid)).collect();
    let earlier = std::mem::replace(known, current);
    for &vmid in known.symmetric_difference(&earlier) {
        if known.contains(&vmid) {
            tracing::warn!(vmid = vmid.get(), "fencing: the HA lease has ended; suspended the container");
        } else if containers.iter().any(|it| it.vmid == vmid && it.process.is_active()) {
            tracing::info!(vmid = vmid.get(), "fencing: the HA lease continues; resumed the container");
        }
        fencing.registry.notify_changed(vmid);
    }
}

/// The verdict of a lease that was read after `before`. A lease that was granted in between can seem invalidly long then.
/// An unknown lease counts as expired, not as revoked.
fn verdict_since(lease: Option<&LocalLease>, vmid: Vmid, epoch: u64, before: Duration) -> Verdict {
    let Some(lease) = lease else { return Verdict::Suspend };
    match lease.verdict(vmid.into(), epoch, since_boot()) {
        Verdict::Suspend => lease.verdict(vmid.into(), epoch, before),
        verdict => verdict,
    }
}

/// The verdict after a failed read. The lease may have been renewed, and a live guard enforces it from its own reads.
fn defer_to_guard(registry: &Registry, vmid: Vmid, verdict: Verdict) -> Verdict {
    let directory = registry.guest_run_dir(vmid);
    let defers = verdict != Verdict::Kill
        && !RuntimeFiles(&directory).frozen().exists()
        && guard::is_guarded(&directory);
    if defers { Verdict::Exempt } else { verdict }
}

/// Begins a suspension that is due. Returns a cause to kill the guest, and for how long it must persist.
fn check(fencing: &Arc<Fencing>, vmid: Vmid, verdict: Verdict) -> Option<(String, Duration)> {
    let registry = &fencing.registry;
    if verdict == Verdict::Kill {
        return Some((LEASE_LOST.to_owned(), Duration::ZERO));
    }
    let container = registry.containers.get(vmid);
    if verdict == Verdict::Suspend
        && let Some(cause) = container.as_ref().and_then(|container| container.unsuspendable_cause())
    {
        // The guard goes first, because it can flush the container's shares without their servers.
        let delay =
            if guard::is_guarded(&registry.guest_run_dir(vmid)) { GUARD_TIME } else { Duration::ZERO };
        return Some((format!("{LEASE_ENDED}, and {cause}"), delay));
    }
    if let Some(vm) = registry.vm(vmid).filter(|_| !lasts(verdict, PAUSE_AHEAD)) {
        fencing.suspend(&vm);
    }
    let directory = registry.guest_run_dir(vmid);
    let files = RuntimeFiles(&directory);
    let is_frozen = files.frozen().exists();
    let has_stopped = || match &container {
        Some(container) => container.is_silenced(),
        None => Process::from_pid_file(&files.pid(), &files.mark()).is_some_and(|qemu| qemu.has_stopped()),
    };
    if verdict == Verdict::Suspend && !(is_frozen && has_stopped()) {
        return Some((format!("{LEASE_ENDED}, and no guard has frozen the guest"), GUARD_TIME));
    }
    // With a lease, the guest blocks no takeover, so it can wait for a guard to thaw it.
    (is_frozen && !guard::is_guarded(&directory) && (verdict == Verdict::Suspend || !has_stopped()))
        .then(|| ("the suspended guest's guard cannot be replaced".to_owned(), UNGUARDED_MAX))
}

/// The lease's verdict for a guest; [`Verdict::Exempt`] if it needs no guard, or is left to its guard.
pub(crate) fn verdict(fencing: &Fencing, vmid: Vmid) -> Verdict {
    let directory = fencing.registry.guest_run_dir(vmid);
    let epoch = match Epoch::read(&directory) {
        Epoch::Known(epoch) => epoch,
        Epoch::Lost => return Verdict::Suspend,
        Epoch::LeftToGuard if RuntimeFiles(&directory).frozen().exists() => return Verdict::Suspend,
        Epoch::Unguarded | Epoch::LeftToGuard => return Verdict::Exempt,
    };
    let now = since_boot();
    let (lease, is_stale) = fencing.read_lease();
    let verdict = verdict_since(lease.as_deref(), vmid, epoch, now);
    if is_stale { defer_to_guard(&fencing.registry, vmid, verdict) } else { verdict }
}

/// The consequences of the end of the HA lease for a guest, as its status reports it to had.
#[derive(Debug)]
pub struct Exposure {
    /// Whether a takeover is safe from the guest's late writes.
    pub mount_protection: MountProtection,
    /// Why the guest would be killed instead of suspended, or why it has no protection. Empty if neither applies.
    pub kill_reason: String,
}

impl Fencing {
    /// A guest's exposure. `config` is empty while it is unreadable or on another node.
    pub fn exposure(&self, vmid: Vmid, kind: GuestKind, config: &VmConfig) -> Exposure {
        let registry = &self.registry;
        let (protection, reason) = match kind {
            GuestKind::Container => {
                let reason =
                    registry.containers.get(vmid).and_then(|_| fence_kill_reason(registry, vmid, config));
                let reason = reason.or_else(|| self.starting_risks.lock().get(&vmid).cloned());
                (mount_protection(self, vmid), reason)
            }
            GuestKind::Vm => {
                let risk = late_writes::risk(self, vmid, config);
                let has_process = registry.vm(vmid).is_some() || registry.hung(vmid).is_some();
                let protection = risk.is_some().then_some(MountProtection::Missing);
                let risk = risk.filter(|_| !self.has_watchdog());
                (
                    protection,
                    risk.or_else(|| fence_kill_reason(registry, vmid, config).filter(|_| has_process)),
                )
            }
        };
        Exposure { mount_protection: protection.unwrap_or_default(), kill_reason: reason.unwrap_or_default() }
    }

    /// Whether the guest must neither run nor write.
    pub fn is_fenced(&self, vmid: Vmid) -> bool {
        !lasts(verdict(self, vmid), Duration::ZERO)
    }

    /// Whether fencing has paused or frozen a guest.
    pub fn is_suspended(&self, vmid: Vmid) -> bool {
        self.registry.vm(vmid).is_some_and(|vm| vm.qmp.is_held())
            || RuntimeFiles(&self.registry.guest_run_dir(vmid)).frozen().exists()
    }

    /// Kills a guest that is to stop but must not run any more, and returns whether it did. Call it before taking the guest lock,
    /// whose holder may be waiting for the suspended VM.
    pub fn kill_fenced(&self, vmid: Vmid) -> bool {
        let cause = match verdict(self, vmid) {
            Verdict::Kill => LEASE_LOST,
            Verdict::Suspend => "it was stopped while this node had no HA lease",
            // Its takeover marks have not been read yet, so it may be outdated; or it waits for its images.
            _ if self.is_suspended(vmid) => "it was stopped while it was suspended",
            Verdict::Run(_) | Verdict::Exempt => return false,
        };
        kill_for(&self.registry, vmid, cause);
        true
    }
}

pub(crate) fn kill_for(registry: &Registry, vmid: Vmid, cause: &str) {
    let directory = registry.guest_run_dir(vmid);
    match registry.containers.get(vmid) {
        Some(container) => {
            record_cause(&directory, cause);
            container.fence();
        }
        None => kill_vm(&directory, cause),
    }
}

/// Whether a takeover waits for the writes of a guarded or [starting](crate::exemption) container, or has them rejected.
pub(crate) fn mount_protection(fencing: &Fencing, vmid: Vmid) -> Option<MountProtection> {
    // Read first, because a start removes its entry after it has registered the container.
    if fencing.starting_risks.lock().contains_key(&vmid) {
        return Some(MountProtection::Missing);
    }
    let container = fencing.registry.containers.get(vmid)?;
    guard::find_guard(&fencing.registry.guest_run_dir(vmid))?;
    let is_at_risk = container.late_write_risk().is_some();
    Some(if is_at_risk { MountProtection::Missing } else { MountProtection::Enabled })
}

/// Why the end of the lease would kill a guarded guest instead of suspending it, as far as that is known in advance.
/// With [`MountProtection::Missing`], this is also the cause of that.
fn fence_kill_reason(registry: &Registry, vmid: Vmid, config: &VmConfig) -> Option<String> {
    guard::find_guard(&registry.guest_run_dir(vmid))?;
    match registry.containers.get(vmid) {
        Some(container) => container.late_write_risk().or_else(|| container.unsuspendable_cause()),
        None => vm_kill_reason(registry, vmid, config).map(str::to_owned),
    }
}

fn vm_kill_reason(registry: &Registry, vmid: Vmid, config: &VmConfig) -> Option<&'static str> {
    if config.values().any(|(key, _)| key.starts_with("hostpci")) {
        Some("a passed-through PCI device cannot be suspended")
    } else if is_unmarkable(config) {
        Some(UNMARKABLE)
    } else {
        irrevocable_lock(registry.vm(vmid)?.qmp.version(), config)
    }
}

/// Why a frozen QEMU of this version would keep an image lock that no other node can revoke.
fn irrevocable_lock(version: &str, config: &VmConfig) -> Option<&'static str> {
    if version.split('.').next()?.parse::<u32>().ok()? >= 10 {
        return None;
    }
    references::active(config)
        .iter()
        .filter(|one| one.is_attached() && !one.is_read_only)
        .any(|one| one.target == Target::HostPath && !one.text.starts_with("/dev/"))
        .then_some("QEMU before 10.0 cannot release the lock of a file that is not a volume")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::{FakeStore, fencing};

    #[tokio::test]
    async fn a_failed_read_of_the_lease_is_no_revocation() {
        let configd = FakeStore::default();
        let (_root, fencing) = fencing("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let (directory, path) =
            (fencing.registry.guest_run_dir(vmid), fencing.registry.root.run_dir().join(LocalLease::FILE));
        fs::create_dir_all(&directory).unwrap();
        fs::write(RuntimeFiles(&directory).guard_epoch(), "1").unwrap();
        // Reading a directory fails.
        fs::create_dir(&path).unwrap();
        assert_eq!(verdict(&fencing, vmid), Verdict::Suspend, "it has never been read");

        fs::remove_dir(&path).unwrap();
        let lease =
            LocalLease { until: since_boot() + Duration::from_secs(100), epoch: 1, ..LocalLease::default() };
        fs::write(&path, lease.print()).unwrap();
        assert!(!fencing.is_fenced(vmid));
        assert!(!fencing.kill_fenced(vmid));
        fs::write(RuntimeFiles(&directory).frozen(), "").unwrap();
        assert!(fencing.kill_fenced(vmid), "a VM that is still frozen cannot quit");
        fs::remove_file(RuntimeFiles(&directory).frozen()).unwrap();
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(!fencing.is_fenced(vmid));

        fs::remove_dir(&path).unwrap();
        assert_eq!(verdict(&fencing, vmid), Verdict::Kill, "a missing file is a revocation");
    }

    #[tokio::test]
    async fn only_an_unreadable_lease_is_left_to_a_live_guard() {
        let configd = FakeStore::default();
        let (_root, fencing) = fencing("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let (directory, path) =
            (fencing.registry.guest_run_dir(vmid), fencing.registry.root.run_dir().join(LocalLease::FILE));
        let files = RuntimeFiles(&directory);
        fs::create_dir_all(&directory).unwrap();
        fs::write(files.guard_epoch(), "1").unwrap();
        // A guard is identified by the directory on its command line.
        let mut command = std::process::Command::new("sh");
        command.args(["-c", "read line"]).arg(&directory).stdin(std::process::Stdio::piped());
        let mut child = command.spawn().unwrap();
        fs::write(directory.join("guard.pid"), child.id().to_string()).unwrap();
        let deadline = since_boot() + Duration::from_secs(30);
        while !guard::is_guarded(&directory) {
            assert!(since_boot() < deadline, "the guard is found");
            tokio::task::yield_now().await;
        }
        fs::write(&path, LocalLease { epoch: 1, ..LocalLease::default() }.print()).unwrap();
        assert_eq!(verdict(&fencing, vmid), Verdict::Suspend, "the lease is known to have ended");

        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(verdict(&fencing, vmid), Verdict::Exempt);
        assert_eq!(defer_to_guard(&fencing.registry, vmid, Verdict::Kill), Verdict::Kill);
        fs::write(files.frozen(), "").unwrap();
        assert_eq!(verdict(&fencing, vmid), Verdict::Suspend, "the guard has frozen the VM");

        fs::remove_file(files.frozen()).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(verdict(&fencing, vmid), Verdict::Suspend, "the guard is dead");
    }

    #[tokio::test]
    async fn an_unreadable_epoch_is_left_to_a_guard_and_otherwise_counts_as_expired() {
        let configd = FakeStore::default();
        let (_root, fencing) = fencing("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let directory = fencing.registry.guest_run_dir(vmid);
        let files = RuntimeFiles(&directory);
        assert_eq!(verdict(&fencing, vmid), Verdict::Exempt, "it needs no guard");
        fs::create_dir_all(files.guard_epoch()).unwrap();
        assert_eq!(verdict(&fencing, vmid), Verdict::Suspend, "it has no guard");

        fs::create_dir(directory.join("guard.pid")).unwrap();
        assert_eq!(verdict(&fencing, vmid), Verdict::Exempt, "its guard may be alive");
        fs::write(files.frozen(), "").unwrap();
        assert_eq!(verdict(&fencing, vmid), Verdict::Suspend, "the guard has frozen it");
    }

    #[tokio::test]
    async fn a_frozen_vm_without_a_guard_waits_only_with_a_lease() {
        let configd = FakeStore::default();
        let (_root, fencing) = fencing("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let directory = fencing.registry.guest_run_dir(vmid);
        let files = RuntimeFiles(&directory);
        fs::create_dir_all(&directory).unwrap();
        fs::write(files.frozen(), "").unwrap();
        // QEMU is identified by the mark on its command line. This one stops when its input closes.
        let mut command = tokio::process::Command::new("sh");
        command.args(["-c", "read line; kill -STOP $$"]).arg(files.mark());
        let mut child = command.stdin(std::process::Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        fs::write(files.pid(), child.id().unwrap().to_string()).unwrap();
        let limit = |verdict: Verdict| check(&fencing, vmid, verdict).map(|(_, limit)| limit);
        let run = Verdict::Run(Duration::from_secs(100));
        assert_eq!(limit(run), Some(UNGUARDED_MAX), "it has not stopped");

        drop(child.stdin.take());
        let deadline = since_boot() + Duration::from_secs(30);
        while limit(run).is_some() {
            assert!(since_boot() < deadline, "the stopped VM may wait");
            tokio::task::yield_now().await;
        }
        assert_eq!(limit(Verdict::Suspend), Some(UNGUARDED_MAX));
        assert_eq!(limit(Verdict::Kill), Some(Duration::ZERO));
    }

    #[test]
    fn a_kill_is_predicted_for_a_lock_that_can_be_neither_released_nor_revoked() {
        for (version, disk, is_killed) in [
            ("7.2.22", "nas:100/vm-100-disk-0.raw", false),
            ("7.2.22", "/nas/a.raw,shared=1", true),
            ("7.2.22", "/dev/sdb,shared=1", false),
            ("10.0.2", "/nas/a.raw,shared=1", false),
        ] {
            let config = VmConfig::parse(format!("scsi0: {disk}\n").as_bytes()).unwrap();
            assert_eq!(irrevocable_lock(version, &config).is_some(), is_killed, "{version} {disk}");
        }
    }
}
