//! The real state machines run against models of QEMU, the export, the config store, HA, migrations, snapshots and gates, while a
//! guest writes numbered blocks.
//!
//! | tests | show that |
//! |---|---|
//! | `outcomes.rs` | each event has the intended result, at the intended cost |
//! | `exploration.rs` | no fault at any step, and no random combination, violates an invariant |
//! | `mutations.rs` | the checker notices when a rule is broken |

#![allow(clippy::unwrap_used, reason = "a model that is misused must fail the test")]

mod calls;
mod changes;
mod checker;
mod cluster;
mod disk;
mod driver;
mod executor;
mod exploration;
mod faults;
mod former;
mod gates;
mod mounts;
mod mutations;
mod outcomes;
mod qemu;
mod scenario;
mod snapshots;
mod store;
mod world;
