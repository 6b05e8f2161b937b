//! `pvecm adopt`: the last step of a move from corosync.

use quorate_proto::gateway::v1::{AdoptRingRequest, AdoptRingResponse};
use serde::Serialize;

use super::ssh_keys;
use crate::{client::Client, error::Error, exit::Exit, output::Output};

/// Makes a cluster of a ring that was corosync's.
///
/// Run it on each node, once all of them run Quorate. On the first it brings this node's corosync.conf into the tree, from
/// where it replaces the files of the others, and makes the cluster's CA; on each it gives the node its certificate. The ring
/// and the quorum go on meanwhile. Afterwards the cluster is like one made by 'pvecm create' and 'pvecm add'. It may be repeated.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm adopt")]
pub(crate) struct Args {}

/// The answer of `pvecm adopt -o json`.
#[derive(Debug, Serialize)]
struct Adopted {
    /// Of which cluster this node is a member.
    cluster_name: String,
    /// The nodes on which the command is still to be run.
    remaining: Vec<String>,
}

pub(super) async fn run(_: &Args, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let answer = client.cluster().adopt_ring(client.request(AdoptRingRequest {})).await;
    let AdoptRingResponse { cluster_name, remaining } = answer.map_err(client.failure())?.into_inner();
    ssh_keys::publish_after(client).await;
    let adopted = Adopted { cluster_name, remaining };
    out.answer(&adopted, || {
        let others = match &adopted.remaining[..] {
            [] => "so are all others".to_owned(),
            remaining => format!("run 'pvecm adopt' on {}, too", remaining.join(", ")),
        };
        format!("this node is a full member of cluster '{}'; {others}\n", adopted.cluster_name)
    })?;
    Ok(Exit::Success)
}
