//! Why a guest goes to one node and not to the others. The text of a reason is a clause about the node, which is "it".

use std::fmt;

use crate::NodeState;

/// A decision with its reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The guest.
    pub vmid: u32,
    /// The chosen node; `None` if the guest fits nowhere.
    pub chosen: Option<String>,
    /// All nodes: the chosen one, the other candidates from best to worst, then the rest by name.
    pub nodes: Vec<Verdict>,
}

/// What the planner made of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The node.
    pub node: String,
    /// The result.
    pub outcome: Outcome,
}

/// Whether a node was chosen, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It was chosen; this decided against the next best.
    Chosen(Preference),
    /// The guest fits, but the chosen node wins by this.
    Outranked(Preference),
    /// The guest does not fit. Never empty.
    Rejected(Vec<Obstacle>),
}

/// What decides between nodes on which a guest fits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Preference {
    /// There is no other.
    OnlyFit,
    /// A shared directory with the guest's volumes is empty on the other node.
    Volumes,
    /// The age of the data in the guest's scheduled replicas.
    NewestData,
    /// The priority in this rule or group.
    Priority(String),
    /// The guests with which this rule keeps it.
    Partners(String),
    /// The guest left the node for maintenance.
    Home,
    /// The guest is there.
    Current,
    /// It has a replica of the guest's local disks.
    Replica,
    /// Whatever has decided, the move copies the disks, and leaves the guest without its current replica.
    WithoutReplica,
    /// A VM with `cpu: host` can migrate back from it.
    SameCpu,
    /// The number of active HA guests.
    FewestGuests,
    /// The load of memory and CPUs.
    Load,
    /// The order of names, all else being equal.
    Name,
    /// The plan as a whole works better this way.
    Plan,
}

/// Why a guest cannot go to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The node takes no guests.
    State(NodeState),
    /// The request rules it out.
    Excluded,
    /// The guest or the node does not exist.
    Unknown,
    /// The strict rule or restricted group does not list it.
    NotListed(String),
    /// A negative resource-affinity rule.
    Apart {
        /// The rule's name.
        rule: String,
        /// The guest on the node.
        partner: u32,
    },
    /// A positive resource-affinity rule.
    Together {
        /// The rule's name.
        rule: String,
        /// The node of the other guests.
        node: String,
    },
    /// A guest that must run on the same node cannot go there.
    Partner(u32, Box<Obstacle>),
    /// The node lacks this storage, or the storage is offline there.
    Storage(String),
    /// A volume is on a local storage, and this move does not copy it.
    LocalDisk {
        /// The volume's key, such as `scsi0`.
        key: String,
        /// The storage.
        storage: String,
    },
    /// The node has no usable replica of the local disks; the text says why.
    Replica(String),
    /// The running guest has snapshots on this local storage, which a migration does not copy.
    Snapshots(String),
    /// This key names a device or path of the guest's node.
    HostDevice(String),
    /// The node lacks this bridge.
    Bridge(String),
    /// The node's CPU does not do; the text says why.
    Cpu(String),
    /// The node lacks this program.
    Program(&'static str),
    /// Too little memory, in bytes.
    Memory {
        /// What the guest needs, with the guests that must come along.
        needed: u64,
        /// What the node has.
        free: u64,
    },
}

impl Obstacle {
    /// Whether it follows from the guest's config and the node's equipment, and not from load, rules or the node's state.
    #[must_use]
    pub fn is_of_config(&self) -> bool {
        matches!(
            self,
            Self::Storage(_)
                | Self::LocalDisk { .. }
                | Self::Replica(_)
                | Self::Snapshots(_)
                | Self::HostDevice(_)
                | Self::Bridge(_)
                | Self::Cpu(_)
                | Self::Program(_)
        )
    }
}

impl Explanation {
    /// The nodes on which the guest fits, the best first.
    pub fn candidates(&self) -> impl Iterator<Item = &str> {
        let fitting = self.nodes.iter().filter(|verdict| !matches!(verdict.outcome, Outcome::Rejected(_)));
        fitting.map(|verdict| verdict.node.as_str())
    }

    /// Whether the guest fits nowhere, and would not even if there were room and no rules: each node that takes guests has an
    /// [obstacle of its config](Obstacle::is_of_config).
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        let mut open = self.nodes.iter().filter_map(|verdict| match &verdict.outcome {
            Outcome::Rejected(obstacles)
                if matches!(obstacles[0], Obstacle::State(_) | Obstacle::Excluded) =>
            {
                None
            }
            Outcome::Rejected(obstacles) => Some(obstacles.iter().any(Obstacle::is_of_config)),
            Outcome::Chosen(_) | Outcome::Outranked(_) => Some(false),
        });
        open.next() == Some(true) && open.all(|is_of_config| is_of_config)
    }
}

/// Nodes that the one-line form names; it is stored for each HA resource that waits.
const NODES_MAX: usize = 4;

