//! `pvecm explain`: shows the node that placement would choose for a guest, and the verdict on each node.

use quorate_proto::ha::v1::{
    ExplainGuestRequest, ExplainGuestResponse, NodeVerdict, PlacementGuest, explain_guest_request::Scenario,
    node_verdict::Outcome, placement_service_client::PlacementServiceClient,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, non_empty, tabulate},
};

/// Show the best node for a guest, and why each other node is worse or cannot take it.
///
/// A stopped guest is evaluated as if it were started. Changes nothing, and works without quorum. Exits with 2 if the guest fits
/// nowhere.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm explain 100
  pvecm explain 100 --if failure          where HA would recover it
  pvecm explain 100 --if drain            where maintenance or an evacuation would migrate it")]
pub(crate) struct Args {
    /// The guest: 100, vm:100 or ct:100
    #[arg(value_name = "VMID", value_parser = vmid)]
    vmid: u32,
    /// Event to simulate on the guest's node [default: none, the guest may stay]
    #[arg(long = "if", value_name = "EVENT")]
    event: Option<Event>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Event {
    /// Its guests are migrated, with their local disks
    Drain,
    /// It fails, and its guests are restarted from shared storage
    Failure,
}

fn vmid(text: &str) -> Result<u32, String> {
    let number = text.strip_prefix("vm:").or_else(|| text.strip_prefix("ct:")).unwrap_or(text);
    number.parse().map_err(|_| "expected a VMID, such as 100".to_owned())
}

/// A guest, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct Guest {
    vmid: u32,
    r#type: String,
    node: String,
    memory_bytes: u64,
    active: bool,
    ha: bool,
}

impl From<Option<PlacementGuest>> for Guest {
    fn from(guest: Option<PlacementGuest>) -> Self {
        let PlacementGuest { vmid, r#type, node, memory_bytes, active, ha } = guest.unwrap_or_default();
        Self { vmid, r#type, node, memory_bytes, active, ha }
    }
}

impl Guest {
    /// Such as `vm:100 (512 MiB)`.
    pub(super) fn label(&self) -> String {
        let kind = if self.r#type == "lxc" { "ct" } else { "vm" };
        format!("{kind}:{} ({})", self.vmid, mib(self.memory_bytes))
    }
}

pub(super) fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

/// The verdict on a node, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct Verdict {
    node: String,
    outcome: &'static str,
    summary: String,
    objections: Vec<Objection>,
}

impl Verdict {
    /// Such as `hp2: it has a higher load`.
    pub(super) fn line(&self) -> String {
        format!("{}: {}", self.node, self.summary)
    }
}

#[derive(Debug, Serialize)]
struct Objection {
    code: String,
    message: String,
    blocks_migration: bool,
}

impl From<NodeVerdict> for Verdict {
    fn from(verdict: NodeVerdict) -> Self {
        let outcome = match verdict.outcome() {
            Outcome::Chosen => "chosen",
            Outcome::Possible => "possible",
            Outcome::Excluded => "excluded",
            Outcome::Unspecified => "unknown",
        };
        let objections = verdict.objections.into_iter().map(|one| Objection {
            code: one.code,
            message: one.message,
            blocks_migration: one.blocks_migration,
        });
        Self { node: verdict.node, outcome, summary: verdict.summary, objections: objections.collect() }
    }
}

#[derive(Debug, Serialize)]
struct Explanation {
    guest: Guest,
    chosen: Option<String>,
    nodes: Vec<Verdict>,
}

pub(super) async fn run(args: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let scenario = match args.event {
        None => Scenario::Unspecified,
        Some(Event::Drain) => Scenario::Drain,
        Some(Event::Failure) => Scenario::Failure,
    };
    let request =
        client.request(ExplainGuestRequest { vmid: args.vmid, scenario: scenario.into(), as_it_is: false });
    let response = PlacementServiceClient::new(client.channel()).explain_guest(request).await;
    let ExplainGuestResponse { guest, chosen, nodes, .. } = response?.into_inner();
    let explanation = Explanation {
        guest: guest.into(),
        chosen: non_empty(chosen),
        nodes: nodes.into_iter().map(Verdict::from).collect(),
    };
    out.answer(&explanation, || text(&explanation, args.event))?;
    Exit::Unfit.unless(explanation.chosen.is_some())
}

fn text(Explanation { guest, chosen, nodes }: &Explanation, event: Option<Event>) -> String {
    let (label, home) = (guest.label(), &guest.node);
    let result = match (event, chosen) {
        (None, Some(node)) if node == home => "That is the best node for it.".to_owned(),
        (None, Some(node)) => format!("The best node for it is {node}."),
        (None, None) => "It fits on no node.".to_owned(),
        (Some(Event::Drain), Some(node)) => format!("If {home} is drained, it migrates to {node}."),
        (Some(Event::Drain), None) => format!("If {home} is drained, it fits on no other node."),
        (Some(Event::Failure), Some(node)) if guest.ha => {
            format!("If {home} fails, it is recovered on {node}.")
        }
        (Some(Event::Failure), Some(node)) => {
            format!("If {home} fails, it could run on {node}, but it is not an HA resource.")
        }
        (Some(Event::Failure), None) => format!("If {home} fails, it fits on no other node."),
    };
    let row = |one: &Verdict| vec![one.node.clone(), one.outcome.to_owned(), one.summary.clone()];
    let table = tabulate(&["NODE", "VERDICT", "WHY"], nodes.iter().map(row));
    format!("{label} is on {home}. {result}\n\n{table}")
}
