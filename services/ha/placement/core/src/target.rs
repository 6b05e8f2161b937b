//! The node for a VM's synchronous replica.

use std::{cmp::Reverse, collections::BTreeMap};

use quorate_formats::syntax::property::print_size;

use crate::{Cluster, Disk, Guest, Mode, Obstacle, Planner};

/// The nodes that an error names.
const NODES_MAX: usize = 4;

/// A node for a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Its name.
    pub node: String,
    /// Why HA could not start the VM there at present, as a clause about the node.
    pub concern: Option<String>,
}

/// The smallest is the best. The fields are in the order of their importance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_concern: bool,
    /// The unfinished copies to the node may take the space that it reports as free.
    may_fill: bool,
    /// The guests that must run with the VM and have their replica there.
    partners: Reverse<usize>,
    /// The VM does not fit beside the other guests of its node that would be recovered there.
    is_overbooked: bool,
    priority: Reverse<Option<u32>>,
    /// The memory of those guests. Spreading them lets several nodes share a failover.
    standby_memory: u64,
}

/// A suitable node.
struct Candidate {
    target: Target,
    rank: Rank,
    free_memory: Option<u64>,
    /// The free space after the copy, on the fullest of the VM's storages.
    free_space: Option<u64>,
}

/// Keeps the candidates that have at least seven eighths of the most, so that the noise of a measurement does not decide.
fn keep_largest(candidates: &mut Vec<Candidate>, amount: fn(&Candidate) -> Option<u64>) {
    let most = candidates.iter().filter_map(amount).max().unwrap_or(0);
    candidates.retain(|candidate| amount(candidate).is_none_or(|own| own >= most - most / 8));
}

impl Cluster {
    /// The disks that a synchronous job copies.
    pub fn replicable_disks<'a>(&'a self, guest: &'a Guest) -> impl Iterator<Item = &'a Disk> {
        guest.needs.disks.iter().filter(|disk| disk.is_attached && disk.is_replicated && self.is_local(disk))
    }

    /// The size of a guest's replica on each storage.
    fn replica_bytes<'a>(&'a self, guest: &'a Guest) -> BTreeMap<&'a str, u64> {
        let mut sizes = BTreeMap::<&str, u64>::new();
        for disk in self.replicable_disks(guest) {
            let sum = sizes.entry(&disk.storage).or_default();
            *sum = sum.saturating_add(disk.bytes);
        }
        sizes
    }

    /// Why a node has no room for a full copy of a guest's disks, as a clause about the node.
    pub(crate) fn lack_of_space(&self, guest: &Guest, node: &str) -> Option<String> {
        let spaces = &self.nodes.get(node)?.free_space;
        self.replica_bytes(guest).into_iter().find_map(|(storage, needed)| {
            let free = spaces.get(storage).filter(|free| **free < needed)?;
            Some(format!(
                "its storage '{storage}' has {} MiB free, and the disks take {}",
                free >> 20,
                print_size(needed)
            ))
        })
    }
}

/// Whether an obstacle only says that the replica does not exist yet.
fn is_lack_of_replica(obstacle: &Obstacle) -> bool {
    match obstacle {
        Obstacle::LocalDisk { .. } | Obstacle::Replica(_) => true,
        Obstacle::Partner(_, inner) => is_lack_of_replica(inner),
        _ => false,
    }
}

/// Whether an obstacle ends when other guests move or stop.
fn is_passing(obstacle: &Obstacle) -> bool {
    matches!(
        obstacle,
        Obstacle::Memory { .. } | Obstacle::Apart { .. } | Obstacle::Together { .. } | Obstacle::Partner(..)
    )
}

