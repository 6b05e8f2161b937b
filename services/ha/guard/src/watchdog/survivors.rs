//! Finds guarded guests that are not fenced although their lease has ended, from guestd's run directories and `/proc` alone.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use quorate_formats::{
    guest::runtime::RuntimeFiles,
    ha::local_lease::{LocalLease, Moment, Verdict},
};
use quorate_open_images::{OpenFiles, write_back};

use crate::{
    container,
    process::{Activity, has_argument, live_threads, present, read_pid},
    sid_of,
};

/// The search, which costs nothing while the lease is valid.
pub(super) struct Survivors {
    guests: PathBuf,
    /// All guarded guests are of this epoch. No other can appear, since its guard would not arm.
    clean_epoch: Option<u64>,
}

impl Survivors {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self { guests: run_dir.join("guests"), clean_epoch: None }
    }

    /// The VMID of one such guest.
    pub(super) fn find(&mut self, lease: &LocalLease, now: Moment) -> Option<String> {
        if lease.revoked.is_empty()
            && self.clean_epoch.is_some_and(|epoch| !lease.left_in(epoch, now).is_zero())
        {
            return None;
        }
        // A search that fails proves nothing, and is repeated at the next call.
        self.clean_epoch = None;
        let is_due = |sid, epoch| {
            !lease.unwatched.contains(&sid)
                && matches!(lease.verdict(sid, epoch, now), Verdict::Suspend | Verdict::Kill)
        };
        let entries = present(fs::read_dir(&self.guests).and_then(Iterator::collect::<io::Result<Vec<_>>>));
        let mut is_clean = entries.is_ok();
        for directory in entries.into_iter().flatten().flatten().map(|entry| entry.path()) {
            let Some(sid) = sid_of(&directory) else { continue };
            let epoch = match present(fs::read_to_string(RuntimeFiles(&directory).guard_epoch())) {
                Ok(text) => text.and_then(|text| text.trim().parse().ok()),
                Err(_) => {
                    is_clean = false;
                    Some(lease.epoch)
                }
            };
            let Some(epoch) = epoch else { continue };
            is_clean &= epoch == lease.epoch;
            // A guest that cannot be inspected counts as running.
            if is_due(sid, epoch)
                && (vm_may_write(&directory).unwrap_or(true)
                    || container::may_write(&directory).unwrap_or(true))
            {
                return Some(sid.vmid().to_string());
            }
        }
        let pending = write_back::pending(&self.guests);
        is_clean &= pending.as_ref().is_ok_and(Vec::is_empty);
        for (sid, epoch) in pending.unwrap_or_default() {
            if is_due(sid, epoch) {
                return Some(sid.vmid().to_string());
            }
        }
        self.clean_epoch = is_clean.then_some(lease.epoch);
        None
    }
}

/// Whether the guest has a QEMU that is neither exiting nor frozen by its guard.
fn vm_may_write(directory: &Path) -> io::Result<bool> {
    let files = RuntimeFiles(directory);
    let Some(pid) = read_pid(&files.pid())? else { return Ok(false) };
    let (threads, mut is_qemu) = (live_threads(pid)?, false);
    for (thread, _) in &threads {
        is_qemu = is_qemu || has_argument(*thread, &files.mark())?;
    }
    if !is_qemu || !files.frozen().exists() {
        return Ok(is_qemu);
    }
    Ok(match Activity::of(&threads) {
        Activity::Running => true,
        Activity::Stopping => !OpenFiles::of(pid, directory)?.are_locked_on_servers(pid),
        Activity::Stopped => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_search_is_not_remembered_as_clean() {
        let run_dir = tempfile::tempdir().unwrap();
        let (mut survivors, lease) = (Survivors::new(run_dir.path()), LocalLease::parse(""));
        let unreadable = RuntimeFiles(&survivors.guests.join("100")).guard_epoch();
        fs::create_dir_all(&unreadable).unwrap();
        survivors.find(&lease, Moment::ZERO);
        assert_eq!(survivors.clean_epoch, None);

        fs::remove_dir(unreadable).unwrap();
        survivors.find(&lease, Moment::ZERO);
        assert_eq!(survivors.clean_epoch, Some(lease.epoch));
    }

    #[test]
    fn a_write_back_counts_without_its_vm_unless_the_lease_continues() {
        let run_dir = tempfile::tempdir().unwrap();
        let mut survivors = Survivors::new(run_dir.path());
        let directory = survivors.guests.join("100");
        fs::create_dir_all(&directory).unwrap();
        fs::write(RuntimeFiles(&directory).guard_epoch(), "1").unwrap();
        let announcement = write_back::announce(&directory).unwrap();
        fs::remove_dir_all(directory).unwrap();
        let mut finds = |epoch, seconds| {
            let lease = LocalLease { epoch, until: Moment::from_secs(seconds), ..LocalLease::default() };
            survivors.find(&lease, Moment::ZERO).is_some()
        };
        assert_eq!([finds(1, 0), finds(1, 10), finds(2, 10)], [true, false, true]);
        announcement.unlock().unwrap();
        assert!(!finds(1, 0));
    }

    #[test]
    fn a_guest_counts_after_its_grace_and_never_if_its_takeover_waits_for_no_reset() {
        let run_dir = tempfile::tempdir().unwrap();
        let mut survivors = Survivors::new(run_dir.path());
        for vmid in ["100", "101"] {
            let directory = survivors.guests.join(vmid);
            fs::create_dir_all(directory.join("pid")).unwrap();
            fs::write(RuntimeFiles(&directory).guard_epoch(), "1").unwrap();
        }
        let text =
            "until_ms: 10000\nepoch: 1\ndeferred: 100\ngrace_ms: 50000\nunwatched: 101\nguarded: 100 101\n";
        let found = [9, 59, 60].map(|now| survivors.find(&LocalLease::parse(text), Moment::from_secs(now)));
        assert_eq!(found, [None, None, Some("100".to_owned())]);
    }

    #[test]
    fn a_guest_that_cannot_be_inspected_is_a_survivor() {
        for pid_file in ["pid", "lxc.pid"] {
            let run_dir = tempfile::tempdir().unwrap();
            let mut survivors = Survivors::new(run_dir.path());
            let directory = survivors.guests.join("100");
            fs::create_dir_all(directory.join(pid_file)).unwrap();
            fs::write(RuntimeFiles(&directory).guard_epoch(), "1").unwrap();
            assert_eq!(survivors.find(&LocalLease::parse(""), Moment::ZERO).as_deref(), Some("100"));
        }
    }
}
