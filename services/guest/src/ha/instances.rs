//! Queries the other members for an instance of a guest before HA starts it.
//!
//! A merge of two histories discards the guest leases and exemptions of the losing side, whose guests keep running. Until that side
//! has written them again, the config store shows those guests as free.

use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use quorate_daemon::status;
use quorate_proto::{
    guest::v1::{GuestState, GuestStatus},
    quorum::v1::QuorumNode,
};
use quorate_types::{NodeName, Reason, Vmid};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{HaState, discarded};
use crate::{
    error::Error,
    registry::{Guests, members::is_member, stray::status_on},
};

/// How long after its entry into the ring a member's response is awaited: the default lease and its margin. Without a limit, one
/// broken guestd would prevent all HA starts in the cluster.
const ENTRY_WAIT: Duration = Duration::from_secs(13);
/// Delay after a failed query.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Rejects the start of a managed guest that another member runs. Call it after a linearizable read, which completes a merge.
pub(crate) async fn check_no_instance(guests: &Guests, vmid: Vmid, ha: HaState) -> Result<(), Error> {
    if !ha.is_managed {
        return Ok(());
    }
    let mut others = guests.quorum_status().await?.nodes;
    others.retain(|node| is_member(node) && node.name != guests.node);
    try_join_all(others.into_iter().map(|node| check_member(guests, vmid, node))).await.map(drop)
}

async fn check_member(guests: &Guests, vmid: Vmid, member: QuorumNode) -> Result<(), Error> {
    let Ok(node) = member.name.parse::<NodeName>() else { return Ok(()) };
    let age = member.since.and_then(|since| SystemTime::try_from(since).ok()?.elapsed().ok());
    let (end, mut is_reported) = (Instant::now() + ENTRY_WAIT.saturating_sub(age.unwrap_or_default()), false);
    let message = loop {
        match status_on(guests, vmid, &node).await {
            Ok(found) if found.as_ref().is_some_and(can_run) => {
                break format!(
                    "guest {vmid} still has a process on '{node}'; 'pvecm doctor' shows how to keep or stop it"
                );
            }
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= end => {
                if discarded::may_run(guests, vmid, &node).await? {
                    break format!(
                        "guest {vmid} may still run on '{node}', whose changes were undone and whose guestd does not \
                         respond; start that guestd, or power the node off"
                    );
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
    };
    let details = [("vmid", vmid.to_string()), ("node", member.name)];
    Err(status::error(Code::FailedPrecondition, Reason::LeaseHeld, message, details).into())
}

/// Whether an instance runs, or can be resumed without a renewal or a migration's commit.
fn can_run(status: &GuestStatus) -> bool {
    matches!(status.state(), GuestState::Running | GuestState::Paused) && !status.suspended
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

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
        let (_root, guests) = guests("hp1", &FakeStore::default());
        let (began, left) = (Instant::now(), Duration::from_secs(1));
        let since = Some((SystemTime::now() - ENTRY_WAIT + left).into());
        let member = QuorumNode { name: "hp2".to_owned(), since, ..QuorumNode::default() };
        check_member(&guests, Vmid::try_from(100).unwrap(), member).await.unwrap();
        assert!((left..ENTRY_WAIT).contains(&began.elapsed()));
    }
}
