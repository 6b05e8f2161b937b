//! Reports a local corosync.conf that has overridden the quorum, until the file changes again.

use quorate_daemon::findings::{Finding, error, warning};
use quorate_types::Reason;

use crate::{LocalNode, error::Result, lifecycle::file_override::FileOverride};

const KEEP_OFF: &str =
    "keep the missing nodes powered off; if they run, they can form a second quorate partition";
const END_SPLIT: &str = "make no changes on either side, and back up both ('pvecm cfg backup'); see 'No quorum' in the recovery guide";

/// The finding of a split, and the warning of the override.
pub(super) async fn findings(node: &LocalNode) -> Result<Vec<Finding>> {
    let Some(found) = FileOverride::current(node).await? else { return Ok(Vec::new()) };
    let object = "quorum:override";
    let split = found
        .split(node)
        .await
        .map(|split| error(Reason::ConfDiffersBetweenNodes, "", object, split, END_SPLIT));
    Ok(split
        .into_iter()
        .chain([warning(Reason::CorosyncConfWarning, "", object, found.describe(), KEEP_OFF)])
        .collect())
}
