//! Publishes this node's last HA renewal that a merge has discarded, because its guards may still follow it.
//!
//! The other nodes read it from their own status stores, so they need no daemon of this node to avoid a second instance.
//! See `docs/internals/ha.md`, "A discarded extension".

use std::time::Duration;

use config_store_core::{
    ConflictItem,
    status::{DISCARDED_RENEWAL_KEY, VALUE_MAX},
};
use quorate_formats::{
    guest::lease::{self, Lease},
    ha::{
        Sid,
        status::{self, AgentStatus},
    },
};
use quorate_types::NodeName;
use tokio::sync::watch;

use crate::{error::Error, handle::ReplicaHandle, status::Status};

/// The field that replaces lists of guests that are too long. guestd then assumes that any guest may run on the node.
const ANY_GUEST: &str = "any_guest";
/// The first delay while an announced copy is not stored.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs until the driver has ended. `announced` is the number of the newest conflict copy, which may not be stored yet.
pub(crate) async fn keep_published(
    node: NodeName,
    replica: ReplicaHandle,
    store: Status,
    mut announced: watch::Receiver<Option<u64>>,
) {
    let mut delay = RETRY_DELAY;
    loop {
        let awaited = *announced.borrow_and_update();
        // The driver reports a store that fails.
        let read = last_renewal(node.as_str(), &replica).await.ok();
        if let Some((_, Some(renewal))) = &read
            && let Err(error) = store.publish(DISCARDED_RENEWAL_KEY, encode(renewal).into())
        {
            tracing::error!(%error, "cannot publish the discarded HA renewal");
        }
        let is_complete = read.is_some_and(|(newest, _)| newest >= awaited);
        delay = tokio::select! {
            changed = announced.changed() => if changed.is_ok() { RETRY_DELAY } else { return },
            () = tokio::time::sleep(delay), if !is_complete => delay.saturating_mul(2),
        };
    }
}

/// The value to publish, in the format of `lrm_status`. It always fits into the status store.
fn encode(renewal: &AgentStatus) -> String {
    let whole = status::print(renewal);
    if whole.len() <= VALUE_MAX {
        return whole;
    }
    let mut summary = AgentStatus { timestamp: renewal.timestamp, ..AgentStatus::default() };
    summary.other.insert(ANY_GUEST.to_owned(), serde_json::Value::Bool(true));
    status::print(&summary)
}

/// The number of the newest copy, and the last renewal in all copies.
async fn last_renewal(
    node: &str,
    replica: &ReplicaHandle,
) -> Result<(Option<u64>, Option<AgentStatus>), Error> {
    let (copies, mut renewals) = (replica.conflicts().await?, Vec::new());
    for copy in &copies {
        let items = replica.whole_conflict(copy.number).await?;
        let files = items.iter().filter_map(|item| match item {
            ConflictItem::Entry { path, entry } => Some((path.to_string(), &entry.content()[..])),
            _ => None,
        });
        renewals.extend(renewal_in(node, files));
    }
    // A later copy may hold only guestd's correction of an older renewal.
    Ok((copies.last().map(|copy| copy.number), renewals.into_iter().max_by_key(|renewal| renewal.timestamp)))
}

/// The node's renewal among discarded files. A guest that it has started without a guard counts as exempt.
fn renewal_in<'a>(node: &str, files: impl Iterator<Item = (String, &'a [u8])>) -> Option<AgentStatus> {
    let (own, mut renewal, mut leased) = (status::agent_path(node), None, Vec::new());
    for (path, content) in files {
        if path == own {
            renewal = status::parse::<AgentStatus>(&String::from_utf8_lossy(content));
        } else if let Some((lease::DIRECTORY, vmid)) = path.rsplit_once('/')
            && Lease::parse(content).is_ok_and(|held| held.node == node)
        {
            leased.extend(vmid.parse::<Sid>());
        }
    }
    let AgentStatus { timestamp, lifetime_ms, guarded, mut exempt, .. } = renewal?;
    exempt.extend(leased.into_iter().filter(|sid| !guarded.contains(sid)));
    Some(AgentStatus { timestamp, lifetime_ms, guarded, exempt, ..AgentStatus::default() })
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use config_store_core::status::StatusStore;

    use super::*;

    #[test]
    fn only_an_own_lease_without_a_guard_adds_an_exemption() {
        let held = |node: &str| Lease { node: node.to_owned(), since: 1 }.print();
        let files = [
            ("priv/lease/100", held("hp1")),
            ("priv/lease/102", held("hp1")),
            ("priv/lease/103", held("hp2")),
            (
                "nodes/hp1/lrm_status",
                r#"{"timestamp":9,"guarded":["vm:100"],"exempt":["vm:101"]}"#.to_owned(),
            ),
        ];
        let of =
            |node| renewal_in(node, files.iter().map(|(path, text)| ((*path).to_owned(), text.as_bytes())));
        let renewal = of("hp1").unwrap();
        assert_eq!(
            (renewal.timestamp, renewal.exempt),
            (9, ["101", "102"].map(|it| it.parse().unwrap()).into())
        );
        assert_eq!(of("hp2"), None);
    }

    #[test]
    fn a_renewal_with_too_many_guests_is_published_for_any_guest() {
        let renewal = |guests: u32| AgentStatus {
            timestamp: 9,
            guarded: (100_000..100_000 + guests)
                .map(|vmid| vmid.to_string().parse::<Sid>().unwrap())
                .collect(),
            ..AgentStatus::default()
        };
        let published = |renewal: &AgentStatus| {
            let mut store = StatusStore::new("hp1", 1);
            store.publish(Instant::now(), DISCARDED_RENEWAL_KEY, encode(renewal).into()).unwrap();
            let value = store.value(None, "discarded-ha-renewal").unwrap();
            status::parse::<AgentStatus>(&String::from_utf8_lossy(value)).unwrap()
        };
        assert_eq!(published(&renewal(2700)), renewal(2700));
        let summary = status::parse::<AgentStatus>(r#"{"timestamp":9,"any_guest":true}"#).unwrap();
        assert_eq!(published(&renewal(2800)), summary);
    }
}
