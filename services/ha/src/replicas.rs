//! How the replicas of a guest's local disks appear in the status of its resource, and in the failover capacity.

use ha_core::{Sid, manager::Health};
use placement_core::Cluster;
use prost_types::Timestamp;
use quorate_proto::ha::v1::Service;

use crate::{mirror::Snapshot, status::time};

/// The most guests that the warnings of one response name.
const WARNINGS_MAX: usize = 20;

/// Adds the nodes on which HA could restart a replicated guest now, or why there is none. Call it after [`crate::fencing::describe`].
pub(crate) fn describe(
    snapshot: &Snapshot,
    sid: Sid,
    health: impl Fn(&str) -> Option<Health>,
    service: &mut Service,
) {
    let Some(replicas) = snapshot.inventory.replicas(sid.vmid()) else { return };
    replicas.mode().clone_into(&mut service.replication);
    service.unprotected_since = replicas.unprotected_since.and_then(time);
    let is_unguarded =
        snapshot.files.lease_holder(sid).is_some() && !matches!(&*service.fencing, "suspend" | "kill");
    let (mut cause, mut newest) = (replicas.objection().map(str::to_owned), None);
    for (node, data_time) in replicas.usable() {
        if is_unguarded {
            cause = Some("its node's lease does not guard it".to_owned());
        } else if snapshot.files.manager().maintenance.contains(node) {
            cause = Some(format!("the replica's node '{node}' is in maintenance"));
        } else if health(node) != Some(Health::Online) {
            cause = Some(format!("the replica's node '{node}' is not ready for guests"));
        } else {
            service.replicas.push(node.to_owned());
            newest = newest.max(data_time);
        }
    }
    service.replica_time = newest.and_then(time);
    service.unprotected_reason = cause.filter(|_| service.replicas.is_empty()).unwrap_or_default();
}

/// A warning for each active HA guest without a usable replica, on `node` or, if that is empty, on any.
pub(crate) fn warnings(model: &Cluster, node: &str) -> Vec<String> {
    let guests = model
        .guests
        .iter()
        .filter(|(_, it)| it.is_ha && it.is_active && (node.is_empty() || it.node == node));
    let mut all = guests.filter_map(|(vmid, guest)| {
        let replicas = guest.replicas.as_ref()?;
        let since =
            replicas.unprotected_since.and_then(time).map(|since: Timestamp| format!(" since {since}"));
        Some(format!("guest {vmid} is unprotected{}: {}", since.unwrap_or_default(), replicas.objection()?))
    });
    let mut warnings: Vec<String> = all.by_ref().take(WARNINGS_MAX).collect();
    let more = all.count();
    warnings
        .extend((more > 0).then(|| format!("{more} more guests are unprotected; see 'ha-manager status'")));
    warnings
}
