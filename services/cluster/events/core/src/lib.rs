//! Decides which notifications are sent, when, and by which node. It does no I/O.
//!
//! Every node runs a [`Planner`] for the conditions that several nodes see. Each step takes an [`Observation`] and the other
//! nodes' [`Board`]s. The driver queues the returned messages, publishes [`Planner::board`], stores [`Planner::state`], and
//! waits for [`TICK`]. A backup or an update belongs to one node, so [`results`] needs no coordination.
//!
//! | file | contents |
//! |---|---|
//! | `planner.rs` | the step, and the claim that selects the sender |
//! | `ledger.rs` | the record of what has been reported |
//! | `nodes.rs` | failed nodes and their HA guests; quorum |
//! | `findings.rs` | findings that appear or clear |
//! | `results.rs` | backups and rolling updates |
//! | `message.rs`, `timers.rs` | the output; the duration of conditions |

mod findings;
mod ledger;
mod message;
mod nodes;
mod planner;
pub mod results;
#[cfg(test)]
mod tests;
mod timers;

pub use findings::{Finding, FindingState};
pub use ledger::{Board, Boards, State};
pub use message::{Message, Severity};
pub use nodes::{Guest, Ha, Presence};
pub use planner::{Observation, Planner, TICK};
