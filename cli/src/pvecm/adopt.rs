//! `pvecm adopt`: the last step of a move from corosync.

use quorate_proto::gateway::v1::{AdoptRingRequest, AdoptRingResponse};

use crate::{
    client::Client,
    error::Error,
    output::{Output, warn_all},
};

/// Convert a ring migrated from corosync into a Quorate cluster.
///
/// Run this on every node after all nodes run Quorate. The first run imports that node's corosync.conf into the config store,
/// from where it replaces the copies on the other nodes, and creates the cluster CA. Every run issues the local node's
/// certificate. The ring and quorum are not interrupted. The result is the same as a cluster built with 'pvecm create' and 'pvecm
/// add'. The command is idempotent.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm adopt")]
pub(crate) struct Args {}

pub(super) async fn run(_: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let answer = client.cluster().adopt_ring(client.request(AdoptRingRequest {})).await;
    let AdoptRingResponse { cluster_name, remaining, warnings } = answer?.into_inner();
    warn_all(&warnings);
    let adopted =
        serde_json::json!({ "cluster_name": cluster_name, "remaining": remaining, "warnings": warnings });
    out.answer(&adopted, || {
        let others = match &remaining[..] {
            [] => "all nodes are adopted".to_owned(),
            remaining => format!("run 'pvecm adopt' on the remaining nodes: {}", remaining.join(", ")),
        };
        format!("this node is a full member of cluster '{cluster_name}'; {others}\n")
    })
}
