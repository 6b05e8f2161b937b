//! Queries the other members for an instance of a guest before HA starts it.
//!
//! A merge of two histories discards the guest leases and exemptions of the losing side, whose guests keep running. Until that side
//! has written them again, the config store shows those guests as free.

use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use guestd_registry::{Registry, members::is_member};
use quorate_proto::{
    guest::v1::{GuestState, GuestStatus},
    quorum::v1::QuorumNode,
};
use quorate_types::{NodeName, Vmid};
use tokio::time::{Instant, sleep};

use crate::{Error, Fencing, discarded, state::HaState, stray::status_on};

/// How long after its entry into the ring a member's response is awaited: the default lease and its margin. Without a limit, one
/// broken guestd would prevent all HA starts in the cluster.
const ENTRY_WAIT: Duration = Duration::from_secs(13);
/// Delay after a failed query.
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl Fencing {
    /// Rejects the start of a managed guest that another member runs. Call it after a linearizable read, which completes a merge.
    pub async fn check_no_instance(&self, vmid: Vmid, ha: HaState) -> Result<(), Error> {
        let registry = &self.registry;
        if !ha.is_managed {
            return Ok(());
        }
        let mut others = registry.quorum_status().await?.nodes;
        others.retain(|node| is_member(node) && node.name != registry.node);
        try_join_all(others.into_iter().map(|node| check_member(registry, vmid, node))).await.map(drop)
    }
}

async fn check_member(registry: &Registry, vmid: Vmid, member: QuorumNode) -> Result<(), Error> {
    let Ok(node) = member.name.parse::<NodeName>() else { return Ok(()) };
    let age = member.since.and_then(|since| SystemTime::try_from(since).ok()?.elapsed().ok());
    let (end, mut is_reported) = (Instant::now() + ENTRY_WAIT.saturating_sub(age.unwrap_or_default()), false);
    loop {
        match status_on(registry, vmid, &node).await {
            Ok(found) if found.as_ref().is_some_and(can_run) => {
                return Err(Error::OtherInstance(vmid, member.name));
            }
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= end => {
                if discarded::may_run(registry, vmid, &node).await? {
                    return Err(Error::SilentMember(vmid, member.name));
                }
                tracing::info!(vmid = vmid.get(), %node, reason = error.message(), "starting without a member's response");
                return Ok(());
            }
            Err(_) => {}
        }
        if !std::mem::replace(&mut is_reported, true) {
            tracing::info!(vmid = vmid.get(), %node, "waiting for a new member, which may run the guest");
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Whether an instance runs, or can be resumed without a renewal or a migration's commit.
fn can_run(status: &GuestStatus) -> bool {
    matches!(status.state(), GuestState::Running | GuestState::Paused) && !status.suspended
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, fencing};

    #[test]
    fn a_fenced_copy_and_the_passive_side_of_a_migration_prevent_no_start() {
        for (state, suspended, expected) in [
            (GuestState::Running, false, true),
            (GuestState::Paused, false, true),
            (GuestState::Paused, true, false),
            (GuestState::Incoming, false, false),
            (GuestState::Postmigrate, false, false),
            (GuestState::Stopped, false, false),
        ] {
            let status = GuestStatus { state: state.into(), suspended, ..GuestStatus::default() };
            assert_eq!(can_run(&status), expected, "{state:?}, {suspended}");
        }
    }

    #[tokio::test]
    async fn a_silent_member_delays_a_start_only_while_it_is_new() {
        let (_root, fencing) = fencing("hp1", &FakeStore::default());
        let (began, left) = (Instant::now(), Duration::from_secs(1));
        let since = Some((SystemTime::now() - ENTRY_WAIT + left).into());
        let member = QuorumNode { name: "hp2".to_owned(), since, ..QuorumNode::default() };
        check_member(&fencing.registry, Vmid::try_from(100).unwrap(), member).await.unwrap();
        assert!((left..ENTRY_WAIT).contains(&began.elapsed()));
    }
}
