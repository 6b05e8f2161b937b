//! `pve-firewall simulate`: would this packet pass?

use std::{fmt::Write as _, str::FromStr};

use quorate_proto::firewall::v1::{self as api, place};
use serde::Serialize;

use crate::{client::Client, error::Error, output::Output};

/// Simulate the first packet of a connection against the rules; nothing is sent
///
/// Uses the ruleset compiled from the current files, and shows the rule that decides.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Source: outside, host, or a guest such as vm100, ct101 or vm100/net1
    #[arg(long, default_value = "outside", value_name = "PLACE")]
    from: End,
    /// Destination, in the same format as --from
    #[arg(long, default_value = "host", value_name = "PLACE")]
    to: End,
    /// Protocol: tcp, udp, icmp, ...
    #[arg(long, short = 'p', default_value = "tcp")]
    protocol: String,
    /// Destination port, or the type number for ICMP
    #[arg(long, default_value_t = 0)]
    dport: u16,
    /// Source port
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    sport: u16,
    /// Source address [default: an address that no rule refers to]
    #[arg(long, default_value = "", hide_default_value = true)]
    source: String,
    /// Destination address [default: an address that no rule refers to]
    #[arg(long, default_value = "", hide_default_value = true)]
    dest: String,
    /// Host interface on which the packet arrives or leaves [default: one that no rule refers to]
    #[arg(long, short = 'i', default_value = "", hide_default_value = true, value_name = "NAME")]
    interface: String,
    /// Show every rule list that the packet traverses
    #[arg(long)]
    verbose: bool,
}

/// One end of a packet's way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Outside,
    Host,
    Guest { vmid: u32, card: u32 },
}

impl FromStr for End {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let guest = || {
            let guest = text.strip_prefix("vm").or_else(|| text.strip_prefix("ct"))?;
            let (vmid, card) = guest.split_once("/net").unwrap_or((guest, "0"));
            Some(Self::Guest { vmid: vmid.parse().ok()?, card: card.parse().ok()? })
        };
        match text {
            "outside" => Ok(Self::Outside),
            "host" => Ok(Self::Host),
            _ => guest()
                .ok_or_else(|| "expected outside, host, or a guest such as vm100 or vm100/net1".to_owned()),
        }
    }
}

impl From<End> for api::Place {
    fn from(end: End) -> Self {
        let place = match end {
            End::Outside => place::Place::Outside(place::Outside {}),
            End::Host => place::Place::Node(place::Node {}),
            End::Guest { vmid, card } => place::Place::Guest(place::Guest { vmid, card }),
        };
        Self { place: Some(place) }
    }
}

/// The result, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Simulation {
    action: &'static str,
    steps: Vec<Step>,
}

#[derive(Debug, Serialize)]
struct Step {
    list: String,
    action: &'static str,
    origin: String,
}

const fn word(action: api::Action) -> &'static str {
    match action {
        api::Action::Accept | api::Action::Unspecified => "ACCEPT",
        api::Action::Drop => "DROP",
        api::Action::Reject => "REJECT",
    }
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = api::SimulateRequest {
        from: Some(args.from.into()),
        to: Some(args.to.into()),
        source: args.source,
        destination: args.dest,
        protocol: args.protocol,
        source_port: args.sport.into(),
        port: args.dport.into(),
        interface: args.interface,
    };
    let request = client.request(request);
    let answer = client.firewall().simulate(request).await?.into_inner();
    let action = word(answer.action());
    let step = |step: api::simulate_response::Step| Step {
        action: word(step.action()),
        list: step.list,
        origin: step.origin,
    };
    let answer = Simulation { action, steps: answer.steps.into_iter().map(step).collect() };
    out.answer(&answer, || text(&answer, args.verbose))
}

fn text(answer: &Simulation, verbose: bool) -> String {
    let mut text = format!("ACTION: {}\n", answer.action);
    let shown = if verbose { 0 } else { answer.steps.len().saturating_sub(1) };
    for step in &answer.steps[shown..] {
        let _ = writeln!(text, "  {}: {} by {}", step.list, step.action, step.origin);
    }
    if answer.steps.is_empty() {
        text.push_str("  no rules apply to this packet\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_a_place_or_a_guests_card() {
        assert_eq!("vm100/net1".parse::<End>(), Ok(End::Guest { vmid: 100, card: 1 }));
        assert_eq!("ct101".parse::<End>(), Ok(End::Guest { vmid: 101, card: 0 }));
        assert!("hp1".parse::<End>().is_err());
    }

    #[test]
    fn the_rule_that_decides_is_named() {
        let step =
            |list: &str, action, origin: &str| Step { list: list.into(), action, origin: origin.into() };
        let steps = vec![
            step("guest 100 net0 out", "ACCEPT", "policy_out"),
            step("node in", "DROP", "firewall/cluster.fw:4"),
        ];
        let answer = Simulation { action: "DROP", steps };
        assert_eq!(text(&answer, false), "ACTION: DROP\n  node in: DROP by firewall/cluster.fw:4\n");
        assert_eq!(text(&answer, true).lines().count(), 3);
    }
}
