//! Reports a full config store, and an import whose settings are held.

use clusterd_health::{finding, of_error, some_of};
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
    let status = read_cache::current_status(&node.daemons).await?;
    if !status.capacity_note.is_empty() {
        let remedy = "delete files from /etc/pve, or raise 'total' or 'entries' in /etc/pve/limits.cfg";
        let graded = if status.full { error } else { warning };
        findings.push(graded(Reason::TreeFull, "", "", status.capacity_note, remedy));
    }
    Ok(findings)
}

fn held_import(content: &[u8]) -> Finding {
    let items = match Hold::parse(content) {
        Ok(hold) => hold.items(),
        Err(error) => return of_error(Reason::ImportHeld, &error),
    };
    let cause = format!("imported settings are held: {}", some_of(items.into_iter(), NAMED_MAX));
    finding(
        Reason::ImportHeld,
        "",
        cause,
        "once the guests are off in the other cluster, run 'pvecm cfg activate'",
    )
}
