//! Queries the nodes of the cluster for their facts.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use clusterd_base::{COROSYNC_CONF, NodeAccess, error::Error, read_cache};
use corosync_conf::{ClusterConf, Node};
use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_client::Counters;
use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_pki::validity;
use quorate_proto::{
    gateway::v1::{ExamineNodeRequest, NodeFacts, diagnostics_service_client::DiagnosticsServiceClient},
    quorum::v1::{QuorumStatus, quorum_node::State},
};
use tokio::time::sleep;

use super::{
    announce,
    check::{Depth, digest_of},
    evaluate::{Clock, NodeFailure, NodeReport, NodeResponse},
    facts::Collector,
};

/// Timeout for one node.
const LIMIT: Duration = Duration::from_secs(10);
/// Time for a node outside the ring to accept a connection.
const ABSENT_LIMIT: Duration = Duration::from_secs(1);
/// The longest wait for a response on an existing connection.
const REUSE_LIMIT: Duration = Duration::from_secs(3);
const RING_POLL: Duration = Duration::from_millis(200);
/// A connection is replaced after this time, since only a handshake reveals a bad certificate.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(300);

/// The connections to the other nodes, by name.
#[derive(Default)]
pub(super) struct Peers(Mutex<BTreeMap<String, Peer>>);

#[derive(Clone)]
struct Peer {
    channel: DaemonChannel,
    connected: Instant,
    /// Digest of the node's ID, addresses and absence at the time of the connection.
    endpoint: u64,
    /// The time that the last response took, including any reconnection.
    latency: Duration,
    /// The last response, with the [stamp](announce::stamps) from before its query.
    last: Option<(u64, NodeResponse)>,
}

impl Peers {
    /// The reports of all configured nodes, sorted by name; only this node's if it is standalone.
    pub(super) async fn reports(
        &self,
        node: &NodeAccess,
        local: &Collector,
        depth: Depth,
        proposed: &str,
        counters: &Counters,
    ) -> Vec<NodeReport> {
        let request =
            ExamineNodeRequest { corosync_conf: proposed.to_owned(), cached: depth == Depth::Periodic };
        let facts = async {
            let facts = local.collect(depth, proposed).await;
            if request.cached {
                local.changes.publish(node, announce::OWN, counters).await;
            }
            facts
        };
        let (facts, (own, mut reports)) = tokio::join!(facts, self.others(node, &request, counters));
        reports.push(NodeReport {
            name: node.name.to_string(),
            id: own.as_ref().map(|member| member.id.get()),
            addresses: own.map(|member| member.addresses.into_values().collect()).unwrap_or_default(),
            is_absent: false,
            answer: Ok(NodeResponse { facts, clock: None }),
        });
        reports.sort_by(|a, b| a.name.cmp(&b.name));
        reports
    }

    /// This node's entry in corosync.conf, and the reports of the others.
    async fn others(
        &self,
        node: &NodeAccess,
        request: &ExamineNodeRequest,
        counters: &Counters,
    ) -> (Option<Node>, Vec<NodeReport>) {
        let (conf, votes) = tokio::join!(cluster_conf(node), node.daemons.quorum_status());
        let (Some(conf), votes) = (conf, votes.unwrap_or_default()) else {
            self.0.lock().clear();
            return (None, Vec::new());
        };
        let absent: Vec<bool> = conf.nodes.iter().map(|member| is_absent(&votes, member)).collect();
        let cluster = digest_of((&absent, votes.ring, conf.totem.config_version));
        self.0.lock().retain(|name, peer| {
            let endpoint = conf.node_named(name).map(|it| endpoint_of(it, is_absent(&votes, it)));
            request.cached && endpoint == Some(peer.endpoint) && peer.connected.elapsed() < CONNECTION_AGE_MAX
        });
        let mut reports = Vec::new();
        let members: Vec<(&Node, bool)> = conf.nodes.iter().zip(absent).collect();
        let present: Vec<&str> =
            members.iter().filter(|(_, is_absent)| !is_absent).map(|(it, _)| it.name.as_str()).collect();
        let stamps = announce::stamps(&present, node.name.as_str(), counters);
        for (member, is_absent) in members.into_iter().filter(|(member, _)| member.name != node.name) {
            let stamp = stamps.get(member.name.as_str()).copied().filter(|_| request.cached && votes.quorate);
            // A change of the cluster outdates the responses, but not the connections.
            let stamp = stamp.map(|stamp| digest_of((cluster, stamp)));
            let endpoint = endpoint_of(member, is_absent);
            reports.push(async move {
                NodeReport {
                    name: member.name.to_string(),
                    id: Some(member.id.get()),
                    addresses: member.addresses.values().cloned().collect(),
                    is_absent,
                    answer: self.answer(node, member, request, (endpoint, stamp)).await,
                }
            });
        }
        let reports = join_all(reports).await;
        (conf.node_named(node.name.as_str()).cloned(), reports)
    }

