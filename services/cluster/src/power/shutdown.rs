//! The procedure of a cluster shutdown: hold all nodes, shut their guests down in order, power off the others, then this one.
//!
//! Each node records its own guests and its hold ends with its boot, so a cold start needs neither this node nor its journal.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use prost_types::Any;
use quorate_daemon::host_power;
use quorate_formats::guest::startup;
use quorate_proto::{
    cluster::v1::ClusterShutdownResult,
    guest::v1::{HoldGuestsRequest, HoldGuestsResponse},
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};

use super::{Power, plan};
use crate::{
    error::{Error, Result},
    procedure::{CONF_LOCK, Context, Procedure, pack},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Phase {
    Hold,
    Guests,
    PowerOff,
}

/// The journaled state.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ClusterShutdown {
    /// The coordinator is the last.
    nodes: Vec<String>,
    /// Continue without a node that fails.
    force: bool,
    /// The coordinator's boot. In a later one, the procedure must not power anything off.
    boot: String,
    phase: Phase,
    /// The nodes that have not confirmed their hold, which `force` tolerates.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unconfirmed: BTreeSet<String>,
}

impl Procedure for ClusterShutdown {
    const KIND: &'static str = "cluster-shutdown";
    const ROOT_ONLY: bool = false;
    type Env = Power;

    fn description(&self) -> String {
        "shut the cluster down".to_owned()
    }

    fn locks(&self) -> Vec<String> {
        vec![CONF_LOCK.to_owned()]
    }

    async fn run(mut self, power: Power, context: Context) -> Result<Any> {
        let has_rebooted = self.boot != host_power::boot_id(&power.node.root);
        if has_rebooted && self.phase == Phase::PowerOff {
            // A node that has missed its power-off still blocks its guests. After a cold start, others may still be off.
            if let Err(error) = power.release(&self.nodes).await {
                tracing::info!(%error, "cannot check that the node's hold has ended");
            }
            return Ok(self.result());
        }
        let stopped = match has_rebooted {
            true => Err(Error::cancelled().outcome("this node has rebooted")),
            false => self.stop_guests(&power, &context).await,
        };
        let Err(error) = stopped else { return self.power_off(&power, &context).await };
        context.step("starting the guests again");
        if let Err(error) = power.release(&self.nodes).await {
            context.warn(format!("{error}; run 'pvecm shutdown --cancel' when all nodes are reachable"));
        }
        Err(error)
    }
}

impl ClusterShutdown {
    pub(super) fn new(nodes: Vec<String>, force: bool, boot: String) -> Self {
        Self { unconfirmed: nodes.iter().cloned().collect(), nodes, force, boot, phase: Phase::Hold }
    }

    /// A refresh without a hold means a cancellation, so only a confirmed hold is refreshed.
    fn hold_request(&self, node: &str) -> HoldGuestsRequest {
        HoldGuestsRequest {
            dry_run: false,
            refresh: self.phase != Phase::Hold && !self.unconfirmed.contains(node),
        }
    }

    fn result(self) -> Any {
        pack("ClusterShutdownResult", &ClusterShutdownResult { nodes: self.nodes })
    }

