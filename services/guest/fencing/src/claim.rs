//! Corrects this node's last renewal if it claims more fencing than the guards perform, and had is not there to replace it.
//!
//! A manager takes over the guests that `lrm_status` lists as guarded once its lifetime has passed. That claim is false for a guest
//! that starts without a guard, and after a merge of two histories has restored a renewal from before an exemption or a longer lease.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use guestd_host::guard::guard_epoch;
use guestd_registry::Error;
use quorate_daemon::{clock::since_boot, tick};
use quorate_formats::ha::{
    LocalLease, Sid,
    status::{self, AgentState, AgentStatus},
};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use crate::{Fencing, guards::is_written_within, state::HaState};

/// Attempts of a write that conflicts with the agent's renewals.
const ATTEMPTS: u32 = 4;
/// Interval between checks. After a merge, a manager gives the members 6 s to renew.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks while no correction can be needed.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A had that has written the local lease this recently replaces the file itself. It renews every 2 s.
const RENEWAL_GAP: Duration = Duration::from_secs(3);

impl Fencing {
    /// Call this before a guest starts. If it gets no guard, this node's last renewal must not list it as guarded, or a manager
    /// would take it over once it is managed again.
    pub async fn withdraw_guard_claim(&self, vmid: Vmid, ha: HaState) -> Result<(), Error> {
        if ha.is_managed { Ok(()) } else { correct_stored(self, Some(vmid)).await }
    }
}

/// Corrects the renewal while had does not renew, until shutdown.
pub(crate) async fn watch_claim(fencing: Arc<Fencing>, shutdown: CancellationToken) {
    let registry = &fencing.registry;
    let work = async {
        let mut is_idle = false;
        loop {
            tick(if is_idle { IDLE_INTERVAL } else { CHECK_INTERVAL }).await;
            is_idle = registry.vmids_with_process().is_empty()
                || is_written_within(registry, RENEWAL_GAP.saturating_sub(CHECK_INTERVAL))
                || fencing.local_lease().epoch == 0;
            if !is_idle
                && !is_written_within(registry, RENEWAL_GAP)
                && let Err(error) = correct_stored(&fencing, None).await
            {
                tracing::debug!(%error, "cannot check this node's HA status; will retry");
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Corrects the stored renewal. A manager treats any write of that file as a renewal, so one write makes all corrections.
/// `starting` is a guest that is about to run without a guard.
async fn correct_stored(fencing: &Fencing, starting: Option<Vmid>) -> Result<(), Error> {
    let registry = &fencing.registry;
    let (path, mut attempt) = (status::agent_path(&registry.node), 0);
    loop {
        attempt += 1;
        let Some(file) = registry.store.get(&path).await? else { return Ok(()) };
        let stored = status::parse::<AgentStatus>(&file.text()).unwrap_or_default();
        if stored.guarded.is_empty() && stored.unfenced.is_empty() {
            return Ok(());
        }
        // The lease is read after the file. Within one history it can then be newer only after a later renewal, which makes
        // this write fail.
        let lease = fencing.local_lease();
        let unguarded = registry.vmids_with_process().into_iter().filter(|vmid| {
            !lease.guarded.contains(&Sid::from(*vmid))
                && guard_epoch(&registry.guest_run_dir(*vmid)).is_none()
        });
        let agent =
            corrected(&stored, &lease, &unguarded.chain(starting).map(Sid::from).collect(), since_boot());
        if agent == stored {
            return Ok(());
        }
        match registry.store.compare_and_swap(&path, status::print(&agent), file.version).await {
            Err(error) if error.is_conflict() && attempt < ATTEMPTS => {}
            written => return Ok(written.map(drop)?),
        }
    }
}

/// The renewal without the guests that outlive the local lease, and with a lifetime that covers the rest of that lease.
fn corrected(
    stored: &AgentStatus,
    lease: &LocalLease,
    unguarded: &BTreeSet<Sid>,
    now: Duration,
) -> AgentStatus {
    let (mut agent, left) = (stored.clone(), lease.left(now));
    for claimed in [&mut agent.guarded, &mut agent.unfenced] {
        claimed.retain(|sid| !lease.exempt.contains(sid) && !unguarded.contains(sid));
    }
    if stored.state == AgentState::Active {
        agent.guarded.retain(|sid| !lease.deferred.contains(sid) || stored.is_deferred(*sid));
    }
    if agent.state == AgentState::Active && !agent.guarded.is_empty() && left > agent.base_lifetime() {
        // The sum keeps the watchdog's delay, which is a part of the stored lifetime.
        agent.lifetime_ms = (agent.lifetime() + left).as_millis().try_into().unwrap_or(u64::MAX);
    }
    agent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_renewal_does_not_claim_a_guest_that_has_got_a_grace_since() {
        let guarded: BTreeSet<Sid> = ["100".parse().unwrap()].into();
        let lease = LocalLease { deferred: guarded.clone(), ..LocalLease::default() };
        let mut stored = AgentStatus { state: AgentState::Active, guarded, ..AgentStatus::default() };
        assert!(corrected(&stored, &lease, &BTreeSet::new(), Duration::ZERO).guarded.is_empty());
        stored.protection.insert(status::MountProtection::Deferred, [100].into());
        assert_eq!(corrected(&stored, &lease, &BTreeSet::new(), Duration::ZERO), stored);
    }

    #[test]
    fn a_restored_renewal_is_corrected_once_for_each_kind_of_extension() {
        let sids =
            |text: &str| text.split_whitespace().map(|sid| sid.parse().unwrap()).collect::<BTreeSet<Sid>>();
        for (case, state, left, exempt, unguarded, guarded, lifetime_ms) in [
            ("had has crashed", AgentState::Active, 10, "", "", "100 101", 10_000),
            ("had is stopped", AgentState::Active, 600, "100 101", "", "", 10_000),
            ("disarmed and frozen", AgentState::Fenced, 0, "100 101", "", "", 10_000),
            ("disarmed and ignored", AgentState::Active, 0, "", "100 101", "", 10_000),
            ("a local disk", AgentState::Active, 0, "100", "", "101", 10_000),
            ("a shutdown", AgentState::Active, 100, "", "", "100 101", 110_000),
        ] {
            let guarded = sids(guarded);
            let stored = AgentStatus {
                state,
                timestamp: 7,
                lifetime_ms: 10_000,
                guarded: sids("100 101"),
                ..AgentStatus::default()
            };
            let lease = LocalLease {
                until: Duration::from_secs(left),
                exempt: sids(exempt),
                ..LocalLease::default()
            };
            let expected = AgentStatus { lifetime_ms, guarded, ..stored.clone() };
            for before in [&stored, &expected] {
                assert_eq!(corrected(before, &lease, &sids(unguarded), Duration::ZERO), expected, "{case}");
            }
        }
    }
}
