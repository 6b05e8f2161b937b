//! What the takeover of a guest from a node that is powered off needs, with or without a replica.

use quorate_daemon::status;
use quorate_formats::guest::{VmConfig, references};
use quorate_pki::probe::{self, Evidence, Witness};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::{Error, MIGRATION_ID, Registry};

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

/// Removes the lock of an operation that has ended with its node, and leaves the disks intact.
pub fn remove_ended_lock(config: &mut VmConfig) {
    // Without a volume, `create` marks the placeholder of a new guest.
    let was_moving =
        config.lock() == Some("create") && references::active(config).iter().any(|one| one.is_attached());
    if was_moving || matches!(config.lock(), Some("backup" | "migrate" | "clone")) {
        config.remove("lock");
        config.remove(MIGRATION_ID);
    }
}
