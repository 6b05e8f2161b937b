//! The operations that a pull from another host needs; `guestd_pull` has its steps.

use std::time::Duration;

use guest_core::container::IdMap;
use guestd_pull::{
    Change, Copy, Describe, Host, Volumes,
    source::{Disk, Guest, Shutdown},
};
use guestd_registry::task::ProgressSink;
use quorate_client::Transaction;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        container::{Mount, ROOTFS},
        references,
        volume::Format,
    },
    paths::HA_RESOURCES,
};
use quorate_types::{GuestKind, Reason, Vmid};
use tonic::{Code, Status};

use crate::{
    admit::{Caller, Intent, Reservation, admit},
    error::Error,
    guests::{Guests, Task},
    ops::{
        cloud_init::restore_cloud_init_drive,
        configure::{container::allocate_for, vm::resolve_value},
        create::vmid::with_vmid,
        power::{
            start::{self, StartOptions},
            stop,
        },
    },
};

#[tonic::async_trait]
impl Host for Guests {
    fn begin(&self, vmid: Vmid, progress: ProgressSink) -> Result<guestd_pull::Task, Status> {
        let task = Task::begin(&self.shared(), vmid, progress)?;
        let (cancelled, counters) = (task.cancelled.clone(), task.counters.clone());
        Ok(guestd_pull::Task { cancelled, counters, handle: Box::new(task) })
    }

    async fn reserve(&self, vmid: u32, guest: &Guest, describe: Describe<'_>) -> Result<Vmid, Status> {
        Ok(with_vmid(self, vmid, |vmid| reserve(self, vmid, guest, describe)).await?.0)
    }

    async fn complete(
        &self,
        vmid: Vmid,
        kind: GuestKind,
        config: &mut VmConfig,
        storage: &str,
    ) -> Result<(), Status> {
        restore_cloud_init_drive(self, vmid, config, storage).await?;
        Ok(start::check_plan(self, vmid, kind, config, None).await?)
    }

    async fn replace(&self, vmid: Vmid, change: Change<'_>, mut others: Transaction) -> Result<(), Status> {
        let mut guest = admit(self, vmid, Intent::Configure, Caller::Recovery).await?;
        let ha = guest.ha().await?;
        if ha.is_managed {
            return Err(Error::HaManaged(vmid.get()).into());
        }
        if self.is_running(vmid) {
            let message = format!("guest {vmid} was started meanwhile; retry");
            return Err(Error::of_guest(vmid, Code::FailedPrecondition, Reason::GuestRunning, message).into());
        }
        others.check(HA_RESOURCES, ha.version);
        change(&mut guest.config)?;
        Ok(guest.save_with(others).await?)
    }

    async fn start(&self, vmid: Vmid) -> Result<(), Status> {
        let options = StartOptions { was_running: true, ..StartOptions::default() };
        match Box::pin(start::start(&self.shared(), vmid, options)).await {
            Err(_) if self.is_running(vmid) => Ok(()),
            started => Ok(started?),
        }
    }

    async fn shut_down(&self, vmid: Vmid, shutdown: Shutdown) -> Result<(), Status> {
        let timeout = Duration::from_secs(shutdown.timeout_seconds.into());
        Ok(stop::shut_down(self, vmid, timeout, shutdown.force_stop, Caller::USER).await.map(drop)?)
    }

    async fn destroy(&self, vmid: Vmid) -> Result<(), Status> {
        let guest = admit(self, vmid, Intent::Destroy, Caller::Recovery).await?;
        let references = references::all(&guest.config);
        let own = references.iter().filter(|one| one.owner() == Some(vmid)).filter_map(|one| one.volume());
        let (volumes, operation) = (Vec::from_iter(own.cloned()), self.volumes.journal.begin(vmid));
        self.volumes.check_removable(vmid, &volumes).await.map_err(Error::from)?;
        guest.abandon(&operation, &volumes).await?;
        // The engine keeps trying to delete what is left.
        guest.settle(&operation).await;
        Ok(())
    }
}

async fn reserve(guests: &Guests, vmid: Vmid, guest: &Guest, describe: Describe<'_>) -> Result<(), Error> {
    let task = Task::begin(&guests.shared(), vmid, ProgressSink::new(drop))?;
    let work = async {
        let reservation = Reservation::new(guests, &task.operation, guest.kind, false, "").await?;
        let mut volumes = Volumes::default();
        for disk in &guest.disks {
            let (volume, volume_bytes) =
                allocate(guests, &task, guest.kind, disk).await.map_err(Error::about_key(&disk.key))?;
            let (volume, location, format) =
                (volume.to_string(), disk.location.clone(), disk.format.name().to_owned());
            volumes
                .copies
                .insert(disk.key.clone(), Copy { volume, volume_bytes, location, bytes: disk.bytes, format });
        }
        for (key, line) in guest.config.values() {
            if references::is_volume_key(key) && !volumes.copies.contains_key(key) && asks_for_volume(line) {
                volumes
                    .blank
                    .insert(key.to_owned(), resolve_value(guests, vmid, key, line, &task.operation).await?);
            }
        }
        let (placeholder, record) = describe(vmid, volumes);
        reservation.with_writes(record).commit(&placeholder, &[]).await
    };
    task.run(work).await
}

/// Whether a line begins with `STORAGE:GIB`.
fn asks_for_volume(line: &str) -> bool {
    line.split(',')
        .next()
        .and_then(|first| first.split_once(':'))
        .is_some_and(|(_, size)| size.parse::<f64>().is_ok())
}

async fn allocate(
    guests: &Guests,
    task: &Task,
    kind: GuestKind,
    disk: &Disk,
) -> Result<(VolumeId, u64), Error> {
    guests.storages.check_content(&disk.storage, kind).await?;
    if disk.format != Format::Subvol {
        let format = guests.storages.format_on(&disk.storage, disk.format).await?;
        let allocated = guests.volumes.allocate_in(&task.operation, &disk.storage, disk.bytes, Some(format));
        return Ok(allocated.await?);
    }
    let vmid = task.operation.vmid();
    let mount = Mount::parse(ROOTFS, &format!("{}:1", disk.storage))?;
    let new =
        allocate_for(guests, &task.operation, &mount, &disk.storage, disk.bytes.next_multiple_of(1 << 20))
            .await?;
    // The copy sets the owner of the root directory.
    let ids = IdMap::of(&VmConfig::default()).map_err(Error::setting(vmid))?;
    guestd_container::volumes::format(&guests.storages, &new, &ids).await?;
    let allocated = new.mount.volume().cloned().zip(new.mount.size());
    Ok(allocated.expect("the line of a new volume has its ID and its size"))
}