/// One line: the chosen node and why, if there is one, and the first reason against a few of the others.
impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.chosen {
            Some(node) => write!(f, "guest {} goes to '{node}'", self.vmid)?,
            None => write!(f, "guest {} fits nowhere", self.vmid)?,
        }
        let mut verdicts: Vec<&Verdict> = self.nodes.iter().collect();
        verdicts.sort_by_key(|verdict| {
            matches!(&verdict.outcome, Outcome::Rejected(all) if matches!(all[0], Obstacle::State(_) | Obstacle::Excluded))
        });
        for (index, Verdict { node, outcome }) in verdicts.iter().take(NODES_MAX).enumerate() {
            f.write_str(if index == 0 { ": " } else { "; " })?;
            match outcome {
                Outcome::Chosen(_) => write!(f, "{outcome}")?,
                Outcome::Outranked(_) => write!(f, "{node}: {outcome}")?,
                Outcome::Rejected(obstacles) => write!(f, "{node}: {}", obstacles[0])?,
            }
        }
        match verdicts.len().saturating_sub(NODES_MAX) {
            0 => Ok(()),
            more => write!(f, "; and {more} more node(s)"),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Preference::{
            Current, FewestGuests, Home, Load, Name, NewestData, OnlyFit, Partners, Plan, Priority, Replica,
            SameCpu, Volumes, WithoutReplica,
        };
        match self {
            Self::Chosen(OnlyFit) | Self::Outranked(OnlyFit) => {
                f.write_str("it is the only node where the guest fits")
            }
            Self::Chosen(Volumes) => f.write_str("the guest's storage may not be mounted on the others"),
            Self::Outranked(Volumes) => {
                f.write_str("the guest's storage is empty there, and may not be mounted")
            }
            Self::Chosen(Priority(source)) => write!(f, "it has the highest priority in {source}"),
            Self::Outranked(Priority(source)) => write!(f, "it has a lower priority in {source}"),
            Self::Chosen(Partners(rule)) => write!(f, "it runs the other guests of rule '{rule}'"),
            Self::Outranked(Partners(rule)) => write!(f, "the other guests of rule '{rule}' run elsewhere"),
            Self::Chosen(Home) => f.write_str("the guest left it for maintenance"),
            Self::Outranked(Home) => {
                f.write_str("the guest returns to the node that it left for maintenance")
            }
            Self::Chosen(Current) => f.write_str("the guest is there and has no reason to move"),
            Self::Outranked(Current) => f.write_str("the guest fits, but has no reason to move"),
            Self::Chosen(NewestData) => f.write_str("it has the newest replica"),
            Self::Outranked(NewestData) => f.write_str("its replica is older"),
            Self::Chosen(Replica) => f.write_str("it has a replica of the local disks"),
            Self::Outranked(Replica) => f.write_str("it has no usable replica, so the disks would be copied"),
            Self::Chosen(WithoutReplica) | Self::Outranked(WithoutReplica) => f.write_str(
                "it is the best node, but has no replica; the guest is unprotected until its disks are replicated again",
            ),
            Self::Chosen(SameCpu) => f.write_str("it has the same CPU features, so the VM can migrate back"),
            Self::Outranked(SameCpu) => {
                f.write_str("it has a newer CPU, from which the VM could not migrate back")
            }
            Self::Chosen(FewestGuests) => f.write_str("it runs the fewest HA guests"),
            Self::Outranked(FewestGuests) => f.write_str("it runs more HA guests"),
            Self::Chosen(Load) => f.write_str("it has the lowest load"),
            Self::Outranked(Load) => f.write_str("it has a higher load"),
            Self::Chosen(Name) => f.write_str("it is the first by name among equally good nodes"),
            Self::Outranked(Name) => f.write_str("it is equally good, but later by name"),
            Self::Chosen(Plan) => f.write_str("it suits the plan as a whole best"),
            Self::Outranked(Plan) => {
                f.write_str("the guest fits, but the plan as a whole is better otherwise")
            }
            Self::Rejected(obstacles) => {
                f.write_str(&obstacles.iter().map(Obstacle::to_string).collect::<Vec<_>>().join("; "))
            }
        }
    }
}

/// Other guests are named as `guest VMID`, by which the gateway hides them from users who may not audit them.
impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::State(NodeState::Maintenance) => f.write_str("it is in maintenance"),
            Self::State(NodeState::Offline) => f.write_str("it is offline"),
            Self::State(NodeState::NotReady | NodeState::Available) => {
                f.write_str("it is not ready for guests")
            }
            Self::Excluded => f.write_str("it is not a target of this move"),
            Self::Unknown => f.write_str("the node or the guest does not exist"),
            Self::NotListed(source) => write!(f, "{source} does not permit it"),
            Self::Apart { rule, partner } => {
                write!(f, "it runs guest {partner}, which rule '{rule}' keeps apart")
            }
            Self::Together { rule, node } => {
                write!(f, "rule '{rule}' keeps the guest with those on '{node}'")
            }
            Self::Partner(vmid, obstacle) => write!(f, "guest {vmid} must come along, but {obstacle}"),
            Self::Storage(storage) => write!(f, "storage '{storage}' is not available there"),
            Self::LocalDisk { key, storage } => write!(f, "{key} is on the local storage '{storage}'"),
            Self::Replica(cause) => f.write_str(cause),
            Self::Snapshots(storage) => write!(f, "the guest has snapshots on the local storage '{storage}'"),
            Self::HostDevice(key) => write!(f, "{key} is a device or path of the guest's own node"),
            Self::Bridge(bridge) => write!(f, "it has no bridge '{bridge}'"),
            Self::Cpu(cause) => write!(f, "its CPU {cause}"),
            Self::Program(name) => write!(f, "it has no {name}"),
            Self::Memory { needed, free } => {
                write!(f, "it has {} MiB of free memory, and {} MiB are needed", free >> 20, needed >> 20)
            }
        }
    }
}
