//! Decides when a synchronous replica is given up, and which node gets the new one.
//!
//! Each node decides for its own VMs, so a node that is offline heals nothing. The records show every node which copies are
//! under way, and that queues them without a coordinator.

use std::{collections::BTreeSet, time::Duration};

use quorate_formats::replication::sync::State;

use crate::{NodeState, Planner};

/// A replica that has been stale for this long while its node was online is not about to catch up. It exceeds the
/// longest pause between two attempts of a resync.
pub const STALL: Duration = Duration::from_secs(180);

/// How long a replica stays on a node that an administrator has drained, so that a mistaken drain costs no copy.
pub const DRAIN_DELAY: Duration = Duration::from_secs(10);

/// The active synchronous job of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncJob {
    /// The VM.
    pub vmid: u32,
    /// The node with the replica.
    pub replica: String,
    /// The state of the replica.
    pub state: State,
    /// The replica has writes that the VM lacks.
    pub is_diverged: bool,
    /// Its node does not have a whole copy.
    pub is_partial: bool,
    /// How long the replica's node has been offline or in maintenance. Otherwise, how long the replica has been stale since then,
    /// or since it was last current.
    pub waited: Duration,
    /// An attempt to move the replica has just failed.
    pub is_postponed: bool,
}

/// The inputs of one node's decision.
#[derive(Debug, Clone, Copy)]
pub struct Healing<'a> {
    /// The deciding node.
    pub node: &'a str,
    /// The jobs of all nodes.
    pub jobs: &'a [SyncJob],
    /// How long a replica's node may be offline or in maintenance.
    pub timeout: Duration,
    /// The nodes that an administrator has put into maintenance, for an unknown time. Those of a rolling update are not among
    /// them: they return within minutes, and their replicas then need only the blocks that have changed.
    pub drained: &'a BTreeSet<String>,
    /// The quorum rests on an override, so the absent nodes may have a history of their own.
    pub is_overridden: bool,
}

/// A replica that has to be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replacement {
    /// The VM.
    pub vmid: u32,
    /// Why, as a clause.
    pub cause: String,
    /// The new node, or why there is none.
    pub target: Result<String, String>,
}

impl Planner<'_> {
    /// The next replica to replace. `None` if none has to be, or if each of them waits for another copy from the same node or
    /// to the same target.
    #[must_use]
    pub fn heal(&self, healing: &Healing<'_>) -> Option<Replacement> {
        // A running VM waits for no copy of a stopped one.
        self.heal_among(healing, false).or_else(|| self.heal_among(healing, true))
    }

    fn heal_among(&self, healing: &Healing<'_>, includes_stopped: bool) -> Option<Replacement> {
        let state = |name: &str| self.host_index(name).map(|host| self.hosts[host].state);
        let is_online = |name: &str| state(name).is_some_and(|state| state != NodeState::Offline);
        // HA recovers no guest on a node in maintenance, so even a current replica there does not protect the VM.
        let is_in_maintenance = |name: &str| state(name) == Some(NodeState::Maintenance);
        let takes_guests = |name: &str| is_online(name) && !is_in_maintenance(name);
        if healing.is_overridden || !is_online(healing.node) {
            return None;
        }
        let jobs = healing.jobs.iter().filter(|job| !job.is_diverged);
        let jobs = jobs.filter_map(|job| Some((job, self.cluster.guests.get(&job.vmid)?)));
        let jobs = jobs.filter(|(_, guest)| guest.is_active || includes_stopped);
        let copies = jobs.clone().filter(|(job, guest)| {
            (job.state == State::Syncing
                || (job.state == State::Stale
                    && job.waited < STALL
                    && !healing.drained.contains(&job.replica)))
                && is_online(&job.replica)
                && is_online(&guest.node)
        });
        let (sources, targets): (BTreeSet<&str>, BTreeSet<&str>) =
            copies.map(|(job, guest)| (guest.node.as_str(), job.replica.as_str())).unzip();
        if sources.contains(healing.node) {
            return None;
        }
        let mut own = jobs.filter(|(job, guest)| {
            guest.node == healing.node
                && guest.target.is_none()
                && (job.state == State::Stale || (job.state == State::Current && !takes_guests(&job.replica)))
                && !job.is_postponed
        });
        own.find_map(|(SyncJob { vmid, replica, waited, is_partial, .. }, guest)| {
            let cause = if !self.cluster.nodes.contains_key(replica) {
                format!("node '{replica}' was removed from the cluster")
            } else if guest.is_active && healing.drained.contains(replica) && *waited >= DRAIN_DELAY {
                format!("node '{replica}' is in maintenance")
            } else if is_in_maintenance(replica) {
                let limit = healing.timeout.as_secs();
                (*waited >= healing.timeout)
                    .then(|| format!("node '{replica}' has been in maintenance for more than {limit} s"))?
            } else if is_online(replica) {
                // The free space alone proves nothing, because the replica may already take its share.
                match self.cluster.lack_of_space(guest, replica) {
                    Some(lack) => format!("node '{replica}' has no room for it ({lack})"),
                    None if *is_partial && *waited >= healing.timeout => {
                        format!("node '{replica}' has not accepted a copy for {} s", waited.as_secs())
                    }
                    None => return None,
                }
            } else if *waited >= healing.timeout {
                format!("node '{replica}' has been offline for more than {} s", healing.timeout.as_secs())
            } else {
                return None;
            };
            let target = self.replica_target(*vmid, Some(replica)).map(|target| target.node);
            let is_queued = target.as_ref().is_ok_and(|node| targets.contains(node.as_str()));
            (!is_queued).then_some(Replacement { vmid: *vmid, cause, target })
        })
    }
}
