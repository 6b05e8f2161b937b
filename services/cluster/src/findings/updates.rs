//! Reports a rolling update that has failed, and warns of one that is unfinished.

use clusterd_health::{finding, of_error};
use quorate_daemon::findings::{Finding, warning};
use quorate_types::Reason;
use update_core::State;

use crate::{LocalNode, error::Result, update};

pub(super) async fn findings(node: &LocalNode) -> Result<Vec<Finding>> {
    let record = match update::stored(node).await {
        Ok(Some(record)) if !record.state.is_final() => record,
        Err(error) if update::is_unusable(&error) => {
            let reason = error.reason().unwrap_or(Reason::UpdateStateDamaged);
            return Ok(vec![of_error(reason, &error)]);
        }
        other => return other.map(|_| Vec::new()),
    };
    let name = record.current().map_or("", |node| &node.name);
    let text = format!("the rolling update {} at this node", record.state);
    if record.state == State::Failed {
        let (cause, remedy) = record.failure.rsplit_once("; ").unwrap_or((&record.failure, ""));
        return Ok(vec![finding(Reason::UpdateFailed, name, format!("{text}: {cause}"), remedy)]);
    }
    Ok(vec![warning(Reason::UpdateRunning, name, "", text, "see 'pvecm rolling-update status'")])
}
