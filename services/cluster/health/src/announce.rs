//! Announces changes through the status store, so that the queries of an idle node do not grow with the cluster.
//!
//! A node always queries its next few nodes, and any other only after an announcement. Each node announces a change of its own
//! facts. The nodes before it announce the faults that it cannot, upon which everyone queries all nodes.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use clusterd_base::NodeAccess;
use parking_lot::Mutex;
use prost::Message as _;
use quorate_client::Counters;
use quorate_daemon::{client::deadline, findings::Finding};
use quorate_proto::{config::v1::PublishRequest, gateway::v1::NodeFacts};
use quorate_types::Reason;

use super::{
    check::digest_of,
    daemons::OPTIONAL,
    evaluate::{NodeReport, NodeResponse, evaluate},
    key,
};

/// The key for a node's own facts. Only the counters of these keys are read, never their values.
pub(super) const OWN: &str = "quorate-health";
/// The key for the [`FAULTS`] that a node sees.
pub(super) const PEERS: &str = "quorate-health-peers";
/// The faults of a node that only its peers can detect or announce.
const FAULTS: [Reason; 5] = [
    Reason::NodeUnreachable,
    Reason::DaemonNotServing,
    Reason::ClockSkew,
    Reason::CertificateExpires,
    Reason::TreeDiffers,
];
/// The number of following nodes that each node always queries.
const WATCHED: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(1);

/// The last digest behind one key, and whether it has been announced.
#[derive(Default)]
pub(super) struct Announcement(Mutex<(u64, bool)>);

impl Announcement {
    pub(super) fn note(&self, digest: u64) {
        let mut state = self.0.lock();
        if state.0 != digest {
            *state = (digest, false);
        }
    }

    /// Publishes a new value after a change, or if configd has lost the key.
    pub(super) async fn publish(&self, node: &NodeAccess, key: &str, counters: &Counters) {
        let is_announced = std::mem::replace(&mut self.0.lock().1, true);
        if is_announced && counters.of_key(node.name.as_str(), key).is_some() {
            return;
        }
        let value = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos().to_string();
        let request = deadline(PublishRequest { key: key.to_owned(), value: value.into() }, TIMEOUT);
        if node.store.status_client().publish(request).await.is_err() {
            self.0.lock().1 = false;
        }
    }
}

/// Returns a stamp for each node of the ring that `own` does not watch. A node's last response is valid while its stamp stays the
/// same.
pub(super) fn stamps<'a>(ring: &[&'a str], own: &str, counters: &Counters) -> BTreeMap<&'a str, u64> {
    // A node that has not announced anything watches nobody, so all nodes must take part.
    let faults: Option<Vec<_>> = ring.iter().map(|name| counters.of_key(name, PEERS)).collect();
    let Some((faults, own)) = faults.map(digest_of).zip(ring.iter().position(|name| *name == own)) else {
        return BTreeMap::new();
    };
    let unwatched = ring[own + 1..].iter().chain(&ring[..own]).skip(WATCHED);
    unwatched.filter_map(|name| Some((*name, digest_of((faults, counters.of_key(name, OWN)?))))).collect()
}

/// Whether a node with these facts will announce their next change.
pub(super) fn is_reliable(facts: &NodeFacts) -> bool {
    facts.tree_synchronised && facts.daemons.iter().all(|daemon| daemon.serving)
}

/// The digest for [`PEERS`].
pub(super) fn of_faults(findings: &[Finding]) -> u64 {
    let faults = findings.iter().filter(|found| FAULTS.iter().any(|id| id.is(&found.id)));
    // A node announces the failure of these daemons itself.
    let faults = faults
        .filter(|found| found.object.strip_prefix("daemon:").is_none_or(|name| !OPTIONAL.contains(&name)));
    digest_of(faults.map(key).collect::<Vec<_>>())
}

/// The digest for [`OWN`]. A measurement counts only when it crosses a threshold.
pub(super) fn of_facts(facts: &NodeFacts) -> u64 {
    let answer = Ok(NodeResponse { facts: facts.clone(), clock: None });
    let report =
        NodeReport { name: facts.name.clone(), id: None, addresses: Vec::new(), is_absent: false, answer };
    let grades: Vec<_> = evaluate(&[report]).iter().map(|found| (key(found), found.severity)).collect();
    let mut stable = NodeFacts {
        received: None,
        answered: None,
        tree_version: 0,
        tree_checksum: String::new(),
        free_bytes: None,
        sync_time: None,
        ..facts.clone()
    };
    for link in &mut stable.links {
        (link.latency, link.latency_recent_min) = (None, None);
    }
    digest_of((grades, stable.encode_to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_announce_only_the_daemons_that_a_node_needs_for_its_own_announcement() {
        let digest = |object: &str| {
            let id = Reason::DaemonNotServing.as_str().to_owned();
            of_faults(&[Finding { id, object: object.to_owned(), ..Finding::default() }])
        };
        assert_eq!(digest("daemon:guestd"), of_faults(&[]));
        assert_ne!(digest("daemon:configd"), of_faults(&[]));
    }

    #[test]
    fn a_measurement_is_a_change_only_across_its_threshold() {
        let digest = |free| {
            of_facts(&NodeFacts { free_bytes: Some(free), tree_version: free, ..NodeFacts::default() })
        };
        assert_eq!(digest(1 << 30), digest(2 << 30));
        assert_ne!(digest(1 << 30), digest(1 << 20));
    }
}
