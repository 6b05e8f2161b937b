//! The cluster as a whole: its status, log and metrics, free VMIDs, its membership and its options.

mod config;
mod metrics;
mod options;

use std::net::SocketAddr;

use quorate_proto::{
    config::v1::{
        FetchRequest, GetNextVmidRequest, ReadLogRequest, status_service_client::StatusServiceClient,
    },
    gateway::v1::{
        ClusterNode, GetClusterRequest, GetClusterResponse, cluster_service_client::ClusterServiceClient,
    },
    quorum::v1::{
        GetStatusRequest, QuorumStatus, quorum_node::State, quorum_service_client::QuorumServiceClient,
    },
};
use quorate_types::Reason;
use serde_json::{Value, json};

use crate::{
    Context, Error, Param, Result, Route,
    reply::{flag, object},
};

pub(super) fn routes() -> Vec<Route> {
    let max = Param::integer("max").min(1).describe("Default: 50.");
    let own = [
        metrics::route(),
        Route::get("/cluster/status", "Get the status of the cluster and its nodes.", status),
        Route::get("/cluster/log", "Read the cluster log, newest first.", log).params([max]),
        Route::get(
            "/cluster/nextid",
            "Get the lowest VMID that no guest has had; it is not reserved.",
            next_id,
        )
        .params([Param::vmid("vmid").describe("Check that this VMID is free instead.")]),
    ];
    own.into_iter().chain(config::routes()).chain(options::routes()).collect()
}

async fn cluster(c: &Context) -> Result<GetClusterResponse> {
    Ok(ClusterServiceClient::new(c.local()).get_cluster(GetClusterRequest {}).await?.into_inner())
}

async fn quorum(c: &Context) -> Result<QuorumStatus> {
    let response = QuorumServiceClient::new(c.local()).get_status(GetStatusRequest {}).await?;
    Ok(response.into_inner().status.unwrap_or_default())
}

/// The address of a node's API.
fn address(node: &ClusterNode) -> Option<String> {
    let gateway = node.gateway_address.parse::<SocketAddr>().ok();
    gateway.map(|gateway| gateway.ip().to_string()).or_else(|| node.link_addresses.first().cloned())
}

async fn status(c: Context) -> Result<Value> {
    let (quorum, cluster) = tokio::try_join!(quorum(&c), cluster(&c))?;
    let entry = |name: &str, id: u32, ip: Option<String>, is_member: bool| {
        let is_local = name == c.local_node();
        object(json!({
            "type": "node",
            "id": format!("node/{name}"),
            "name": name,
            "nodeid": id,
            "ip": ip,
            "online": flag(is_member || is_local),
            "local": flag(is_local),
            "level": "",
        }))
    };
    if cluster.cluster_name.is_empty() {
        let request = FetchRequest { key: "nodeip".into(), node: String::new() };
        // A node whose name does not resolve has no address to show.
        let published = StatusServiceClient::new(c.local()).fetch(request).await.ok();
        let ip = published
            .map(|ip| String::from_utf8_lossy(&ip.get_ref().value).trim_end_matches('\0').to_owned());
        return Ok(json!([entry(c.local_node(), 0, ip, true)]));
    }
    let head = json!({
        "type": "cluster",
        "id": "cluster",
        "name": cluster.cluster_name,
        "nodes": cluster.nodes.len(),
        "quorate": flag(quorum.quorate),
        "version": cluster.config_version,
    });
    let is_member = |id| quorum.nodes.iter().any(|node| node.node_id == id && node.state() == State::Member);
    let nodes = cluster
        .nodes
        .iter()
        .map(|node| entry(&node.name, node.node_id, address(node), is_member(node.node_id)));
    Ok(std::iter::once(head).chain(nodes).collect())
}

async fn log(c: Context) -> Result<Value> {
    let request = ReadLogRequest { max: c.uint("max")?.unwrap_or(0), ..Default::default() };
    let entries = StatusServiceClient::new(c.local()).read_log(request).await?.into_inner().entries;
    let entries = entries.iter().map(|entry| {
        json!({
            "id": format!("{}:{}", entry.uid, entry.node),
            "uid": entry.uid,
            "time": entry.time.map_or(0, |time| time.seconds),
            "node": entry.node,
            "user": entry.user,
            "tag": entry.tag,
            "pid": entry.pid,
            "pri": entry.priority,
            "msg": entry.message,
        })
    });
    Ok(entries.collect())
}

async fn next_id(c: Context) -> Result<Value> {
    let response =
        StatusServiceClient::new(c.local()).get_next_vmid(GetNextVmidRequest { vmid: c.vmid() }).await;
    match response.map_err(Error::from) {
        Ok(free) => Ok(free.into_inner().vmid.to_string().into()),
        Err(error) if error.reason() == Some(Reason::GuestExists) => {
            Err(Error::param("vmid", format!("VM {} already exists", c.vmid())))
        }
        Err(error) => Err(error),
    }
}
