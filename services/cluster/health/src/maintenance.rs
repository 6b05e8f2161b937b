//! Findings about nodes in maintenance.

use clusterd_base::{error::Result, read_cache};
use quorate_client::ConfigStore;
use quorate_daemon::findings::warning;
use quorate_formats::ha::maintenance::{Maintenance, PATH, Phase, State};
use quorate_proto::gateway::v1::Finding;
use quorate_types::Reason;

use super::evaluate::finding;

pub(super) async fn findings(store: &ConfigStore) -> Result<Vec<Finding>> {
    let (errors, warnings) =
        of_file(&read_cache::get(store, PATH).await?.map(|file| file.text()).unwrap_or_default());
    Ok([errors, warnings].concat())
}

fn of_file(text: &str) -> (Vec<Finding>, Vec<Finding>) {
    let (mut findings, mut warnings) = (Vec::new(), Vec::new());
    let file = Maintenance::parse(text).unwrap_or_else(|error| {
        let remedy = match error {
            quorate_state::Error::Newer(_) => "upgrade this node",
            quorate_state::Error::Invalid(_) => "restore the file from its history, or delete it",
        };
        let reason = format!("{PATH} cannot be read, so no maintenance proceeds: {error}");
        findings.push(finding(Reason::MaintenanceBlocked, "", reason, remedy));
        Maintenance::default()
    });
    for (name, node) in &file.nodes {
        let blocked = node.guests.iter().find(|(_, guest)| guest.state == State::Blocked);
        if let Some((vmid, guest)) = blocked.filter(|_| node.phase == Phase::Blocked) {
            let (goal, command) = if node.enabled { ("leave", "enable") } else { ("return to", "disable") };
            let reason = format!("guest {vmid} cannot {goal} the node: {}", guest.cause);
            let remedy = format!("remove the cause, then run 'pvecm maintenance {command} {name}' again");
            findings.push(finding(Reason::MaintenanceBlocked, name, reason, &remedy));
        } else if node.enabled {
            let reason = format!("it is in maintenance ({}) and takes no guests", node.phase.word());
            let remedy = format!("when the work is done, run 'pvecm maintenance disable {name}'");
            warnings.push(warning(Reason::MaintenanceEnabled, name, "", reason, &remedy));
        } else {
            let reason = "its guests are returning after maintenance".to_owned();
            warnings.push(warning(
                Reason::MaintenanceEnabled,
                name,
                "",
                reason,
                "see 'pvecm maintenance status'",
            ));
        }
    }
    (findings, warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maintenance_is_a_warning_unless_it_is_blocked_or_unreadable() {
        let (findings, warnings) = of_file(
            r#"{"nodes":{"a":{"enabled":true,"phase":"drained"},
                "b":{"phase":"blocked","guests":{"100":{"state":"blocked","cause":"no room"}}}}}"#,
        );
        assert_eq!((findings.len(), warnings.len()), (1, 1));
        assert_eq!(findings[0].reason, "guest 100 cannot return to the node: no room");
        assert_eq!(warnings[0].node, "a");
        assert_eq!(of_file("{").0[0].id, "MAINTENANCE_BLOCKED");
    }
}
