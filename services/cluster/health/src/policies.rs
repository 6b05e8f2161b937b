//! Findings about firewall and HA configuration that is not in effect, and about HA containers without a watchdog.

use std::{collections::BTreeMap, time::Duration};

use clusterd_base::error::Result;
use quorate_daemon::{
    client::{DaemonChannel, deadline},
    findings::{error, warning},
};
use quorate_proto::{
    firewall::v1::{self as firewall, State, firewall_service_client::FirewallServiceClient},
    gateway::v1::Finding,
    ha::v1::{self as ha, ha_service_client::HaServiceClient},
};
use quorate_types::Reason;

use super::{
    evaluate::{finding, from_check, groups, part_of},
    facts::FIREWALL,
};

/// Timeout of a status call.
const LIMIT: Duration = Duration::from_secs(8);

/// The status of this node's firewall.
pub(super) async fn firewall_status(channel: DaemonChannel) -> Result<firewall::GetStatusResponse> {
    let request = deadline(firewall::GetStatusRequest { cached: true }, LIMIT);
    Ok(FirewallServiceClient::new(channel).get_status(request).await?.into_inner())
}

/// The HA status. All nodes have the same files.
pub(super) async fn ha_status(had: DaemonChannel) -> Result<ha::GetStatusResponse, tonic::Status> {
    let request = deadline(ha::GetStatusRequest {}, LIMIT);
    HaServiceClient::new(had).get_status(request).await.map(tonic::Response::into_inner)
}

/// The HA entries that had does not apply.
pub(super) fn of_ha(status: ha::GetStatusResponse) -> Vec<Finding> {
    let errors = status.mistakes;
    let way_out = "correct or remove the entries; 'ha-manager status' shows what is managed";
    errors
        .into_iter()
        .map(|reason| error(Reason::HaConfigNotInForce, "", &part_of("config:ha", &reason), reason, way_out))
        .collect()
}

/// One warning for each node with HA guests that are exempt because it has no watchdog.
pub(super) fn of_watchdogs(status: &ha::GetStatusResponse) -> Vec<Finding> {
    let exempt = status.services.iter().filter(|service| service.needs_watchdog);
    let nodes = groups(exempt.map(|service| (service.node.as_str(), service.sid.as_str())));
    let risk = "not recovered automatically, because late writes could damage a volume after a failover (see 'ha-manager status')";
    let remedy = "see the log of quorate-had for why softdog is not armed, or set 'watchdog' in /etc/quorate/node.toml and restart quorate-had; or use a storage with locks";
    nodes
        .into_iter()
        .map(|(node, sids)| {
            warning(
                Reason::WatchdogMissing,
                node,
                "",
                format!("{}: {risk}; {remedy}", sids.join(", ")),
                remedy,
            )
        })
        .collect()
}

/// The findings of each node's firewall. An error that all nodes report is listed once.
pub(super) fn of_firewalls(nodes: &[(&str, &firewall::GetStatusResponse)]) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut errors: BTreeMap<(&str, u32, &str), Vec<&str>> = BTreeMap::new();
    for &(node, status) in nodes {
        found.extend(of_state(node, status));
        for problem in status.problems.iter().filter(|problem| !problem.warning) {
            errors.entry((&problem.file, problem.line, &problem.text)).or_default().push(node);
        }
    }

    for ((file, line, text), reporters) in errors {
        let reason = located(file, line, text);
        let way_out = "correct the file; 'pve-firewall status' shows which rules apply until then";
        let object = format!("file:{file}:{line}");
        let of = |node: &str| {
            from_check(FIREWALL, error(Reason::FirewallFileInvalid, node, &object, reason.clone(), way_out))
        };
        if reporters.len() == nodes.len() {
            found.push(Finding { node: String::new(), ..of(reporters[0]) });
        } else {
            found.extend(reporters.into_iter().map(of));
        }
    }
    found
}

/// The finding of a firewall that has failed or is stopped.
fn of_state(node: &str, status: &firewall::GetStatusResponse) -> Option<Finding> {
    let (id, reason, remedy) = match status.state() {
        State::Failed => (
            Reason::FirewallFailed,
            format!("its firewall rules cannot be installed: {}", status.reason),
            "remove the cause, then run 'pve-firewall restart' there",
        ),
        State::Stopped => (
            Reason::FirewallStopped,
            "its firewall is stopped: nothing is filtered, and guests with a firewall cannot start"
                .to_owned(),
            "run 'pve-firewall start' there",
        ),
        State::Unspecified | State::Disabled | State::Enabled => return None,
    };
    Some(from_check(FIREWALL, finding(id, node, reason, remedy)))
}

/// The text of a firewall problem, prefixed with its file and line if it has any.
pub(super) fn located(file: &str, line: u32, text: &str) -> String {
    match (file, line) {
        ("", _) => text.to_owned(),
        (file, 0) => format!("{file}: {text}"),
        (file, line) => format!("{file}:{line}: {text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_a_watchdog_gets_one_warning_for_its_containers() {
        let service = |sid: &str, node: &str, needs_watchdog| ha::Service {
            sid: sid.into(),
            node: node.into(),
            needs_watchdog,
            ..Default::default()
        };
        let services = vec![
            service("ct:100", "hp1", true),
            service("ct:101", "hp1", true),
            service("ct:102", "hp2", false),
        ];

        let found = of_watchdogs(&ha::GetStatusResponse { services, ..Default::default() });

        let ids: Vec<_> = found.iter().map(|found| (found.id.as_str(), found.node.as_str())).collect();
        assert_eq!(ids, [("WATCHDOG_MISSING", "hp1")]);
        assert!(found[0].reason.starts_with("ct:100, ct:101: "), "{found:?}");
    }

    #[test]
    fn an_error_of_all_nodes_is_listed_once_and_a_warning_is_not_listed() {
        let problem = |file: &str, warning| firewall::Problem {
            file: file.into(),
            line: 4,
            text: "bad".into(),
            warning,
        };
        let status = |state: State, problems| firewall::GetStatusResponse {
            state: state.into(),
            problems,
            ..Default::default()
        };
        let first = status(State::Enabled, vec![problem("cluster.fw", false), problem("100.fw", true)]);
        let second = status(State::Stopped, vec![problem("cluster.fw", false), problem("host.fw", false)]);

        let found = of_firewalls(&[("hp1", &first), ("hp2", &second)]);

        let ids: Vec<_> = found.iter().map(|found| (found.id.as_str(), found.node.as_str())).collect();
        assert_eq!(
            ids,
            [("FIREWALL_STOPPED", "hp2"), ("FIREWALL_FILE_INVALID", ""), ("FIREWALL_FILE_INVALID", "hp2")]
        );
        assert_eq!([&found[1].reason, &found[2].reason], ["cluster.fw:4: bad", "host.fw:4: bad"]);
    }
}
