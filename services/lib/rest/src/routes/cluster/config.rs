//! `/cluster/config`: corosync.conf, and creating, joining and leaving a cluster.

use corosync_conf::{Entry, Section, Tree};
use quorate_formats::syntax::property::Properties;
use quorate_pki::token::JoinToken;
use quorate_proto::{
    config::v1::{GetRequest, config_service_client::ConfigServiceClient},
    gateway::v1::{
        CreateClusterRequest, JoinClusterRequest, RemoveNodeRequest,
        cluster_service_client::ClusterServiceClient,
    },
    quorum::v1::quorum_device::Vote,
    usage::v1::{ListResourcesRequest, ResourceType, usage_service_client::UsageServiceClient},
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tonic::Code;

use super::{address, cluster, quorum};
use crate::{Context, Error, Param, Result, Route, reply::object};

const LINKS: usize = 8;

pub(super) fn routes() -> Vec<Route> {
    let member = || {
        let link = Param::string("link").indexed(LINKS).describe("[address=]ADDRESS[,priority=N]");
        [Param::integer("nodeid").min(1), Param::integer("votes").min(0), link]
    };
    vec![
        Route::post("/cluster/config", "Create a cluster of this node.", create)
            .params([Param::string("clustername").required()])
            .params(member()),
        Route::get(
            "/cluster/config/join",
            "Get the information that a joining node needs.",
            join_information,
        )
        .params([Param::string("node").describe("The preferred member; default: this node.")]),
        Route::post("/cluster/config/join", "Join this node to a cluster.", join).params(member()).params([
            Param::string("hostname").required().describe("The address of a member."),
            Param::string("password").required().describe("A join token, or the member's root password."),
            Param::string("fingerprint").describe("The member's SHA-256 fingerprint; optional with a token."),
            Param::boolean("force"),
        ]),
        Route::get("/cluster/config/nodes", "List the nodes in corosync.conf.", nodes),
        Route::delete("/cluster/config/nodes/{member}", "Remove an offline node from the cluster.", remove),
        Route::get("/cluster/config/totem", "Get the totem section of corosync.conf.", totem),
        Route::get("/cluster/config/qdevice", "Get the status of the QDevice.", qdevice),
    ]
}

/// corosync.conf and its digest; `None` on a standalone node.
async fn read(c: &Context) -> Result<Option<(Tree, String)>> {
    let request = GetRequest { path: "corosync.conf".into(), linearizable: false };
    let content = match ConfigServiceClient::new(c.local()).get(request).await {
        Err(status) if status.code() == Code::NotFound => return Ok(None),
        file => file?.into_inner().content,
    };
    let tree = Tree::parse(&String::from_utf8_lossy(&content));
    let tree = tree.map_err(|error| Error::failed(format!("corosync.conf is invalid: {error}")))?;
    Ok(Some((tree, data_encoding::HEXLOWER.encode(&Sha256::digest(&content)))))
}

/// A section as an object of strings. Interfaces are keyed by their link number.
fn section(found: &Section) -> Value {
    let mut value = json!({});
    for entry in &found.entries {
        match entry {
            Entry::Key(key) => value[&key.key] = key.value.as_str().into(),
            Entry::Section(inner) if inner.name == "interface" => {
                if !value["interface"].is_object() {
                    value["interface"] = json!({});
                }
                value["interface"][inner.value("linknumber").unwrap_or("0")] = section(inner);
            }
            Entry::Section(inner) => value[&inner.name] = section(inner),
        }
    }
    value
}

fn totem_of(tree: &Tree) -> Value {
    tree.sections("totem").first().map_or(json!({}), |totem| section(totem))
}

async fn totem(c: Context) -> Result<Value> {
    Ok(read(&c).await?.map_or(json!({}), |(tree, _)| totem_of(&tree)))
}

async fn nodes(c: Context) -> Result<Value> {
    let Some((tree, _)) = read(&c).await? else { return Ok(json!([])) };
    let entry = |node: &Section| {
        let mut entry = section(node);
        entry["node"] = json!(node.value("name"));
        object(entry)
    };
    Ok(tree.sections("nodelist.node").into_iter().map(entry).collect())
}

async fn join_information(c: Context) -> Result<Value> {
    let Some((tree, digest)) = read(&c).await? else {
        return Err(Error::new(424, "node is not in a cluster, no join info available!"));
    };
    let cluster = cluster(&c).await?;
    let request = ListResourcesRequest { types: vec![ResourceType::Node.into()], ..Default::default() };
    let published = UsageServiceClient::new(c.local()).list_resources(request).await?.into_inner().nodes;
    let preferred = c.str("node").filter(|name| *name != "localhost").unwrap_or(c.local_node());
    if !cluster.nodes.iter().any(|node| node.name == preferred) {
        return Err(Error::param("node", "no such cluster node"));
    }
    let entry = |node: &Section| {
        let (mut entry, name) = (section(node), node.value("name").unwrap_or_default());
        let known =
            published.iter().find(|known| known.name == name && !known.certificate_fingerprint.is_empty());
        entry["pve_addr"] = json!(cluster.nodes.iter().find(|node| node.name == name).and_then(address));
        entry["pve_fp"] = json!(known.map(|known| &known.certificate_fingerprint));
        object(entry)
    };
    let nodes: Vec<Value> = tree.sections("nodelist.node").into_iter().map(entry).collect();
    Ok(
        json!({ "config_digest": digest, "preferred_node": preferred, "totem": totem_of(&tree), "nodelist": nodes }),
    )
}

async fn qdevice(c: Context) -> Result<Value> {
    let Some(device) = quorum(&c).await?.device else { return Ok(json!({})) };
    let conf = read(&c).await?;
    let tie_breaker = match conf.as_ref().and_then(|(tree, _)| tree.value("quorum.device.net.tie_breaker")) {
        None | Some("lowest") => "Node with lowest node ID".to_owned(),
        Some("highest") => "Node with highest node ID".to_owned(),
        Some(id) => format!("Preferred node with ID {id}"),
    };
    let algorithm = match device.algorithm.as_str() {
        "ffsplit" => "Fifty-Fifty split",
        "lms" => "LMS",
        other => other,
    };
    let is_connected = !matches!(device.vote(), Vote::Unspecified | Vote::Unreachable);
    Ok(json!({
        "State": if is_connected { "Connected" } else { "Connect failed" },
        "Model": "Net",
        "Algorithm": algorithm,
        "QNetd host": format!("{}:{}", device.host, device.port),
        "Tie-breaker": tie_breaker,
    }))
}

/// The address of each link number, empty for a skipped one, and the priorities that were given.
fn links(c: &Context) -> Result<(Vec<String>, Vec<u32>)> {
    let (mut addresses, mut priorities) = (Vec::new(), Vec::new());
    for index in 0..LINKS {
        let name = format!("link{index}");
        let Some(text) = c.str(&name) else { continue };
        let invalid = || Error::param(&name, "expected [address=]ADDRESS[,priority=N]");
        let mut link = Properties::parse(text, Some("address")).map_err(|_| invalid())?;
        addresses.resize(index, String::new());
        addresses.push(link.take("address").ok_or_else(invalid)?);
        if let Some(priority) = link.take("priority") {
            priorities.push(priority.parse().map_err(|_| invalid())?);
        }
        if link.iter().next().is_some() {
            return Err(invalid());
        }
    }
    Ok((addresses, priorities))
}

async fn create(c: Context) -> Result<Value> {
    let (link_addresses, link_priorities) = links(&c)?;
    let request = CreateClusterRequest {
        cluster_name: c.text("clustername"),
        node_id: c.uint("nodeid")?.unwrap_or(0),
        votes: c.uint("votes")?,
        link_addresses,
        link_priorities,
        ..Default::default()
    };
    c.task(c.local(), "quorate.gateway.v1.ClusterService/CreateCluster", &request).await
}

async fn join(c: Context) -> Result<Value> {
    let (link_addresses, priorities) = links(&c)?;
    if !priorities.is_empty() {
        return Err(Error::param("link", "a joining node cannot set priorities; the cluster's apply"));
    }
    let mut request = JoinClusterRequest {
        address: c.text("hostname"),
        fingerprint: c.text("fingerprint"),
        node_id: c.uint("nodeid")?.unwrap_or(0),
        votes: c.uint("votes")?,
        force: c.flag("force"),
        link_addresses,
        ..Default::default()
    };
    match c.text("password") {
        token if token.parse::<JoinToken>().is_ok() => request.token = token,
        password => request.root_password = password,
    }
    c.task(c.local(), "quorate.gateway.v1.ClusterService/JoinCluster", &request).await
}

async fn remove(c: Context) -> Result<Value> {
    let request = RemoveNodeRequest { node: c.text("member"), ..Default::default() };
    ClusterServiceClient::new(c.local()).remove_node(request).await?;
    Ok(Value::Null)
}
