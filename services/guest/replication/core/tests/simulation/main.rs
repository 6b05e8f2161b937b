//! The real state machines run against models of QEMU, the export, the config store, HA and a migration, while a guest writes
//! numbered blocks.
//!
//! | tests | show that |
//! |---|---|
//! | `outcomes.rs` | each event has the intended result, at the intended cost |
//! | `exploration.rs` | no fault at any step, and no random combination, violates an invariant |
//! | `mutations.rs` | the checker notices when a rule is broken |

#![allow(clippy::unwrap_used, reason = "a model that is misused must fail the test")]

mod changes;
mod checker;
mod cluster;
mod disk;
mod driver;
mod executor;
mod exploration;
mod faults;
mod mutations;
mod outcomes;
mod qemu;
mod scenario;
mod store;
mod world;
