//! Procedures: operations that are journaled, outlive their caller, and resume when clusterd restarts.
//!
//! A [`Procedure`] is a serializable value that holds the request and the progress made so far. The [`Runner`] writes it to
//! the journal before it starts, and the procedure calls [`Context::save`] before each step that it could not otherwise
//! recognize as done. After a restart the runner calls [`Procedure::run`] again with the last saved value.
//!
//! | file | holds |
//! |---|---|
//! | `runner.rs` | [`Runner`]: start, mutual exclusion, resume, history |
//! | `context.rs` | [`Context`]: the state of one procedure, its events and its watchers |
//! | `journal.rs` | the journal files and their format |
//! | `service.rs` | [`Procedures`]: the gRPC service |
//! | `tasks.rs` | the task of each procedure |
//! | `store.rs` | [`Store`]: access to the config store in the caller's name |

mod context;
mod journal;
mod runner;
mod service;
mod store;
mod tasks;
#[cfg(test)]
mod tests;

use prost::Message;
use prost_types::Any;
use serde::{Serialize, de::DeserializeOwned};

pub use self::{
    context::Context,
    journal::Failure,
    runner::Runner,
    service::Procedures,
    store::{ConfWrite, Store},
};
pub use quorate_proto::cluster::v1::procedure_event::Level;

use crate::error::Result;

/// The lock of procedures that edit `corosync.conf`.
pub const CONF_LOCK: &str = "corosync.conf";

/// A resumable operation. Its serialized form is a stored format: later releases must be able to read it.
pub trait Procedure: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Names the type in the journal and in the API.
    const KIND: &'static str;
    /// Whether the procedure is hidden from web sessions.
    const ROOT_ONLY: bool = true;
    /// Clients and other resources that are not journaled.
    type Env: Clone + Send + Sync + 'static;

    /// A one-line summary without secrets.
    fn description(&self) -> String;

    /// Procedures that share a lock cannot run at the same time on one node.
    fn locks(&self) -> Vec<String>;

    /// Runs the remaining steps. The future can be dropped at any point when clusterd stops.
    fn run(self, env: Self::Env, context: Context) -> impl Future<Output = Result<Any>> + Send;
}

/// Wraps a result or an event detail. `name` is the name of the message in the package `quorate.cluster.v1`.
#[must_use]
pub fn pack(name: &str, message: &impl Message) -> Any {
    Any { type_url: format!("type.googleapis.com/quorate.cluster.v1.{name}"), value: message.encode_to_vec() }
}
