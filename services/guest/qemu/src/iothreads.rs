//! Withholds I/O threads from a QEMU that would crash with them.
//!
//! Backups and migrations export disks over NBD. Debian's QEMU 7.2 aborts when the client of a disk with an I/O thread disconnects;
//! from 9.0, QEMU closes clients in its main thread. A guest cannot see the thread, so its hardware is the same without.

use quorate_formats::{
    guest::{VmConfig, drive::Slot},
    settings::{Finding, Support},
    syntax::property,
    version::major_minor,
};

use crate::host;

const QEMU_MIN: (u32, u32) = (9, 0);

/// The drives, as key and value, whose I/O thread this node's QEMU does not get.
async fn withheld(config: &VmConfig) -> Vec<(&str, &str)> {
    let has_thread = |value| property::find(value, "iothread").and_then(property::boolean) == Some(true);
    let drives: Vec<_> =
        config.values().filter(|(key, value)| Slot::of(key).is_some() && has_thread(*value)).collect();
    if drives.is_empty() {
        return drives;
    }
    let version = host::qemu_version().await.and_then(|version| major_minor(&version));
    if version.is_some_and(|version| version < QEMU_MIN) { drives } else { Vec::new() }
}

/// The configuration from which to build a command line or a hot-plugged drive.
pub(crate) async fn limit(config: &VmConfig) -> VmConfig {
    let mut limited = config.clone();
    for (key, value) in withheld(config).await {
        let off =
            property::replace_values(value, |part| (part.key == Some("iothread")).then(|| "0".to_owned()));
        limited.set(key, &off);
    }
    limited
}

/// A warning for each drive that `limit` changes.
pub async fn findings(config: &VmConfig) -> Vec<Finding> {
    let reason = "'iothread' is ignored: before version 9.0, QEMU can crash with it in a backup or migration";
    withheld(config).await.into_iter().map(|(key, _)| Finding::new(key, Support::Ignored, reason)).collect()
}
