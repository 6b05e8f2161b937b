//! Reports a full config store, a held import, and undone changes on any node.

use quorate_config_backup::paths::IMPORT_HOLD;
use quorate_daemon::{
    client::{DaemonChannel, deadline},
    findings::{Finding, error, warning},
};
use quorate_proto::config::v1::{
    Conflict, ListConflictsRequest, history_service_client::HistoryServiceClient,
};
use quorate_types::Reason;

use super::{
    check::LOCAL,
    evaluate::{finding, of_error},
};
use crate::{
    LocalNode,
    error::{Context as _, Result},
    read_cache,
    restore::Hold,
};

/// The check of a node's conflict copies.
pub(super) const CONFLICTS: &str = "configd/conflicts";
/// The directory in which configd marks the restored and dismissed copies.
pub(super) const RESOLVED: &str = "priv/quorate/conflicts";
/// Held settings that the finding names.
const NAMED_MAX: usize = 10;

/// The fill level, and a held import.
pub(super) async fn findings(node: &LocalNode) -> Result<Vec<Finding>> {
    let mut findings = Vec::from_iter(
        read_cache::get(&node.store, IMPORT_HOLD).await?.map(|file| held_import(&file.content)),
    );
    let status = match read_cache::status() {
        Some(status) => status,
        None => node.store.status().await?,
    };
    if !status.capacity_note.is_empty() {
        let remedy = "delete files from /etc/pve, or raise 'total' or 'entries' in /etc/pve/limits.cfg";
        let graded = if status.full { error } else { warning };
        findings.push(graded(Reason::TreeFull, "", "", status.capacity_note, remedy));
    }
    Ok(findings)
}

/// The unresolved conflict copies behind a channel: to configd, or to another node's gateway.
pub(super) async fn conflicts(name: &str, channel: DaemonChannel) -> Result<Vec<Finding>> {
    let listed =
        HistoryServiceClient::new(channel).list_conflicts(deadline(ListConflictsRequest {}, LOCAL)).await;
    let copies = listed.context("the conflict copies were not checked")?.into_inner().conflicts;
    if copies.iter().any(|copy| copy.id.is_empty()) {
        let cause = "the node has conflict copies, which its release cannot evaluate";
        return Ok(vec![warning(
            Reason::ChangesUndone,
            name,
            "",
            cause,
            "run 'pvecm cfg conflicts' on that node",
        )]);
    }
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

fn held_import(content: &[u8]) -> Finding {
    let mut items = match Hold::parse(content) {
        Ok(hold) => hold.items(),
        Err(error) => return of_error(Reason::ImportHeld, &error),
    };
    if items.len() > NAMED_MAX {
        let more = items.split_off(NAMED_MAX).len();
        items.push(format!("and {more} more"));
    }
    let cause = format!("imported settings are held: {}", items.join(", "));
    finding(
        Reason::ImportHeld,
        "",
        cause,
        "once the guests are off in the other cluster, run 'pvecm cfg activate'",
    )
}
