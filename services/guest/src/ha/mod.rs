//! HA-managed guests: their guards, and the rule that only the HA agent starts and stops them.
//!
//! Such a guest may run only while its node holds the HA lease, which had renews. A separate process, `quorate-guard`, is armed
//! before the guest's first instruction and fences it when the lease ends.
//!
//! | file | holds |
//! |---|---|
//! | `guards.rs` | starting and replacing guards |
//! | `config_files.rs` | reading the config files that decide which guests need a guard |
//! | `claim.rs` | correcting this node's last renewal while had is down |
//! | `instances.rs` | querying the other members for an instance before a start |
//! | `discarded.rs` | finding a silent member's discarded renewal in the status store |
//! | `exemption.rs` | holding back a start until the lease exempts the guest |
//! | `late_writes.rs` | finding a VM's files that have no lock between hosts |
//! | `lost_locks.rs` | restarting a guest whose storage has revoked its access to an image |
//! | `fence.rs` | the second line of defense, and the causes of kills |
//! | `suspension.rs` | pausing a VM before its guard freezes it, and resuming it |
//! | `replica.rs` | promoting this node's replica for `--node-is-off` |
//! | `takeover.rs` | Ceph blocklisting and takeover marks, which stop a guest's previous instance |
//! | `blocklist.rs` | ending those blocklist entries once their clients are gone |
//! | `volume_marks.rs` | reading the marks on block volumes for the guard |

mod blocklist;
mod claim;
mod config_files;
mod discarded;
pub(crate) mod exemption;
pub(crate) mod fence;
mod guards;
mod instances;
pub(crate) mod late_writes;
mod lost_locks;
pub(crate) mod replica;
pub(crate) mod suspension;
pub(crate) mod takeover;
mod volume_marks;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
};

use quorate_daemon::{clock::since_boot, status};
use quorate_formats::ha::{
    LocalLease, Sid,
    disarm::{self, Disarm},
    resources::{self, RequestedState, Resource},
};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::{error::Error, registry::Guests};

pub(crate) use self::{
    blocklist::release_entries,
    claim::{watch_claim, withdraw_guard_claim},
    fence::enforce_lease,
    guards::supervise_guards,
    instances::check_no_instance,
    lost_locks::watch_locks,
    volume_marks::{record_first_marks, watch_marks},
};

/// The HA state of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HaState {
    /// The guest is an HA resource.
    is_listed: bool,
    /// It is one, and its requested state is not `ignored`.
    pub(crate) is_managed: bool,
    /// Version of `ha/resources.cfg`; 0 if it does not exist.
    pub(crate) version: u64,
    /// The epoch of this node's lease at the time of the query.
    pub(crate) epoch: u64,
}

impl HaState {
    /// The epoch in which the guest is started, if it needs a guard.
    pub(crate) fn guard_epoch(self) -> Option<u64> {
        self.is_managed.then_some(self.epoch)
    }
}

/// This node's HA lease, as published by its agent.
pub(crate) fn local_lease(guests: &Guests) -> Arc<LocalLease> {
    read_lease(guests).0.unwrap_or_default()
}

/// Whether a feeder has armed this node's watchdog.
pub(crate) fn has_watchdog(guests: &Guests) -> bool {
    guests.root.run_dir().join(quorate_formats::ha::watchdog::SOCKET).exists()
}

/// The lease, unless it has never been readable, and whether this read has failed.
fn read_lease(guests: &Guests) -> (Option<Arc<LocalLease>>, bool) {
    // Locked during the read, so that an older copy never replaces a newer one.
    let mut cache = guests.ha_lease.lock();
    let lease = cache.update(since_boot(), fs::read(guests.root.run_dir().join(LocalLease::FILE)));
    (lease, cache.is_stale())
}

/// The guest's HA state, according to this node's replica.
pub(crate) async fn state_of(guests: &Guests, vmid: Vmid) -> Result<HaState, Error> {
    // Read the lease first, so that the result is never attributed to a later epoch.
    let lease = local_lease(guests);
    let epoch = lease.epoch;
    let Some(file) = guests.store.get(resources::PATH).await? else {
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
        is_managed: entry == Some(true) && !ignores_all(guests).await?,
        version: file.version,
        epoch,
    })
}

