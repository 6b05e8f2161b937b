//! Findings about migrations that do not end.

use std::time::Duration;

use quorate_daemon::findings::{Finding, warning};
use quorate_types::Reason;

use crate::Node;

/// The longest time without progress. It exceeds the default timeout for the shutdown of a container.
const IDLE_MAX: Duration = Duration::from_secs(300);
/// How long the target's attempts may fail, as during a restart of guestd.
const FAILING_MAX: Duration = Duration::from_secs(5);

/// The stuck migrations from and to this node.
pub(crate) fn report(node: &Node) -> Vec<Finding> {
    let stuck = |vmid: u32, fault: String, remedy: &str| {
        let reason = format!("the migration of guest {vmid} {fault}");
        warning(Reason::MigrationStuck, &node.name, &format!("guest:{vmid}"), reason, remedy)
    };
    let outgoing = node.active.idle_for(IDLE_MAX).into_iter().map(|vmid| {
        let remedy = format!(
            "check the quorum, the network and the storages of both nodes, or run 'qm migrate-cancel {vmid}'"
        );
        stuck(vmid, format!("has made no progress for over {} s", IDLE_MAX.as_secs()), &remedy)
    });
    let incoming = node.incoming.failing_for(FAILING_MAX).into_iter().map(|(vmid, cause)| {
        let fault = format!("cannot be completed or undone on its target: {cause}");
        stuck(vmid, fault, "remove the cause; the node retries every second")
    });
    outgoing.chain(incoming).collect()
}
