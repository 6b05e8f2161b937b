//! `ClusterService`: creates a cluster, adds and removes its nodes.
//!
//! | module | holds |
//! |---|---|
//! | `service`, `tasks` | the gRPC edge; the methods that are tasks |
//! | `create`, `adopt` | a new cluster; a cluster from a manually configured ring |
//! | `join` | the joining node's side of a join |
//! | `tokens`, `candidate`, `admit`, `promote`, `withdraw` | the member's side: validate, add without votes, promote, or roll back |
//! | `replace` | the member's side for a reinstalled node |
//! | `remove`, `rekey`, `session_key`, `removed` | removing another node, and rotating the keys that it knows |
//! | `separate`, `membership_check` | leaving a cluster; detecting this node's own removal |
//! | `expected_votes`, `override_expiry`, `override_end` | overriding the expected votes; its default expiry; logging the end of that |
//! | `file_override` | reporting a local corosync.conf that overrides the quorum |
//! | `maintenance` | certificate renewal and other periodic work |
//! | `overview`, `host_load` | `GetCluster` and `GetNode` |
//! | `address`, `clock`, `disk_space`, `guests`, `link_probe` | preconditions |
//! | `journal`, `local`, `readiness`, `voting`, `progress` | steps that several operations share |
//!
//! Every operation checks all its preconditions first and reports the failures together. A later failure is rolled back, and
//! the error states the outcome.

pub mod address;
pub mod admit;
pub mod adopt;
pub mod candidate;
mod clock;
pub mod create;
mod disk_space;
pub mod expected_votes;
pub mod file_override;
mod guests;
pub(crate) mod host_load;
pub mod join;
pub mod journal;
pub mod link_probe;
mod local;
pub mod maintenance;
pub mod membership_check;
pub mod override_end;
pub mod override_expiry;
pub mod overview;
pub mod progress;
pub mod promote;
pub mod readiness;
pub mod rekey;
pub mod remove;
pub mod removed;
mod replace;
pub mod separate;
mod service;
mod session_key;
pub(crate) mod tasks;
pub mod tokens;
mod voting;
pub mod withdraw;

use std::collections::BTreeSet;

use quorate_proto::quorum::v1::{QuorumStatus, quorum_node::State};

pub use self::service::Service;
use crate::LocalNode;

/// The directory in `var/lib/quorate` of the life cycle's journals. Release 0.1 kept them with the gateway's state; staying there
/// lets an interrupted operation resume after an upgrade or a downgrade.
pub const STATE_DIR: &str = "gatewayd";

/// The IDs of the ring's members.
#[must_use]
pub fn online(votes: &QuorumStatus) -> BTreeSet<u32> {
    let members = votes.nodes.iter().filter(|node| node.state() == State::Member);
    members.map(|node| node.node_id).collect()
}

/// Publishes the SSH keys of a new member on behalf of `user`. A failure is logged and returned as a warning.
async fn share_ssh_keys(node: &LocalNode, user: &str) -> Option<String> {
    crate::ssh_keys::publish_or_warn(&node.root, node.name.as_str(), user).await
}
