//! Reports a full config store, and an import whose settings are held.

use clusterd_health::{finding, of_error};
use quorate_config_backup::paths::IMPORT_HOLD;
use quorate_daemon::findings::{Finding, error, warning};
use quorate_types::Reason;

use crate::{LocalNode, error::Result, read_cache, restore::Hold};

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
