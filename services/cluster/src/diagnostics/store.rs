//! Reports a full config store, a held import, and undone changes on any node.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use quorate_config_backup::paths::IMPORT_HOLD;
use quorate_daemon::client::deadline;
use quorate_proto::{
    config::v1::{Conflict, ListConflictsRequest, history_service_client::HistoryServiceClient},
    gateway::v1::{Finding, NodeFacts},
};
use quorate_types::Reason;

use super::evaluate::finding;
use crate::{LocalNode, error::Result, restore::Hold};

const TIMEOUT: Duration = Duration::from_secs(5);
/// Held settings that the finding names.
const NAMED_MAX: usize = 10;

/// Returns findings and warnings. `nodes` are those that responded; an unreachable node or configd has a finding of its own.
pub(super) async fn examine(node: &LocalNode, nodes: &[NodeFacts]) -> (Vec<Finding>, Vec<Finding>) {
    let (mut findings, mut warnings) = (Vec::from_iter(held_import(node).await), Vec::new());
    if let Some(status) = node.store.status().await.ok().filter(|status| !status.capacity_note.is_empty()) {
        let remedy = "delete files from /etc/pve, or raise 'total' or 'entries' in /etc/pve/limits.cfg";
        let list = if status.full { &mut findings } else { &mut warnings };
        list.push(finding(Reason::TreeFull, "", status.capacity_note, remedy));
    }
    let mut undone = BTreeMap::new();
    let names = nodes.iter().filter(|facts| !facts.tree_checksum.is_empty()).map(|facts| facts.name.as_str());
    for (name, copies) in names.clone().zip(join_all(names.map(|name| copies(node, name))).await) {
        let unknown = |cause: String| {
            finding(Reason::ChangesUndone, name, cause, "run 'pvecm cfg conflicts' on that node")
        };
        match copies {
            Err(error) => {
                warnings.push(unknown(format!("the conflict copies were not checked: {}", error.message())))
            }
            Ok(copies) if copies.iter().any(|copy| copy.id.is_empty()) => {
                warnings.push(unknown(
                    "the node has conflict copies, which its release cannot evaluate".to_owned(),
                ));
            }
            Ok(copies) => {
                for copy in copies.iter().filter(|copy| copy.undone_files > 0 && !copy.resolved) {
                    undone.entry(copy.id.clone()).or_insert_with(|| undone_changes(name, copy));
                }
            }
        }
    }
    findings.extend(undone.into_values());
    (findings, warnings)
}

async fn copies(node: &LocalNode, name: &str) -> Result<Vec<Conflict>> {
    let is_local = name == node.name.as_str();
    let mut client = if is_local {
        node.store.history_client()
    } else {
        HistoryServiceClient::new(node.peer(name).await?)
    };
    Ok(client.list_conflicts(deadline(ListConflictsRequest {}, TIMEOUT)).await?.into_inner().conflicts)
}

fn undone_changes(name: &str, Conflict { number, undone_files, .. }: &Conflict) -> Finding {
    let cause = format!(
        "changes to {undone_files} file(s) were undone when two histories met; conflict copy {number} has them"
    );
    let command = |action| format!("'pvecm cfg conflicts {action} {number} --at {name}'");
    let remedy = format!("run {} (try --dry-run first) or {}", command("restore"), command("dismiss"));
    finding(Reason::ChangesUndone, name, cause, &remedy)
}

async fn held_import(node: &LocalNode) -> Option<Finding> {
    let mut items = match Hold::parse(&node.store.get(IMPORT_HOLD).await.ok()??.content) {
        Ok(hold) => hold.items(),
        Err(error) => {
            let (cause, remedy) = error.message().rsplit_once("; ").unwrap_or((error.message(), ""));
            return Some(finding(Reason::ImportHeld, "", cause.to_owned(), remedy));
        }
    };
    if items.len() > NAMED_MAX {
        let more = items.split_off(NAMED_MAX).len();
        items.push(format!("and {more} more"));
    }
    let cause = format!("imported settings are held: {}", items.join(", "));
    Some(finding(
        Reason::ImportHeld,
        "",
        cause,
        "once the guests are off in the other cluster, run 'pvecm cfg activate'",
    ))
}
