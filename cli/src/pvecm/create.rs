//! `pvecm create`: make this node the first of a new cluster. Source: pvecm(1).

use std::time::Duration;

use quorate_proto::gateway::v1::{self as proto, CreateClusterRequest};
use quorate_types::ClusterName;
use serde::Serialize;

use super::links::{LegacyOptions, LinkOptions};
use crate::{
    args::BooleanArg as _,
    client::Client,
    error::Error,
    number::{count, positive},
    output::{Output, dry_run_text, note, warn_all},
    time::milliseconds,
};

/// Create a new cluster with this node as its first member.
///
/// The node must not be part of a cluster, and no other cluster on its network may have the same name. The node's config store is
/// kept and becomes the cluster's. The cluster name cannot be changed later. All failed preconditions are reported together,
/// before anything is changed.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm create lab
  pvecm create lab --dry-run              run all checks without changing anything
  pvecm create lab --link0 10.0.0.1 --nodeid 1 --votes 1
  pvecm create lab --link0 10.0.0.1 --link1 10.1.0.1,priority=20
  pvecm create lab --ring0_addr 10.0.0.1")]
pub(crate) struct Args {
    /// Cluster name: up to 15 letters, digits and inner hyphens
    #[arg(value_name = "CLUSTERNAME")]
    name: ClusterName,
    /// Node ID of this node
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = positive, default_value = "1")]
    nodeid: u32,
    /// Votes of this node
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = positive, default_value = "1")]
    votes: u32,
    /// Ring transport; only knet supports multiple links and encryption
    #[arg(long, value_enum, value_name = "NAME", default_value = "knet")]
    transport: Transport,
    /// Increase of the token timeout for each node beyond two, in milliseconds [default: 125]
    #[arg(long = "token-coefficient", value_name = "MS", allow_negative_numbers = true, value_parser = count)]
    token_coefficient: Option<u32>,
    /// Run all checks and print the steps without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Create the cluster even if another cluster on the network has this name
    #[arg(long, visible_alias = "even-if-name-taken", boolean_off_by_default())]
    force: bool,
    #[command(flatten)]
    links: LinkOptions,
    #[command(flatten)]
    legacy: LegacyOptions,
}

/// How the ring's packets travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Transport {
    /// Up to eight links, encrypted
    Knet,
    /// One link, unencrypted, unicast
    Udpu,
    /// One link, unencrypted, multicast
    Udp,
}

/// The answer of `pvecm create -o json`.
#[derive(Debug, Serialize)]
struct Created {
    cluster_name: String,
    corosync_conf: String,
    detection_worst_case_ms: Option<u64>,
    warnings: Vec<String>,
    /// Nothing was changed.
    dry_run: bool,
    /// What would be done; empty if it was.
    steps: Vec<String>,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let links = args.links.links_with(&args.legacy)?;
    links.notes.iter().for_each(note);
    let name = args.name.to_string();
    let request = CreateClusterRequest {
        cluster_name: name.clone(),
        node_id: args.nodeid,
        votes: Some(args.votes),
        link_addresses: links.addresses,
        link_priorities: links.priorities,
        transport: match args.transport {
            Transport::Knet => proto::Transport::Knet,
            Transport::Udpu => proto::Transport::Udpu,
            Transport::Udp => proto::Transport::Udp,
        }
        .into(),
        link_mode: if links.active { proto::LinkMode::Active } else { proto::LinkMode::Passive }.into(),
        token_coefficient: args
            .token_coefficient
            .and_then(|milliseconds| Duration::from_millis(milliseconds.into()).try_into().ok()),
        validate_only: args.dry_run,
        force: args.force,
    };
    let answer = client.cluster().create_cluster(client.request(request)).await?.into_inner();
    warn_all(&answer.warnings);
    let created = Created {
        cluster_name: name,
        corosync_conf: answer.corosync_conf,
        detection_worst_case_ms: milliseconds(answer.detection_worst_case.as_ref()),
        warnings: answer.warnings,
        dry_run: args.dry_run,
        steps: answer.steps,
    };
    out.answer(&created, || text(&created))
}

fn text(created: &Created) -> String {
    if created.dry_run {
        return dry_run_text(&format!("cluster {} can be created", created.cluster_name), &created.steps);
    }
    let mut text = format!("cluster {} created, this node is its first member\n", created.cluster_name);
    if let Some(worst) = created.detection_worst_case_ms {
        text.push_str(&format!("worst-case failure detection time: {worst} ms\n"));
    }
    text
}