    async fn answer(
        &self,
        node: &NodeAccess,
        member: &Node,
        request: &ExamineNodeRequest,
        (endpoint, stamp): (u64, Option<u64>),
    ) -> Result<NodeResponse, NodeFailure> {
        let (name, started) = (member.name.as_str(), Instant::now());
        let stamped = |response: &NodeResponse| {
            stamp.filter(|_| announce::is_reliable(&response.facts)).map(|stamp| (stamp, response.clone()))
        };
        let kept = self.0.lock().get(name).filter(|_| request.cached).cloned();
        if let Some(peer) = kept {
            let current = peer.last.filter(|(last, _)| Some(*last) == stamp).map(|(_, response)| response);
            if let Some(response) = current {
                return Ok(response);
            }
            // On any failure, a new connection determines the cause.
            let reused = tokio::time::timeout(reuse_limit(peer.latency), query(peer.channel, request)).await;
            // The channel redials by itself, and may then reach another node.
            if let Ok(Ok(response)) = reused
                && response.facts.name == name
            {
                self.0.lock().entry(name.to_owned()).and_modify(|peer| {
                    (peer.last, peer.latency) = (stamped(&response), started.elapsed());
                });
                return Ok(response);
            }
            self.0.lock().remove(name);
        }
        let channel = tokio::select! {
            biased;
            channel = connect(node, member) => channel?,
            () = absence(node, member) => {
                let cause = format!("no connection within {} s", ABSENT_LIMIT.as_secs());
                return Err(NodeFailure::Unreachable(cause));
            }
        };
        let response = match query(channel.clone(), request).await {
            Err(NodeFailure::Unreachable(cause)) => return Err(diagnose(node, member, cause).await),
            response => response?,
        };
        if request.corosync_conf.is_empty() {
            let (last, latency) = (stamped(&response), started.elapsed());
            let peer = Peer { channel, connected: Instant::now(), endpoint, latency, last };
            self.0.lock().insert(name.to_owned(), peer);
        }
        Ok(response)
    }
}

/// [`NodeAccess::cluster_conf`] through the cache.
async fn cluster_conf(node: &NodeAccess) -> Option<ClusterConf> {
    let text = match read_cache::get(&node.store, COROSYNC_CONF).await {
        Ok(file) => file?.text(),
        Err(_) => node.local_conf()?,
    };
    ClusterConf::parse(&text).ok()
}

fn endpoint_of(member: &Node, is_absent: bool) -> u64 {
    digest_of((member.id.get(), member.addresses.values().collect::<Vec<_>>(), is_absent))
}

/// How long to wait for a response on an existing connection. A node that was slow the last time gets longer, because a new
/// handshake would add to its load.
fn reuse_limit(latency: Duration) -> Duration {
    (latency * 3).clamp(ABSENT_LIMIT, REUSE_LIMIT)
}

/// Whether this node has a ring that lacks the member.
fn is_absent(votes: &QuorumStatus, member: &Node) -> bool {
    votes.ring_present
        && !votes.nodes.iter().any(|it| it.node_id == member.id.get() && it.state() == State::Member)
}

/// Ends once the member is outside the ring, but not before [`ABSENT_LIMIT`].
async fn absence(node: &NodeAccess, member: &Node) {
    sleep(ABSENT_LIMIT).await;
    while !node.daemons.quorum_status().await.is_ok_and(|votes| is_absent(&votes, member)) {
        sleep(RING_POLL).await;
    }
}

async fn connect(node: &NodeAccess, member: &Node) -> Result<DaemonChannel, NodeFailure> {
    match node.connect(member).await {
        Ok(channel) => Ok(channel),
        Err(cause) => Err(diagnose(node, member, cause).await),
    }
}

/// A wrong clock, if that is why a member cannot be reached; otherwise `cause`.
async fn diagnose(node: &NodeAccess, member: &Node, cause: String) -> NodeFailure {
    let fault = match node.gateway_of(member.name.as_str()).await {
        Some(address) => validity::diagnose_member(&node.identity.current(), &address).await,
        None => None,
    };
    fault.map_or(NodeFailure::Unreachable(cause), NodeFailure::Validity)
}

async fn query(channel: DaemonChannel, request: &ExamineNodeRequest) -> Result<NodeResponse, NodeFailure> {
    let mut client = DiagnosticsServiceClient::new(channel);
    let sent = SystemTime::now();
    let response = client.examine_node(deadline(request.clone(), LIMIT)).await;
    let response =
        response.map_err(Error::from).map_err(|error| match error.metadata("daemon").as_deref() {
            Some(clusterd_base::NAME) => NodeFailure::ClusterdDown(error.to_string()),
            _ => NodeFailure::Unreachable(error.to_string()),
        })?;
    let facts = response.into_inner().facts.unwrap_or_default();
    let clock = clock(&facts, sent, SystemTime::now());
    Ok(NodeResponse { facts, clock })
}

/// The remote clock's offset, computed as in NTP; `None` if the response has no timestamps.
fn clock(facts: &NodeFacts, sent: SystemTime, arrived: SystemTime) -> Option<Clock> {
    let received = SystemTime::try_from(facts.received?).ok()?;
    let answered = SystemTime::try_from(facts.answered?).ok()?;
    let ahead = f64::midpoint(seconds(received, sent), seconds(answered, arrived));
    let error = (seconds(arrived, sent) - seconds(answered, received)).max(0.0) / 2.0;
    Some(Clock { ahead, error })
}

/// Signed seconds from `from` to `to`.
fn seconds(to: SystemTime, from: SystemTime) -> f64 {
    match to.duration_since(from) {
        Ok(after) => after.as_secs_f64(),
        Err(before) => -before.duration().as_secs_f64(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_node_gets_longer_to_respond() {
        let limits = [3, 600, 9000].map(|latency| reuse_limit(Duration::from_millis(latency)).as_millis());
        assert_eq!(limits, [1000, 1800, 3000]);
    }

    #[test]
    fn a_clock_is_compared_without_the_time_that_the_node_took() {
        let at = |milliseconds: u64| SystemTime::UNIX_EPOCH + Duration::from_millis(milliseconds);
        // Ten ms there, 500 ms of work, ten ms back; its clock is three seconds ahead.
        let facts = NodeFacts {
            received: Some(at(13_010).into()),
            answered: Some(at(13_510).into()),
            ..NodeFacts::default()
        };
        let clock = clock(&facts, at(10_000), at(10_520)).unwrap();
        assert!((clock.ahead - 3.0).abs() < 1e-6 && (clock.error - 0.01).abs() < 1e-6, "{clock:?}");
    }
}