/// The state that is requested of a guest, if HA manages it.
pub(crate) async fn requested_state(guests: &Guests, vmid: Vmid) -> Result<Option<RequestedState>, Error> {
    if !state_of(guests, vmid).await?.is_managed {
        return Ok(None);
    }
    let listed = guests.store.get(resources::PATH).await?.and_then(|file| listed_resources(&file.content));
    Ok(listed.and_then(|all| Some(all.get(&vmid.into())?.wanted)))
}

/// Whether HA is disarmed and ignores its resources. Read it after them: arming and disarming change their file's version.
async fn ignores_all(guests: &Guests) -> Result<bool, Error> {
    Ok(guests
        .store
        .get(disarm::PATH)
        .await?
        .is_some_and(|file| Disarm::parse(&file.text()) == Disarm::Ignore))
}

/// Rejects a request for an HA-managed guest unless it comes from the HA agent.
pub(crate) async fn check_ha(guests: &Guests, vmid: Vmid, for_ha: bool) -> Result<HaState, Error> {
    let ha = state_of(guests, vmid).await?;
    if ha.is_managed && !for_ha { Err(Error::HaManaged(vmid.get())) } else { Ok(ha) }
}

/// Rejects a request that the agent would have to execute while HA is disarmed.
pub(crate) async fn check_ha_armed(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    if guests.store.get(disarm::PATH).await?.is_none() {
        return Ok(());
    }
    let message = format!(
        "cannot start or stop guest {vmid}: HA is disarmed, and its resources are frozen; run 'ha-manager crm-command \
         arm-ha', or 'ha-manager crm-command disarm-ha ignore' to operate them by hand"
    );
    Err(status::error(Code::FailedPrecondition, Reason::HaManaged, message, [("vmid", vmid.to_string())])
        .into())
}

/// Rejects the reboot of a managed guest while the agent starts nothing.
pub(crate) async fn check_ha_restarts(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    check_ha_armed(guests, vmid).await?;
    let lease = local_lease(guests);
    if !lease.left(since_boot()).is_zero() && guards::is_being_renewed(guests, &lease) {
        return Ok(());
    }
    let message = format!(
        "cannot reboot guest {vmid}, because it would not start again: had is not active on this node; see 'ha-manager status'"
    );
    Err(status::error(Code::FailedPrecondition, Reason::HaNoLease, message, [("vmid", vmid.to_string())])
        .into())
}

/// Rejects a request that would leave an invalid entry in the HA resources, even an ignored one.
pub(crate) async fn check_not_ha_resource(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    if state_of(guests, vmid).await?.is_listed { Err(Error::HaManaged(vmid.get())) } else { Ok(()) }
}

/// The HA resources; `None` if the file is invalid.
fn listed_resources(file: &[u8]) -> Option<BTreeMap<Sid, Resource>> {
    Some(resources::Resources::parse(std::str::from_utf8(file).ok()?).ok()?.all())
}

fn is_managed(resource: &Resource) -> bool {
    resource.wanted != RequestedState::Ignored
}

/// The HA-managed resources; `None` if the file is invalid.
fn managed_resources(file: &[u8]) -> Option<BTreeSet<Sid>> {
    Some(listed_resources(file)?.into_iter().filter(|(_, it)| is_managed(it)).map(|(sid, _)| sid).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        ops::power::reboot,
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn a_reboot_is_rejected_while_ha_would_not_start_the_guest_again() {
        let configd = FakeStore::default();
        configd.put(resources::PATH, "vm: 100\n");
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        // The leases of a crashed, a stopped and a running had.
        for (seconds, is_allowed) in [(0, false), (600, false), (100, true)] {
            let until = since_boot() + Duration::from_secs(seconds);
            let lease =
                LocalLease { until, epoch: 1, guarded: [vmid.into()].into(), ..LocalLease::default() };
            fs::write(guests.root.run_dir().join(LocalLease::FILE), lease.print()).unwrap();
            assert_eq!(reboot::check_reboot(&guests, vmid).await.is_ok(), is_allowed, "{seconds}");
        }
        for (mode, is_managed) in [(Disarm::Freeze, None), (Disarm::Ignore, Some(false))] {
            configd.put(disarm::PATH, mode.print());
            assert_eq!(reboot::check_reboot(&guests, vmid).await.ok(), is_managed);
        }
    }
}
