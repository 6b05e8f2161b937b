//! Text and JSON output of `pvecm rolling-update`.

use std::fmt::Write as _;

use quorate_proto::cluster::v1::{NodeUpdatePlan, PlanRollingUpdateResponse, RebootPolicy, RollingUpdate};
use serde::Serialize;

use crate::{
    output::{printable, tabulate, vmid_list},
    time::{local, rfc3339, timestamp},
};

/// An update, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct Update {
    id: String,
    state: String,
    user: String,
    started: Option<String>,
    upid: String,
    package: Option<Package>,
    nodes: Vec<Node>,
    waiting_for: String,
    failure: String,
    restarted_guests: Vec<u32>,
    stopped_guests: Vec<u32>,
}

#[derive(Debug, Serialize)]
struct Package {
    name: String,
    sha256: String,
}

#[derive(Debug, Serialize)]
struct Node {
    name: String,
    step: String,
    rebooted: bool,
}

/// A log line, or the last state of a followed update. `-o json` prints one event per line.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(super) enum Event<'a> {
    Log { sequence: u64, text: &'a str, output: bool, warning: bool },
    Ended { update: &'a Update },
}

/// A plan, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct Plan {
    pub(super) ready: bool,
    nodes: Vec<NodePlan>,
    obstacles: Vec<String>,
}

#[derive(Debug, Serialize)]
struct NodePlan {
    node: String,
    command: Option<String>,
    reboot: Option<String>,
    in_maintenance: bool,
    moves: Vec<Move>,
    unchecked: u32,
    shutdowns: Vec<u32>,
    obstacles: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Move {
    vmid: u32,
    target: String,
    reason: String,
}

/// `if-needed` for `REBOOT_POLICY_IF_NEEDED`.
fn word(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase().replace('_', "-")
}

impl From<&RollingUpdate> for Update {
    fn from(update: &RollingUpdate) -> Self {
        let nodes = update.nodes.iter().map(|node| Node {
            name: node.name.clone(),
            step: word(node.step().as_str_name(), "UPDATE_STEP_"),
            rebooted: node.rebooted,
        });
        Self {
            id: update.id.clone(),
            state: word(update.state().as_str_name(), "ROLLING_UPDATE_STATE_"),
            user: update.user.clone(),
            started: rfc3339(update.start_time.as_ref()),
            upid: update.upid.clone(),
            package: update
                .options
                .clone()
                .and_then(|options| options.package)
                .map(|it| Package { name: it.name, sha256: it.sha256 }),
            nodes: nodes.collect(),
            waiting_for: update.waiting_for.clone(),
            failure: update.failure.clone(),
            restarted_guests: update.restarted_guests.clone(),
            stopped_guests: update.stopped_guests.clone(),
        }
    }
}

impl From<PlanRollingUpdateResponse> for Plan {
    fn from(PlanRollingUpdateResponse { nodes, obstacles }: PlanRollingUpdateResponse) -> Self {
        let ready = obstacles.is_empty() && nodes.iter().all(|node| node.obstacles.is_empty());
        let node = |plan: NodeUpdatePlan| NodePlan {
            reboot: (plan.reboot() != RebootPolicy::Unspecified)
                .then(|| word(plan.reboot().as_str_name(), "REBOOT_POLICY_")),
            node: plan.node,
            command: plan.has_command.then_some(plan.command),
            in_maintenance: plan.in_maintenance,
            moves: plan
                .moves
                .into_iter()
                .map(|one| Move { vmid: one.vmid, target: one.target, reason: one.reason })
                .collect(),
            unchecked: plan.unchecked,
            shutdowns: plan.shutdowns,
            obstacles: plan.obstacles,
        };
        Self { ready, nodes: nodes.into_iter().map(node).collect(), obstacles }
    }
}

pub(super) fn status_text(update: &RollingUpdate) -> String {
    let started = timestamp(update.start_time.as_ref()).map(local).unwrap_or_default();
    let Update { state, user, upid, package, nodes, waiting_for, failure, .. } = update.into();
    let facts = [
        ("State:", state),
        ("Started:", format!("{started} by {user}")),
        ("Task:", upid),
        ("Package:", package.map(|it| format!("{}, SHA-256 {}", it.name, it.sha256)).unwrap_or_default()),
        ("Waiting:", waiting_for),
        ("Failure:", failure),
    ];
    let mut text = String::new();
    for (name, value) in facts.iter().filter(|(_, value)| !value.is_empty()) {
        let _ = writeln!(text, "{name:<9}{value}");
    }
    for (name, vmids) in [("Restarted", &update.restarted_guests), ("Stopped", &update.stopped_guests)] {
        if !vmids.is_empty() {
            let _ = writeln!(text, "{name} guests: {}", vmid_list(vmids));
        }
    }
    let row = |node: Node| vec![node.name, node.step, if node.rebooted { "yes" } else { "no" }.to_owned()];
    format!("{text}\n{}", tabulate(&["NODE", "STEP", "REBOOTED"], nodes.into_iter().map(row)))
}

pub(super) fn plan_text(plan: &Plan) -> String {
    let mut text = String::new();
    for (number, node) in (1..).zip(&plan.nodes) {
        let _ = writeln!(
            text,
            "{number}. {}{}",
            node.node,
            if node.in_maintenance { " (stays in maintenance)" } else { "" }
        );
        let mut line = |name: &str, value: &str| {
            let _ = writeln!(text, "   {name:<10}{value}");
        };
        line("command:", &printable(node.command.as_deref().unwrap_or("-")));
        line("reboot:", node.reboot.as_deref().unwrap_or("-"));
        for Move { vmid, target, reason } in &node.moves {
            line("move:", &format!("guest {vmid} to {target}: {reason}"));
        }
        if node.unchecked > 0 {
            line(
                "warning:",
                &format!(
                    "{} of these migrations could not be checked; the drain may yet reject them",
                    node.unchecked
                ),
            );
        }
        for vmid in &node.shutdowns {
            line("stop:", &format!("guest {vmid}, which fits on no other node"));
        }
        for obstacle in &node.obstacles {
            line("obstacle:", obstacle);
        }
    }
    for obstacle in &plan.obstacles {
        let _ = writeln!(text, "obstacle: {obstacle}");
    }
    let verdict = if plan.ready { "The update can start." } else { "The update cannot start." };
    format!("{text}\n{verdict} Nothing was changed.\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchecked_migrations_are_a_warning_and_no_obstacle() {
        let nodes = [0, 2].map(|unchecked| NodeUpdatePlan { unchecked, ..NodeUpdatePlan::default() }).into();
        let text = plan_text(&PlanRollingUpdateResponse { nodes, obstacles: Vec::new() }.into());
        assert_eq!(text.matches("warning:").count(), 1, "{text}");
        assert!(text.contains("2 of these migrations") && text.contains("The update can start."), "{text}");
    }
}
