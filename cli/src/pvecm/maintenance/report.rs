//! Text and JSON output of `pvecm maintenance`.

use quorate_proto::ha::v1::{
    EnableMaintenanceResponse, GetMaintenanceStatusResponse, GuestProgress, NodeMaintenance, PlannedMove,
    guest_progress::State, node_maintenance::Phase,
};
use serde::Serialize;
use serde_json::json;

use super::{Enable, Unplaced};
use crate::{
    error::Error,
    output::{Output, vmid_list, warn, warn_all},
    pvecm::explain::Verdict,
    time::{local, rfc3339, timestamp},
};

/// The progress of a guest, as `-o json` prints it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Guest {
    pub(super) vmid: u32,
    pub(super) state: &'static str,
    target: String,
    pub(super) cause: String,
    failures: u32,
}

impl From<&GuestProgress> for Guest {
    fn from(guest: &GuestProgress) -> Self {
        let state = match guest.state() {
            State::Unspecified => "unknown",
            State::Waiting => "waiting",
            State::Moving => "moving",
            State::Stopping => "stopping",
            State::Starting => "starting",
            State::Blocked => "blocked",
            State::Left => "left",
            State::ShutDown => "shut_down",
            State::Moved => "moved",
        };
        let (target, cause) = (guest.target.clone(), guest.cause.clone());
        Self { vmid: guest.vmid, state, target, cause, failures: guest.failures }
    }
}

impl Guest {
    pub(super) fn text(&self) -> String {
        let mut text = match self.state {
            "moving" | "moved" => format!("{}: {} to {}", self.vmid, self.state, self.target),
            "left" => format!("{}: left running", self.vmid),
            state => format!("{}: {}", self.vmid, state.replace('_', " ")),
        };
        if self.failures > 0 {
            text += &format!(" after {} failed attempt(s)", self.failures);
        }
        if !self.cause.is_empty() {
            text += &format!(": {}", self.cause);
        }
        text
    }
}

/// A planned migration, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub(in crate::pvecm) struct Move {
    vmid: u32,
    r#type: String,
    source: String,
    target: String,
    reason: String,
    one_way: bool,
    /// Only in a rebalancing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<Verdict>,
}

impl From<&PlannedMove> for Move {
    fn from(planned: &PlannedMove) -> Self {
        let guest = planned.guest.clone().unwrap_or_default();
        let (target, reason) = (planned.target.clone(), planned.reason.clone());
        let (one_way, nodes) = (planned.one_way, planned.nodes.iter().cloned().map(Verdict::from).collect());
        Self { vmid: guest.vmid, r#type: guest.r#type, source: guest.node, target, reason, one_way, nodes }
    }
}

impl Move {
    pub(in crate::pvecm) fn text(&self) -> String {
        let how = if self.r#type == "lxc" { "restart" } else { "live" };
        let caveat =
            if self.one_way { "; with 'cpu: host', it cannot migrate back from that newer CPU" } else { "" };
        format!("{}: {} -> {} ({how}): {}{caveat}\n", self.vmid, self.source, self.target, self.reason)
    }

    /// Like [`Self::text`], with the verdict on each other node.
    pub(in crate::pvecm) fn explanation(&self) -> String {
        self.nodes.iter().skip(1).fold(self.text(), |text, verdict| text + "  " + &verdict.line() + "\n")
    }
}

fn phase_word(phase: Phase) -> &'static str {
    match phase {
        Phase::Unspecified => "unknown",
        Phase::Draining => "draining",
        Phase::Drained => "drained",
        Phase::Returning => "returning",
        Phase::Blocked => "blocked",
    }
}

