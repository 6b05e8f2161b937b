//! Builds the core's view of a VM from QEMU's responses.

use guest_core::command_line::replication::quorum_node;
use replication_core::{
    primary::{self, Fault, Graph, Run},
    replica::ExportId,
};
use serde_json::Value;

use super::{Nodes, State, bitmaps, copy, device, graph, local_top, nodes};
use crate::{error::Error, fleecing, vm::Vm};

/// A VM as its driver sees it.
#[derive(Debug, Clone, Copy)]
pub struct Observed {
    /// The core's view.
    pub vm: primary::Vm,
    /// The guest has powered off, and no backup needs its QEMU.
    pub has_shut_down: bool,
    /// A migration is running, or has deactivated the disks.
    pub is_migrating: bool,
    /// A migration has deactivated the disks, so their graph must not change.
    pub is_inactive: bool,
}

/// Queries a VM. It waits while QEMU is blocked or suspended.
pub async fn observe(vm: &Vm) -> Result<Observed, Error> {
    let _gate = vm.replication.gate.lock().await;
    // The status comes first: a failure that has paused the VM is then among the later responses.
    let status = status(vm).await?;
    let devices = vm.send("query-block", Value::Null).await?;
    let nodes = nodes(vm).await?;
    let is_inactive = is_inactive(&status);
    let is_migrating = is_inactive || is_migration_active(vm).await?;
    let failures = vm.replication.read_failures();
    let is_running = is_running(&status);
    if is_running {
        // A migration and `qm monitor` resume a VM directly.
        vm.replication.update(|state| (state.should_run, state.is_held) = (true, false));
        vm.replication.trust_failures();
    }
    let state = vm.replication.state();
    let graph = graph_of(&state, &devices, &nodes);
    let fault = match has_failed_request(vm, &status, &devices) {
        _ if failures.local && graph != Graph::Detached => Some(Fault::Local),
        false => None,
        true if failures.replica && !failures.local => Some(Fault::Replica),
        true if graph == Graph::Detached => Some(Fault::Local),
        true => Some(Fault::Unknown),
    };
    let may_resume = state.should_run && matches!(status.as_str(), "paused" | "io-error" | "prelaunch");
    let run = if is_running {
        Run::Running
    } else if may_resume && (state.is_held || status == "io-error" && fault.is_some()) {
        Run::Held
    } else {
        Run::Paused
    };
    let is_fleecing = fleecing::is_active(&nodes);
    Ok(Observed {
        vm: primary::Vm { run, graph, fault, bitmaps: bitmaps::summary(&state, &nodes) },
        has_shut_down: matches!(status.as_str(), "shutdown" | "guest-panicked") && !is_fleecing,
        is_migrating,
        is_inactive,
    })
}

fn graph_of(state: &State, devices: &Value, nodes: &Nodes) -> Graph {
    let all = |is_expected: &dyn Fn(&str, &str) -> bool| {
        state.disks.keys().all(|key| top_node(devices, key).is_some_and(|top| is_expected(key, top)))
    };
    match &state.export {
        _ if nodes.keys().any(|name| name.starts_with(graph::PLACEHOLDER_PREFIX)) => Graph::Broken,
        None if all(&|key, top| top == local_top(nodes, key)) => Graph::Detached,
        Some(export)
            if !state.is_broken
                && state.is_gated()
                && all(&|key, top| top == quorum_node(key) || top == copy::filter_node(key)) =>
        {
            Graph::Attached(ExportId(export.id))
        }
        _ => Graph::Broken,
    }
}

/// The node on which a disk's device is, in the response to `query-block`.
pub(super) fn top_node<'a>(devices: &'a Value, key: &str) -> Option<&'a str> {
    device(devices, key)?["inserted"]["node-name"].as_str()
}

/// Whether a request to a replicated disk may wait for its retry.
///
/// QEMU never resets the `io-status` of a disk that was added by `-blockdev`, so it counts only if an error has paused the VM, or
/// may have happened unseen during another pause. One that was seen has broken the graph, or is a local failure.
pub(super) fn has_failed_request(vm: &Vm, status: &str, devices: &Value) -> bool {
    let has_failed = |key: &String| {
        device(devices, key).and_then(|device| device["io-status"].as_str()).is_some_and(|it| it != "ok")
    };
    let may_wait =
        status == "io-error" || !is_running(status) && vm.replication.read_failures().may_be_missed;
    may_wait && vm.replication.keys().iter().any(has_failed)
}

pub(super) async fn status(vm: &Vm) -> Result<String, Error> {
    Ok(vm.send("query-status", Value::Null).await?["status"].as_str().unwrap_or_default().to_owned())
}

/// A guest in ACPI S3 can wake up by itself.
pub(super) fn is_running(status: &str) -> bool {
    matches!(status, "running" | "suspended")
}

pub(super) fn is_inactive(status: &str) -> bool {
    matches!(status, "inmigrate" | "finish-migrate" | "postmigrate")
}

pub(super) async fn is_migration_active(vm: &Vm) -> Result<bool, Error> {
    let migration = vm.send("query-migrate", Value::Null).await?;
    Ok(!matches!(migration["status"].as_str(), None | Some("none" | "completed" | "failed" | "cancelled")))
}
