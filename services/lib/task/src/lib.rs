//! Tasks: every long operation has a UPID, a caller, progress and a log.
//!
//! The daemon that runs an operation writes its task to `var/lib/quorate/tasks/`. gatewayd serves `TaskService` from those files
//! and prunes them, so a task stays readable while its daemon is down.
//!
//! | file | contents |
//! |---|---|
//! | `upid.rs` | [`Upid`]: the ID of a task |
//! | `record.rs`, `store.rs` | the file format; the directory and its pruning |
//! | `recorder.rs` | [`Recorder`] and [`Task`]: the writing side, and recovery after a restart |
//! | `text.rs` | what may go into a log line |
//! | `origin.rs` | [`Origin`]: the user behind a request, and whether it waits |
//! | `current.rs` | the user and task of the running code |
//! | `seen.rs` | [`SeenGuests`]: the guests that its request expects to be unreplaced |
//! | `layer.rs` | [`Recorded`]: turns the calls of a gRPC service into tasks |

mod current;
mod layer;
mod origin;
mod record;
mod recorder;
mod seen;
mod store;
#[cfg(test)]
mod tests;
mod text;
mod upid;

pub use current::{
    accept, as_user, cancellation, cluster_log, current, inherit, log, on_behalf, progress, user, warn,
};
pub use layer::{Methods, Recorded, Style};
pub use origin::{Origin, ROOT};
pub use record::Record;
pub use recorder::{ENDED, Recorder, STARTING, Spec, Task, cancelled};
pub use seen::SeenGuests;
pub use store::{Limits, Store};
pub use text::line as log_line;
pub use upid::{InvalidUpid, Upid};
