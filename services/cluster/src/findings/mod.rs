//! Sets up the health monitor with the checks that need clusterd's own state.

mod overrides;
mod renames;
mod store;
mod updates;

use std::sync::Arc;

use clusterd_certificates::Acme;
use clusterd_health::Monitor;
use quorate_daemon::Metrics;

use crate::{LocalNode, floating, lifecycle::maintenance};

/// The monitor with all checks. A check's name is part of the path of its findings.
pub(crate) fn monitor(node: &Arc<LocalNode>, acme: Acme, metrics: &Metrics) -> Monitor {
    let monitor = Monitor::new(node.access.clone(), metrics);
    monitor.add_node_check("notifications", on(node, async |node| Ok(node.notifier.findings().await)));
    monitor.add_node_check(
        "certificates",
        on(node, async |node| clusterd_certificates::findings(&node, maintenance::fault(&node, false)).await),
    );
    monitor.add_node_check("nics", on(node, async |node| clusterd_network::missing_nics(&node).await));
    monitor.add_node_check("acme", move || acme.clone().findings());
    monitor.add_cluster_check("override", on(node, async |node| overrides::findings(&node).await));
    monitor.add_cluster_check("rolling-update", on(node, async |node| updates::findings(&node).await));
    monitor.add_cluster_check("floating-address", on(node, async |node| floating::examine(&node).await));
    monitor.add_cluster_check("renames", on(node, async |node| renames::findings(&node.store).await));
    monitor.add_cluster_check("store", on(node, async |node| store::findings(&node).await));
    monitor
}

/// Binds a check to the node.
fn on<F, C: Fn(Arc<LocalNode>) -> F>(node: &Arc<LocalNode>, check: C) -> impl Fn() -> F + use<F, C> {
    let node = node.clone();
    move || check(node.clone())
}
