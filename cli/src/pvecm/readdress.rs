//! `pvecm readdress`: changes the addresses of nodes, also without quorum. clusterd plans and applies the change.

use std::{net::IpAddr, time::Duration};

use quorate_proto::cluster::v1::{
    AddressChangeResult, ChangeAddressRequest, NodeAddress, node_service_client::NodeServiceClient,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, dry_run_text, warn_all},
    procedure::{follow, print_event},
};

/// Default time for the validation, which queries every member.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Change this node's address, also after it has moved and without quorum.
///
/// Configure the address on the host first. The command writes a new corosync.conf here and on every member whose gateway
/// responds, and moves this node's gateway if it has the old address. If several nodes have moved, name all of them, and run the
/// same command on each. The ring re-forms once; 'pvecm link set' avoids that in a healthy cluster. Guests keep running, but
/// moving the gateway aborts this node's migrations.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm readdress 10.0.5.2                       this node's address on link 0
  pvecm readdress ,10.1.5.2                      the same on link 1
  pvecm readdress hp1=10.0.5.1 hp2=10.0.5.2      on each node, after all have moved
  pvecm readdress --gateway 192.168.5.2          only the gateway; the ring has its own network")]
pub(crate) struct Args {
    /// New IP addresses of a node [default: this node], by link number from 0; an empty one stays as it is
    #[arg(
        value_name = "[NODE=]ADDRESS[,ADDRESS...]",
        required_unless_present = "gateway",
        value_parser = parse_addresses
    )]
    nodes: Vec<Addresses>,
    /// New address of this node's gateway [default: it follows the link whose address it has]
    #[arg(long, value_name = "ADDRESS")]
    gateway: Option<IpAddr>,
    /// Run all checks and print the steps without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// The new addresses of one node.
#[derive(Debug, Clone)]
struct Addresses(Vec<NodeAddress>);

fn parse_addresses(text: &str) -> Result<Addresses, String> {
    let (node, list) = text.split_once('=').unwrap_or(("", text));
    let given = (0..).zip(list.split(',')).filter(|(_, address)| !address.is_empty());
    let addresses: Vec<NodeAddress> = given
        .map(|(link, address)| NodeAddress { node: node.to_owned(), link, address: address.to_owned() })
        .collect();
    if addresses.is_empty() {
        return Err("expected an address, such as 10.0.5.2 or hp2=10.0.5.2".to_owned());
    }
    Ok(Addresses(addresses))
}

/// The output in JSON. A dry run has only `steps`.
#[derive(Debug, Default, Serialize)]
struct Changed {
    config_version: Option<u64>,
    gateway: Option<String>,
    /// Members that did not receive the change directly.
    unreachable: Vec<String>,
    dry_run: bool,
    steps: Vec<String>,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = ChangeAddressRequest {
        addresses: args.nodes.into_iter().flat_map(|node| node.0).collect(),
        gateway_address: args.gateway.map(|address| address.to_string()).unwrap_or_default(),
        dry_run: args.dry_run,
    };
    let request = client.slow_request(request, VALIDATION_TIMEOUT);
    let plan = NodeServiceClient::new(client.channel()).change_address(request).await?.into_inner();
    warn_all(&plan.warnings);
    let mut changed = Changed { dry_run: args.dry_run, steps: plan.steps, ..Changed::default() };
    if !plan.procedure_id.is_empty() {
        let result: AddressChangeResult = follow(client, &plan.procedure_id, print_event).await?;
        changed.config_version = Some(result.config_version).filter(|version| *version > 0);
        (changed.gateway, changed.unreachable) = (Some(result.gateway_address), result.unreachable_nodes);
    }
    out.answer(&changed, || text(&changed))
}

fn text(changed: &Changed) -> String {
    match (&changed.gateway, changed.config_version) {
        (Some(gateway), Some(version)) => {
            format!("this node uses config_version {version}; its gateway is {gateway}\n")
        }
        (Some(gateway), None) => format!("this node's gateway is {gateway}\n"),
        (None, _) => dry_run_text("the change is valid", &changed.steps),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_position_of_an_address_is_its_link() {
        let parsed = |text| {
            let shown = |one: &NodeAddress| format!("{}/{}/{}", one.node, one.link, one.address);
            parse_addresses(text).map(|all| all.0.iter().map(shown).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(parsed("fd00::2").unwrap(), "/0/fd00::2");
        assert_eq!(parsed("hp2=10.0.0.2,,10.2.0.2").unwrap(), "hp2/0/10.0.0.2 hp2/2/10.2.0.2");
        assert!(parsed("hp2=,").is_err());
    }
}