impl Planner<'_> {
    /// The best node for a VM's replica, other than `excluded`. It takes guests, has room for the disks, and is equipped and
    /// permitted to run the VM. A node that only lacks memory at present, or runs the wrong guests, is the last choice.
    ///
    /// # Errors
    /// Why no node is suitable, as a clause.
    pub fn replica_target(&self, vmid: u32, excluded: Option<&str>) -> Result<Target, String> {
        let index = self.spot_index(vmid).ok_or_else(|| Obstacle::Unknown.to_string())?;
        let (guest, mut running) = (self.spots[index].guest, self.clone());
        running.activate(vmid);
        let (mut suitable, mut rejected) = (Vec::new(), Vec::new());
        for (host, name) in self.hosts.iter().map(|host| host.name).enumerate() {
            if name == guest.node || Some(name) == excluded {
                continue;
            }
            let (passing, lasting): (Vec<_>, Vec<_>) =
                running.replica_obstacles(vmid, guest, name).into_iter().partition(is_passing);
            let lasting = lasting.first().map(Obstacle::to_string);
            match lasting.or_else(|| self.cluster.lack_of_space(guest, name)) {
                Some(cause) => rejected.push(format!("{name}: {cause}")),
                None => {
                    let concern = passing.first().map(Obstacle::to_string);
                    suitable.push(running.candidate(index, host, concern));
                }
            }
        }
        let best = suitable.iter().map(|candidate| candidate.rank).min();
        suitable.retain(|candidate| Some(candidate.rank) == best);
        keep_largest(&mut suitable, |candidate| candidate.free_memory);
        keep_largest(&mut suitable, |candidate| candidate.free_space);
        if let Some(first) = suitable.into_iter().next() {
            return Ok(first.target);
        }
        if rejected.is_empty() {
            return Err("the cluster has no other node".to_owned());
        }
        let more = rejected.len().saturating_sub(NODES_MAX);
        rejected.truncate(NODES_MAX);
        rejected.extend((more > 0).then(|| format!("and {more} more node(s)")));
        Err(format!("no node is suitable ({})", rejected.join("; ")))
    }

    /// A node that an administrator has named for a VM's replica. Only its state rules it out, because a thin copy can need
    /// less than its size, and a bridge or a rule can still be changed.
    ///
    /// # Errors
    /// Why it takes no replica, as a clause.
    pub fn named_replica_target(&self, vmid: u32, node: &str) -> Result<Target, String> {
        let guest = self.cluster.guests.get(&vmid).ok_or_else(|| Obstacle::Unknown.to_string())?;
        let mut running = self.clone();
        running.activate(vmid);
        match running.replica_obstacles(vmid, guest, node).first() {
            Some(obstacle @ (Obstacle::State(_) | Obstacle::Unknown)) => {
                Err(format!("node '{node}' is not suitable ({obstacle})"))
            }
            other => Ok(Target {
                node: node.to_owned(),
                concern: other.map(Obstacle::to_string).or_else(|| self.cluster.lack_of_space(guest, node)),
            }),
        }
    }

    /// The obstacles to a recovery on a node if that had a current replica.
    fn replica_obstacles(&self, vmid: u32, guest: &Guest, node: &str) -> Vec<Obstacle> {
        let mut found = self.check(vmid, node, Mode::Recover);
        found.retain(|obstacle| !is_lack_of_replica(obstacle));
        if let Some(storages) = self.cluster.nodes.get(node).and_then(|node| node.storages.as_ref()) {
            let missing = self.cluster.replicable_disks(guest).find(|disk| !storages.contains(&disk.storage));
            found.extend(missing.map(|disk| Obstacle::Storage(disk.storage.clone())));
        }
        found
    }

    fn candidate(&self, index: usize, host: usize, concern: Option<String>) -> Candidate {
        let (spot, name) = (&self.spots[index], self.hosts[host].name);
        let mut spaces = self.hosts[host].node.free_space.clone();
        let (mut standby_memory, mut partners) = (0_u64, 0);
        for other in self.spots.iter().filter(|other| other.vmid != spot.vmid) {
            let replicas = other.guest.replicas.as_ref();
            let Some(replicas) = replicas.filter(|replicas| replicas.nodes.contains_key(name)) else {
                continue;
            };
            partners += usize::from(other.bundle.is_some() && other.bundle == spot.bundle);
            if other.node == spot.node {
                standby_memory = standby_memory.saturating_add(other.guest.needs.memory);
            }
            if replicas.usable().all(|(node, _)| node != name) {
                for (storage, bytes) in self.cluster.replica_bytes(other.guest) {
                    spaces.entry(storage.to_owned()).and_modify(|free| *free = free.saturating_sub(bytes));
                }
            }
        }
        let sizes = self.cluster.replica_bytes(spot.guest);
        let left =
            || sizes.iter().filter_map(|(storage, bytes)| Some(spaces.get(*storage)?.checked_sub(*bytes)));
        let free_memory = self.free_memory(name);
        let rank = Rank {
            has_concern: concern.is_some(),
            may_fill: left().any(|left| left.is_none()),
            partners: Reverse(partners),
            is_overbooked: free_memory
                .is_some_and(|free| free < standby_memory.saturating_add(spot.guest.needs.memory)),
            priority: Reverse(self.priority(index, host)),
            standby_memory,
        };
        let free_space = left().map(Option::unwrap_or_default).min();
        Candidate { target: Target { node: name.to_owned(), concern }, rank, free_memory, free_space }
    }
}
