//! `pvecm floating-address`: one address for the API and the web UI, which moves between the nodes.

use std::fmt::Write as _;

use clap::Subcommand;
use quorate_proto::cluster::v1::{
    FloatingAddress, FloatingAddressNode, GetFloatingAddressRequest, GetFloatingAddressResponse,
    RemoveFloatingAddressRequest, SetFloatingAddressRequest, floating_address_node::State,
    floating_address_service_client::FloatingAddressServiceClient,
};
use serde::Serialize;
use serde_json::json;

use crate::{
    client::Client,
    error::Error,
    output::{Output, non_empty, tabulate, warn_all},
    time::{local, milliseconds, rfc3339, timestamp},
};

/// Set, show or remove the cluster's floating address.
///
/// One healthy, quorate node holds the address and serves the API and the web UI on it. It moves at once when that node stops or
/// enters maintenance, and within 5 s when it dies if there are three or more nodes;
/// 'show' prints the time for this cluster. See docs/guide/floating-address.md.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm floating-address set 192.0.2.10/24
  pvecm floating-address set 192.0.2.10/24 2001:db8::10/64 --dns-name pve.example.org
  pvecm floating-address show
  pvecm floating-address remove")]
pub(crate) enum Action {
    /// Set the floating address, replacing the whole previous setting
    Set {
        /// An unused IPv4 address, IPv6 address, or one of each, with prefix length
        #[arg(value_name = "ADDRESS/PREFIX", required = true)]
        addresses: Vec<String>,
        /// Interface on every node [default: each node's interface in the subnet]
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        interface: Option<String>,
        /// DNS name to add to every node's certificate; may be repeated
        #[arg(long = "dns-name", value_name = "NAME")]
        dns_names: Vec<String>,
    },
    /// Show the holder, and why each other node is or is not a candidate
    Show,
    /// Remove the floating address
    Remove,
}

impl Action {
    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        !matches!(self, Self::Show)
    }
}

/// The setting in JSON.
#[derive(Debug, Serialize)]
struct Setting {
    addresses: Vec<String>,
    interface: Option<String>,
    dns_names: Vec<String>,
}

/// The output of `show` in JSON. Without a setting, the lists are empty.
#[derive(Debug, Serialize)]
struct Shown {
    #[serde(flatten)]
    setting: Setting,
    holder: Option<String>,
    held_since: Option<String>,
    problem: Option<String>,
    failover_ms: Option<u64>,
    nodes: Vec<Node>,
}

#[derive(Debug, Serialize)]
struct Node {
    name: String,
    state: &'static str,
    reason: String,
    interfaces: Vec<String>,
}

impl Setting {
    fn new(address: Option<FloatingAddress>) -> Self {
        let FloatingAddress { ipv4, ipv6, interface, dns_names } = address.unwrap_or_default();
        Self {
            addresses: [ipv4, ipv6].into_iter().filter_map(non_empty).collect(),
            interface: non_empty(interface),
            dns_names,
        }
    }
}

impl Node {
    fn new(node: FloatingAddressNode) -> Self {
        let state = match node.state() {
            State::Holder => "holder",
            State::Candidate => "candidate",
            State::LastResort => "last-resort",
            State::Ineligible | State::Unspecified => "ineligible",
        };
        Self { name: node.name, state, reason: node.reason, interfaces: node.interfaces }
    }

    fn row(&self) -> Vec<String> {
        let cells =
            [self.name.clone(), self.state.to_owned(), self.interfaces.join(","), self.reason.clone()];
        cells.map(|cell| non_empty(cell).unwrap_or_else(|| "-".to_owned())).to_vec()
    }
}

impl Shown {
    fn new(status: GetFloatingAddressResponse) -> Self {
        Self {
            setting: Setting::new(status.address),
            holder: non_empty(status.holder),
            held_since: rfc3339(status.held_since.as_ref()),
            problem: non_empty(status.problem),
            failover_ms: milliseconds(status.failover_time.as_ref()),
            nodes: status.nodes.into_iter().map(Node::new).collect(),
        }
    }

    fn text(&self, since: Option<String>) -> String {
        if self.setting.addresses.is_empty() && self.problem.is_none() {
            return "the cluster has no floating address\n".to_owned();
        }
        let holder =
            self.holder.as_ref().zip(since).map(|(holder, since)| format!("{holder}, since {since}"));
        let failover = self.failover_ms.map_or_else(
            || "not automatic: that needs three online nodes, or two and a QDevice".to_owned(),
            |time| format!("within {:.1} s of the holder's death", time as f64 / 1000.0),
        );
        let mut text = String::new();
        for (label, value) in [
            ("Address:", non_empty(self.setting.addresses.join(", "))),
            ("Interface:", self.setting.interface.clone()),
            ("DNS names:", non_empty(self.setting.dns_names.join(", "))),
            ("Holder:", holder.or_else(|| Some("none".to_owned()))),
            ("Problem:", self.problem.clone()),
            ("Failover:", Some(failover)),
        ] {
            if let Some(value) = value {
                let _ = writeln!(text, "{label:<11}{value}");
            }
        }
        let table = tabulate(&["NODE", "STATE", "INTERFACE", "REASON"], self.nodes.iter().map(Node::row));
        format!("{text}\n{table}")
    }
}

/// The one address of a family, or the empty string.
fn of_family(addresses: &[String], is_ipv6: bool) -> Result<String, Error> {
    match &addresses.iter().filter(|text| text.contains(':') == is_ipv6).collect::<Vec<_>>()[..] {
        [] => Ok(String::new()),
        [one] => Ok((*one).clone()),
        _ => Err(Error::invalid("ADDRESS: at most one IPv4 and one IPv6 address can be given")),
    }
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut service = FloatingAddressServiceClient::new(client.channel());
    match action {
        Action::Set { addresses, interface, dns_names } => {
            let (ipv4, ipv6) = (of_family(&addresses, false)?, of_family(&addresses, true)?);
            let address =
                Some(FloatingAddress { ipv4, ipv6, interface: interface.unwrap_or_default(), dns_names });
            let response =
                service.set_floating_address(client.request(SetFloatingAddressRequest { address })).await;
            let response = response?.into_inner();
            warn_all(&response.warnings);
            let setting = Setting::new(response.address);
            out.answer(&setting, || {
                let addresses = setting.addresses.join(" and ");
                format!("the floating address is {addresses}; 'pvecm floating-address show' names its holder in a few seconds\n")
            })
        }
        Action::Show => {
            let response = service.get_floating_address(client.request(GetFloatingAddressRequest {})).await;
            let response = response?.into_inner();
            let since = timestamp(response.held_since.as_ref()).map(local);
            let shown = Shown::new(response);
            out.answer(&shown, || shown.text(since))
        }
        Action::Remove => {
            let response =
                service.remove_floating_address(client.request(RemoveFloatingAddressRequest {})).await;
            let removed = response?.into_inner().removed;
            let text = if removed {
                "the floating address was removed\n"
            } else {
                "the cluster has no floating address\n"
            };
            out.answer(&json!({ "removed": removed }), || text.to_owned())
        }
    }
}
