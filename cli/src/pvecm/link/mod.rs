//! `pvecm link`: lists and changes the ring's links. clusterd plans and applies the changes.

mod status;

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use clap::Subcommand;
use quorate_proto::cluster::v1::{
    ChangeLinkRequest, LinkChangeResult, ListLinksRequest,
    change_link_request::{Add, Change, Remove, Set},
    link_service_client::LinkServiceClient,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, columns, dry_run_text, warn},
    procedure::{follow_or_cancel, print_event},
};

/// Default time for validating a change, which involves every node.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(30);

/// List, add, readdress and remove the ring's network links.
///
/// Links are numbered from 0, and every node has an address on each. The ring keeps running during a change: all nodes first
/// validate their addresses, a new link must connect all nodes before an old one is removed, and a failed change is rolled back.
/// Ctrl-C cancels a change and rolls it back. If the command is killed, the change continues; repeat the command to follow it.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm link list
  pvecm link status                                      show which nodes each link reaches from here
  pvecm link add hp1=10.10.20.1 hp2=10.10.20.2           add a second network
  pvecm link set 0 hp1=10.10.10.1 hp2=10.10.10.2         move link 0 to another network
  pvecm link set 0 hp2=10.10.10.9                        change the address of one node
  pvecm link remove 1
  pvecm link remove 1 --dry-run                          print the steps without changing anything")]
pub(crate) enum Action {
    /// Show the links with the nodes' addresses
    List,
    /// Show this node's links to each other node: connected or not, latency, MTU
    Status,
    /// Add a link
    Add {
        /// The address of each node
        #[arg(value_name = "NODE=ADDRESS", required = true, value_parser = parse_address)]
        addresses: Vec<(String, String)>,
        /// Link priority; the connected link with the highest priority carries the ring [default: the lowest link number]
        #[arg(long, value_name = "0..255")]
        priority: Option<u8>,
        #[command(flatten)]
        options: Options,
    },
    /// Change addresses on a link; nodes that are not named keep theirs
    Set {
        /// Number of the link
        #[arg(value_name = "LINK")]
        link: u8,
        /// The new addresses
        #[arg(value_name = "NODE=ADDRESS", required = true, value_parser = parse_address)]
        addresses: Vec<(String, String)>,
        #[command(flatten)]
        options: Options,
    },
    /// Remove a link
    Remove {
        /// Number of the link
        #[arg(value_name = "LINK")]
        link: u8,
        #[command(flatten)]
        options: Options,
    },
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Options {
    /// Validate the change and print its steps without applying it
    #[arg(long)]
    dry_run: bool,
}

fn parse_address(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((node, address)) if !node.is_empty() && !address.is_empty() => {
            Ok((node.to_owned(), address.to_owned()))
        }
        _ => Err("expected NODE=ADDRESS, such as hp1=10.10.20.1".to_owned()),
    }
}

/// The output of `add`, `set` and `remove` in JSON.
#[derive(Debug, Serialize)]
struct Changed {
    /// The current `totem.config_version`.
    config_version: u64,
    /// Nothing was changed.
    dry_run: bool,
    /// The steps that were applied, or would be.
    steps: Vec<String>,
}

/// A link, as `list -o json` prints it.
#[derive(Debug, Serialize)]
struct Listed {
    link: u32,
    /// By node name.
    addresses: BTreeMap<String, String>,
}

impl Action {
    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        !matches!(self, Self::List | Self::Status)
    }
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (change, options) = match action {
        Action::List => return list(client, out).await,
        Action::Status => return status::run(client, out).await,
        Action::Add { addresses, priority, options } => {
            (Change::Add(Add { addresses: by_node(addresses)?, priority: priority.map(u32::from) }), options)
        }
        Action::Set { link, addresses, options } => {
            (Change::Set(Set { link: link.into(), addresses: by_node(addresses)? }), options)
        }
        Action::Remove { link, options } => (Change::Remove(Remove { link: link.into() }), options),
    };
    let step_timeout = client.timeout().and_then(|timeout| timeout.try_into().ok());
    let request = ChangeLinkRequest { change: Some(change), dry_run: options.dry_run, step_timeout };
    let changed = apply(client, request).await?;
    out.answer(&changed, || text(&changed))
}

async fn apply(client: &Client, request: ChangeLinkRequest) -> Result<Changed, Error> {
    let dry_run = request.dry_run;
    let request = client.slow_request(request, VALIDATION_TIMEOUT);
    let plan = LinkServiceClient::new(client.channel()).change_link(request).await?.into_inner();
    for node in &plan.unreachable_nodes {
        warn(format!("{node} is unreachable and was not checked; it applies the change when it returns"));
    }
    let config_version = if plan.procedure_id.is_empty() {
        plan.config_version
    } else {
        follow_or_cancel::<LinkChangeResult>(client, &plan.procedure_id, print_event).await?.config_version
    };
    Ok(Changed { config_version, dry_run, steps: plan.steps })
}

fn by_node(addresses: Vec<(String, String)>) -> Result<HashMap<String, String>, Error> {
    let mut map = HashMap::new();
    for (node, address) in addresses {
        if let Some(first) = map.insert(node.clone(), address) {
            return Err(Error::invalid(format!("{node}: given twice, first with {first}")));
        }
    }
    Ok(map)
}

fn text(changed: &Changed) -> String {
    if changed.steps.is_empty() {
        return "the link is already configured this way; nothing was changed\n".to_owned();
    }
    if !changed.dry_run {
        return format!("all nodes use config_version {}\n", changed.config_version);
    }
    dry_run_text("all reachable nodes accept the change", &changed.steps)
}

async fn list(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let response =
        LinkServiceClient::new(client.channel()).list_links(client.request(ListLinksRequest {})).await;
    let response = response?.into_inner();
    let (nodes, links) = (response.nodes, response.links.into_iter());
    let links: Vec<Listed> = links
        .map(|link| Listed { link: link.link, addresses: link.addresses.into_iter().collect() })
        .collect();
    out.answer(&links, || {
        let header = ["LINK".to_owned()].into_iter().chain(nodes.iter().cloned()).collect();
        let row = |listed: &Listed| {
            let address = |node: &String| listed.addresses.get(node).cloned().unwrap_or("-".to_owned());
            [listed.link.to_string()].into_iter().chain(nodes.iter().map(address)).collect()
        };
        let rows: Vec<Vec<String>> =
            crate::output::header(header).into_iter().chain(links.iter().map(row)).collect();
        columns(&rows)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_belongs_to_a_node_and_each_node_has_one() {
        assert_eq!(parse_address("hp1=fe80::1"), Ok(("hp1".into(), "fe80::1".into())));
        assert!(["hp1", "=10.0.0.1", "hp1="].iter().all(|wrong| parse_address(wrong).is_err()));
        let twice = ["hp1=10.0.0.1", "hp1=10.0.0.2"].map(|text| parse_address(text).unwrap());
        assert!(matches!(by_node(twice.to_vec()), Err(Error::Parameters(_))));
    }

    #[test]
    fn the_output_distinguishes_a_change_from_a_dry_run() {
        let changed = |dry_run, steps: &[&str]| Changed {
            config_version: 7,
            dry_run,
            steps: steps.iter().map(ToString::to_string).collect(),
        };
        assert_eq!(text(&changed(false, &["a"])), "all nodes use config_version 7\n");
        assert!(text(&changed(true, &["a", "b"])).ends_with("Steps:\n  - a\n  - b\n"));
        assert!(text(&changed(false, &[])).ends_with("nothing was changed\n"));
    }
}
