//! The disks and the configuration of a new VM.

use quorate_formats::guest::VmConfig;
use quorate_proto::guest::v1::ConfigEntry;
use quorate_types::Vmid;

use crate::{
    checks::{foreign_volumes::expand_volume_names, settings},
    error::Error,
    guests::{Guests, Task},
    ops::{
        cloud_init,
        configure::{
            change::check,
            vm::{add_defaults, resolve_value},
        },
        disk::import::import_entries,
    },
};

/// Validates the settings of a new VM.
pub(super) async fn plan(guests: &Guests, entries: &[ConfigEntry]) -> Result<Vec<ConfigEntry>, Error> {
    let mut entries = entries.to_vec();
    expand_volume_names(guests, &mut entries).await;
    check(&entries)?;
    let mut config = VmConfig::default();
    for ConfigEntry { key, value } in &entries {
        config.set(key, value.trim());
    }
    settings::check_change(guests, &VmConfig::default(), &config).await?;
    Ok(entries)
}

/// Imports and allocates the disks, and returns the configuration.
pub(super) async fn build(
    guests: &Guests,
    task: &Task,
    vmid: Vmid,
    mut entries: Vec<ConfigEntry>,
) -> Result<VmConfig, Error> {
    import_entries(guests, task, &mut entries).await?;
    let mut config = VmConfig::default();
    for ConfigEntry { key, value } in &entries {
        config.set(key, &resolve_value(guests, vmid, key, value, &task.operation).await?);
    }
    add_defaults(&mut config).await;
    cloud_init::complete(vmid, &mut config, &entries)?;
    config.remove("lock");
    Ok(config)
}
