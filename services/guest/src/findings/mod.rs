//! guestd's findings. No check waits for a guest lock, for QEMU or for a hung storage.
//!
//! | file | holds |
//! |---|---|
//! | `guests.rs` | guests that should run and do not; stray guests; disk errors |
//! | `storages.rs` | storages that are offline or nearly full |
//!
//! Those of backup jobs are in [`crate::jobs`].

mod guests;
mod storages;

use std::sync::Arc;

use quorate_daemon::{
    findings::{Finding, checked},
    telemetry::chain,
};
use quorate_system::System;

use self::storages::StorageCheck;
use crate::{jobs::JobCheck, registry::Guests};

/// The checks, with what they keep between runs.
pub(crate) struct Checks {
    guests: Arc<Guests>,
    system: System,
    storages: StorageCheck,
    jobs: JobCheck,
}

impl Checks {
    pub(crate) fn new(guests: Arc<Guests>, system: System) -> Arc<Self> {
        Arc::new(Self { guests, system, storages: StorageCheck::default(), jobs: JobCheck::default() })
    }

    pub(crate) async fn run(self: Arc<Self>) -> Vec<Finding> {
        let guests = &*self.guests;
        let (down, storages, jobs) =
            tokio::join!(guests::down(guests), self.storages.run(guests), self.jobs.run(guests));
        let mut findings = guests::of_processes(guests);
        findings.extend(self.system.findings());
        for (check, result) in [("stopped-guests", down), ("storages", storages), ("backup-jobs", jobs)] {
            findings.extend(checked(&guests.node, check, result.map_err(|error| chain(&error))));
        }
        findings
    }
}
