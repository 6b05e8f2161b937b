//! Starts the guards of HA guests, and replaces dead, stopped and outdated ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt as _;
use guestd_host::{
    guard::{self, MIN_LEASE_LEFT, arm, find_guard, guard_epoch, guard_pid, lasts, try_guard_epoch},
    process::Process,
};
use guestd_registry::{Error, Registry};
use quorate_daemon::{clock::since_boot, telemetry::chain, tick};
use quorate_formats::{
    guest::runtime::RuntimeFiles,
    ha::{
        LocalLease, Sid,
        local_lease::{LEASE_MAX, Verdict},
    },
};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use crate::{
    Fencing,
    config_files::ConfigFiles,
    late_writes::{Examiner, open_risk},
    volume_marks::prepare_guard,
};

/// Interval between checks of the guards.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A VM's open files are listed at one check in this many, and at each change of its status.
const CHECKS_PER_LISTING: u32 = 5;

/// The guards that were healthy at their last check. Their pidfds avoid the next lookup.
#[derive(Default)]
struct SoundGuards(BTreeMap<Vmid, Process>);

impl SoundGuards {
    /// Whether the guest's guard is alive, is not stopped, and was started from the installed `program`. A stopped (SIGSTOP) one
    /// would fence too late, and that of another release may misread the lease.
    fn check(&mut self, vmid: Vmid, directory: &Path, program: impl Fn() -> PathBuf) -> bool {
        let held = self.0.remove(&vmid).filter(|guard| {
            guard.exited().now_or_never().is_none() && guard_pid(directory) == Some(guard.pid())
        });
        let guard =
            held.or_else(|| find_guard(directory).filter(|found| !guard::is_outdated(found, &program())));
        let Some(guard) = guard.filter(Process::is_active) else { return false };
        self.0.insert(vmid, guard);
        true
    }
}

/// Checks all guards periodically, until shutdown.
pub(crate) async fn supervise_guards(fencing: Arc<Fencing>, shutdown: CancellationToken) {
    let registry = &fencing.registry;
    let (mut files, mut sound) = (ConfigFiles::new(registry), SoundGuards::default());
    let (mut turn, mut at_risk) = (0, BTreeSet::new());
    let (mut examiner, mut had_watchdog) = (Examiner::default(), fencing.has_watchdog());
    let mut is_first = true;
    while std::mem::take(&mut is_first)
        || shutdown.run_until_cancelled(files.watch_until(tick(CHECK_INTERVAL))).await.is_some()
    {
        let vmids = registry.vmids_with_process();
        sound.0.retain(|vmid, _| vmids.contains(vmid));
        if vmids.is_empty() {
            continue;
        }
        // If the files are not read, no guard is removed, and dead ones are still replaced.
        let (mut managed, mut storages_version) = (None, None);
        if !files.is_settled(registry, &vmids) {
            let read = tokio::time::timeout(CHECK_INTERVAL, files.read(registry)).await;
            if let Ok(Ok(version)) = read {
                (managed, storages_version) = (files.managed(), version);
            }
        }
        let mut lease = fencing.local_lease();
        // The watchdog is a part of each guest's status.
        let has_watchdog = fencing.has_watchdog();
        if std::mem::replace(&mut had_watchdog, has_watchdog) != has_watchdog {
            vmids.iter().for_each(|vmid| registry.notify_changed(*vmid));
        }
        turn = (turn + 1) % CHECKS_PER_LISTING;
        for vmid in registry.vmids_with_process() {
            let has_new_risk = vmid.get() % CHECKS_PER_LISTING == turn
                && if open_risk(registry, vmid).is_some() {
                    at_risk.insert(vmid)
                } else {
                    at_risk.remove(&vmid)
                };
            let has_new_guard = check_guard(&fencing, vmid, &lease, managed, &mut sound).await;
            let container = registry
                .containers
                .get(vmid)
                .filter(|_| guard_epoch(&registry.guest_run_dir(vmid)).is_some());
            if container.is_some_and(|container| container.scan_mounts()) || has_new_guard || has_new_risk {
                registry.notify_changed(vmid);
                lease = fencing.local_lease();
            }
        }
        examiner.check(&fencing, storages_version);
    }
}

/// Whether had has recently written a regular lease, unlike the long one that it leaves when it stops.
pub(crate) fn is_being_renewed(registry: &Registry, lease: &LocalLease) -> bool {
    lease.left(since_boot()) <= LEASE_MAX && is_written_within(registry, LEASE_MAX)
}

