//! `pct clone`: a copy of a container or of one of its snapshots, or a linked clone of a template.

use guest_core::container::{
    IdMap,
    copy::{portable, unshared},
    setup,
};
use quorate_client::Priority;
use quorate_formats::guest::{
    VmConfig,
    container::{Mount, ROOTFS, keys},
};
use quorate_proto::guest::v1::CloneContainerRequest;
use quorate_types::Vmid;

use super::{reservation::Reservation, snapshot::unsupported, stage};
use crate::{
    access::Access,
    error::Error,
    guests::Guests,
    snapshot::{find_snapshot, native::check_complete},
    task::{Task, UndoRecord},
};

impl Guests {
    /// Clones a container. `task` belongs to the source, `clone_task` to the new container.
    pub(crate) async fn clone_container(
        &self,
        task: &Task,
        clone_task: &Task,
        request: &CloneContainerRequest,
        access: Access,
    ) -> Result<(), Error> {
        let (vmid, new_vmid) = (Vmid::try_from(request.vmid)?, Vmid::try_from(request.new_vmid)?);
        access.check_vmid(self, new_vmid).await?;
        let is_linked = self.prepare_linked_clone(request, access).await?;
        let undo = UndoRecord::Unlock { lock: "clone".to_owned(), file: None };
        let original = self.lock_container_config(task, vmid, &undo).await?;
        let cloned = async {
            let mut config = match request.snapshot.as_str() {
                "" => portable(&original),
                name => {
                    let snapshot = find_snapshot(vmid, &original, name)?;
                    check_complete(name, &snapshot)?;
                    portable(&snapshot)
                }
            };
            access.check_container_clone(vmid, &config)?;
            self.check_clone_target(&config, &request.storage, &request.target).await?;
            config.remove("template");
            for (key, value) in [("hostname", &request.hostname), ("description", &request.description)] {
                if !value.is_empty() {
                    keys::check(key, value)?;
                    config.set(key, value);
                }
            }
            self.renew_mac_addresses(vmid, &mut config).await?;
            let mut reservation = Reservation::new(self, clone_task, new_vmid, false, &request.pool).await?;
            let config = self.copy_container(task, &mut reservation, request, config, is_linked).await;
            reservation.finish(config).await
        };
        let cloned = cloned.await;
        task.undo(undo).await;
        cloned?;
        self.cluster_log(Priority::Info, format!("guest {new_vmid} was cloned from guest {vmid}")).await;
        self.hand_over_clone(new_vmid, &request.target).await
    }

    async fn copy_container(
        &self,
        task: &Task,
        reservation: &mut Reservation<'_>,
        request: &CloneContainerRequest,
        mut config: VmConfig,
        is_linked: bool,
    ) -> Result<VmConfig, Error> {
        let (vmid, new_vmid) = (Vmid::try_from(request.vmid)?, reservation.vmid);
        let mounts = Mount::all(&config).map_err(Error::setting(vmid))?;
        if let Some(mount) = mounts.iter().find(|mount| mount.is_of_host()) {
            return Err(unsupported(
                mount,
                "a directory or device of the host cannot be cloned; remove it first",
            ));
        }
        let (mut copies, mut new_volumes) = (Vec::new(), Vec::new());
        let (linked, copied): (Vec<Mount>, Vec<Mount>) = mounts.into_iter().partition(|_| is_linked);
        for mount in &linked {
            let Some(base) = mount.volume() else { continue };
            task.progress.log(format!("{}: linked to {base}", mount.key));
            new_volumes.push(reservation.link(&mut config, mount, base).await?);
        }
        let mut sources = self.locate_mounts(vmid, copied).await?;
        if !request.snapshot.is_empty() {
            self.switch_to_snapshot(vmid, &mut sources, &request.snapshot).await?;
        } else if self.is_running(vmid) {
            self.switch_to_temporary(vmid, &mut sources).await?;
        }
        for from in sources {
            let Some(volume) = from.mount.volume() else { continue };
            let storage = if request.storage.is_empty() { volume.storage() } else { &request.storage };
            // The volume may have been resized since the snapshot.
            let name = request.snapshot.as_str();
            let bytes = match !name.is_empty() && self.has_native_snapshot(volume, name).await? {
                true => self.open_snapshot(volume, name).await?.virtual_bytes,
                false => self.check_volume(volume).await?.virtual_bytes,
            };
            let line = if storage == volume.storage() { from.mount.clone() } else { unshared(&from.mount)? };
            let new = reservation.allocate(&mut config, &line, storage, bytes).await?;
            task.progress.log(format!("{}: {bytes} bytes to {}", from.mount.key, new.path.display()));
            if from.is_subvolume() {
                task.check_cancelled()?;
                self.copy_files(&from, &new).await?;
            } else {
                copies.push((from, self.destination(&new).await?));
            }
            new_volumes.push(new);
        }
        let copied = task.cancelled.run_until_cancelled(self.copy_images(vmid, &copies)).await;
        copied.ok_or(Error::Cancelled(vmid.get()))??;
        let ids = IdMap::of(&config).map_err(Error::setting(vmid))?;
        let config = stage::with_mounted(self, new_vmid, &new_volumes[..1], ids, move |stage| {
            setup::reset_machine_id(&mut stage.files()?, &config)
                .map_err(Error::container(new_vmid, ROOTFS))?;
            Ok(config)
        });
        let config = config.await?;
        // Before the commit, so that the clone cannot start unfiltered.
        crate::firewall::copy_rules(self, vmid, new_vmid).await?;
        Ok(config)
    }
}
