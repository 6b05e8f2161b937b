//! Tracks quorum, the members, and the timeouts from which the lease's lifetime follows.
//!
//! quorumd's status is watched. The ring's timers and the config store's state have no stream, so they are read after every
//! change of quorum and polled in between.
//!
//! The config store can be writable without a member's replica, so the ring does not prove that two histories have met. A node
//! that enters the ring counts as absent until a writable replica lists it in its group for the same ring.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use corosync_conf::{ClusterConf, DeviceAlgorithm, Tree};
use ha_core::{
    Moment,
    agent::Quorum,
    manager::{Absent, Timing},
    times,
};
use quorate_client::{ConfigStore, Event, Watch, quorum};
use quorate_daemon::{
    Root,
    client::{daemon_channel, deadline},
    clock::since_boot,
    tick,
};
use quorate_formats::{datacenter::DatacenterConfig, replication::promotion};
use quorate_proto::{
    config::v1 as config,
    membership::v1::{self as membership, membership_service_client::MembershipServiceClient},
    quorum::v1::{QuorumNode, QuorumStatus, quorum_node::State},
    types::v1::RingId,
};
use tokio::{
    sync::watch,
    task::{self, JoinHandle},
};
use tokio_util::sync::CancellationToken;

use crate::voters::Voters;

/// Polling interval while the cluster is stable.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Polling interval while this node has quorum but the ring or a member's replica is not synchronized.
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Deadline of a query to membershipd.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a poll waits for corosync.conf.
const CONF_WAIT: Duration = Duration::from_millis(200);
/// Default of `quorum.device.sync_timeout`, which only corosync members apply. Source: corosync-qdevice(8).
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// After this long without a ring, the members may have had one without this node.
const RING_GAP_MAX: Duration = Duration::from_secs(5);

/// The warning that `two_node` disables automatic failover.
pub(crate) const TWO_NODE: &str = "corosync.conf: with two_node, a failed node cannot be told from a failed link, so its HA guests are \
                                   recovered only after 'pvecm expected 1'; for automatic failover, add a QDevice or a third node";

/// The cluster as this node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Cluster {
    /// False after the node has left its cluster. The files then describe guests that may run on other nodes.
    pub(crate) in_cluster: bool,
    /// The config store accepts writes.
    pub(crate) writable: bool,
    /// This node has quorum.
    pub(crate) quorate: bool,
    /// Names of the nodes in the ring.
    pub(crate) members: BTreeSet<String>,
    /// Names of all nodes of the cluster.
    pub(crate) nodes: BTreeSet<String>,
    /// Names of the nodes that the ring hears, but keeps out.
    pub(crate) quarantined: BTreeSet<String>,
    /// Whether non-members can be quorate.
    pub(crate) absent: Absent,
    /// Worst-case time from a node's failure until the ring is operational again; `None` until there has been a ring.
    ring_worst_case: Option<Duration>,
    /// The last synchronized ring had no corosync member. False until one has been seen.
    is_without_corosync: bool,
    device: Option<DeviceTimeouts>,
    pub(crate) is_two_node: bool,
    /// For each member whose failure would cost the quorum, a clause with the votes.
    pub(crate) quorum_loss: BTreeMap<String, String>,
    is_overridden: bool,
    pub(crate) voters: Voters,
    /// IDs of the nodes in the ring.
    pub(crate) member_ids: BTreeSet<u32>,
    /// The ring for which quorumd has counted the votes.
    ring: Option<RingId>,
    /// IDs of the members whose replica is not known to be in the config store's group.
    unsynced: BTreeSet<u32>,
    /// The name of each member of the last synchronized ring, and since when it has been in this node's rings, by its ID.
    entered: BTreeMap<u32, (String, Moment)>,
    /// Since when there has been no synchronized ring.
    ringless_since: Option<Moment>,
    /// The last poll has found the config store writable in that ring.
    knows_group: bool,
    /// What disk replication may assume; `None` until that is known.
    pub(crate) replication: Option<promotion::Cluster>,
}

