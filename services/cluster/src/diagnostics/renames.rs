//! Reports renames that have not finished: the node's guests cannot start meanwhile.

use quorate_client::ConfigStore;
use quorate_proto::gateway::v1::Finding;
use quorate_types::Reason;

use super::evaluate::finding;
use crate::nodes::rename;

/// An unreadable store has a finding of its own.
pub(super) async fn findings(store: &ConfigStore) -> Vec<Finding> {
    let unfinished = |(new, old): (String, String)| {
        let reason = format!("its rename to '{new}' is incomplete, and its guests may be in nodes/{new}");
        let remedy = format!(
            "run 'pvecm rename {new}' on it; if it was removed, move the guests to a member and delete nodes/{new}"
        );
        finding(Reason::NameDiffers, &old, reason, &remedy)
    };
    rename::markers(store).await.unwrap_or_default().into_iter().map(unfinished).collect()
}
