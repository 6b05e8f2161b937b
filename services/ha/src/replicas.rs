//! How the replicas of a guest's local disks appear in the status of its resource.

use ha_core::{
    Sid,
    verdict::{Situation, Verdict},
};
use quorate_proto::ha::v1::Service;

use crate::status::time;

/// Adds the nodes on which HA could restart a replicated guest now, or why there is none. Call it after [`crate::fencing::describe`].
pub(crate) fn describe(situation: &Situation<'_>, sid: Sid, verdict: &Verdict, service: &mut Service) {
    let Some(replicas) = situation.inventory.replicas(sid.vmid()) else { return };
    replicas.mode().clone_into(&mut service.replication);
    service.unprotected_since = replicas.unprotected_since.and_then(time);
    let is_unguarded =
        situation.files.lease_holder(sid).is_some() && !matches!(&*service.fencing, "suspend" | "kill");
    let ready: Vec<_> = situation.ready_replicas(&replicas).filter(|_| !is_unguarded).collect();
    service.replicas = ready.iter().map(|(node, _)| (*node).to_owned()).collect();
    service.replica_time = ready.iter().filter_map(|(_, data_time)| *data_time).max().and_then(time);
    if ready.is_empty() {
        replicas.objection().unwrap_or(&verdict.reason).clone_into(&mut service.unprotected_reason);
    }
}
