//! The state of this node's nine daemons, and the findings that they report.

use std::{cmp::Reverse, path::Path, time::Duration};

use futures_util::future::join_all;
use quorate_daemon::{
    Root,
    client::deadline,
    findings::{Finding, checked, info, warning},
};
use quorate_proto::gateway::v1::{
    DaemonState, ReportFindingsRequest, access_service_server, finding_service_client::FindingServiceClient,
};
use quorate_types::Reason;
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::check::LOCAL;
use crate::{LocalNode, error::Error, lifecycle::overview};

/// The daemons that a node without guests can do without.
pub(super) const OPTIONAL: [&str; 4] = ["filterd", "guestd", "migrationd", "had"];
/// The most findings of one daemon that are listed.
const LISTED_MAX: usize = 200;
const PROBE: Duration = Duration::from_secs(3);

/// The state of each daemon that should run, and a note for each masked one.
pub(super) async fn states(node: &LocalNode) -> (Vec<DaemonState>, Vec<Finding>) {
    let (core, gateway, optional) = tokio::join!(
        overview::node(node),
        // The gateway's overall health waits for other daemons.
        probe(node, "gatewayd", access_service_server::SERVICE_NAME),
        join_all(OPTIONAL.map(|daemon| probe(node, daemon, ""))),
    );
    let (mut states, mut notes) = (core.daemons, Vec::new());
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

/// Any response counts: guestd, for example, reports NOT_SERVING until it has started the `onboot` guests.
async fn probe(node: &LocalNode, daemon: &str, service: &str) -> DaemonState {
    let request = deadline(HealthCheckRequest { service: service.to_owned() }, PROBE);
    let response = HealthClient::new(node.daemons.channel(daemon)).check(request).await;
    let serving = response.map(drop).map_err(|status| overview::unreachable(node, daemon, &status.into()));
    overview::state(daemon, serving)
}

/// Source: systemctl(1), `mask`.
fn is_masked(root: &Root, daemon: &str) -> bool {
    ["etc", "run"].iter().any(|base| {
        let unit = root.as_path().join(format!("{base}/systemd/system/quorate-{daemon}.service"));
        unit.read_link().is_ok_and(|target| target == Path::new("/dev/null"))
    })
}

/// The findings of the daemons that have checks of their own.
pub(super) async fn reported(node: &LocalNode) -> Vec<Finding> {
    join_all(OPTIONAL.map(|daemon| reported_by(node, daemon))).await.concat()
}

async fn reported_by(node: &LocalNode, daemon: &str) -> Vec<Finding> {
    let mut client = FindingServiceClient::new(node.daemons.channel(daemon));
    let result = match client.report_findings(deadline(ReportFindingsRequest {}, LOCAL)).await {
        Ok(response) => Ok(bounded(node.name.as_str(), daemon, response.into_inner().findings)),
        Err(status) if status.code() == Code::Unimplemented => Ok(Vec::new()),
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
