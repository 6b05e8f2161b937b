//! `/cluster/health`: findings and mutes. Proxmox VE has no such routes.

use std::time::Duration;

use quorate_daemon::findings::severity_name;
use quorate_proto::gateway::v1::{
    Finding, ListFindingsRequest, ListFindingsResponse, Mute, MuteFindingRequest, UnmuteFindingRequest,
    diagnostics_service_client::DiagnosticsServiceClient,
};
use serde_json::{Value, json};

use crate::{
    Context, Param, Result, Route,
    reply::{flag, non_empty, object},
};

pub(super) fn routes() -> Vec<Route> {
    let scope = || {
        [
            Param::string("node").describe("Only findings of this node."),
            Param::string("object").describe("Only findings of this object."),
        ]
    };
    vec![
        Route::get("/cluster/health/findings", "List the findings, the most severe first.", findings),
        Route::get("/cluster/health/mutes", "List the mutes.", mutes),
        Route::put("/cluster/health/mutes/{id}", "Mute the findings with this ID.", mute)
            .params(scope())
            .params([
                Param::string("reason").required().describe("Why they are muted."),
                Param::integer("duration").min(1).required().describe("Seconds until the mute expires."),
            ]),
        Route::delete("/cluster/health/mutes/{id}", "Remove a mute.", unmute).params(scope()),
    ]
}

async fn list(c: &Context) -> Result<ListFindingsResponse> {
    Ok(DiagnosticsServiceClient::new(c.local()).list_findings(ListFindingsRequest {}).await?.into_inner())
}

fn of_mute(mute: &Mute) -> Value {
    object(json!({
        "id": mute.id,
        "node": non_empty(&mute.node),
        "object": non_empty(&mute.object),
        "reason": mute.reason,
        "until": mute.until.map(|time| time.seconds),
        "user": mute.user,
    }))
}

fn of_finding(finding: &Finding, is_verified: bool) -> Value {
    object(json!({
        "id": finding.id,
        "node": non_empty(&finding.node),
        "object": non_empty(&finding.object),
        "severity": severity_name(finding.severity()),
        "since": finding.since.map(|time| time.seconds),
        "reason": finding.reason,
        "remedy": finding.way_out,
        "mute": finding.mute.as_ref().map(of_mute),
        "verified": flag(is_verified),
    }))
}

async fn findings(c: Context) -> Result<Value> {
    let list = list(&c).await?;
    let unverified = list.unverified.iter().map(|finding| of_finding(finding, false));
    Ok(list.findings.iter().map(|finding| of_finding(finding, true)).chain(unverified).collect())
}

async fn mutes(c: Context) -> Result<Value> {
    Ok(list(&c).await?.mutes.iter().map(of_mute).collect())
}

async fn mute(c: Context) -> Result<Value> {
    let [id, node, object, reason] = ["id", "node", "object", "reason"].map(|name| c.text(name));
    let duration = c.uint("duration")?.and_then(|seconds| Duration::from_secs(seconds).try_into().ok());
    let request = MuteFindingRequest { id, node, object, reason, duration };
    DiagnosticsServiceClient::new(c.local()).mute_finding(request).await?;
    Ok(Value::Null)
}

async fn unmute(c: Context) -> Result<Value> {
    let [id, node, object] = ["id", "node", "object"].map(|name| c.text(name));
    DiagnosticsServiceClient::new(c.local())
        .unmute_finding(UnmuteFindingRequest { id, node, object })
        .await?;
    Ok(Value::Null)
}
