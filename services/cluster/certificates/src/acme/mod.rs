//! Certificates from an ACME server (RFC 8555), for this node and for the floating address.
//!
//! | module | holds |
//! |---|---|
//! | `service` | `AcmeService`, and its tasks |
//! | `account`, `plugins` | the files in `priv/acme/` |
//! | `transport` | HTTPS to the server |
//! | `error` | the errors of an order |
//! | `record` | whether the installed certificate is from an order |
//! | `plan` | the validated inputs of an order |
//! | `order` | ordering and revoking |
//! | `responder`, `hook` | the challenges HTTP-01 and DNS-01 |
//! | `schedule`, `renewal` | when to renew (no I/O); the renewal loop |
//! | `report` | the findings |

mod account;
mod error;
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

use std::{path::PathBuf, sync::Arc};

use clusterd_base::{NodeAccess, error::Result, procedure::Store};
use quorate_daemon::clock::now;
use quorate_pki::custom::Slot;
use quorate_task::Recorder;
use tokio::sync::Mutex;
use tokio_util::task::TaskTracker;

use self::error::{failed, unusable};

/// Tells which node holds the floating address. That node orders its certificate, because it receives the HTTP challenge.
#[tonic::async_trait]
pub trait FloatingHolder: Send + Sync {
    /// Whether this node holds the address.
    fn is_this_node(&self) -> bool;

    /// The holder's name, which is empty while no node holds the address.
    async fn name(&self) -> Result<String>;
}

/// This node's ACME client, and its gRPC service. Cheap to clone.
#[derive(Clone)]
pub struct Acme {
    node: Arc<NodeAccess>,
    floating: Arc<dyn FloatingHolder>,
    recorder: Recorder,
    /// The daemon waits for these when it stops.
    tasks: TaskTracker,
    /// Held during an order or a revocation: orders share port 80.
    lock: Arc<Mutex<()>>,
}

impl Acme {
    /// A client that does nothing before it is called or [run](Self::run).
    #[must_use]
    pub fn new(
        node: Arc<NodeAccess>,
        floating: Arc<dyn FloatingHolder>,
        recorder: Recorder,
        tasks: TaskTracker,
    ) -> Self {
        Self { node, floating, recorder, tasks, lock: Arc::default() }
    }

    /// Whether this node orders the certificate of a slot.
    fn is_responsible(&self, slot: Slot) -> bool {
        slot == Slot::Node || self.floating.is_this_node()
    }
}

/// The slot's name in tasks, findings and files.
fn name(slot: Slot) -> &'static str {
    if slot == Slot::Floating { "floating" } else { "node" }
}

/// A quoted `pvenode acme cert` command, for a remedy.
fn command(node: &NodeAccess, slot: Slot, action: &str) -> String {
    match slot {
        Slot::Node => format!("'pvenode --at {} acme cert {action}'", node.name),
        Slot::Floating => format!("'pvenode acme cert {action} --floating'"),
    }
}

/// The config store, in the name of the current user.
fn store(node: &NodeAccess) -> Store {
    Store::new(&node.root).as_user(&quorate_task::user())
}

fn state_dir(node: &NodeAccess) -> PathBuf {
    node.state_dir().join("acme")
}

fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(&quorate_state::Format::V1.marked(value)).unwrap_or_default() + "\n"
}