/// The timeouts of `quorum.device`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DeviceTimeouts {
    timeout: Duration,
    sync_timeout: Duration,
    /// `lms` with three or more nodes: a partition must keep the vote for two heartbeats before it writes.
    confirms_vote: bool,
}

impl Cluster {
    /// Worst-case time from a node's failure until the ring is operational again.
    pub(crate) fn ring_worst_case(&self) -> Duration {
        self.ring_worst_case.unwrap_or_default()
    }

    /// The lifetime of a lease: `ha: lease=`, unless the timeouts need more.
    pub(crate) fn configured_lease(&self, datacenter: &DatacenterConfig) -> Option<Duration> {
        Some(self.lease()?.max(datacenter.ha_lease().unwrap_or_default()))
    }

    /// The times for the manager.
    pub(crate) fn timing(&self, datacenter: &DatacenterConfig) -> Timing {
        Timing {
            recovery: self.ring_worst_case() + self.device_delay(),
            lease: self.configured_lease(datacenter).unwrap_or(times::LEASE),
        }
    }

    /// The shortest lifetime of a lease; `None` until the ring's timers are known.
    pub(crate) fn lease(&self) -> Option<Duration> {
        Some(times::lease(self.ring_worst_case?, self.device_delay()))
    }

    /// The quorum, for the agent.
    pub(crate) fn quorum(&self) -> Quorum {
        match (self.members == self.nodes, self.unsynced.is_empty()) {
            _ if !self.quorate => Quorum::None,
            (true, true) if self.is_two_node => Quorum::WholePair,
            (true, false) if self.is_two_node => Quorum::UnsyncedPair,
            (true, true) => Quorum::Other,
            (false, _) if self.is_overridden => {
                self.overridden(self.voters.suffice_without(&self.synced_ids()))
            }
            _ => Quorum::Partial,
        }
    }

    /// The quorum under an override. It is unknown while replicas may still join, because `may_be_stale` kills guests.
    pub(crate) fn overridden(&self, may_be_stale: bool) -> Quorum {
        if self.knows_group || self.unsynced.is_empty() {
            Quorum::Overridden { may_be_stale }
        } else {
            Quorum::None
        }
    }

    /// IDs of the members whose replica was in the config store's group when that was last writable.
    pub(crate) fn synced_ids(&self) -> BTreeSet<u32> {
        &self.member_ids - &self.unsynced
    }

    /// The members other than `own` whose replica is not known to be in the group, and when they entered the ring. Empty in a
    /// ring with corosync members, which never have one.
    pub(crate) fn unsynced_members(&self, own: &str) -> BTreeMap<String, Moment> {
        let members = self.unsynced.iter().filter_map(|id| self.entered.get(id));
        members.filter(|(name, _)| self.is_without_corosync && name != own).cloned().collect()
    }

    /// The [peer](Self::peer), if it is a member but the replicas are not known to be in one group.
    pub(crate) fn unsynced_peer(&self, own: &str) -> Option<String> {
        self.peer(own).filter(|_| self.quorum() == Quorum::UnsyncedPair)
    }

    /// With `two_node`, the node other than `own`.
    pub(crate) fn peer(&self, own: &str) -> Option<String> {
        self.nodes.iter().find(|node| self.is_two_node && *node != own).cloned()
    }

    /// A warning if even the longest lease ends before quorum returns.
    pub(crate) fn timeout_warning(&self) -> Option<String> {
        let (lease, outage) = (self.lease()?, self.ring_worst_case() + self.device_delay());
        (!times::outlasts(lease, outage)).then(|| {
            format!(
                "corosync.conf: after a node fails, quorum may take {} s to return, but an HA lease lasts at most {} s, so \
                 guests on healthy nodes would be fenced; lower totem.token or the timeouts in quorum.device",
                outage.as_secs(),
                lease.as_secs()
            )
        })
    }

