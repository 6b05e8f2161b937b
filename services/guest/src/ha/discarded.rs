//! Reads a silent member's conflict copies for a renewal that a merge has discarded, and that its guards may still follow.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;
use quorate_daemon::client::daemon_channel;
use quorate_formats::{
    guest::lease::{self, Lease},
    ha::{
        Sid,
        status::{self, AgentStatus},
    },
};
use quorate_proto::config::v1::{
    GetConflictRequest, ListConflictsRequest, get_conflict_response::Part,
    history_service_client::HistoryServiceClient,
};
use quorate_types::{NodeName, Vmid};
use tokio::time::timeout;

use crate::registry::Guests;

/// Deadline for each response. The whole read has none, because large copies or a slow link must not pass for no copies.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The guests that each member may run according to the last successful read, so that a failed one ends no wait.
#[derive(Debug, Default)]
pub(crate) struct PossibleInstances(Mutex<BTreeSet<(NodeName, Vmid)>>);

impl PossibleInstances {
    pub(super) fn set(&self, node: &NodeName, vmid: Vmid, is_possible: bool) {
        let (mut all, key) = (self.0.lock(), (node.clone(), vmid));
        if is_possible {
            all.insert(key);
        } else {
            all.remove(&key);
        }
    }
}

/// Whether a discarded renewal may keep the guest running on `node`.
pub(super) async fn may_run(guests: &Guests, vmid: Vmid, node: &NodeName) -> bool {
    if let Some(is_possible) = Box::pin(read_copies(guests, vmid, node)).await {
        guests.possible_instances.set(node, vmid, is_possible);
    }
    guests.possible_instances.0.lock().contains(&(node.clone(), vmid))
}

async fn response<T, E>(call: impl Future<Output = Result<T, E>>) -> Option<T> {
    timeout(READ_TIMEOUT, call).await.ok()?.ok()
}

/// `None` if the copies cannot be read.
async fn read_copies(guests: &Guests, vmid: Vmid, node: &NodeName) -> Option<bool> {
    let (status_path, lease_path) = (status::agent_path(node.as_str()), lease::path(vmid));
    let stored = response(guests.store.get(&status_path)).await?;
    let stored = stored.and_then(|file| status::parse::<AgentStatus>(&file.text())).unwrap_or_default();
    let mut client = HistoryServiceClient::new(daemon_channel(&guests.root, "gatewayd").at(node));
    let copies = response(client.list_conflicts(ListConflictsRequest {})).await?.into_inner().conflicts;
    for copy in copies.into_iter().rev() {
        let mut parts =
            response(client.get_conflict(GetConflictRequest { number: copy.number })).await?.into_inner();
        let (mut renewal, mut has_lease) = (None, false);
        // The entries precede the log records.
        while let Some(Part::Item(item)) = response(parts.message()).await?.and_then(|it| it.part) {
            let path = item.entry.unwrap_or_default().path;
            if path == status_path {
                renewal = status::parse::<AgentStatus>(&String::from_utf8_lossy(&item.content));
            } else if path == lease_path {
                has_lease = Lease::parse(&item.content).is_ok_and(|held| held.node == node.as_str());
            }
        }
        if renewal.is_some_and(|renewal| outlives(vmid.into(), &renewal, has_lease, &stored)) {
            return Some(true);
        }
    }
    Some(false)
}

/// Whether `discarded` is the node's last renewal, and lets the guest run for longer than `stored` claims. `has_lease` is true if
/// the node took the guest lease in the discarded history.
fn outlives(sid: Sid, discarded: &AgentStatus, has_lease: bool, stored: &AgentStatus) -> bool {
    let is_extended = if discarded.guarded.contains(&sid) {
        discarded.lifetime() > stored.lifetime()
    } else {
        discarded.exempt.contains(&sid) || has_lease || stored.guarded.contains(&sid)
    };
    // Only the agent changes the timestamp, whereas a fence changes the version.
    is_extended && discarded.timestamp > stored.timestamp
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_last_renewal_that_extends_the_guest_counts() {
        let renewal = |timestamp, lifetime_ms, guarded: &str, exempt: &str| AgentStatus {
            timestamp,
            lifetime_ms,
            guarded: guarded.parse::<Sid>().into_iter().collect(),
            exempt: exempt.parse::<Sid>().into_iter().collect(),
            ..AgentStatus::default()
        };
        let stored = renewal(7, 10, "100", "");
        for (case, sid, discarded, has_lease, expected) in [
            ("an uncommitted heartbeat", "100", renewal(9, 10, "100", ""), true, false),
            ("renewed since", "100", renewal(5, 10, "", "100"), true, false),
            ("another guest", "101", renewal(9, 600, "", "100"), false, false),
            ("exempt", "101", renewal(9, 10, "", "101"), false, true),
            ("no longer guarded", "100", renewal(9, 10, "", ""), false, true),
            ("started without a guard", "101", renewal(9, 10, "", ""), true, true),
            ("a longer lease", "100", renewal(9, 600, "100", ""), false, true),
        ] {
            assert_eq!(outlives(sid.parse().unwrap(), &discarded, has_lease, &stored), expected, "{case}");
        }
    }
}
