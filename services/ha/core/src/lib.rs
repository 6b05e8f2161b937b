//! The sans-IO state machines of high availability: guest placement, leases, fencing and recovery.
//!
//! The [`Agent`] of each node (Proxmox VE's LRM) holds the node's *lease* and executes commands. The [`Manager`] of one node
//! at a time (the CRM master) decides where each guest runs. They communicate only through files in the config store, and
//! every change is a transaction conditional on the versions it was based on. So two concurrent masters, or one that was
//! suspended, are harmless.
//!
//! # Why no guest runs twice
//!
//! 1. An agent writes `nodes/NODE/lrm_status` every two seconds. An acknowledged write is a lease for at most its `lifetime_ms`,
//!    counted from *before* the write was sent ([`Agent`]).
//! 2. The file lists the *guarded* guests: each is either stopped or has a guard that suspends it when the lease expires
//!    ([`LocalLease`]). A running guest is listed only once it has a guard, and a stopped one before it is started. A guard
//!    is bound to the lease *epoch* in which its guest started, so a new lease alone does not resume it.
//! 3. A manager counts the lifetime from when it *observed* the file, which is later, and adds [`times::MARGIN`]. It then
//!    fences the node by a compare-and-swap on the observed version. If the agent renewed first, that transaction fails;
//!    otherwise the agent's next write does. Only then, and again conditional on that version, do configs and guest leases
//!    move. A running guest that is not listed, because it is *exempt*, is never taken over.
//! 4. A suspended guest resumes only if its node still holds its guest lease after a new renewal. Any other is killed.
//!
//! With `two_node`, both sides of a split have a writable store, so an expired lease proves nothing. The manager then takes
//! nothing from an absent node until an operator overrides the expected votes ([`manager::Absent`]).
//!
//! Clocks are never compared; only their rates must agree within one percent. `tests/explore.rs` searches for
//! counterexamples.
//!
//! | file | contents |
//! |---|---|
//! | `manager/` | [`Manager`]: node health, fencing, the service state machine, placement |
//! | `mover/` | [`mover::Mover`]: maintenance and evacuation of nodes, and rebalancing, for all guests |
//! | `agent.rs`, `agent/` | [`Agent`]: lease renewal, command execution, and merges of two histories |
//! | `files.rs` | a snapshot of the config store, and edits to it |
//! | `model/` | the placement engine's view of the cluster, from files and the nodes' reports |
//! | `heartbeat.rs` | recognizes and writes a status file in which only the timestamp changes |
//! | `shutdown.rs` | the shutdown policy |
//! | `verdict.rs` | whether each guest is protected, and otherwise why not |
//! | `times.rs` | all timeouts and their relations |
//!
//! The file formats are in `quorate_formats::ha`. States, files and commands follow Proxmox VE's `ha-manager`; leases and
//! guards replace its watchdog.

pub mod agent;
pub mod files;
mod heartbeat;
pub mod manager;
pub mod model;
pub mod mover;
pub mod shutdown;
pub mod times;
pub mod verdict;

pub use agent::Agent;
pub use files::{Edit, File, Files};
pub use groups::Groups;
pub use local_lease::LocalLease;
pub use manager::Manager;
pub use quorate_formats::ha::{groups, local_lease, resources, sid, status};
pub use resources::Resources;
pub use sid::Sid;
pub use times::Moment;
