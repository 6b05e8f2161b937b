//! The VMID and the new volumes of a container that is being created, restored or cloned. A failure or a crash releases both.

use quorate_formats::guest::{VmConfig, VolumeId, container::Mount};
use quorate_types::{GuestKind, Vmid};

use super::stage::Located;
use crate::{
    error::Error,
    guests::{Guests, LoadedConfig},
    life_cycle::check_lock,
    task::{Task, UndoRecord},
};

/// A VMID with `lock: create`.
pub(super) struct Reservation<'a> {
    guests: &'a Guests,
    task: &'a Task,
    pub(super) vmid: Vmid,
    /// The container that is replaced.
    pub(super) old: Option<VmConfig>,
    placeholder: LoadedConfig,
    volumes: Vec<String>,
    /// The pool that it joins; empty for none.
    pool: String,
}

impl<'a> Reservation<'a> {
    /// Reserves a free VMID or, with `force`, locks the stopped container that has it.
    pub(super) async fn new(
        guests: &'a Guests,
        task: &'a Task,
        vmid: Vmid,
        force: bool,
        pool: &str,
    ) -> Result<Self, Error> {
        guests.check_pool(pool).await?;
        let _guest_lock = guests.lock_guest(vmid).await;
        let old = match guests.placement(vmid).await? {
            None => None,
            Some(placement) if !force || placement.node != guests.node => {
                return Err(Error::GuestExists { vmid: vmid.get(), node: placement.node });
            }
            Some(_) => {
                let loaded = guests.load_container_config(vmid).await?;
                if guests.is_running(vmid) {
                    return Err(Error::Running(vmid.get()));
                }
                check_lock(vmid, &loaded.config, false)?;
                if loaded.config.flag("protection") {
                    return Err(Error::Protected(vmid.get()));
                }
                Some(loaded)
            }
        };
        task.record_undo(&UndoRecord::AbortCreate { volumes: Vec::new(), is_new: old.is_none() })?;
        let (kind, version) = (GuestKind::Container, old.as_ref().map_or(0, |loaded| loaded.version));
        let old = old.map(|loaded| loaded.config);
        let mut config = old.clone().unwrap_or_default();
        config.set("lock", "create");
        // configd rejects a VMID that any node uses, so the first writer wins.
        match guests
            .store
            .compare_and_swap(&guests.config_path(kind, vmid), config.to_string(), version)
            .await
        {
            Ok(version) => {
                guests.notify_changed(vmid);
                let text = config.to_string().into_bytes().into();
                let placeholder = LoadedConfig { kind, config, text, version };
                Ok(Self { guests, task, vmid, old, placeholder, volumes: Vec::new(), pool: pool.to_owned() })
            }
            Err(error) => {
                task.commit();
                Err(guests.create_conflict(vmid, error).await)
            }
        }
    }

    fn undo_record(&self) -> UndoRecord {
        UndoRecord::AbortCreate { volumes: self.volumes.clone(), is_new: self.old.is_none() }
    }

    /// Allocates an empty volume for a line, and writes the line with it into `config`. The result is mounted writable.
    pub(super) async fn allocate(
        &mut self,
        config: &mut VmConfig,
        mount: &Mount,
        storage: &str,
        bytes: u64,
    ) -> Result<Located, Error> {
        let mut new = self.guests.allocate_for(self.vmid, mount, storage, bytes).await?;
        self.volumes.extend(new.mount.volume().map(ToString::to_string));
        self.task.record_undo(&self.undo_record())?;
        config.set(&mount.key, &new.mount.to_string());
        new.mount.is_read_only = false;
        Ok(new)
    }

    /// Like [`Self::allocate`], for a linked clone of the line's base image.
    pub(super) async fn link(
        &mut self,
        config: &mut VmConfig,
        mount: &Mount,
        base: &VolumeId,
    ) -> Result<Located, Error> {
        let volume = self.guests.link(base, self.vmid).await.map_err(Error::about_key(&mount.key))?;
        self.volumes.push(volume.to_string());
        self.task.record_undo(&self.undo_record())?;
        let image = self.guests.map_volume(&volume, None).await?;
        let mut mount = mount.on(volume, image.virtual_bytes);
        config.set(&mount.key, &mount.to_string());
        mount.is_read_only = false;
        Ok(Located { mount, path: image.path })
    }

    /// Commits the finished configuration, or rolls everything back.
    pub(super) async fn finish(self, config: Result<VmConfig, Error>) -> Result<(), Error> {
        let committed = async {
            let text = config?.to_string();
            let _guest_lock = self.guests.lock_guest(self.vmid).await;
            self.guests.save_in_pool(self.vmid, &self.placeholder, text, &self.pool).await
        };
        let committed = committed.await;
        match committed {
            Ok(()) => self.task.commit(),
            Err(_) => self.task.undo(self.undo_record()).await,
        }
        committed
    }
}
