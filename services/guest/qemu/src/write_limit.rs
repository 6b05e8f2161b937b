//! Slows a VM's writes to a disk down, so that the mirror of a move or a migration can catch up.
//!
//! A limited disk is in a throttle group of a known name. QEMU is thus the only record, and any guestd can lift the limit.

use guest_core::command_line::{no_throttle, throttle};
use quorate_formats::guest::{
    VmConfig,
    drive::{self, Drive},
};
use serde_json::Value;

use crate::{error::Error, vm::Vm};

/// Prefix of the throttle group. The disk's key follows.
const GROUP: &str = "mirror-limit-";
/// A mirror copies up to this much for the smallest write.
const GRANULARITY: u64 = 64 << 10;

fn configured(drive: &Drive) -> Value {
    throttle(drive).unwrap_or_else(|| no_throttle(drive))
}

/// The arguments of `block_set_io_throttle`. They allow no bursts, and neither more reads nor more writes than the configuration.
fn limited(drive: &Drive, bytes_per_second: u64) -> Value {
    let (configured, mut limits) = (configured(drive), no_throttle(drive));
    for (total, most) in [("bps", bytes_per_second), ("iops", bytes_per_second / GRANULARITY)] {
        // QEMU takes either a total or separate limits.
        let own = |name: &str| {
            [name, total].iter().find_map(|name| configured[name].as_u64().filter(|limit| *limit > 0))
        };
        let (reads, writes) = (format!("{total}_rd"), format!("{total}_wr"));
        limits[&reads] = own(&reads).unwrap_or(0).into();
        limits[&writes] = own(&writes).unwrap_or(u64::MAX).min(most).max(1).into();
    }
    limits["group"] = format!("{GROUP}{}", drive.slot).into();
    limits
}

/// Limits the writes to a disk until [`lift`]. The UEFI and TPM state is left alone.
pub async fn impose(vm: &Vm, config: &VmConfig, key: &str, bytes_per_second: u64) -> Result<(), Error> {
    let drives = drive::drives(config)?;
    let Some(drive) = drives.iter().find(|drive| drive.slot.to_string() == key) else { return Ok(()) };
    vm.execute("block_set_io_throttle", limited(drive, bytes_per_second.max(GRANULARITY))).await.map(drop)
}

/// The keys of the disks that are limited.
pub async fn limited_disks(vm: &Vm) -> Result<Vec<String>, Error> {
    let devices = vm.execute("query-block", Value::Null).await?;
    let groups =
        devices.as_array().into_iter().flatten().filter_map(|device| device["inserted"]["group"].as_str());
    Ok(groups.filter_map(|group| group.strip_prefix(GROUP)).map(str::to_owned).collect())
}

/// Gives these disks their configured limits again.
pub async fn lift(vm: &Vm, config: &VmConfig, keys: &[String]) -> Result<(), Error> {
    for drive in drive::drives(config)? {
        if keys.contains(&drive.slot.to_string()) {
            let mut limits = configured(&drive);
            limits["group"] = limits["id"].clone();
            vm.execute("block_set_io_throttle", limits).await?;
        }
    }
    Ok(())
}
