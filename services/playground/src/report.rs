//! What `playground status` prints: which daemons run, and what the node says of itself.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_proto::{
    config::v1::{self as config, config_service_client::ConfigServiceClient},
    quorum::v1::{self as quorum, quorum_service_client::QuorumServiceClient},
};

use crate::{Node, Playground};

/// How long a node may take to say how it is.
const ANSWER: Duration = Duration::from_secs(2);

/// Prints a line for each node. A value is `-` if nobody answers.
pub(crate) async fn print(playground: &Playground) {
    println!("{:<6} {:<16} {:<11} {:>8}  DAEMONS", "NODE", "ADDRESS", "VOTES", "VERSION");
    for node in playground.nodes() {
        let (name, address, daemons) = (node.name(), node.address().to_string(), daemons(node));
        let votes = votes(node).await;
        let version = version(node).await.map_or_else(|| "-".to_owned(), |version| version.to_string());
        println!("{name:<6} {address:<16} {votes:<11} {version:>8}  {daemons}");
    }
}

/// The daemons that run, with their process ids.
fn daemons(node: &Node) -> String {
    let names = quorate_node::DAEMONS.into_iter().chain([quorate_node::NAME]);
    let running: Vec<_> = names.filter_map(|name| Some(format!("{name}({})", node.pid(name)?))).collect();
    if running.is_empty() { "none".to_owned() } else { running.join(" ") }
}

async fn votes(node: &Node) -> &'static str {
    let mut client = QuorumServiceClient::new(node.gateway());
    let answer = client.get_status(deadline(quorum::GetStatusRequest {}, ANSWER)).await;
    match answer.ok().and_then(|answer| answer.into_inner().status) {
        None => "-",
        Some(status) if status.node_id == 0 => "no cluster",
        Some(status) if status.quorate => "quorate",
        Some(_) => "blocked",
    }
}

async fn version(node: &Node) -> Option<u64> {
    let mut client = ConfigServiceClient::new(node.gateway());
    let answer = client.get_status(deadline(config::GetStatusRequest {}, ANSWER)).await;
    Some(answer.ok()?.into_inner().version)
}
