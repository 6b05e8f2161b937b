//! The checks of a cluster shutdown, and the order of its guests.

use futures_util::future::join_all;
use quorate_formats::guest::startup::{self, Startup};
use quorate_proto::{
    cluster::v1::ShutDownClusterResponse,
    guest::v1::{HoldGuestsRequest, HoldGuestsResponse},
    quorum::v1::quorum_node::State,
};
use quorate_types::{Reason, Vmid};

use super::Power;
use crate::error::{Error, Result};

/// The running guests of a node.
pub(super) fn running(inventory: &HoldGuestsResponse) -> impl Iterator<Item = (Vmid, Startup)> {
    let guests = inventory.running.iter();
    guests.filter_map(|(vmid, text)| {
        Some((Vmid::try_from(*vmid).ok()?, Startup::parse(text).unwrap_or_default()))
    })
}

impl Power {
    /// Checks all nodes, and reports their obstacles together.
    pub(super) async fn plan(&self, force: bool) -> Result<ShutDownClusterResponse> {
        let votes = self.node.daemons.quorum_status().await?;
        let nodes = self.online(&votes);
        // `force` overrides the warnings only.
        let (mut obstacles, mut warnings, mut guests) = (Vec::new(), Vec::new(), Vec::new());
        if !votes.quorate && self.node.local_conf().is_some() {
            warnings.push("this node has no quorum".to_owned());
        }
        let offline =
            votes.nodes.iter().filter(|node| node.state() != State::Member && !node.name.is_empty());
        warnings.extend(offline.map(|node| format!("node '{}' is offline, and is not shut down", node.name)));
        match crate::update::stored(&self.node).await {
            Ok(Some(update)) if update.state.is_active() => {
                obstacles.push("a rolling update is running; pause or cancel it".to_owned());
            }
            Ok(_) => {}
            Err(error) => warnings.push(format!("a rolling update may be running: {}", error.message())),
        }
        let checks = nodes.iter().map(|node| async move {
            self.power_off(node, true, "").await?;
            self.hold(node, HoldGuestsRequest { dry_run: true, refresh: false }).await
        });
        for check in join_all(checks).await {
            match check {
                Ok(inventory) => {
                    guests.extend(running(&inventory));
                    let locked = inventory.locked.iter();
                    warnings.extend(
                        locked.map(|(vmid, lock)| format!("guest {vmid} has a running task ({lock})")),
                    );
                }
                Err(error) => obstacles.push(error.message().to_owned()),
            }
        }
        let remedy = obstacles.is_empty().then_some("to proceed regardless, use --force");
        if !force {
            obstacles.append(&mut warnings);
        }
        if !obstacles.is_empty() {
            let message = "cannot shut the cluster down; nothing was changed";
            return Err(Error::precondition(Reason::PowerNotReady, message)
                .with_lines(obstacles)
                .with_remedy(remedy));
        }
        let vmids = startup::plan(guests).iter().rev().map(|step| step.vmid.get()).collect();
        Ok(ShutDownClusterResponse { procedure_id: String::new(), nodes, vmids, warnings })
    }
}
