//! The state of this node's nine daemons, and the findings that they report.

use std::{cmp::Reverse, path::Path, time::Duration};

use clusterd_base::{NodeAccess, error::Error};
use futures_util::future::join_all;
use quorate_client::unavailable;
use quorate_daemon::{
    Root,
    client::deadline,
    findings::{Finding, checked, info, warning},
    last_error,
};
use quorate_proto::{
    config::v1::get_status_response::State,
    gateway::v1::{
        DaemonState, ReportFindingsRequest, access_service_server,
        finding_service_client::FindingServiceClient,
    },
    membership::v1::RingState,
};
use quorate_types::Reason;
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use super::check::LOCAL;

/// The daemons that a node without guests can do without.
pub(super) const OPTIONAL: [&str; 4] = ["filterd", "guestd", "migrationd", "had"];
/// The most findings of one daemon that are listed.
const LISTED_MAX: usize = 200;
const PROBE: Duration = Duration::from_secs(3);

/// The state of each daemon that should run, and a note for each masked one.
pub(super) async fn states(node: &NodeAccess) -> (Vec<DaemonState>, Vec<Finding>) {
    let (mut states, gateway, optional) = tokio::join!(
        core_daemons(node),
        // The gateway's overall health waits for other daemons.
        probe(node, "gatewayd", access_service_server::SERVICE_NAME),
        join_all(OPTIONAL.map(|daemon| probe(node, daemon, ""))),
    );
    let mut notes = Vec::new();
    if let Some(state) = states.iter_mut().find(|state| state.name == gateway.name && state.serving) {
        *state = gateway;
    }
    for state in optional {
        let name = &state.name;
        if state.serving || !is_masked(&node.root, name) {
            states.push(state);
            continue;
        }
        notes.push(info(
            Reason::DaemonMasked,
            node.name.as_str(),
            &format!("daemon:{name}"),
            format!("{name} is masked, so its checks do not run"),
            &format!("if it is needed, run 'systemctl unmask quorate-{name}' and start it"),
        ));
    }
    (states, notes)
}

/// The state of the daemons that every node needs.
pub async fn core_daemons(node: &NodeAccess) -> Vec<DaemonState> {
    let mut daemons = Vec::new();
    for daemon in ["membershipd", "quorumd", "configd"] {
        daemons.push(match node.daemons.health(daemon).await {
            Ok(ServingStatus::Serving) => state(daemon, Ok(())),
            Ok(_) => state(daemon, Err(why_not(node, daemon).await)),
            Err(error) => state(daemon, Err(unreachable(node, daemon, &error))),
        });
    }
    // The call has passed through both, but the gateway may lack its TCP port.
    daemons.push(state("gatewayd", last_error::read(&node.root.socket("gatewayd")).map_or(Ok(()), Err)));
    daemons.push(state(clusterd_base::NAME, Ok(())));
    daemons
}

fn state(name: &str, serving: Result<(), String>) -> DaemonState {
    let reason = serving.err();
    DaemonState { name: name.to_owned(), serving: reason.is_none(), reason: reason.unwrap_or_default() }
}

fn unreachable(node: &NodeAccess, daemon: &str, error: &Error) -> String {
    let cause = unavailable::broken_conf(&node.root).or_else(|| last_error::read(&node.root.socket(daemon)));
    format!("not responding ({}){}", error.message(), cause.map(|it| format!(": {it}")).unwrap_or_default())
}

/// Asks a daemon why it is not serving.
async fn why_not(node: &NodeAccess, daemon: &str) -> String {
    let said = match daemon {
        "membershipd" => node.daemons.ring_status().await.map(|ring| {
            let state = ring.state();
            if state == RingState::Down {
                return format!("this node has no ring: {}", ring.down_reason);
            }
            format!(
                "the ring is in state {}",
                state.as_str_name().trim_start_matches("RING_STATE_").to_lowercase()
            )
        }),
        "quorumd" => node.daemons.quorum_status().await.map(|votes| votes.reason),
        _ => node.daemons.store_status().await.map(|store| match store.state() {
            State::Synchronising => "synchronizing the config store with the other members".to_owned(),
            _ => store.reason,
        }),
    };
    let said = said.unwrap_or_else(|error| unreachable(node, daemon, &error));
    if said.is_empty() { "it reports NOT_SERVING".to_owned() } else { said }
}

/// Tests whether a daemon responds. Any response counts, because guestd, for example, reports NOT_SERVING until it has started
/// the `onboot` guests.
async fn probe(node: &NodeAccess, daemon: &str, service: &str) -> DaemonState {
    let request = deadline(HealthCheckRequest { service: service.to_owned() }, PROBE);
    let response = HealthClient::new(node.daemons.channel(daemon)).check(request).await;
    state(daemon, response.map(drop).map_err(|status| unreachable(node, daemon, &status.into())))
}

/// Whether the daemon's unit is masked. Source: systemctl(1), `mask`.
fn is_masked(root: &Root, daemon: &str) -> bool {
    ["etc", "run"].iter().any(|base| {
        let unit = root.as_path().join(format!("{base}/systemd/system/quorate-{daemon}.service"));
        unit.read_link().is_ok_and(|target| target == Path::new("/dev/null"))
    })
}

/// The findings of the daemons that have checks of their own.
pub(super) async fn reported(node: &NodeAccess) -> Vec<Finding> {
    join_all(OPTIONAL.map(|daemon| reported_by(node, daemon))).await.concat()
}

async fn reported_by(node: &NodeAccess, daemon: &str) -> Vec<Finding> {
    let mut client = FindingServiceClient::new(node.daemons.channel(daemon));
    let result = match client.report_findings(deadline(ReportFindingsRequest {}, LOCAL)).await {
        Ok(response) => Ok(bounded(node.name.as_str(), daemon, response.into_inner().findings)),
        Err(status) => Err(Error::from(status)),
    };
    checked(node.name.as_str(), daemon, result)
}

fn bounded(node: &str, daemon: &str, mut findings: Vec<Finding>) -> Vec<Finding> {
    if findings.len() > LISTED_MAX {
        findings.sort_by_key(|finding| Reverse(finding.severity));
        let more = findings.split_off(LISTED_MAX).len();
        let reason = format!("{more} more findings of {daemon} are not listed; the limit is {LISTED_MAX}");
        let object = format!("daemon:{daemon}");
        findings.push(warning(Reason::FindingsOmitted, node, &object, reason, "resolve the listed ones"));
    }
    findings
}