    /// A warning if both sides of a split would be quorate.
    pub(crate) fn two_node_warning(&self) -> Option<String> {
        self.is_two_node.then(|| TWO_NODE.to_owned())
    }

    fn device_delay(&self) -> Duration {
        self.device.map_or(Duration::ZERO, |device| {
            // The server's retry takes another quarter heartbeat, and a heartbeat is 0.8 timeouts.
            let confirmation = if device.confirms_vote { device.timeout * 9 / 5 } else { Duration::ZERO };
            times::device_delay(device.timeout, (!self.is_without_corosync).then_some(device.sync_timeout))
                + confirmation
        })
    }

    fn set_quorum(&mut self, status: &QuorumStatus) {
        let name = |node: &QuorumNode| node.name.clone();
        // Without quorum, or without quorumd, a split may have gone unnoticed.
        let synced = if self.quorate { self.synced_ids() } else { BTreeSet::new() };
        self.quorate = status.quorate;
        // With `two_node`, `pvecm expected 2` gives no node up.
        self.is_overridden = status.expected_override.is_some() && !quorum::is_contested(status);
        self.is_two_node = quorum::is_two_node(status);
        self.voters = Voters::of(status);
        self.absent = match (quorum::is_contested(status), quorum::waits_for_all(status)) {
            (false, _) => Absent::Inquorate,
            (true, true) => Absent::QuorateUntilReboot,
            (true, false) => Absent::Quorate,
        };
        let members = status.nodes.iter().filter(|node| node.state() == State::Member);
        (self.member_ids, self.members) = members.map(|node| (node.node_id, name(node))).unzip();
        self.nodes = status.nodes.iter().map(name).collect();
        let loss = |member: &String| Some((member.clone(), quorum::loss_without(status, &[member])?));
        self.quorum_loss = self.members.iter().filter_map(loss).collect();
        (self.ring, self.unsynced) = (status.ring, &self.member_ids - &synced);
    }

    /// Records when the members entered the ring. quorumd's time is that of the last ring change, so it serves only for a member
    /// that is new here.
    fn track_entries(&mut self, now: Moment, status: &QuorumStatus) {
        if !status.ring_present {
            self.ringless_since.get_or_insert(now);
            return;
        }
        let mut before = std::mem::take(&mut self.entered);
        if self.ringless_since.take().is_some_and(|since| now > since + RING_GAP_MAX) {
            before.clear();
        }
        for node in status.nodes.iter().filter(|node| node.state() == State::Member) {
            let age = node.since.and_then(|since| SystemTime::try_from(since).ok()?.elapsed().ok());
            let reported = now.saturating_sub(age.unwrap_or_default());
            let entered = before.get(&node.node_id).map_or(reported, |(_, entered)| *entered);
            self.entered.insert(node.node_id, (node.name.clone(), entered));
        }
    }

    /// Takes the status of the local replica; `None` unless it is writable.
    fn set_replica(&mut self, status: Option<&config::GetStatusResponse>) {
        self.writable = status.is_some();
        let group = status.filter(|status| status.ring == self.ring).map(|status| &status.members);
        self.knows_group = group.is_some();
        if let Some(group) = group {
            self.unsynced = self.member_ids.iter().copied().filter(|id| !group.contains(id)).collect();
        }
    }

    fn set_ring(&mut self, ring: &membership::GetStatusResponse) {
        let worst = ring.detection_worst_case.and_then(|time| time.try_into().ok());
        self.ring_worst_case = worst.or(self.ring_worst_case);
        self.quarantined = ring.quarantined.iter().cloned().collect();
        // During a synchronization the level is 0 whatever the members are.
        if ring.synchronised {
            self.is_without_corosync = ring.feature_level > 0;
        }
    }

