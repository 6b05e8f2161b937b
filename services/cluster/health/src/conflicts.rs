//! Reports the changes that were undone when two histories of the config store met.

use clusterd_base::{
    NodeAccess,
    error::{Context as _, Result},
};
use quorate_daemon::{
    client::deadline,
    findings::{Finding, error},
};
use quorate_proto::config::v1::{
    Conflict, ListConflictsRequest, history_service_client::HistoryServiceClient,
};
use quorate_types::Reason;

use super::check::LOCAL;

/// The check of a node's conflict copies.
pub(super) const CONFLICTS: &str = "configd/conflicts";

/// The unresolved conflict copies of this node.
pub(super) async fn findings(node: &NodeAccess) -> Result<Vec<Finding>> {
    let (name, channel) = (node.name.as_str(), node.daemons.channel("configd"));
    let listed =
        HistoryServiceClient::new(channel).list_conflicts(deadline(ListConflictsRequest {}, LOCAL)).await;
    let copies = listed.context("the conflict copies were not checked")?.into_inner().conflicts;
    let mut ids = std::collections::BTreeSet::new();
    let undone = copies.iter().filter(|copy| copy.undone_files > 0 && !copy.resolved && ids.insert(&copy.id));
    Ok(undone.map(|copy| undone_changes(name, copy)).collect())
}

fn undone_changes(name: &str, Conflict { id, number, undone_files, .. }: &Conflict) -> Finding {
    let cause = format!(
        "changes to {undone_files} file(s) were undone when two histories met; conflict copy {number} has them"
    );
    let command = |action| format!("'pvecm cfg conflicts {action} {number} --at {name}'");
    let remedy = format!("run {} (try --dry-run first) or {}", command("restore"), command("dismiss"));
    error(Reason::ChangesUndone, name, &format!("conflict:{id}"), cause, &remedy)
}
