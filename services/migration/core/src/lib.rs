//! The migration state machine: decides the next step of a migration, and what to roll back on failure.
//!
//! Sans-IO. The driver feeds in events ([`Migration::handle_input`], [`Migration::handle_timeout`]), executes the outputs of
//! [`Migration::poll_output`] in order, then waits for the next input or for [`Migration::poll_timeout`].
//!
//! # Invariant
//!
//! A guest is owned by the node whose directory holds its config. [`Output::Commit`] moves the config and thereby transfers
//! ownership; [`Output::Abort`] makes that commit impossible for good. The config store accepts whichever comes first.
//! Hence:
//!
//! - The target never runs the guest before the commit: its QEMU is paused, and its daemon checks the owner before resuming.
//! - The source never resumes the guest while a commit may have happened: it first queries the owner or aborts.
//!
//! # States
//!
//! | state | owner | on failure |
//! |---|---|---|
//! | `preparing`, `mirroring`, `precopy` | source | roll back; the guest was never paused |
//! | `switching` (the guest is paused) | source | roll back and resume on the source |
//! | `committed` | target | roll forward: resume on the target, stop the source's QEMU |
//!
//! Each state is written to the config store before its step, so that a restarted daemon knows what may have happened: see
//! [`Migration::recover`].
//!
//! | file | contents |
//! |---|---|
//! | `state_machine/` | [`Migration`], one file per phase |
//! | `plan.rs` | the parameters of one migration |
//! | `qmp.rs` | the QMP commands, responses and events in use |
//! | `host.rs` | CPU and QEMU compatibility of the target |
//! | `formats.rs` | the format of a volume on another type of storage |
//! | `bandwidth.rs`, `rate.rs` | the bandwidth limit; the measured transfer rate and the time left |
//! | `handshake.rs` | the header of a tunnel connection |

pub mod bandwidth;
pub mod formats;
pub mod handshake;
pub mod host;
mod plan;
pub mod qmp;
pub mod rate;
mod state_machine;

pub use plan::{Disk, MigrationId, MigrationIdError, Plan};
pub use quorate_formats::migration::State;
pub use state_machine::{
    Channel, Failure, Input, Migration, Outcome, Output, Owner, Progress, Ready, ResumeResult, Side, Sockets,
    Timings, WriteResult,
};
