//! Clients of a node's daemons, shared by all services.
//!
//! | file | holds |
//! |---|---|
//! | `store.rs` | [`ConfigStore`]: reads, paged listings, compare-and-swap, history and the cluster log |
//! | `calls.rs` | its gRPC calls |
//! | `contention.rs` | [`Contention`]: the retries of a change that conflicts with other writers |
//! | `counters.rs` | [`Counters`]: which files and status keys have changed |
//! | `direct.rs` | [`store_channel`]: a local program's channel to configd, with the gateway as its fallback |
//! | `transaction.rs` | [`Transaction`]: operations that are applied atomically |
//! | `watch.rs` | [`Watch`]: a server stream that reconnects, and resumes at its [`Cursor`] |
//! | `quorum.rs` | predicates on a quorum status |
//! | `error.rs` | [`Error`]: a classified failure that keeps the server's status |
//! | `unavailable.rs` | the error for a daemon that does not respond |
//! | `fake/` | an in-memory configd for the tests of other crates |

mod calls;
mod contention;
mod counters;
mod direct;
mod error;
pub mod fake;
mod follow;
pub mod quorum;
mod store;
#[cfg(test)]
mod tests;
mod transaction;
pub mod unavailable;
mod watch;

pub use contention::Contention;
pub use counters::{Count, Counters};
pub use direct::store_channel;
pub use error::{Error, ErrorKind};
pub use store::{ConfigStore, File, Priority, Timeouts, is_writable};
pub use transaction::Transaction;
pub use watch::{Changes, Cursor, Event, Watch};
