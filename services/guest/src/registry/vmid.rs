//! Assigns a VMID to a new guest.
//!
//! Nothing is reserved in advance. configd accepts only the first configuration with a given VMID, so concurrent requests
//! on any nodes try the free VMIDs in order until each has won one.

use std::{collections::BTreeSet, time::Duration};

use quorate_formats::{datacenter::DatacenterConfig, guest::purge::excluded_from_jobs, paths};
use quorate_types::Vmid;

use super::Guests;
use crate::{error::Error, ops::backup::archives};

/// The most VMIDs that one request may lose to others.
const ATTEMPTS_MAX: usize = 1000;
/// How long a storage may take to list its backups. One that hangs must not prevent new guests.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const EDIT_THE_JOB: &str = "edit the job if it should back this guest up";
const PROTECT_BACKUPS: &str = "protect those that you need";

/// Whether a warning is one of [`inherited`].
pub(crate) fn is_advice(warning: &str) -> bool {
    warning.ends_with(EDIT_THE_JOB) || warning.ends_with(PROTECT_BACKUPS)
}

/// The VMIDs whose next guest would inherit an exclusion from backups or another guest's archives, each with a warning.
async fn inheritances(guests: &Guests) -> BTreeSet<(u32, String)> {
    // A failure of the config store also fails the creation, which reports it.
    let jobs =
        guests.store.get(paths::JOBS_CFG).await.ok().flatten().map(|file| file.text()).unwrap_or_default();
    let excluded = excluded_from_jobs(&jobs)
        .into_iter()
        .map(|(vmid, job)| (vmid, format!("backup job '{job}' excludes VMID {vmid}; {EDIT_THE_JOB}")));
    let mut found: BTreeSet<_> = excluded.collect();
    let storages = guests.storages.storage_config().await.unwrap_or_default();
    for entry in storages.all() {
        if !entry.content().contains(&"backup") {
            continue;
        }
        let list = async {
            let storage = guests.storages.backup_storage(&entry.name).await?;
            let directory = storage.directory()?.join(archives::DUMP);
            storage.io_as(move || archives::names(&directory)).await
        };
        let Ok(Ok(names)) = tokio::time::timeout(LIST_TIMEOUT, list).await else { continue };
        for vmid in names.iter().map(|name| name.vmid.get()) {
            let warning = format!(
                "storage '{}' has backups of an earlier guest {vmid}, which new backups can prune; {PROTECT_BACKUPS}",
                entry.name
            );
            found.insert((vmid, warning));
        }
    }
    found
}

/// The warnings for a new guest with this VMID.
pub(crate) async fn inherited(guests: &Guests, vmid: Vmid) -> Vec<String> {
    inheritances(guests)
        .await
        .into_iter()
        .filter(|(of, _)| *of == vmid.get())
        .map(|(_, warning)| warning)
        .collect()
}

/// Runs `create` with the requested VMID or, if that is 0, with the lowest free one. Those with [`inheritances`] come last.
pub(crate) async fn with_vmid<T, F: Future<Output = Result<T, Error>>>(
    guests: &Guests,
    requested: u32,
    create: impl Fn(Vmid) -> F,
) -> Result<(Vmid, T), Error> {
    if requested != 0 {
        let vmid = Vmid::try_from(requested)?;
        let attempt = create(vmid);
        return Ok((vmid, attempt.await?));
    }
    let file = guests.store.get(paths::DATACENTER_CFG).await?;
    let range = DatacenterConfig::parse(&file.map(|file| file.text()).unwrap_or_default()).next_ids();
    let avoided: BTreeSet<u32> = inheritances(guests)
        .await
        .into_iter()
        .map(|(vmid, _)| vmid)
        .filter(|vmid| range.contains(vmid))
        .collect();
    let (mut untried, mut last) = (range.clone(), avoided.clone().into_iter());
    for _ in 0..ATTEMPTS_MAX {
        let used: BTreeSet<u32> = guests.placements().await?.iter().map(|(vmid, _)| vmid.get()).collect();
        let preferred = untried.find(|number| !used.contains(number) && !avoided.contains(number));
        let Some(free) = preferred.or_else(|| last.find(|number| !used.contains(number))) else { break };
        let vmid = Vmid::try_from(free)?;
        let attempt = create(vmid);
        match attempt.await {
            Err(Error::GuestExists { vmid: lost, .. } | Error::TaskRunning(lost)) if lost == free => {}
            created => return Ok((vmid, created?)),
        }
    }
    let (lower, upper) = (range.start, range.end);
    let reason = format!(
        "found no free VMID from {lower} up to {upper}; specify one, or widen 'next-id' in datacenter.cfg"
    );
    Err(Error::InvalidField { field: "vmid", reason })
}
