//! Reports a rolling update that has failed, and warns of one that is unfinished.

use quorate_proto::gateway::v1::Finding;
use quorate_types::Reason;
use update_core::State;

use super::evaluate::finding;
use crate::{LocalNode, update};

/// Returns a finding and a warning. An unreadable store has a finding of its own.
pub(super) async fn examine(node: &LocalNode) -> (Option<Finding>, Option<Finding>) {
    let record = match update::stored(node).await {
        Ok(Some(record)) if !record.state.is_final() => record,
        Err(error) if update::is_unusable(&error) => {
            let reason = error.reason().unwrap_or(Reason::UpdateStateDamaged);
            let (cause, remedy) = error.message().rsplit_once("; ").unwrap_or((error.message(), ""));
            return (Some(finding(reason, "", cause.to_owned(), remedy)), None);
        }
        _ => return (None, None),
    };
    let name = record.current().map_or("", |node| &node.name);
    let text = format!("the rolling update {} at this node", record.state);
    if record.state == State::Failed {
        let (cause, remedy) = record.failure.rsplit_once("; ").unwrap_or((&record.failure, ""));
        return (Some(finding(Reason::UpdateFailed, name, format!("{text}: {cause}"), remedy)), None);
    }
    (None, Some(finding(Reason::UpdateRunning, name, text, "see 'pvecm rolling-update status'")))
}
