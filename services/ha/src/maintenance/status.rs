//! The mover's file as API messages.

use ha_core::mover::migrations_of;
use prost_types::Timestamp;
use quorate_formats::ha::maintenance::{Node, Phase, Progress, Rebalancing, State};
use quorate_proto::ha::v1::{self as api, guest_progress, node_maintenance};

fn time(seconds: u64) -> Option<Timestamp> {
    Some(Timestamp { seconds: seconds.try_into().ok()?, nanos: 0 })
}

pub(super) fn node(name: &str, node: &Node) -> api::NodeMaintenance {
    let phase = match node.phase {
        Phase::Draining => node_maintenance::Phase::Draining,
        Phase::Drained => node_maintenance::Phase::Drained,
        Phase::Returning => node_maintenance::Phase::Returning,
        Phase::Blocked => node_maintenance::Phase::Blocked,
    };
    api::NodeMaintenance {
        node: name.to_owned(),
        enabled: node.enabled,
        phase: phase.into(),
        user: node.user.clone(),
        since: time(node.since),
        guests: node.guests.iter().map(|(vmid, progress)| guest(*vmid, progress)).collect(),
    }
}

pub(super) fn rebalancing(run: &Rebalancing) -> api::Rebalancing {
    api::Rebalancing {
        id: run.id,
        user: run.user.clone(),
        since: time(run.since),
        running: run.is_running(),
        guests: migrations_of(run).iter().map(|(vmid, progress)| guest(*vmid, progress)).collect(),
    }
}

fn guest(vmid: u32, progress: &Progress) -> api::GuestProgress {
    api::GuestProgress {
        vmid,
        state: state(progress.state).0.into(),
        target: progress.target.clone(),
        cause: progress.cause.clone(),
        failures: progress.failed.len().try_into().unwrap_or(u32::MAX),
    }
}

fn state(state: State) -> (guest_progress::State, &'static str) {
    use guest_progress::State as Api;
    match state {
        State::Waiting => (Api::Waiting, "waiting"),
        State::Moving => (Api::Moving, "moving to"),
        State::Stopping => (Api::Stopping, "shutting down"),
        State::Starting => (Api::Starting, "starting"),
        State::Blocked => (Api::Blocked, "blocked"),
        State::Left => (Api::Left, "left running"),
        State::ShutDown => (Api::ShutDown, "shut down"),
        State::Moved => (Api::Moved, "moved to"),
    }
}

/// A guest's progress as a line of a task's log.
pub(super) fn line(vmid: u32, progress: &Progress) -> String {
    let mut line = format!("guest {vmid}: {}", state(progress.state).1);
    if matches!(progress.state, State::Moving | State::Moved) {
        line += &format!(" '{}'", progress.target);
    }
    if progress.cause.is_empty() { line } else { format!("{line}: {}", progress.cause) }
}
