//! Enforces the support table at a start: a rejected setting prevents it, an ignored one draws a warning.
//!
//! A guest may already run with a rejected setting, since an earlier release started it or its file was edited. It is not lost for
//! that: a start that only continues its life logs the rejection instead. Rejected pending changes stay pending.

use quorate_client::Priority;
use quorate_formats::{
    guest::{
        VmConfig,
        drive::Slot,
        references::{self, Target},
        settings::{self, Finding, REFERENCE},
    },
    ha::{
        Sid,
        status::{self, ManagerStatus},
    },
};
use quorate_proto::guest::v1::ConfigEntry;
use quorate_types::{GuestKind, Vmid};

use crate::{error::Error, guests::Guests, life_cycle::StartOptions};

/// Fails, naming each of them, if the next start of a guest would have rejected settings.
pub(crate) fn check(vmid: Vmid, kind: GuestKind, config: &VmConfig) -> Result<(), Error> {
    let found = settings::of_next_start(kind, config);
    let mut rejected = found.iter().filter(|finding| finding.is_rejected());
    let Some(first) = rejected.next() else { return Ok(()) };
    let others: String = rejected.map(|finding| format!("; {finding}")).collect();
    let reason = format!("{}{others}; remove or change each such setting ({REFERENCE})", first.reason);
    Err(Error::InvalidSetting { vmid: vmid.get(), key: first.key.clone(), reason })
}

/// The warnings about keys that were just set.
pub(crate) fn warnings_of(kind: GuestKind, entries: &[ConfigEntry]) -> Vec<String> {
    let found = entries.iter().flat_map(|entry| settings::of_entry(kind, &entry.key, &entry.value));
    Finding::collect(found).iter().map(ToString::to_string).collect()
}

impl Guests {
    /// Checks the settings of a guest that is about to start, and returns those without effect.
    pub(crate) async fn check_settings(
        &self,
        vmid: Vmid,
        kind: GuestKind,
        config: &VmConfig,
        options: &StartOptions,
    ) -> Result<Vec<Finding>, Error> {
        if let Err(error) = check(vmid, kind, config)
            && !(options.was_running || options.for_ha && self.has_run_under_ha(vmid).await?)
        {
            return Err(error);
        }
        self.check_storage_types(vmid, kind, config).await?;
        let mut found = settings::of_restart(kind, config);
        found.extend(crate::qemu::iothreads::findings(config).await);
        Ok(found)
    }

    /// Logs the settings without effect of a guest that has started or is arriving.
    pub(crate) async fn log_findings(&self, vmid: Vmid, found: &[Finding]) {
        let Some(worst) = found.first() else { return };
        let list: Vec<String> = found.iter().map(ToString::to_string).collect();
        let message = format!("guest {vmid} has settings without effect: {}", list.join("; "));
        tracing::warn!(vmid = vmid.get(), "{message}");
        let priority = if worst.is_rejected() { Priority::Error } else { Priority::Warning };
        self.cluster_log(priority, message).await;
    }

    /// The warnings about a guest's configuration, for the caller that has started it.
    pub(crate) async fn warnings(&self, vmid: Vmid) -> Result<Vec<String>, Error> {
        let loaded = self.load_config(vmid).await?;
        let mut found = settings::of_next_start(loaded.kind, &loaded.config);
        found.extend(crate::qemu::iothreads::findings(&loaded.config).await);
        Ok(found.iter().map(ToString::to_string).collect())
    }

    async fn has_run_under_ha(&self, vmid: Vmid) -> Result<bool, Error> {
        let Some(file) = self.store.get(status::MANAGER).await? else { return Ok(false) };
        let manager: ManagerStatus =
            status::parse(&String::from_utf8_lossy(&file.content)).unwrap_or_default();
        Ok(manager.service_status.get(&Sid::from(vmid)).is_some_and(|service| service.has_run))
    }

    /// Blames the storage for a volume such as `san:0.0.1.scsi-36001`, which would otherwise be reported as a syntax error.
    async fn check_storage_types(&self, vmid: Vmid, kind: GuestKind, config: &VmConfig) -> Result<(), Error> {
        let mut next = config.clone();
        settings::apply_supported_pending(kind, &mut next);
        for reference in references::active(&next) {
            if reference.target == Target::Unsupported
                && (Slot::of(&reference.key).is_some() || reference.key == "rootfs")
                && let Some(name) = reference.storage()
                && let Err(error @ Error::StorageUnusable { .. }) = self.storage(name).await
            {
                return Err(Error::InvalidSetting {
                    vmid: vmid.get(),
                    key: reference.key,
                    reason: error.to_string(),
                });
            }
        }
        Ok(())
    }

    /// Fails unless the `content` of a storage allows a new disk of this kind of guest.
    pub(crate) async fn check_content(&self, name: &str, kind: GuestKind) -> Result<(), Error> {
        let storage = self.storage(name).await?;
        let content = storage.entry.content();
        // The default storage has no `rootdir`.
        if content.contains(&"images") || kind == GuestKind::Container && content.contains(&"rootdir") {
            return Ok(());
        }
        let wanted = if kind == GuestKind::Container { "rootdir" } else { "images" };
        let reason = format!("its content in storage.cfg does not include '{wanted}'");
        Err(Error::StorageUnusable { name: name.to_owned(), reason })
    }
}
