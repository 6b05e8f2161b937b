//! restic's locks. A process stores its lock and then looks for others, so of two that conflict at least one gives way.
//!
//! `restic unlock` is never run, because it tests a lock's process with SIGHUP, and the number may be a VM's by now.

use std::{
    fs,
    path::Path,
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use backup_format::{
    Id,
    crypto::random,
    lock::{self, Claim},
};
use parking_lot::Mutex;
use quorate_backup::{Error, ErrorKind};

use crate::{Result, backend::Kind, job::now, repository::Repository};

/// The age in seconds at which restic regards a lock as abandoned.
const STALE: i64 = 30 * 60;
/// The age at which a lock is renewed.
const RENEWAL: i64 = 5 * 60;
/// The age at which its holder gives up. The rest is the margin for clocks that differ.
const EXPIRY: i64 = 20 * 60;
/// How often the age is checked, which is also how often a failed renewal is repeated.
const TICK: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Keeps a prune away.
    Shared,
    /// Keeps everybody away.
    Exclusive,
}

/// A lock that is renewed until it is dropped.
pub(crate) struct Lock {
    held: Arc<Held>,
    renewer: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

/// The file of a lock, which is removed on drop.
pub(crate) struct Held {
    repository: Repository,
    /// The file's name and content.
    current: Mutex<(Id, Claim)>,
}

impl Lock {
    /// Waits for conflicting locks to go. A backup waits longer than a prune, which can be made up for later.
    pub(crate) fn acquire(repository: &Repository, mode: Mode) -> Result<Self> {
        let patience = Duration::from_secs(if mode == Mode::Shared { 15 * 60 } else { 60 });
        let begun = Instant::now();
        for attempt in 0_u64.. {
            let claim = own_claim(mode);
            let id = repository.save_document(Kind::Lock, &claim.encode())?;
            let held = Arc::new(Held { repository: repository.clone(), current: Mutex::new((id, claim)) });
            let Some(holder) = held.conflict()? else { return Ok(Self::renewed(held)) };
            drop(held);
            let message = format!("{repository} is locked by {holder}");
            if begun.elapsed() > patience {
                return Err(ErrorKind::Locked.error(format!("{message}; try again later")));
            }
            if attempt == 0 {
                repository.job.log(format!("{message}; waiting"));
            }
            // Chance separates two processes that give way to each other.
            let chance = u64::from(random::<1>()[0]);
            repository.job.pause(Duration::from_millis((50 + chance) * (attempt + 1).min(20)))?;
        }
        unreachable!("the patience ends first")
    }

    /// A shared lock, unless the target is full or read-only. A reader verifies all data, so a prune can only make it fail.
    pub(crate) fn acquire_to_read(repository: &Repository) -> Result<Option<Self>> {
        match Self::acquire(repository, Mode::Shared) {
            Err(error) if matches!(error.kind, ErrorKind::Full | ErrorKind::Denied) => Ok(None),
            result => result.map(Some),
        }
    }

    fn renewed(held: Arc<Held>) -> Self {
        let ((sender, receiver), renewed) = (mpsc::channel(), held.clone());
        let thread = thread::spawn(move || {
            while receiver.recv_timeout(TICK) == Err(mpsc::RecvTimeoutError::Timeout) {
                if let Err(error) = renewed.renew() {
                    renewed.repository.job.warn(format!("cannot renew the lock: {error}"));
                    if error.kind == ErrorKind::Locked {
                        return;
                    }
                }
            }
        });
        Self { held, renewer: Some((sender, thread)) }
    }

    /// Fails unless the lock has been held without a break.
    pub(crate) fn confirm(&self) -> Result<()> {
        self.held.confirm()
    }

    pub(crate) fn held(&self) -> Arc<Held> {
        self.held.clone()
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.renewer.take() {
            drop(sender);
            let _ = thread.join();
        }
    }
}

impl Held {
    pub(crate) fn confirm(&self) -> Result<()> {
        self.verify(&self.current.lock())
    }

    fn verify(&self, (id, claim): &(Id, Claim)) -> Result<()> {
        match self.repository.backend.size(self.repository.file(Kind::Lock, *id)) {
            Err(error) if error.kind != ErrorKind::NotFound => Err(error),
            Ok(_) if now() - claim.time < EXPIRY => Ok(()),
            _ => Err(self.lost()),
        }
    }

    fn lost(&self) -> Error {
        let repository = &self.repository;
        ErrorKind::Locked.error(format!("the lock on {repository} was removed or has expired; try again"))
    }

    fn renew(&self) -> Result<()> {
        let mut current = self.current.lock();
        if (0..RENEWAL).contains(&(now() - current.1.time)) {
            return Ok(());
        }
        let claim = Claim { time: now(), ..current.1.clone() };
        let new = self.repository.save_document(Kind::Lock, &claim.encode())?;
        // The old file must have lasted until the new one exists.
        let result = self.verify(&current);
        self.remove(if result.is_ok() { std::mem::replace(&mut *current, (new, claim)).0 } else { new });
        result
    }

    fn remove(&self, id: Id) {
        // A lock that stays behind becomes stale.
        let _ = self.repository.backend.remove(self.repository.file(Kind::Lock, id));
    }

    /// The holder of a conflicting lock. Stale locks are removed, so that a holder that is only late learns of it.
    fn conflict(&self) -> Result<Option<String>> {
        let (repository, (own_id, own)) = (&self.repository, self.current.lock().clone());
        let locks = repository.backend.list(&repository.name, Kind::Lock)?;
        if locks.iter().all(|(id, _)| *id != own_id) {
            return Err(self.lost());
        }
        for (id, _) in locks.into_iter().filter(|(id, _)| *id != own_id) {
            let other = match repository.document(Kind::Lock, id, lock::BYTES_MAX, Claim::parse) {
                // It may have been renewed under a name that the listing lacks.
                Err(error) if error.kind == ErrorKind::NotFound => {
                    return Ok(Some("another process".to_owned()));
                }
                // Its writer has crashed, or has yet to look for ours.
                Err(error) if error.kind == ErrorKind::Damaged => continue,
                result => result?,
            };
            let is_local = (&other.hostname, &other.username) == (&own.hostname, &own.username);
            let age = now() - other.time;
            if age > STALE || is_local && !Path::new(&format!("/proc/{}", other.pid)).exists() {
                match repository.backend.remove(repository.file(Kind::Lock, id)) {
                    Err(error) if error.kind != ErrorKind::NotFound => return Err(error),
                    _ if age > STALE => {
                        repository.job.log(format!("removed a lock of {repository} that was {age} s old"))
                    }
                    _ => {}
                }
            } else if own.is_exclusive || other.is_exclusive {
                let host = other.hostname.escape_debug().to_string();
                return Ok(Some(format!("process {} on {host:.100}", other.pid)));
            }
        }
        Ok(None)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.remove(self.current.lock().0);
    }
}

fn own_claim(mode: Mode) -> Claim {
    // These two tell whether a process number has the same meaning for another worker.
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Claim {
        time: now(),
        is_exclusive: mode == Mode::Exclusive,
        // With the plain name, an administrator's `restic unlock` would send SIGHUP to the process.
        hostname: format!("{} (Quorate)", host.trim()),
        username: format!("{} {}", boot.trim(), namespace.display()),
        pid: std::process::id(),
    }
}
