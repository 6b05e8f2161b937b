//! `pvecm capacity`: whether every HA guest finds a place if any one node fails.

use std::fmt::Write as _;

use quorate_proto::ha::v1::{
    CheckStartRequest, CheckStartResponse, GetCapacityRequest, GetCapacityResponse, NodeCapacity,
    placement_service_client::PlacementServiceClient,
};
use serde::Serialize;

use super::explain::{Guest, Verdict, mib};
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, tabulate, warn_all},
};

/// Check that every HA guest finds a place if any one node fails, and show the plan for each node.
///
/// Changes nothing, and works without quorum. Exits with 2 if the answer is no.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm capacity
  pvecm capacity hp1                      only the failure of hp1
  pvecm capacity --start 100              would starting guest 100 reduce the capacity?")]
pub(crate) struct Args {
    /// Consider only the failure of this node
    #[arg(value_name = "NODE")]
    node: Option<String>,
    /// Omit the plans
    #[arg(long)]
    summary: bool,
    /// Check the effect of starting this guest instead
    #[arg(long, value_name = "VMID", conflicts_with_all = ["node", "summary"])]
    start: Option<u32>,
}

/// The answer, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Capacity {
    sufficient: bool,
    required: bool,
    nodes: Vec<Node>,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Node {
    name: String,
    online: bool,
    maintenance: bool,
    memory_capacity_bytes: Option<u64>,
    memory_assigned_bytes: u64,
    memory_free_bytes: Option<u64>,
    ha_guests: u32,
    unplaced_guests: u32,
    quorum_loss: String,
    moves: Vec<Move>,
    unplaced: Vec<Unplaced>,
}

#[derive(Debug, Serialize)]
struct Move {
    guest: Guest,
    target: String,
    reason: String,
}

#[derive(Debug, Serialize)]
struct Unplaced {
    guest: Guest,
    reason: String,
    nodes: Vec<Verdict>,
}

#[derive(Debug, Serialize)]
struct Start {
    vmid: u32,
    keeps_capacity: bool,
    reason: String,
    required: bool,
}

impl From<NodeCapacity> for Node {
    fn from(node: NodeCapacity) -> Self {
        let plan = node.plan.unwrap_or_default();
        let moves = plan.moves.into_iter().map(|one| Move {
            guest: one.guest.into(),
            target: one.target,
            reason: one.reason,
        });
        let unplaced = plan.unplaced.into_iter().map(|one| Unplaced {
            guest: one.guest.into(),
            reason: one.reason,
            nodes: one.nodes.into_iter().map(Verdict::from).collect(),
        });
        Self {
            name: node.node,
            online: node.online,
            maintenance: node.maintenance,
            memory_capacity_bytes: node.memory_capacity_bytes,
            memory_assigned_bytes: node.memory_assigned_bytes,
            memory_free_bytes: node.memory_free_bytes,
            ha_guests: node.ha_guests,
            unplaced_guests: node.unplaced_guests,
            quorum_loss: node.quorum_loss,
            moves: moves.collect(),
            unplaced: unplaced.collect(),
        }
    }
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut placement = PlacementServiceClient::new(client.channel());
    if let Some(vmid) = args.start {
        let response = placement.check_start(client.request(CheckStartRequest { vmid })).await;
        let CheckStartResponse { keeps_capacity, reason, required } = response?.into_inner();
        let start = Start { vmid, keeps_capacity, reason, required };
        out.answer(&start, || start_text(&start))?;
        return Exit::Unfit.unless(keeps_capacity);
    }
    let request =
        GetCapacityRequest { summary_only: args.summary, node: args.node.unwrap_or_default(), cached: false };
    let response = placement.get_capacity(client.request(request)).await;
    let GetCapacityResponse { sufficient, nodes, required, warnings } = response?.into_inner();
    warn_all(&warnings);
    let capacity =
        Capacity { sufficient, required, nodes: nodes.into_iter().map(Node::from).collect(), warnings };
    out.answer(&capacity, || text(&capacity))?;
    Exit::Unfit.unless(sufficient)
}

fn start_text(Start { vmid, keeps_capacity, reason, required }: &Start) -> String {
    match (keeps_capacity, required) {
        (true, _) => format!("Starting guest {vmid} keeps the failover capacity.\n"),
        (false, false) => format!("Starting guest {vmid} reduces the failover capacity: {reason}.\n"),
        (false, true) => format!("Starting guest {vmid} would be rejected: {reason}.\n"),
    }
}

fn row(node: &Node) -> Vec<String> {
    let state = match (node.online, node.maintenance) {
        (false, _) => "offline",
        (true, true) => "maintenance",
        (true, false) => "online",
    };
    let known = |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), mib);
    vec![
        node.name.clone(),
        state.to_owned(),
        known(node.memory_capacity_bytes),
        mib(node.memory_assigned_bytes),
        known(node.memory_free_bytes),
        node.ha_guests.to_string(),
        node.unplaced_guests.to_string(),
    ]
}

fn text(capacity: &Capacity) -> String {
    let header = ["NODE", "STATE", "MEMORY", "ASSIGNED", "FREE", "HA GUESTS", "WITHOUT A PLACE"];
    let mut text = tabulate(&header, capacity.nodes.iter().map(row));
    let has_plan = |node: &&Node| node.moves.len() + node.unplaced.len() > 0 || !node.quorum_loss.is_empty();
    for node in capacity.nodes.iter().filter(has_plan) {
        let _ = writeln!(text, "\nIf {} fails:", node.name);
        if !node.quorum_loss.is_empty() {
            let _ = writeln!(text, "  the HA guests of all nodes are affected: {}", node.quorum_loss);
        }
        for Move { guest, target, reason } in &node.moves {
            let _ = writeln!(text, "  {} is recovered on {target}: {reason}", guest.label());
        }
        for Unplaced { guest, reason, .. } in &node.unplaced {
            let _ = writeln!(text, "  {} fits nowhere: {reason}", guest.label());
        }
    }
    let short = capacity.nodes.iter().filter(|node| node.unplaced_guests > 0 || !node.quorum_loss.is_empty());
    let short: Vec<&str> = short.map(|node| node.name.as_str()).collect();
    let _ = match &capacity.nodes[..] {
        _ if !capacity.sufficient => {
            writeln!(text, "\nNo: not every HA guest finds a place if {} fails.", short.join(" or "))
        }
        [node] => writeln!(text, "\nYes: every HA guest finds a place if {} fails.", node.name),
        _ => writeln!(text, "\nYes: every HA guest finds a place if any one node fails."),
    };
    text
}
