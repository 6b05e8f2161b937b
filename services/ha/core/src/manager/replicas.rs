//! The manager's rules for guests with replicated disks. The record of a guest moves with its config, by compare-and-swap.

use quorate_formats::guest::lease;

use super::{EDITS_MAX, Health, Round};
use crate::{
    model::Promotion,
    resources::{RequestedState, Resource},
    sid::Sid,
    status::{AgentState, Service, State},
};

impl Round<'_> {
    /// Why a guest that no longer runs on its unresponsive node waits for that node nevertheless: a scheduled replica lacks the
    /// newest writes, so it serves only a guest that is to run and whose node is gone.
    pub(super) fn scheduled_objection(&self, sid: Sid, resource: &Resource, node: &str) -> Option<String> {
        self.cluster.inputs.inventory.replicas(sid.vmid()).filter(|replicas| !replicas.is_synchronous)?;
        let has_lease = self.files.agent(node).is_some_and(|(agent, _)| agent.state == AgentState::Active);
        let cause = if resource.wanted != RequestedState::Started {
            "the guest is not to run"
        } else if self.cluster.members.contains(node) {
            "that node is online; start its had"
        } else if has_lease {
            "that node's lease has not expired"
        } else {
            return None;
        };
        Some(format!("waiting for '{node}', because a replica would lack the newest writes, and {cause}"))
    }

    /// The reason of a guest on a fenced node, if none of its replicas is usable.
    pub(super) fn awaits_owner(&self, sid: Sid, node: &str) -> Option<String> {
        let replicas = self.cluster.inputs.inventory.replicas(sid.vmid())?;
        Some(format!(
            "waiting for '{node}', because no other node has usable disks: {}; if that node is lost, see 'pvesr promote --help'",
            replicas.objection()?
        ))
    }

    /// The change of the record for a move of a guest's config. The error is the service's reason.
    pub(super) fn promotion(
        &self,
        sid: Sid,
        service: &Service,
        target: &str,
    ) -> Result<Option<Promotion>, String> {
        let rejected = |cause: &str| format!("the move to '{target}' was rejected: {cause}");
        match self.cluster.inputs.inventory.promotion(sid.vmid(), target, self.cluster.clock) {
            Ok(Some(Promotion { data_time: Some(_), .. })) if service.state != State::Recovery => {
                Err(rejected("its replica lacks the newest writes; migrate the guest"))
            }
            result => result.map_err(|cause| rejected(&cause)),
        }
    }

    /// Logs the writes that a recovery gives up.
    pub(super) fn log_data_age(&mut self, sid: Sid, from: &str, target: &str, data_time: u64) {
        let age = self.cluster.clock.saturating_sub(data_time);
        self.manager.decisions.push(format!(
            "{sid} is recovered from its replica on '{target}', which is {age} s old; its later writes on '{from}' are lost"
        ));
    }

    /// Revokes the guest lease of a node that has handed a guest over for a failed disk, and was fenced before it released that.
    pub(super) fn revoke_after_handover(&mut self, sid: Sid, owner: &str) {
        let Some(holder) = self.files.lease_holder(sid).filter(|holder| *holder != owner) else { return };
        let record = self.cluster.inputs.inventory.sync_record(sid.vmid());
        let is_handed_over = record.is_some_and(|record| record.primary == owner && record.replica == holder);
        // A takeover in the same round would delete the lease again.
        if is_handed_over
            && self.health(holder) == Health::Fenced
            && self.health(owner) == Health::Online
            && let Some(edits) = self.stopped_preconditions(sid)
            // The manager's status, and the check of the maintenance file.
            && self.edits.len() + edits.len() + 2 <= EDITS_MAX
        {
            let path = lease::path(sid.guest());
            self.manager.decisions.push(format!("{sid}: {path} of the fenced node '{holder}' is revoked"));
            self.edits.extend(edits);
        }
    }
}
