//! The part of admission that needs only a configuration, and the only source of the values that a write requires.
//!
//! guestd's `admit` adds the guest lock and the conditions of this node. The crates below it, and the requests for a guest of
//! another node, have nothing but the configuration, and call these functions themselves.

use std::sync::Arc;

use guest_core::admission::{Caller, Intent, check_config};
use quorate_formats::guest::{VmConfig, references};
use quorate_types::Vmid;

use crate::{CREATE_LOCK, Error, GuestLock, LoadedConfig, MIGRATION_ID, WriteAccess, WriteGuard};

/// Proves that the admission table has admitted an intent under a guest's configuration.
#[derive(Debug, Clone, Copy)]
pub struct Clearance {
    vmid: Vmid,
    intent: Intent,
}

impl Clearance {
    /// The owner's right to write, for as long as it holds the guest lock. Each new content has to pass `guard`.
    ///
    /// # Panics
    /// If the intent is admitted without quorum, or the lock is that of another guest.
    pub fn write_access(self, lock: GuestLock, guard: Arc<dyn WriteGuard>) -> WriteAccess {
        let Self { vmid, intent } = self;
        assert!(intent.needs_quorum(), "{intent:?} is admitted without the checks that a write needs");
        assert_eq!(vmid, lock.vmid, "a write needs the lock of its own guest");
        WriteAccess { vmid, owner: Some((lock, guard)) }
    }
}

impl LoadedConfig {
    /// Applies the admission table to the conditions that the configuration shows.
    ///
    /// # Errors
    /// [`Error::Locked`], [`Error::Template`] or [`Error::Protected`].
    pub fn admit(&self, intent: Intent, caller: Caller) -> Result<Clearance, Error> {
        check_config(self.vmid, &self.config, intent, caller)?;
        Ok(Clearance { vmid: self.vmid, intent })
    }

    /// Admits a change on behalf of an owner that is offline, or whose disks have failed. It cannot take that owner's guest lock
    /// or ask its guard, so only the versions in the transaction protect the write.
    pub fn admit_failover(&self, caller: Caller) -> Result<WriteAccess, Error> {
        self.admit(Intent::Configure, caller).map(|_| WriteAccess { vmid: self.vmid, owner: None })
    }

    /// Like [`Self::admit_failover`], for an owner that is powered off. It first removes the lock of an operation that has ended
    /// with that node and leaves the disks intact.
    pub fn admit_takeover(&mut self, caller: Caller) -> Result<WriteAccess, Error> {
        if has_ended_lock(&self.config) {
            self.config.remove("lock");
            self.config.remove(MIGRATION_ID);
        }
        self.admit_failover(caller)
    }
}

fn has_ended_lock(config: &VmConfig) -> bool {
    match config.lock() {
        // With a volume, this is the lock of a disk move. Without one, it marks the placeholder of a new guest.
        Some(CREATE_LOCK) => references::active(config).iter().any(|one| one.is_attached()),
        lock => matches!(lock, Some("backup" | "migrate" | "clone")),
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::GuestKind;

    use super::*;

    #[test]
    fn a_takeover_removes_only_the_lock_of_an_operation_that_leaves_the_disks_intact() {
        let lock_after = |text: &str| {
            let mut loaded = LoadedConfig::vacant(Vmid::try_from(100).unwrap(), "hp1", GuestKind::Vm);
            loaded.config = VmConfig::parse(text.as_bytes()).unwrap();
            assert!(loaded.admit_failover(Caller::USER).is_err());
            let is_admitted = loaded.admit_takeover(Caller::USER).is_ok();
            assert_eq!(is_admitted, loaded.config.lock().is_none());
            loaded.config.lock().map(str::to_owned)
        };
        assert_eq!(lock_after("lock: migrate\nmigrationid: a\n"), None);
        assert_eq!(lock_after("lock: create\nscsi0: local:100/a.raw\n"), None);
        assert_eq!(lock_after("lock: create\n").as_deref(), Some("create"));
        assert_eq!(lock_after("lock: rollback\n").as_deref(), Some("rollback"));
    }
}
