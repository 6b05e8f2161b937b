//! Whether absent nodes may have had quorum, and so may have run the guests that are suspended here.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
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
    /// `None` if the file is unreadable, so that any absent node may have had quorum.
    voters: Option<Voters>,
}

impl LeaseVoters {
    pub(crate) fn open(path: PathBuf) -> Self {
        let read = Self::read(&path);
        if let Err(error) = &read {
            tracing::error!(%error, path = %path.display(), "cannot read the recorded votes; unless a retry succeeds, suspended guests are restarted instead of resumed");
        }
        Self { path, voters: read.ok() }
    }

    fn read(path: &Path) -> Result<Voters, String> {
        match fs::read(path) {
            Ok(content) => Format::V1.parse(path.display(), &content).map_err(|error| error.to_string()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Voters::default()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The quorum, for the agent. A corosync.conf that has given the absent nodes up since the lease ended counts as an override.
    pub(crate) fn quorum(&mut self, cluster: &Cluster, has_lease: bool) -> Quorum {
        if self.voters.is_none() {
            self.voters = Self::read(&self.path).ok();
        }
        if cluster.quorate && self.voters.as_ref() != Some(&cluster.voters) {
            if has_lease {
                self.voters = Some(cluster.voters.clone());
                let content = serde_json::to_vec(&Format::V1.marked(&cluster.voters))
                    .expect("numbers are serializable");
                if let Err(error) = AtomicWrite::new().no_sync().write(&self.path, content) {
                    tracing::error!(%error, path = %self.path.display(), "cannot record the votes");
                }
            } else if self.voters.as_ref().is_none_or(|voters| voters.suffice_without(&cluster.synced_ids()))
            {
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

    #[test]
    fn an_unreadable_record_counts_as_an_override_until_the_next_lease() {
        let directory = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::default();
        (cluster.quorate, cluster.member_ids) = (true, [1].into());
        cluster.voters.votes = [(1, 1)].into();
        assert_eq!(
            LeaseVoters::open(directory.path().join("missing")).quorum(&cluster, false),
            Quorum::Other
        );

        fs::create_dir(directory.path().join("voters")).unwrap();
        let mut voters = LeaseVoters::open(directory.path().join("voters"));
        assert_eq!(voters.quorum(&cluster, false), Quorum::Overridden { may_be_stale: true });
        assert_eq!([voters.quorum(&cluster, true), voters.quorum(&cluster, false)], [Quorum::Other; 2]);
    }

    #[test]
    fn a_record_that_becomes_readable_is_no_override() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("voters");
        let mut cluster = Cluster::default();
        (cluster.quorate, cluster.member_ids) = (true, [1].into());
        cluster.voters.votes = [(1, 1)].into();
        fs::create_dir(&path).unwrap();
        let mut voters = LeaseVoters::open(path.clone());

        fs::remove_dir(&path).unwrap();
        LeaseVoters::open(path).quorum(&cluster, true);
        assert_eq!(voters.quorum(&cluster, false), Quorum::Other);
    }
}
