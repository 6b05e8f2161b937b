//! Whether HA manages a guest, and this node's HA lease.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
};

use guestd_registry::{Error, Registry};
use quorate_daemon::clock::since_boot;
use quorate_formats::ha::{
    LocalLease, Sid,
    disarm::{self, Disarm},
    resources::{self, RequestedState, Resource},
};
use quorate_types::Vmid;

use crate::{Fencing, guards};

/// The HA state of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HaState {
    /// The guest is an HA resource, possibly an ignored one.
    pub is_listed: bool,
    /// The guest is an HA resource, and its requested state is not `ignored`.
    pub is_managed: bool,
    /// Version of `ha/resources.cfg`; 0 if it does not exist.
    pub version: u64,
    /// The epoch of this node's lease at the time of the query.
    pub epoch: u64,
}

impl HaState {
    /// The epoch in which the guest is started, if it needs a guard.
    #[must_use]
    pub fn guard_epoch(self) -> Option<u64> {
        self.is_managed.then_some(self.epoch)
    }
}

impl Fencing {
    /// This node's HA lease, as published by its agent.
    pub fn local_lease(&self) -> Arc<LocalLease> {
        self.read_lease().0.unwrap_or_default()
    }

    /// Whether a feeder has armed this node's watchdog.
    pub fn has_watchdog(&self) -> bool {
        self.registry.root.run_dir().join(quorate_formats::ha::watchdog::SOCKET).exists()
    }

    /// The lease, unless it has never been readable, and whether this read has failed.
    pub(crate) fn read_lease(&self) -> (Option<Arc<LocalLease>>, bool) {
        // Locked during the read, so that an older copy never replaces a newer one.
        let mut cache = self.ha_lease.lock();
        let lease = cache.update(since_boot(), fs::read(self.registry.root.run_dir().join(LocalLease::FILE)));
        (lease, cache.is_stale())
    }

    /// The guest's HA state, according to this node's replica.
    pub async fn state_of(&self, vmid: Vmid) -> Result<HaState, Error> {
        // Read the lease first, so that the result is never attributed to a later epoch.
        let lease = self.local_lease();
        let epoch = lease.epoch;
        let Some(file) = self.registry.store.get(resources::PATH).await? else {
            return Ok(HaState { is_listed: false, is_managed: false, version: 0, epoch });
        };
        let sid = vmid.into();
        // If the file is invalid, the agent's last valid version applies.
        let entry = match listed_resources(&file.content) {
            Some(all) => all.get(&sid).map(is_managed),
            None => lease.guarded.contains(&sid).then_some(true),
        };
        Ok(HaState {
            is_listed: entry.is_some(),
            is_managed: entry == Some(true) && !ignores_all(&self.registry).await?,
            version: file.version,
            epoch,
        })
    }

    /// The state that is requested of a guest, if HA manages it.
    pub async fn requested_state(&self, vmid: Vmid) -> Result<Option<RequestedState>, Error> {
        if !self.state_of(vmid).await?.is_managed {
            return Ok(None);
        }
        let listed =
            self.registry.store.get(resources::PATH).await?.and_then(|file| listed_resources(&file.content));
        Ok(listed.and_then(|all| Some(all.get(&vmid.into())?.wanted)))
    }

    /// Rejects a request that the agent would have to execute while HA is disarmed.
    pub async fn check_ha_armed(&self, vmid: Vmid) -> Result<(), crate::Error> {
        if self.registry.store.get(disarm::PATH).await?.is_none() {
            return Ok(());
        }
        Err(crate::Error::Disarmed(vmid))
    }

    /// Rejects the reboot of a managed guest while the agent starts nothing.
    pub async fn check_ha_restarts(&self, vmid: Vmid) -> Result<(), crate::Error> {
        self.check_ha_armed(vmid).await?;
        let lease = self.local_lease();
        if !lease.left(since_boot()).is_zero() && guards::is_being_renewed(&self.registry, &lease) {
            return Ok(());
        }
        Err(crate::Error::AgentInactive(vmid))
    }
}

/// Whether HA is disarmed and ignores its resources. Call this after reading the resources, because arming and
/// disarming change the version of their file.
pub(crate) async fn ignores_all(registry: &Registry) -> Result<bool, Error> {
    Ok(registry
        .store
        .get(disarm::PATH)
        .await?
        .is_some_and(|file| Disarm::parse(&file.text()) == Disarm::Ignore))
}

/// The HA resources; `None` if the file is invalid.
fn listed_resources(file: &[u8]) -> Option<BTreeMap<Sid, Resource>> {
    Some(resources::Resources::parse(std::str::from_utf8(file).ok()?).ok()?.all())
}

fn is_managed(resource: &Resource) -> bool {
    resource.wanted != RequestedState::Ignored
}

/// The HA-managed resources; `None` if the file is invalid.
pub(crate) fn managed_resources(file: &[u8]) -> Option<BTreeSet<Sid>> {
    Some(listed_resources(file)?.into_iter().filter(|(_, it)| is_managed(it)).map(|(sid, _)| sid).collect())
}
