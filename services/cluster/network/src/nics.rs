//! The finding about a NIC that the configuration needs and the host lacks, as after an upgrade has renamed it.

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
};
use network_core::{Config, PATH};
use quorate_daemon::findings::{Finding, warning};
use quorate_types::Reason;

/// This node's missing NICs.
///
/// # Errors
/// If the check is cancelled.
pub async fn missing_nics(node: &NodeAccess) -> Result<Vec<Finding>> {
    let (root, name) = (node.root.clone(), node.name.to_string());
    let check = move || {
        // The kernel also finds a NIC by an alternative name.
        let exists = |nic: &str| nix::net::if_::if_nametoindex(nic).is_ok();
        // A file that cannot be read belongs to no network that this node manages.
        crate::active_config(&root).map(|config| findings(&name, &config, exists)).unwrap_or_default()
    };
    tokio::task::spawn_blocking(check).await.map_err(|error| Error::internal(error.to_string()))
}

fn findings(node: &str, config: &Config, exists: impl Fn(&str) -> bool) -> Vec<Finding> {
    let finding = |(nic, upper): (&str, Option<&str>)| {
        let role =
            upper.map_or_else(|| "gives it an address".to_owned(), |upper| format!("builds {upper} on it"));
        let reason = format!(
            "node {node} has no NIC {nic}, but {PATH} {role}; an upgrade or new hardware may have renamed it"
        );
        let remedy = format!(
            "find its new name with 'pvenode network list', put that in place of {nic} in {PATH}, and run 'ifreload -a'"
        );
        warning(Reason::NicMissing, node, &format!("nic:{nic}"), reason, &remedy)
    };
    config.needed_nics().into_iter().filter(|(nic, _)| !exists(nic)).map(finding).collect()
}