/// Prints the drain plan, and returns whether it is feasible.
pub(super) fn print_plan(
    args: &Enable,
    response: EnableMaintenanceResponse,
    out: &mut Output<'_>,
) -> Result<bool, Error> {
    let EnableMaintenanceResponse { plan, already_enabled, stopped, unchecked, warnings } = response;
    warn_all(&warnings);
    crate::ha::warn_of_unchecked(unchecked);
    let plan = plan.unwrap_or_default();
    let moves: Vec<Move> = plan.moves.iter().map(Move::from).collect();
    let mut text: String = moves.iter().map(Move::text).collect();
    let fate = match args.unplaced {
        None => "fits nowhere",
        Some(Unplaced::Leave) => "to be left running",
        Some(Unplaced::Shutdown) => "to be shut down",
    };
    let mut unplaced = Vec::new();
    for guest in &plan.unplaced {
        let vmid = guest.guest.as_ref().map_or(0, |guest| guest.vmid);
        text += &format!("{vmid}: {fate}: {}\n", guest.reason);
        unplaced.push(json!({ "vmid": vmid, "reason": guest.reason }));
    }
    if !stopped.is_empty() {
        text += &format!("stopped guests stay on the node: {}\n", vmid_list(&stopped));
    }
    let is_feasible = unplaced.is_empty() || args.unplaced.is_some();
    let state = match (args.dry_run, already_enabled) {
        (true, _) if is_feasible => "can be drained; nothing was changed",
        (true, _) => "cannot be drained without --unplaced; nothing was changed",
        (false, true) => "is already in maintenance",
        (false, false) => "is now in maintenance",
    };
    let document = json!({
        "event": "plan", "node": args.node, "already_enabled": already_enabled,
        "moves": moves, "unplaced": unplaced, "stopped": stopped, "warnings": warnings,
    });
    out.line(&document, || format!("{text}node '{}' {state}", args.node))?;
    Ok(is_feasible)
}

fn heading(user: &str, since: Option<&prost_types::Timestamp>, nobody: &str) -> String {
    let who = if user.is_empty() { nobody.to_owned() } else { format!("by {user}") };
    format!("{who}, {}", timestamp(since).map_or_else(|| "-".to_owned(), local))
}

/// Prints the status of `node`, or of all nodes and the rebalancing if it is empty.
pub(super) fn print_status(
    node: &str,
    status: &GetMaintenanceStatusResponse,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let guests = |guests: &[GuestProgress]| guests.iter().map(Guest::from).collect::<Vec<_>>();
    let lines = |all: &[GuestProgress]| {
        guests(all).iter().map(|guest| format!("  {}\n", guest.text())).collect::<Vec<_>>().concat()
    };
    let (mut text, mut nodes) = (String::new(), Vec::new());
    for one in &status.nodes {
        let NodeMaintenance { node, enabled, user, since, .. } = one;
        let (phase, change) = (phase_word(one.phase()), if *enabled { "enabled" } else { "disabled" });
        let who = heading(user, since.as_ref(), "through the HA manager");
        text += &format!("{node}: {phase} ({change} {who})\n{}", lines(&one.guests));
        nodes.push(json!({
            "node": node, "enabled": enabled, "phase": phase, "user": user,
            "since": rfc3339(since.as_ref()), "guests": guests(&one.guests),
        }));
    }
    if nodes.is_empty() {
        text = if node.is_empty() {
            "no node is in maintenance\n".to_owned()
        } else {
            format!("node '{node}' is not in maintenance\n")
        };
    }
    let rebalancing = status.rebalancing.as_ref().filter(|_| node.is_empty()).map(|run| {
        let state = if run.running { "rebalancing" } else { "last rebalancing" };
        let who = heading(&run.user, run.since.as_ref(), "automatically");
        text += &format!("{state} (started {who})\n{}", lines(&run.guests));
        json!({ "running": run.running, "user": run.user, "since": rfc3339(run.since.as_ref()), "guests": guests(&run.guests) })
    });
    out.answer(&json!({ "quorate": status.quorate, "nodes": nodes, "rebalancing": rebalancing }), || text)?;
    if !status.quorate && !out.is_json() {
        warn("this node has no quorum, so the status may be out of date");
    }
    Ok(())
}
