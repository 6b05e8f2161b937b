//! The proof that a node is powered off, which the takeover of its guests needs, with or without a replica.

use quorate_daemon::status;
use quorate_pki::probe::{self, Evidence, Witness};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::{Error, Registry};

/// Rejects the operator's word that a node is powered off if that node answers.
pub async fn require_off(registry: &Registry, vmid: Vmid, node: &str) -> Result<(), Error> {
    let found = probe::find(&registry.store, &registry.root, &[node.to_owned()], Evidence::Running).await;
    let Some(Witness { node, address }) = found else { return Ok(()) };
    let message = format!(
        "cannot recover guest {vmid}: node '{node}' is not powered off, as it answers at {address}; nothing was changed; \
         repair its connection to the ring, or power it off"
    );
    Err(status::error(Code::FailedPrecondition, Reason::NodeAnswers, message, [("node", node)]).into())
}
