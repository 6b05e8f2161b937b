//! Assigns a VMID to a new guest.
//!
//! Nothing is reserved in advance. configd accepts only the first configuration with a given VMID, so concurrent requests
//! on any nodes try the free VMIDs in order until each has won one.

use std::collections::BTreeSet;

use quorate_formats::{datacenter::DatacenterConfig, paths};
use quorate_types::Vmid;

use crate::{error::Error, guests::Guests};

/// The most VMIDs that one request may lose to others.
const ATTEMPTS_MAX: usize = 1000;

impl Guests {
    /// Runs `create` with the requested VMID or, if that is 0, with the lowest free one.
    pub(crate) async fn with_vmid<T, F: Future<Output = Result<T, Error>>>(
        &self,
        requested: u32,
        create: impl Fn(Vmid) -> F,
    ) -> Result<(Vmid, T), Error> {
        if requested != 0 {
            let vmid = Vmid::try_from(requested)?;
            let attempt = create(vmid);
            return Ok((vmid, attempt.await?));
        }
        let file = self.store.get(paths::DATACENTER_CFG).await?;
        let range = DatacenterConfig::parse(&file.map(|file| file.text()).unwrap_or_default()).next_ids();
        let mut untried = range.clone();
        for _ in 0..ATTEMPTS_MAX {
            let used: BTreeSet<u32> = self.placements().await?.iter().map(|(vmid, _)| vmid.get()).collect();
            let Some(free) = untried.find(|number| !used.contains(number)) else { break };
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
}