/// Whether had has written the local lease within this time.
pub(crate) fn is_written_within(registry: &Registry, time: Duration) -> bool {
    let written =
        fs::metadata(registry.root.run_dir().join(LocalLease::FILE)).and_then(|file| file.modified());
    written.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < time))
}

/// Returns whether it has started or ended a guard.
async fn check_guard(
    fencing: &Arc<Fencing>,
    vmid: Vmid,
    lease: &LocalLease,
    managed: Option<&BTreeSet<Sid>>,
    sound: &mut SoundGuards,
) -> bool {
    let registry = &fencing.registry;
    let (sid, directory) = (Sid::from(vmid), registry.guest_run_dir(vmid));
    let files = RuntimeFiles(&directory);
    let epoch = match try_guard_epoch(&directory) {
        Ok(epoch) => epoch,
        // As an unguarded guest, it would join the current epoch even if its own was revoked.
        Err(error) => {
            tracing::warn!(vmid = vmid.get(), error = chain(&error), "cannot check the HA guard");
            return false;
        }
    };
    let verdict = lease.verdict(sid, epoch.unwrap_or(lease.epoch), since_boot());
    let may_run = lasts(verdict, MIN_LEASE_LEFT) && !files.frozen().exists();
    let is_needed = lease.guarded.contains(&sid) || managed.is_some_and(|managed| managed.contains(&sid));
    let new_epoch = match epoch {
        Some(_) if may_run && !is_needed && managed.is_some() => {
            guard::disarm(&directory);
            return true;
        }
        // A stopped had could not exempt a guest that is added to HA, so a guard would fence it when the lease ends.
        None if is_needed && !lease.guarded.contains(&sid) && !is_being_renewed(registry, lease) => {
            return false;
        }
        // A guest that has continued moves to the current epoch.
        _ if may_run && (is_needed || epoch.is_some()) => lease.epoch,
        // A frozen guest needs a guard to thaw it.
        Some(epoch) if verdict != Verdict::Kill => epoch,
        _ => return false,
    };
    if sound.check(vmid, &directory, guard::program) && epoch == Some(new_epoch) {
        return false;
    }
    // The replacement of a dead guard must not wait for the config store.
    if epoch.is_none()
        && registry.containers.get(vmid).is_none()
        && let Err(error) = prepare_guard(registry, vmid).await
    {
        tracing::warn!(vmid = vmid.get(), error = chain(&error), "cannot record the takeover marks");
    }
    let armed = match registry.containers.get(vmid) {
        Some(container) => {
            container.start_guard(&registry.storages.node, new_epoch).await.map_err(Error::from)
        }
        None if Process::from_pid_file(&files.pid(), &files.mark()).is_none() => return false,
        None if registry.vm(vmid).is_none() && registry.hung(vmid).is_none() => return false,
        None => arm(&registry.root, vmid, &directory, new_epoch).await.map_err(Error::from),
    };
    if let Err(error) = armed {
        tracing::error!(vmid = vmid.get(), error = chain(&error), "cannot start the HA guard");
    }
    true
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    #[tokio::test]
    async fn a_held_guard_is_sound_only_while_it_runs_and_its_file_names_it() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, vmid) = (directory.path(), Vmid::try_from(100).unwrap());
        let shell = || PathBuf::from("/bin/sh");
        let mut command = tokio::process::Command::new(shell());
        command.args(["-c", "read line"]).arg(directory);
        let mut child = command.stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let (pid_file, pid) = (directory.join("guard.pid"), child.id().unwrap().to_string());
        fs::write(&pid_file, &pid).unwrap();
        let (mut sound, deadline) = (SoundGuards::default(), since_boot() + Duration::from_secs(30));
        while !sound.check(vmid, directory, shell) {
            assert!(since_boot() < deadline, "the guard is found");
            tokio::task::yield_now().await;
        }

        let upgraded = || std::env::current_exe().unwrap();
        assert!(!SoundGuards::default().check(vmid, directory, upgraded), "it runs another program");

        fs::remove_file(&pid_file).unwrap();
        assert!(!sound.check(vmid, directory, shell));
        fs::write(&pid_file, &pid).unwrap();
        assert!(sound.check(vmid, directory, shell));
        child.kill().await.unwrap();
        assert!(!sound.check(vmid, directory, shell));
    }
}
