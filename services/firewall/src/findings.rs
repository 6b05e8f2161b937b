//! The finding that the firewall's status does not show. clusterd derives the others from that status.

use quorate_daemon::findings::{Finding, warning};
use quorate_types::Reason;

use crate::driver::Signals;

/// Reports that the last reconciliation had to use the files of an earlier one.
pub(crate) fn report(signals: &Signals) -> Vec<Finding> {
    if !*signals.is_stale.borrow() {
        return Vec::new();
    }
    let reason =
        "its firewall applies no changes, because filterd cannot read the files from the config store";
    let remedy = "start configd on that node, and let its config store synchronize";
    vec![warning(Reason::FirewallStale, &signals.node, "", reason, remedy)]
}
