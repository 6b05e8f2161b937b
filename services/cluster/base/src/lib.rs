//! The base of clusterd's crates. It knows none of them, and cannot change this node's membership.
//!
//! | module | holds |
//! |---|---|
//! | `access.rs`, `daemons.rs` | [`NodeAccess`]: calls to this node's other daemons, and to the other nodes |
//! | `addresses.rs` | name resolution, and which addresses are local |
//! | `caller.rs` | the authenticated caller |
//! | `error.rs`, `checks.rs` | a failure with its gRPC code and reason; preconditions that are reported together |
//! | `procedure/` | the journaled runner of procedures, and `ProcedureService` |
//! | `conf.rs`, `copies.rs` | the parsed corosync.conf; the check that its copies agree |
//! | `files.rs`, `read_cache.rs` | this node's files; the files that the periodic examination need not read again |
//! | `retry.rs` | the loops that repeat a failed step |
//! | `detached.rs` | a process that outlives the daemon |

mod access;
pub mod addresses;
pub mod caller;
pub mod checks;
pub mod conf;
pub mod copies;
pub mod daemons;
pub mod detached;
pub mod error;
pub mod files;
pub mod procedure;
pub mod read_cache;
pub mod retry;

pub use self::access::{NodeAccess, floating_address};

use self::error::{Error, Result};

/// The daemon's name, as in its socket and its state directory.
pub const NAME: &str = "clusterd";
/// The path of corosync.conf in the config store.
pub const COROSYNC_CONF: &str = "corosync.conf";

/// Starts `work` on a thread that may block. The result is an INTERNAL error if it panics.
pub fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T>> {
    let task = tokio::task::spawn_blocking(work);
    async { task.await.map_err(Error::internal) }
}

/// Joins the first `max` items for a message, and counts the others: `a, b and 3 more`.
#[must_use]
pub fn abridged(items: impl ExactSizeIterator<Item = impl ToString>, max: usize) -> String {
    let more = items.len().saturating_sub(max);
    let named = items.take(max).map(|item| item.to_string()).collect::<Vec<_>>().join(", ");
    if more > 0 { format!("{named} and {more} more") } else { named }
}
