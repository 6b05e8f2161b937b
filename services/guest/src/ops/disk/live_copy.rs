//! Copies a running VM's disk with a [`mirror`], and throttles a guest that outruns it.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use guestd_qemu::{
    mirror::{self, Stall},
    vm::Vm,
    write_limit,
};
use quorate_formats::guest::keys::KeyError;

use crate::{
    error::Error,
    guests::{Guests, Task},
};

/// A stalled mirror is completed in the pause if its backlog is below this, or below what it copies in half a second.
const PAUSE_BACKLOG: u64 = 1 << 20;
/// After each stall, the guest's writes are limited to the rate of the copy divided by the next of these.
const LIMIT_DIVISORS: [u64; 3] = [4, 8, 16];
/// Interval between attempts to lift the limits.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Mirrors a disk into its target. The mirror continues until [`mirror::hold`] or [`settle`].
pub(crate) async fn copy(
    guests: &Guests,
    task: &Task,
    vm: &Vm,
    key: &str,
    bytes_per_second: u64,
) -> Result<(), Error> {
    mirror::start(vm, key, bytes_per_second).await?;
    let report = |total, done| {
        task.counters.total.store(total, Ordering::Relaxed);
        task.counters.set_done(done);
        task.check_cancelled()
    };
    let mut divisors = LIMIT_DIVISORS.into_iter();
    while let Some(Stall { backlog, rate }) = mirror::follow(vm, report).await? {
        if backlog <= PAUSE_BACKLOG.max(rate / 2) {
            task.progress
                .log(format!("the guest keeps writing; pausing it to copy the last {} KiB", backlog >> 10));
            break;
        }
        let Some(limit) = divisors.next().map(|divisor| rate / divisor) else {
            let reason =
                "the guest writes faster than the copy even when throttled; raise the bandwidth limit";
            return Err(KeyError::new(key, reason).into());
        };
        impose_limit(guests, vm, key, limit).await?;
        task.progress.log(format!(
            "the guest writes faster than the copy; throttling its writes to {} KiB/s",
            limit >> 10
        ));
    }
    Ok(())
}

/// Ends a mirror with the configured image as the disk, and lifts its limit. The caller holds the guest lock.
pub(crate) async fn settle(guests: &Guests, vm: &Vm) -> Result<(), Error> {
    let config = async { guests.load_latest_vm_config(vm.vmid).await.map(|loaded| loaded.config) };
    mirror::settle(&guests.volumes, vm, config).await?;
    lift(guests, vm).await
}

/// Limits the writes to a disk until [`settle`] or [`lift_eventually`].
pub(crate) async fn impose_limit(
    guests: &Guests,
    vm: &Vm,
    key: &str,
    bytes_per_second: u64,
) -> Result<(), Error> {
    let config = guests.load_vm_config(vm.vmid).await?.config;
    Ok(write_limit::impose(vm, &config, key, bytes_per_second).await?)
}

async fn lift(guests: &Guests, vm: &Vm) -> Result<(), Error> {
    let keys = write_limit::limited_disks(vm).await?;
    if !keys.is_empty() {
        write_limit::lift(vm, &guests.load_vm_config(vm.vmid).await?.config, &keys).await?;
    }
    Ok(())
}

/// Retries [`lift`] until it succeeds or QEMU exits.
pub(crate) async fn lift_eventually(guests: Arc<Guests>, vm: Arc<Vm>) {
    while let Err(error) = lift(&guests, &vm).await {
        if tokio::time::timeout(RETRY_INTERVAL, vm.qmp.closed()).await.is_ok() {
            return;
        }
        tracing::warn!(vmid = vm.vmid.get(), %error, "cannot lift the write limits of a mirror; will retry");
    }
}
