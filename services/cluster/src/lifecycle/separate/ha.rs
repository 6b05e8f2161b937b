//! HA guests block a separation: the cluster would treat this node as failed and start them elsewhere while they still run here.

use quorate_client::quorum;
use quorate_formats::{
    ha::resources::{PATH, Resources},
    paths::guest_config,
};
use quorate_proto::quorum::v1::QuorumStatus;
use quorate_types::Reason;

use crate::{LocalNode, checks::Checks, error::Result};

/// Checks that this node has no HA guests. `force` does not override this.
///
/// # Errors
/// A config store error.
pub(super) async fn check(node: &LocalNode, checks: &mut Checks) -> Result<()> {
    let found = guests(node, checks).await?;
    if let Some(first) = found.first() {
        let why = format!(
            "this node has HA guests, which the cluster would start elsewhere while they still run here: {}; \
             remove them from HA ('ha-manager remove {first}') or migrate them",
            found.join(", ")
        );
        checks.fail(Reason::HaGuests, found.len(), why);
    }
    Ok(())
}

/// Checks that the HA guests of the other nodes do not depend on this node's vote.
pub(super) async fn check_quorum(node: &LocalNode, votes: &QuorumStatus, checks: &mut Checks) -> Result<()> {
    let Some(loss) = quorum::loss_without(votes, &[node.name.as_str()]) else { return Ok(()) };
    let file = node.store.get(PATH).await?;
    let total = file.and_then(|file| Resources::parse(&file.text()).ok()).map_or(0, |it| it.all().len());
    if total > guests(node, &mut Checks::default()).await?.len() {
        let why = format!(
            "{loss}, and fence its HA guests; first run 'pvecm delnode {} --force' on another member, or disarm HA and use --force",
            node.name
        );
        checks.fail(Reason::QuorumWouldBeLost, &node.name, why);
    }
    Ok(())
}

/// The HA resources on this node. An invalid resource file is a failed check.
///
/// # Errors
/// A config store error.
pub(crate) async fn guests(node: &LocalNode, checks: &mut Checks) -> Result<Vec<String>> {
    let Some(file) = node.store.get(PATH).await? else { return Ok(Vec::new()) };
    let resources = match Resources::parse(&file.text()) {
        Ok(resources) => resources.all(),
        Err(error) => {
            let why = format!("cannot determine the HA guests: {error}; correct the file");
            checks.fail(Reason::HaUnreadable, PATH, why);
            return Ok(Vec::new());
        }
    };
    let mut found = Vec::new();
    for sid in resources.into_keys() {
        if node.store.get(&guest_config(node.name.as_str(), sid.kind(), sid.guest())).await?.is_some() {
            found.push(sid.to_string());
        }
    }
    Ok(found)
}
