//! The rolling update, without I/O.
//!
//! The whole state is one [`Record`] in the config store, which changes only by compare-and-swap. There is no leader: the node
//! whose turn it is coordinates its own steps, so no other node can drain, update or reboot it by a late message. The others
//! only watch it, and fail the update if it stays away. After a crash or reboot, a node continues with a new [`Updater`].
//!
//! On every node, a driver repeats this, one action at a time:
//!
//! 1. Read the record linearizably. If that fails, call [`Updater::disconnected`] and retry.
//! 2. Then collect the [`Facts`].
//! 3. Call [`Updater::step`], and carry out its [`Action`].
//!
//! | module | holds |
//! |---|---|
//! | `record` | the stored state, its log, and the operator's requests |
//! | `facts` | what a node observes, and the checks of health, quorum and capacity |
//! | `updater` | the decisions |

mod facts;
mod record;
mod updater;

pub use facts::{Facts, Job, Local, Maintenance, Member, OFFLINE, Output, Report, Transfer};
pub use record::{
    Guests, Line, LineKind, Node, Options, PATH, Package, Reboot, Record, Rejected, Request, State, Step,
};
pub use updater::{Action, JobKind, Updater};
