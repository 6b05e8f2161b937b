//! Collects corosync.conf from the members through their gateways, which work without a ring, and sends them the new one.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use corosync_conf::{ClusterConf, Node};
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use quorate_client::ConfigStore;
use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_daemon::scoped;
use quorate_pki::peer;
use quorate_proto::cluster::v1::{
    GetConfRequest, GetConfResponse, InstallConfRequest, node_service_client::NodeServiceClient,
};
use quorate_types::Reason;
use tonic::Code;

use super::plan::{ConfCopy, Move};
use crate::{
    LocalNode,
    checks::NOTHING_CHANGED,
    corosync::{COROSYNC_CONF, CurrentConf},
    error::{Error, Result},
    lifecycle::membership_check::denying_version,
    nodes::conf,
};

const GET_TIMEOUT: Duration = Duration::from_secs(10);

type Member = NodeServiceClient<DaemonChannel>;

/// The state of the members.
pub(super) struct Survey {
    /// The copies of the members that responded; this node's is the last.
    pub(super) copies: Vec<ConfCopy>,
    /// The other members, with the cause.
    pub(super) unreachable: BTreeMap<String, String>,
    clients: BTreeMap<String, Member>,
}

impl Survey {
    /// Queries all members.
    ///
    /// # Errors
    /// `NODE_REMOVED` if a member with a newer file rejects this node.
    pub(super) async fn take(node: &LocalNode, moves: &[Move], what: &str) -> Result<Self> {
        let own = parse(conf::newest(node).await?, stored(&node.store).await)?;
        let own_version = own.conf.totem.config_version;
        let others: Vec<&Node> = own.conf.nodes.iter().filter(|other| other.name != node.name).collect();
        let responses = join_all(others.iter().map(|other| query(node, other, moves))).await;
        let mut survey = Self { copies: Vec::new(), unreachable: BTreeMap::new(), clients: BTreeMap::new() };
        for (other, response) in others.iter().zip(responses) {
            let name = other.name.to_string();
            match response {
                Ok((client, copy)) => {
                    survey.copies.push(copy);
                    survey.clients.insert(name, client);
                }
                Err(error) if denying_version(&error, own_version).is_some() => {
                    let message = format!(
                        "{what}: node '{name}' reports that this node was removed or replaced; {NOTHING_CHANGED}"
                    );
                    return Err(Error::precondition(Reason::NodeRemoved, message));
                }
                Err(error) => drop(survey.unreachable.insert(name, error.message().to_owned())),
            }
        }
        survey.copies.push(own);
        Ok(survey)
    }

    /// The nodes that responded, including this one.
    pub(super) fn reached(&self) -> BTreeSet<String> {
        self.copies.iter().map(|copy| copy.node.clone()).collect()
    }

    /// Writes the file to one writable store, and then to each node that has none, this node last. A stale local file may
    /// have led to a node that `new` does not list; that one is skipped.
    pub(super) async fn distribute(
        &self,
        node: &LocalNode,
        text: &str,
        new: &ClusterConf,
        user: &str,
    ) -> Result<()> {
        let writable = self.copies.iter().rfind(|copy| copy.writable);
        let is_due = |copy: &&ConfCopy| !copy.writable && new.node_named(&copy.node).is_some();
        let due: Vec<&ConfCopy> = writable.into_iter().chain(self.copies.iter().filter(is_due)).collect();
        for copy in due {
            match self.clients.get(&copy.node) {
                // The other writable nodes depend on this write. If quorum is lost meanwhile, it must fail and be retried.
                None if copy.writable => conf::install_in_store(node, text, user).await?,
                None => conf::install(node, text, user).await?,
                Some(client) => {
                    let request = InstallConfRequest { corosync_conf: text.to_owned() };
                    client.clone().install_conf(deadline(request, node.timeouts.member)).await?;
                }
            }
        }
        Ok(())
    }
}

async fn stored(store: &ConfigStore) -> Option<(String, ClusterConf)> {
    let text = store.get(COROSYNC_CONF).await.ok()??.text();
    ClusterConf::parse(&text).ok().map(|conf| (text, conf))
}

fn parse(response: GetConfResponse, stored: Option<(String, ClusterConf)>) -> Result<ConfCopy> {
    let GetConfResponse { node_name, corosync_conf, writable } = response;
    let conf = CurrentConf::parse(&format!("node '{node_name}'"), &corosync_conf, 0)?.conf;
    Ok(ConfCopy { node: node_name, text: corosync_conf, conf, writable, stored })
}

/// Tries a member's published gateway, its new addresses and its old ones at once.
async fn query(node: &LocalNode, member: &Node, moves: &[Move]) -> Result<(Member, ConfCopy)> {
    let name = member.name.as_str();
    let published = node.gateway_of(name).await;
    let port =
        published.as_ref().and_then(|at| at.parse::<SocketAddr>().ok()).map_or(peer::PORT, |at| at.port());
    let new = moves.iter().filter(|one| one.node == name).map(|one| one.address);
    let old = member.addresses.values().filter_map(|address| scoped::ip_of(address));
    let addresses: BTreeSet<String> =
        new.chain(old).map(|ip| SocketAddr::new(ip, port).to_string()).chain(published).collect();
    let mut attempts: FuturesUnordered<_> =
        addresses.into_iter().map(|at| query_at(node, name, at)).collect();
    let mut failure = Error::without_reason(Code::Unavailable, "its gateway address is unknown");
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Err(error) if error.code() == Code::Unavailable => failure = error,
            conclusive => return conclusive,
        }
    }
    Err(failure)
}

async fn query_at(node: &LocalNode, name: &str, address: String) -> Result<(Member, ConfCopy)> {
    let unavailable = |why: String| Error::without_reason(Code::Unavailable, why);
    let identity = node.identity.current();
    let channel =
        peer::connect_to_member(&identity, Some(address.clone()), None, None, node.timeouts.dial).await;
    let channel = channel.map_err(unavailable)?;
    let mut client = NodeServiceClient::new(channel.clone());
    let response = client.get_conf(deadline(GetConfRequest {}, GET_TIMEOUT)).await?.into_inner();
    let copy = parse(response, stored(&ConfigStore::new(channel)).await)?;
    if copy.node != name {
        return Err(unavailable(format!("node '{}' responds at {address}", copy.node)));
    }
    Ok((client, copy))
}
