//! `qm create`.

use std::sync::Arc;

use quorate_client::Priority;
use quorate_formats::guest::VmConfig;
use quorate_proto::guest::v1::ConfigEntry;
use quorate_types::{GuestKind, Vmid};
use tokio_util::sync::CancellationToken;

use crate::{
    engine::Reservation,
    error::Error,
    ops::{
        cloud_init,
        configure::{
            change::check,
            vm::{add_defaults, resolve_value},
        },
        disk::import::{self, import_entries},
    },
    registry::Guests,
    task::{ProgressSink, Task},
};

/// Creates a VM and its disks, in a pool unless `pool` is empty. `abandoned` cancels its imports.
pub(crate) async fn create(
    guests: &Arc<Guests>,
    vmid: Vmid,
    entries: &[ConfigEntry],
    pool: &str,
    abandoned: &CancellationToken,
) -> Result<(), Error> {
    let mut entries = entries.to_vec();
    import::expand_volume_names(guests, &mut entries).await;
    check(&entries)?;
    let placement = guests.placement(vmid).await?;
    let exists = |node| Error::GuestExists { vmid: vmid.get(), node };
    if let Some(placement) = placement {
        return Err(exists(placement.node));
    }
    let task =
        Task::begin(guests, vmid, ProgressSink::new(|_| ())).map_err(|_| exists(guests.node.clone()))?;
    task.cancel_with(abandoned);
    let created = async {
        let reservation = Reservation::new(guests, &task.operation, GuestKind::Vm, false, pool).await?;
        import_entries(guests, &task, &mut entries).await?;
        let mut config = VmConfig::default();
        for ConfigEntry { key, value } in &entries {
            config.set(key, &resolve_value(guests, vmid, key, value, &task.operation).await?);
        }
        add_defaults(&mut config).await;
        cloud_init::complete(vmid, &mut config, &entries)?;
        config.remove("lock");
        reservation.commit(&config, &[]).await
    };
    task.run(created).await?;
    guests.cluster_log(Priority::Info, format!("guest {vmid} was created")).await;
    Ok(())
}
