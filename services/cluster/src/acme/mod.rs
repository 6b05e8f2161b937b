//! Certificates from an ACME server (RFC 8555), for this node and for the floating address.
//!
//! | module | holds |
//! |---|---|
//! | `service` | `AcmeService`, and its tasks |
//! | `account`, `plugins` | the files in `priv/acme/` |
//! | `transport` | HTTPS to the server, and its errors |
//! | `record` | whether the installed certificate is from an order |
//! | `plan` | the validated inputs of an order |
//! | `order` | ordering and revoking |
//! | `responder`, `hook` | the challenges HTTP-01 and DNS-01 |
//! | `schedule`, `renewal` | when to renew (no I/O); the renewal loop |
//! | `report` | the findings |

mod account;
mod hook;
mod order;
mod plan;
mod plugins;
mod record;
mod renewal;
mod report;
mod responder;
mod schedule;
mod service;
mod transport;

use std::{
    path::PathBuf,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use quorate_task::Recorder;
use quorate_types::Reason;
use tokio::sync::Mutex;
use tonic::Code;

use crate::{LocalNode, certificates::Slot, error::Error, floating::Floating, procedure::Store};

/// This node's ACME client, and its gRPC service. Cheap to clone.
#[derive(Clone)]
pub struct Acme {
    node: Arc<LocalNode>,
    floating: Floating,
    recorder: Recorder,
    /// Held during an order or a revocation: orders share port 80.
    lock: Arc<Mutex<()>>,
}

impl Acme {
    /// A client that does nothing before it is called or [run](Self::run).
    #[must_use]
    pub fn new(node: Arc<LocalNode>, floating: Floating, recorder: Recorder) -> Self {
        Self { node, floating, recorder, lock: Arc::default() }
    }

    /// Whether this node orders the certificate of a slot.
    fn is_responsible(&self, slot: Slot) -> bool {
        slot == Slot::Node || self.floating.is_held()
    }
}

/// The slot's name in tasks, findings and files.
fn name(slot: Slot) -> &'static str {
    if slot == Slot::Floating { "floating" } else { "node" }
}

/// A quoted `pvenode acme cert` command, for a remedy.
fn command(node: &LocalNode, slot: Slot, action: &str) -> String {
    match slot {
        Slot::Node => format!("'pvenode --at {} acme cert {action}'", node.name),
        Slot::Floating => format!("'pvenode acme cert {action} --floating'"),
    }
}

/// The config store, in the name of the current user.
fn store(node: &LocalNode) -> Store {
    Store::new(&node.root).as_user(&quorate_task::user())
}

fn state_dir(node: &LocalNode) -> PathBuf {
    node.state_dir().join("acme")
}

/// Unix time in seconds.
fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(&quorate_state::Format::V1.marked(value)).unwrap_or_default() + "\n"
}

fn unusable(message: impl Into<String>) -> Error {
    Error::new(Code::FailedPrecondition, Reason::AcmeConfigInvalid, message)
}

fn failed(message: impl Into<String>) -> Error {
    Error::new(Code::FailedPrecondition, Reason::AcmeFailed, message)
}