    /// An invalid file changes nothing, as in quorumd.
    fn set_conf(&mut self, text: &str) {
        let Ok(tree) = Tree::parse(text) else { return };
        let Ok(conf) = ClusterConf::from_tree(&tree) else { return };
        let sync_timeout = tree.value("quorum.device.sync_timeout").and_then(|ms| ms.parse::<u32>().ok());
        self.device = conf.quorum.device.map(|device| DeviceTimeouts {
            confirms_vote: conf.nodes.len() > 2
                && device.net.is_some_and(|net| net.algorithm != DeviceAlgorithm::Ffsplit),
            timeout: Duration::from_millis(device.timeout.into()),
            sync_timeout: sync_timeout.map_or(SYNC_TIMEOUT, |ms| Duration::from_millis(ms.into())),
        });
    }
}

/// Reads corosync.conf on another thread, so that a hung disk does not block the daemon.
struct ConfFile {
    path: PathBuf,
    /// At most one read is in progress.
    pending: Option<JoinHandle<io::Result<String>>>,
    wait: Duration,
}

impl ConfFile {
    fn new(path: PathBuf) -> Self {
        // The first read has no limit: without the device's timeouts, the lease would be too short.
        Self { path, pending: None, wait: Duration::MAX }
    }

    /// `None` if the read is slow. The next call then waits for the same read.
    async fn read(&mut self) -> Option<io::Result<String>> {
        let path = self.path.clone();
        let pending =
            self.pending.get_or_insert_with(|| task::spawn_blocking(move || fs::read_to_string(path)));
        let joined = tokio::time::timeout(self.wait, pending).await.ok()?;
        self.pending = None;
        self.wait = CONF_WAIT;
        joined.ok()
    }
}

/// The inputs of [`Cluster::replication`].
#[derive(Default)]
struct ReplicationInputs {
    votes: Option<QuorumStatus>,
    /// The config store's corosync.conf. The local file may be an override.
    stored: Option<ClusterConf>,
    /// `stored` was read after the last change of the votes and of the local file.
    is_fresh: bool,
}

impl ReplicationInputs {
    async fn evaluate(&mut self, store: &ConfigStore, is_writable: bool) -> Option<promotion::Cluster> {
        if is_writable && !self.is_fresh {
            match store.get("corosync.conf").await {
                Ok(file) => {
                    // An invalid file changes nothing, as in quorumd.
                    let conf = file.and_then(|file| ClusterConf::parse(&file.text()).ok());
                    (self.stored, self.is_fresh) = (conf.or_else(|| self.stored.take()), true);
                }
                Err(error) => tracing::debug!(%error, "cannot read the stored corosync.conf; will retry"),
            }
        }
        Some(quorum::for_replication(self.votes.as_ref()?, self.stored.as_ref()?))
    }
}