    async fn stop_guests(&mut self, power: &Power, context: &Context) -> Result<()> {
        context.check_resumable()?;
        if self.phase == Phase::Hold {
            context.step("blocking guest starts, and recording the running guests");
            power.node.log(context.user(), "shutting the cluster down").await;
        }
        // A guest that cannot be stopped is left to its host's shutdown.
        let mut requested = BTreeSet::new();
        loop {
            let inventories = self.hold(power, context).await?;
            context.check_not_cancelled()?;
            let running = inventories.values().flat_map(plan::running);
            let group = startup::first_down(
                &running.filter(|(vmid, _)| !requested.contains(vmid)).collect::<Vec<_>>(),
            );
            self.phase = if group.is_empty() { Phase::PowerOff } else { Phase::Guests };
            context.save(self).await?;
            let Some(timeout) = group.iter().map(|(_, timeout)| *timeout).max() else { return Ok(()) };
            requested.extend(group.iter().map(|(vmid, _)| *vmid));
            let group: BTreeSet<u32> = group.iter().map(|(vmid, _)| vmid.get()).collect();
            let names: Vec<_> = group.iter().map(u32::to_string).collect();
            context.step(format!("shutting down guests: {}", names.join(", ")));
            let mut calls = Vec::new();
            for (node, inventory) in &inventories {
                let vmids: Vec<u32> =
                    inventory.running.keys().copied().filter(|vmid| group.contains(vmid)).collect();
                if !vmids.is_empty() {
                    calls.push(async move { power.shut_down(node, &vmids, timeout).await });
                }
            }
            let results = tokio::select! {
                results = join_all(calls) => results,
                () = context.cancelled() => return Err(Error::cancelled()),
            };
            for result in results {
                self.tolerate(result, context)?
                    .into_iter()
                    .flatten()
                    .for_each(|warning| context.warn(warning));
            }
        }
    }

    /// Begins or verifies the hold of each node, and returns its guests. A node that has already powered off is dropped.
    async fn hold(
        &mut self,
        power: &Power,
        context: &Context,
    ) -> Result<BTreeMap<String, HoldGuestsResponse>> {
        let results = join_all(self.nodes.iter().map(|node| power.hold(node, self.hold_request(node)))).await;
        let mut inventories = BTreeMap::new();
        for (node, result) in self.nodes.clone().into_iter().zip(results) {
            if result.as_ref().is_err_and(|error| error.is(Reason::NodeUnreachable))
                && self.phase == Phase::PowerOff
            {
                self.nodes.retain(|other| *other != node);
            } else if let Some(inventory) = self.tolerate(result, context)? {
                self.unconfirmed.remove(&node);
                inventories.insert(node, inventory);
            }
        }
        Ok(inventories)
    }

    /// Turns a node's failure into a warning, with `force` or once nodes are powering off.
    fn tolerate<T>(&self, result: Result<T>, context: &Context) -> Result<Option<T>> {
        match result {
            Err(error)
                if (self.force || self.phase == Phase::PowerOff) && !error.is(Reason::ProcedureCancelled) =>
            {
                context.warn(error.message());
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// A node that fails does not keep the others running.
    async fn power_off(self, power: &Power, context: &Context) -> Result<Any> {
        let (others, own) = self.nodes.split_at(self.nodes.len().saturating_sub(1));
        let mut failures = Vec::new();
        for nodes in [others, own] {
            if !nodes.is_empty() {
                context.step(format!("powering off {}", nodes.join(", ")));
            }
            let results =
                join_all(nodes.iter().map(|node| power.power_off(node, false, context.user()))).await;
            for error in results.into_iter().filter_map(Result::err) {
                context.warn(error.message());
                failures.push(error.message().to_owned());
            }
        }
        if failures.is_empty() {
            return Ok(self.result());
        }
        let message = "the guests are shut down, but not every node has confirmed its power-off";
        let remedy = "power those nodes off by hand, or restart their guests with 'pvecm shutdown --cancel'";
        Err(Error::precondition(Reason::PowerFailed, message).with_lines(failures).with_remedy(remedy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_missed_the_hold_does_not_cancel_a_forced_shutdown() {
        let stored = serde_json::json!({
            "nodes": ["b", "a"], "force": true, "boot": "1/2/0", "phase": "guests", "unconfirmed": ["b"]
        });
        let procedure: ClusterShutdown = serde_json::from_value(stored).unwrap();
        assert_eq!(["a", "b"].map(|node| procedure.hold_request(node).refresh), [true, false]);
    }

    #[test]
    fn the_journaled_state_keeps_its_format() {
        for phase in ["hold", "guests", "power_off"] {
            let stored =
                serde_json::json!({"nodes": ["b", "a"], "force": false, "boot": "1/2/0", "phase": phase});
            let procedure: ClusterShutdown = serde_json::from_value(stored.clone()).unwrap();
            assert_eq!(serde_json::to_value(procedure).unwrap(), stored);
        }
    }
}
