//! Warns of the last rollback of corosync.conf, until the file changes again.

use std::collections::BTreeSet;

use clusterd_base::{COROSYNC_CONF, error::Result};
use quorate_client::ConfigStore;
use quorate_daemon::findings::warning;
use quorate_proto::gateway::v1::{Finding, NodeFacts};
use quorate_types::Reason;

/// The writer of a rollback in the file's history.
const WRITER: &str = "configd";
const REMEDY: &str =
    "fix the cause and repeat the change; 'pvecm cfg history corosync.conf' lists the versions";

/// One warning per distinct cause. The nodes know the cause until their configd restarts; the history outlasts that.
pub(super) async fn warnings(store: &ConfigStore, nodes: &[NodeFacts]) -> Result<Vec<Finding>> {
    let mut causes: BTreeSet<&str> = nodes.iter().map(|node| node.conf_rollback.as_str()).collect();
    causes.remove("");
    if causes.is_empty() {
        let newest = store.list_versions(COROSYNC_CONF, 0, 1).await?;
        if newest.first().is_some_and(|version| version.caller == WRITER) {
            causes
                .insert("the last change of corosync.conf was rolled back; the log of configd has the cause");
        }
    }
    Ok(causes
        .into_iter()
        .map(|cause| warning(Reason::ConfRolledBack, "", "file:corosync.conf", cause, REMEDY))
        .collect())
}