/// Publishes every change until shutdown.
pub(crate) async fn run(
    root: Root,
    store: ConfigStore,
    clusters: watch::Sender<Arc<Cluster>>,
    shutdown: CancellationToken,
) {
    let mut quorum = Watch::quorum(daemon_channel(&root, "quorumd"));
    let mut membership = MembershipServiceClient::new(daemon_channel(&root, "membershipd"));
    let (mut cluster, mut conf) = (Cluster::default(), String::new());
    let mut conf_file = ConfFile::new(root.corosync_conf());
    let mut replication = ReplicationInputs::default();
    let tracking = async {
        loop {
            let request = deadline(membership::GetStatusRequest {}, QUERY_TIMEOUT);
            let (ring, replica) = tokio::join!(membership.get_status(request), store.status());
            let replica = replica.ok().filter(quorate_client::is_writable);
            cluster.set_replica(replica.as_ref());
            // After the store's state: that of a node that has left its cluster is writable too.
            let read = conf_file.read().await;
            let ring = ring.map(tonic::Response::into_inner).unwrap_or_default();
            cluster.set_ring(&ring);
            if let Some(read) = &read {
                cluster.in_cluster =
                    !read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
            }
            if let Some(Ok(text)) = read
                && text != conf
            {
                cluster.set_conf(&text);
                (conf, replication.is_fresh) = (text, false);
            }
            cluster.replication = replication.evaluate(&store, cluster.writable).await;
            if **clusters.borrow() != cluster {
                clusters.send_replace(Arc::new(cluster.clone()));
            }

            let is_synced = cluster.writable && ring.synchronised && cluster.unsynced.is_empty();
            let interval = if cluster.quorate && !is_synced { SYNC_POLL_INTERVAL } else { POLL_INTERVAL };
            let event = tokio::select! {
                biased;
                event = quorum.next() => Some(event),
                () = tick(interval) => None,
            };
            match event {
                Some(Event::Message(status)) => {
                    cluster.set_quorum(&status);
                    cluster.track_entries(since_boot(), &status);
                    (replication.votes, replication.is_fresh) = (Some(status), false);
                }
                Some(Event::Disconnected(error)) => {
                    tracing::debug!(reason = error.message(), "cannot watch quorumd");
                    cluster.quorate = false;
                    cluster.entered.clear();
                }
                Some(Event::Connected) | None => {}
            }
        }
    };
    shutdown.run_until_cancelled(tracking).await;
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::ExpectedOverride;

    use super::*;

    fn with_device(settings: &str) -> Cluster {
        let mut cluster = Cluster::default();
        let text = format!(
            "totem {{\nversion: 2\ncluster_name: lab\nconfig_version: 1\n}}\n\
             nodelist {{\nnode {{\nname: hp1\nnodeid: 1\nring0_addr: 10.0.0.1\n}}\n\
             node {{\nname: hp2\nnodeid: 2\nring0_addr: 10.0.0.2\n}}\n}}\n\
             quorum {{\nprovider: corosync_votequorum\n\
             device {{\nmodel: net\nvotes: 1\n{settings}\nnet {{\nhost: 10.0.0.9\n}}\n}}\n}}\n"
        );
        ClusterConf::parse(&text).unwrap();
        cluster.set_conf(&text);
        cluster
    }

    /// The lease in seconds after a status of the ring.
    fn lease(cluster: &mut Cluster, synchronised: bool, feature_level: u32) -> u64 {
        let detection_worst_case = Duration::from_millis(590).try_into().ok();
        let ring = membership::GetStatusResponse::default();
        cluster.set_ring(&membership::GetStatusResponse {
            synchronised,
            feature_level,
            detection_worst_case,
            ..ring
        });
        cluster.lease().unwrap().as_secs()
    }

    #[test]
    fn with_two_node_only_an_override_that_gives_the_peer_up_counts() {
        let quorum = |expected_votes| {
            let node = |node_id, state: State| QuorumNode {
                node_id,
                name: format!("hp{node_id}"),
                state: state.into(),
                ..QuorumNode::default()
            };
            let mut cluster = Cluster::default();
            cluster.set_quorum(&QuorumStatus {
                quorate: true,
                total_votes: 1,
                flags: vec!["2Node".to_owned()],
                nodes: vec![node(1, State::Member), node(2, State::Dead)],
                expected_override: Some(ExpectedOverride { expected_votes, ..ExpectedOverride::default() }),
                ..QuorumStatus::default()
            });
            cluster.set_replica(Some(&config::GetStatusResponse { members: vec![1], ..Default::default() }));
            cluster.quorum()
        };
        assert!(matches!(quorum(1), Quorum::Overridden { .. }));
        assert_eq!(quorum(2), Quorum::Partial);
    }

    /// A quorate ring of the first `members` of the nodes `hp1`, `hp2` and so on.
    fn ring(seq: u64, members: u32, nodes: u32) -> QuorumStatus {
        let node = |node_id| QuorumNode {
            node_id,
            name: format!("hp{node_id}"),
            votes: 1,
            state: i32::from(if node_id <= members { State::Member } else { State::Dead }),
            ..QuorumNode::default()
        };
        let (ring, nodes) = (Some(RingId { rep: 1, seq }), (1..=nodes).map(node).collect());
        QuorumStatus { quorate: true, ring, nodes, ..QuorumStatus::default() }
    }

    /// The quorum after a poll that finds the config store writable with this group.
    fn poll(cluster: &mut Cluster, seq: u64, members: &[u32]) -> Quorum {
        let (ring, members) = (Some(RingId { rep: 1, seq }), members.to_vec());
        cluster.set_replica(Some(&config::GetStatusResponse { ring, members, ..Default::default() }));
        cluster.quorum()
    }

    #[test]
    fn a_pair_is_whole_only_while_both_replicas_are_in_the_group() {
        let pair = |seq, members| QuorumStatus { flags: vec!["2Node".to_owned()], ..ring(seq, members, 2) };
        let mut cluster = Cluster::default();
        cluster.set_quorum(&pair(4, 2));
        assert_eq!(poll(&mut cluster, 4, &[1, 2]), Quorum::WholePair);
        cluster.set_replica(None);
        assert_eq!((cluster.quorum(), cluster.unsynced_peer("hp1")), (Quorum::WholePair, None));

        cluster.set_quorum(&pair(8, 1));
        assert_eq!((cluster.quorum(), cluster.unsynced_peer("hp1")), (Quorum::Partial, None));
        cluster.set_quorum(&pair(12, 2));
        assert_eq!(poll(&mut cluster, 4, &[1, 2]), Quorum::UnsyncedPair, "a status from before the split");
        assert_eq!(poll(&mut cluster, 12, &[1]), Quorum::UnsyncedPair);
        assert_eq!(cluster.unsynced_peer("hp1").as_deref(), Some("hp2"));
        assert_eq!(poll(&mut cluster, 12, &[1, 2]), Quorum::WholePair);
        assert_eq!(poll(&mut cluster, 12, &[1]), Quorum::UnsyncedPair);
    }

    #[test]
    fn a_member_without_a_replica_is_absent_for_the_agent_but_not_contested() {
        let mut cluster = Cluster::default();
        cluster.set_quorum(&ring(4, 3, 3));
        assert_eq!(poll(&mut cluster, 4, &[1, 2]), Quorum::Partial);
        assert_eq!((cluster.absent, cluster.unsynced_peer("hp1")), (Absent::Inquorate, None));
        assert_eq!(poll(&mut cluster, 4, &[1, 2, 3]), Quorum::Other);
    }

    #[test]
    fn a_member_keeps_its_time_of_entry_until_it_leaves_or_the_ring_is_gone_for_long() {
        let mut cluster = Cluster { is_without_corosync: true, ..Cluster::default() };
        for (second, members, entered) in [
            (100, 3, Some(100)),
            (110, 0, None),
            (111, 4, Some(100)),
            (120, 2, None),
            (130, 3, Some(130)),
            (140, 0, None),
            (150, 3, Some(150)),
        ] {
            let status = QuorumStatus { ring_present: members > 0, ..ring(second, members, 4) };
            cluster.set_quorum(&status);
            cluster.track_entries(Duration::from_secs(second), &status);
            poll(&mut cluster, second, &[2, 4]);
            let expected = entered.map(|second| ("hp3".to_owned(), Duration::from_secs(second)));
            assert_eq!(cluster.unsynced_members("hp1"), BTreeMap::from_iter(expected), "{second}");
        }
        cluster.is_without_corosync = false;
        assert!(cluster.unsynced_members("hp1").is_empty());
    }

    #[test]
    fn under_an_override_only_replicas_rule_out_a_takeover() {
        let mut cluster = Cluster::default();
        let expected_override = Some(ExpectedOverride::default());
        cluster.set_quorum(&QuorumStatus { expected_override, ..ring(4, 2, 4) });
        assert_eq!(cluster.quorum(), Quorum::None);
        assert_eq!(poll(&mut cluster, 4, &[1]), Quorum::Overridden { may_be_stale: true });
        assert_eq!(poll(&mut cluster, 4, &[1, 2]), Quorum::Overridden { may_be_stale: false });
    }

    #[tokio::test]
    async fn a_hung_read_of_corosync_conf_is_left_pending() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("corosync.conf");
        let mut file = ConfFile::new(path.clone());
        assert_eq!(file.read().await.unwrap().unwrap_err().kind(), io::ErrorKind::NotFound);

        // Opening a FIFO blocks until it has a writer.
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        let is_pending = file.read().await.is_none() && file.read().await.is_none();
        fs::write(&path, "late").unwrap();

        assert!(is_pending);
        file.wait = Duration::from_secs(60);
        assert_eq!(file.read().await.unwrap().unwrap(), "late");
    }

    #[test]
    fn corosync_members_are_assumed_until_a_synchronized_ring_has_none() {
        let mut cluster = with_device("");
        assert_eq!(cluster.lease(), None);
        assert_eq!(lease(&mut cluster, false, 0), 40);
        assert_eq!(lease(&mut cluster, true, 0), 40);
        assert_eq!(lease(&mut cluster, true, 1), 22);
        assert_eq!(lease(&mut cluster, false, 0), 22);
        assert_eq!(lease(&mut cluster, true, 0), 40);
    }

    #[test]
    fn the_lease_follows_the_configured_timeouts_and_warns_at_its_limit() {
        assert_eq!(lease(&mut Cluster::default(), true, 0), 10);
        assert_eq!(lease(&mut with_device("sync_timeout: 50000"), true, 0), 60);
        for (timeout, seconds, warns) in [(5_000, 16, false), (100_000, 120, true)] {
            let mut cluster = with_device(&format!("timeout: {timeout}"));
            cluster.set_conf("quorum {");
            assert_eq!(lease(&mut cluster, true, 1), seconds);
            assert_eq!(cluster.timeout_warning().is_some(), warns);
        }
    }

    #[test]
    fn two_node_causes_a_warning_and_an_absent_node_may_be_quorate() {
        let mut cluster = Cluster::default();
        for (flags, warns, absent) in [
            ("2Node WaitForAll", true, Absent::QuorateUntilReboot),
            ("2Node", true, Absent::Quorate),
            ("Quorate", false, Absent::Inquorate),
        ] {
            let (flags, nodes) = (flags.split(' ').map(str::to_owned).collect(), vec![QuorumNode::default()]);
            cluster.set_quorum(&QuorumStatus { flags, nodes, ..QuorumStatus::default() });
            assert_eq!((cluster.two_node_warning().is_some(), cluster.absent), (warns, absent));
        }
    }

    #[test]
    fn a_node_has_a_peer_only_with_two_node() {
        let mut cluster = Cluster { nodes: ["hp1", "hp2"].map(str::to_owned).into(), ..Cluster::default() };
        assert_eq!(cluster.peer("hp1"), None);
        cluster.is_two_node = true;
        assert_eq!(cluster.peer("hp1").as_deref(), Some("hp2"));
        assert_eq!(cluster.peer("hp2").as_deref(), Some("hp1"));
    }

    #[test]
    fn with_lms_and_three_nodes_the_lease_outlasts_the_confirmation_of_the_vote() {
        for (count, seconds) in [(2, 22), (3, 40)] {
            let node = |id| format!("node {{\nname: hp{id}\nnodeid: {id}\nring0_addr: 10.0.0.{id}\n}}\n");
            let (mut cluster, nodes) = (Cluster::default(), (1..=count).map(node).collect::<String>());
            cluster.set_conf(&format!(
                "totem {{\nversion: 2\ncluster_name: lab\nconfig_version: 1\n}}\nnodelist {{\n{nodes}}}\n\
                 quorum {{\nprovider: corosync_votequorum\n\
                 device {{\nmodel: net\nnet {{\nhost: 10.0.0.9\nalgorithm: lms\n}}\n}}\n}}\n"
            ));
            assert_eq!(lease(&mut cluster, true, 1), seconds);
        }
    }
}
