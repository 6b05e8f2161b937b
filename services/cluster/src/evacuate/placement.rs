//! The targets of an evacuation, which had's planner chooses and migrationd checks.

use std::time::Duration;

use clusterd_base::retry;
use quorate_daemon::client::deadline;
use quorate_proto::{
    ha::v1::{PlacementGuest, Plan, PlanDrainRequest, PlannedMove, UnplacedGuest},
    migration::v1::{CheckRequest, MigrateRequest},
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::{
    clients::{Clients, Principal},
    options::Options,
};
use crate::error::Result;

/// Deadline of a call to the planner.
const PLAN_TIMEOUT: Duration = Duration::from_secs(30);
/// Deadline of one guest's preflight checks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long calls are retried while had restarts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A guest to migrate. The first of its targets is the planned one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Placement {
    pub(super) vmid: u32,
    pub(super) targets: Vec<String>,
}

impl From<PlannedMove> for Placement {
    fn from(planned: PlannedMove) -> Self {
        let guest = planned.guest.unwrap_or_default();
        Self { vmid: guest.vmid, targets: vec![planned.target] }
    }
}

/// The VMID of a guest without a target, and why it has none.
pub(super) fn obstacle(unplaced: &UnplacedGuest) -> (u32, String) {
    let vmid = unplaced.guest.as_ref().map_or(0, |guest| guest.vmid);
    (vmid, format!("it fits on no other node: {}", unplaced.reason))
}

/// Plans the migration of the selected guests of the node but those that are `staying`.
pub(super) async fn plan(clients: &Clients, options: &Options, mut staying: Vec<u32>) -> Result<Plan> {
    if !options.vmids.is_empty() {
        let all = clients.store.guests().await?.into_iter().map(|guest| guest.vmid);
        staying.extend(all.filter(|vmid| !options.selects(*vmid)));
    }
    let (node, targets) = (options.node.clone(), options.targets.clone());
    let request = PlanDrainRequest { node, targets, staying, only_active: false };
    let call = || async { clients.planner().plan_drain(deadline(request.clone(), PLAN_TIMEOUT)).await };
    let response = retry::within(
        RETRY_TIMEOUT,
        RETRY_INTERVAL,
        |status: &Status| status.code() == Code::Unavailable,
        call,
    )
    .await;
    let response = response.map_err(|status| clients.explain("had", status))?;
    let mut plan = response.into_inner().plan.unwrap_or_default();
    // A guest may have been created since they were listed.
    let is_selected = |guest: Option<&PlacementGuest>| guest.is_some_and(|guest| options.selects(guest.vmid));
    plan.moves.retain(|planned| is_selected(planned.guest.as_ref()));
    plan.unplaced.retain(|unplaced| is_selected(unplaced.guest.as_ref()));
    Ok(plan)
}

/// The obstacles that migrationd's preflight checks find for a planned move.
pub(super) async fn check(
    clients: &Clients,
    principal: &Principal,
    options: &Options,
    planned: &PlannedMove,
) -> Vec<String> {
    let guest = planned.guest.clone().unwrap_or_default();
    // An HA guest is checked as the HA manager would migrate it.
    let hand_to_ha = guest.r#type == "qemu" || planned.local_volumes;
    let migrate = MigrateRequest { hand_to_ha, ..options.migrate_request(guest.vmid, &planned.target) };
    let mut request = principal.request(CheckRequest { migrate: Some(migrate) });
    request.set_timeout(CHECK_TIMEOUT);
    let checked = clients.migrations().check(request).await;
    match checked.map_err(|status| clients.explain("migrationd", status)) {
        Ok(response) => response.into_inner().obstacles,
        // HA relocates a container on shared storage without migrationd.
        Err(error) if error.is(Reason::HaManaged) => Vec::new(),
        Err(error) => vec![error.message().to_owned()],
    }
}
