//! Whether absent nodes may have had quorum, and so may have run the guests that are suspended here.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use ha_core::agent::Quorum;
use quorate_client::quorum;
use quorate_daemon::atomic_file::AtomicWrite;
use quorate_proto::quorum::v1::QuorumStatus;
use quorate_state::Format;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;

/// The configured nodes and the rule for their quorum.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Voters {
    /// By node ID.
    votes: BTreeMap<u32, u32>,
    minority_suffices: bool,
}

impl Voters {
    pub(crate) fn of(status: &QuorumStatus) -> Self {
        Self {
            votes: status.nodes.iter().map(|node| (node.node_id, node.votes)).collect(),
            minority_suffices: quorum::is_two_node(status)
                || status.device.is_some()
                || status.changing_rule.is_some(),
        }
    }

    /// Whether the other nodes could form a quorum.
    pub(crate) fn suffice_without(&self, members: &BTreeSet<u32>) -> bool {
        let [present, absent]: [u64; 2] = [true, false].map(|is_member| {
            let nodes = self.votes.iter().filter(|(id, _)| members.contains(id) == is_member);
            nodes.map(|(_, votes)| u64::from(*votes)).sum()
        });
        absent > present || (absent > 0 && self.minority_suffices)
    }
}

/// The voters at the time when this node last had a lease. A file keeps them for a restarted daemon.
pub(crate) struct LeaseVoters {
    path: PathBuf,
    voters: Voters,
}

impl LeaseVoters {
    pub(crate) fn open(path: PathBuf) -> Self {
        let voters = fs::read(&path).ok().and_then(|content| Format::V1.parse(path.display(), &content).ok());
        Self { path, voters: voters.unwrap_or_default() }
    }

    /// The quorum, for the agent. A corosync.conf that has given the absent nodes up since the lease ended counts as an override.
    pub(crate) fn quorum(&mut self, cluster: &Cluster, has_lease: bool) -> Quorum {
        if cluster.quorate && cluster.voters != self.voters {
            if has_lease {
                self.voters = cluster.voters.clone();
                let content =
                    serde_json::to_vec(&Format::V1.marked(&self.voters)).expect("numbers are serializable");
                if let Err(error) = AtomicWrite::new().no_sync().write(&self.path, content) {
                    tracing::error!(%error, path = %self.path.display(), "cannot record the votes");
                }
            } else if self.voters.suffice_without(&cluster.synced_ids()) {
                return cluster.overridden(true);
            }
        }
        cluster.quorum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_majority_after_the_lease_has_ended_is_an_override() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("voters");
        fs::write(&path, include_str!("../tests/data/voters-v1.json")).unwrap();
        let quorum = |nodes: u32, has_lease| {
            let mut cluster = Cluster::default();
            (cluster.quorate, cluster.member_ids) = (true, (1..=nodes).collect());
            cluster.voters.votes = (1..=nodes).map(|id| (id, 1)).collect();
            LeaseVoters::open(path.clone()).quorum(&cluster, has_lease)
        };
        assert_eq!(quorum(2, false), Quorum::Other);
        assert_eq!(quorum(1, false), Quorum::Overridden { may_be_stale: true });
        assert_eq!([quorum(1, true), quorum(1, false)], [Quorum::Other; 2]);
    }
}
