//! The VMID of a guest that is being created, restored or cloned.

use guestd_registry::{
    CREATE_LOCK, Change, Clearance, LoadedConfig, Permissions, creation,
    engine::{self, Operation},
};
use guestd_replication::destroy::forget_guest;
use quorate_client::Transaction;
use quorate_daemon::clock::since_epoch;
use quorate_formats::{
    guest::{VmConfig, VolumeId},
    paths,
};
use quorate_types::{GuestKind, Vmid};
use tonic::Code;

use super::{Caller, Intent, admit_holding, write_access};
use crate::{
    checks::firewall,
    error::{Error, RegistryError},
    guests::{Guests, job_file},
};

/// A VMID with `lock: create`.
pub(crate) struct Reservation<'a> {
    pub(crate) guests: &'a Guests,
    pub(crate) operation: &'a Operation,
    pub(crate) vmid: Vmid,
    /// The guest that is replaced.
    pub(crate) old: Option<VmConfig>,
    placeholder: LoadedConfig,
    clearance: Clearance,
    /// The pool that it joins; empty for none.
    pool: &'a str,
    /// Its firewall file.
    rules: Option<Vec<u8>>,
    /// It continues the last guest with this VMID, and keeps that guest's creation time.
    is_continued: bool,
    /// Further writes of its commit.
    others: Transaction,
}

impl<'a> Reservation<'a> {
    /// Reserves a free VMID or, with `force`, locks the stopped guest that has it.
    pub(crate) async fn new(
        guests: &'a Guests,
        operation: &'a Operation,
        kind: GuestKind,
        force: bool,
        pool: &'a str,
    ) -> Result<Self, Error> {
        let vmid = operation.vmid();
        let exists = |node| Error::GuestExists { vmid: vmid.get(), node };
        guests.check_pool(pool).await?;
        let guest_lock = guests.lock_guest(vmid).await;
        let (clearance, mut placeholder) = match guests.placement(vmid).await? {
            None => {
                guests.store.ensure_dir(&paths::guest_directory(&guests.node, kind)).await?;
                let vacant = LoadedConfig::vacant(vmid, &guests.node, kind);
                (vacant.admit(Intent::Configure, Caller::USER)?, vacant)
            }
            Some(placement) if !force => return Err(exists(placement.node)),
            Some(placement) if placement.node != guests.node => {
                return Err(Error::ReplacesElsewhere { vmid: vmid.get(), node: placement.node });
            }
            Some(_) => {
                let old =
                    admit_holding(guests, (vmid, kind), &guest_lock, Intent::Purge, Caller::USER).await?;
                (old.clearance, old.loaded)
            }
        };
        let old = (placeholder.version != 0).then(|| placeholder.config.clone());
        // configd rejects a VMID that any node uses, so the first writer wins.
        let access = write_access(guests, clearance, guest_lock);
        match engine::lock(guests, &access, operation, &mut placeholder, CREATE_LOCK, |_| ()).await {
            Ok(()) => Ok(Self {
                guests,
                operation,
                vmid,
                old,
                placeholder,
                clearance,
                pool,
                rules: None,
                is_continued: false,
                others: Transaction::default(),
            }),
            Err(RegistryError::DigestMismatch(_)) => Err(exists(guests.node.clone())),
            Err(RegistryError::ConfigStore(status)) if status.code() == Code::AlreadyExists => {
                let owner = guests.placement(vmid).await.ok().flatten();
                Err(exists(owner.map_or_else(|| "unknown".to_owned(), |owner| owner.node)))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Has the commit write a firewall file, unless the guest has one. The guest can then never start without its rules, and a
    /// failure leaves none to the next guest with this VMID.
    pub(crate) fn with_rules(self, rules: Option<Vec<u8>>) -> Self {
        Self { rules, ..self }
    }

    /// Adds writes of other files to the commit.
    pub(crate) fn with_writes(self, others: Transaction) -> Self {
        Self { others, ..self }
    }

    /// Sets whether the guest is restored from an archive [of its own](crate::ops::backup::retention::is_own), or over
    /// [itself](crate::ops::backup::retention::is_same_guest).
    pub(crate) fn continued(self, is_continued: bool) -> Self {
        Self { is_continued, ..self }
    }

    /// Has the backup jobs that excluded a destroyed guest include the new one. Calling it again changes nothing.
    pub(crate) async fn end_stale_exclusions(&self) -> Result<(), Error> {
        if self.is_continued || self.old.is_some() {
            return Ok(());
        }
        let jobs = creation::stale_exclusions(self.guests, self.vmid).await?;
        if jobs.is_empty() { Ok(()) } else { job_file::end_exclusions(self.guests, self.vmid, &jobs).await }
    }

    /// Commits the finished configuration. The old guest's volumes in `replaced` are then deleted. Its other volumes
    /// keep their snapshots, which can be the only copy of data that no archive has.
    pub(crate) async fn commit(mut self, config: &VmConfig, replaced: &[VolumeId]) -> Result<(), Error> {
        let mut others = std::mem::take(&mut self.others);
        let Self { guests, operation, placeholder, .. } = &self;
        for volume in &operation.record().volumes {
            guests.volumes.check_copy(volume).await?;
        }
        // Before the commit, so that no crash leaves the guest without backups.
        self.end_stale_exclusions().await?;
        let access = write_access(guests, self.clearance, guests.lock_guest(self.vmid).await);
        if let Some(rules) = &self.rules {
            firewall::install_rules(guests, self.vmid, rules, &mut others).await?;
        }
        // A release without replication, or a config that was deleted by hand, leaves jobs behind.
        if self.old.is_none() {
            forget_guest(guests, self.vmid, &mut others).await?;
        }
        if !self.is_continued {
            creation::record(guests, self.vmid, since_epoch(), &mut others).await?;
        }
        // The rest of this request, such as a start, is meant for the new guest.
        quorate_task::SeenGuests::current().forget(self.vmid);
        let next = operation.record().committed(config, replaced);
        let commit =
            access.write(placeholder, Change::Replace(config)).with(others).recording(operation, next);
        Ok(guests.store_config(commit.permissions(Permissions::Join(self.pool))).await?)
    }
}
