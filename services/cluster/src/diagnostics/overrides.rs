//! Reports a local corosync.conf that has overridden the quorum, until the file changes again.

use quorate_proto::gateway::v1::Finding;
use quorate_types::Reason;

use super::evaluate::finding;
use crate::{LocalNode, lifecycle::file_override::FileOverride};

const KEEP_OFF: &str =
    "keep the missing nodes powered off; if they run, they can form a second quorate partition";
const END_SPLIT: &str = "make no changes on either side, and back up both ('pvecm cfg backup'); see 'No quorum' in the recovery guide";

/// The finding of a split, and the warning of the override.
pub(super) async fn examine(node: &LocalNode) -> (Option<Finding>, Option<Finding>) {
    let Some(found) = FileOverride::current(node).await else { return (None, None) };
    let split = found.split(node).await;
    (
        split.map(|split| finding(Reason::ConfDiffersBetweenNodes, "", split, END_SPLIT)),
        Some(finding(Reason::CorosyncConfWarning, "", found.describe(), KEEP_OFF)),
    )
}
