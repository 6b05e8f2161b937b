//! The order of the steps that move a guest in from another host, and the frames in which its disks arrive.
//!
//! This crate does no I/O. A driver reads the stored [`Phase`], asks a [`Run`] for the next [`Step`], executes it, and reports
//! the result together with the phase that is stored then. `README.md` explains why the guest never runs twice.
//!
//! ```
//! use pull_core::{Goal, Phase, Run, Step};
//!
//! let mut run = Run::new(Goal::Resume, Phase::Switching);
//! assert_eq!(run.step(), Some(Step::Retire));
//! run.failed(Phase::Switching);
//! assert_eq!(run.step(), Some(Step::Enter(Phase::Returning)));
//! ```
//!
//! | file | holds |
//! |---|---|
//! | `run.rs` | the phases, their steps, and the response to a failure |
//! | `frame.rs` | the blocks that the source sends |

pub mod frame;
mod run;

pub use self::run::{Fault, Goal, Phase, Run, Step};
