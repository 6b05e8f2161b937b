//! `DiagnosticsService`.

use clusterd_base::{
    caller::Caller,
    error::{Context as _, Error, Result},
};
use quorate_daemon::{Server, caller};
use quorate_proto::gateway::v1::{
    ExamineClusterRequest, ExamineClusterResponse, ExamineNodeRequest, ExamineNodeResponse,
    ListFindingsRequest, ListFindingsResponse, MuteFindingRequest, MuteFindingResponse, Severity,
    UnmuteFindingRequest, UnmuteFindingResponse,
    diagnostics_service_server::{DiagnosticsService, DiagnosticsServiceServer},
};
use quorate_types::Reason;
use tonic::{Code, Request, Response, Status};

use super::{Monitor, Snapshot, check::Depth, mutes};

/// Adds `DiagnosticsService`, and `FindingService` for the checks that clusterd's other parts have added.
pub fn serve(server: Server, monitor: &Monitor) -> Server {
    let examiner = monitor.examiner.clone();
    server.service(DiagnosticsServiceServer::new(monitor.clone())).findings(move || {
        let examiner = examiner.clone();
        async move { examiner.local.added_findings().await }
    })
}

/// To examine a proposed corosync.conf, the nodes open its key file and resolve its host names. Only root may choose those.
fn check_proposal(caller: &Caller, proposed: &str) -> Result<()> {
    if proposed.is_empty() || !matches!(caller, Caller::User(_)) {
        return Ok(());
    }
    let message =
        "corosync_conf: a proposed file can name host paths; only root can have one examined, on a node";
    Err(Error::new(Code::PermissionDenied, Reason::OperatorOnly, message).with("key", "corosync_conf"))
}

/// The findings of a mute, for the cluster log.
fn subject(parts: [&str; 3]) -> String {
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
}

#[quorate_service_macro::service]
impl DiagnosticsService for Monitor {
    async fn examine_node(
        &self,
        request: Request<ExamineNodeRequest>,
    ) -> Result<Response<ExamineNodeResponse>, Status> {
        let ExamineNodeRequest { corosync_conf: proposed, cached } = request.get_ref();
        check_proposal(&Caller::of(&request), proposed)?;
        let local = &self.examiner.local;
        let facts = if *cached && proposed.is_empty() {
            local.recent().await
        } else {
            local.collect(Depth::Full, proposed).await
        };
        Ok(Response::new(ExamineNodeResponse { facts: Some(facts) }))
    }

    async fn examine_cluster(
        &self,
        request: Request<ExamineClusterRequest>,
    ) -> Result<Response<ExamineClusterResponse>, Status> {
        let proposed = &request.get_ref().corosync_conf;
        check_proposal(&Caller::of(&request), proposed)?;
        let (nodes, snapshot) = self.examine(Depth::Full, proposed).await;
        let mut response = ExamineClusterResponse { nodes, ..Default::default() };
        for finding in &snapshot.findings {
            let list = match finding.severity() {
                _ if finding.mute.is_some() => &mut response.muted,
                Severity::Info => &mut response.notes,
                Severity::Warning => &mut response.warnings,
                Severity::Error | Severity::Unspecified => &mut response.findings,
            };
            list.push(finding.clone());
        }
        Ok(Response::new(response))
    }

    async fn list_findings(
        &self,
        _: Request<ListFindingsRequest>,
    ) -> Result<Response<ListFindingsResponse>, Status> {
        let Snapshot { findings, unverified, mutes, examined, .. } = Snapshot::clone(&*self.current().await);
        Ok(Response::new(ListFindingsResponse {
            findings,
            unverified,
            mutes,
            examined: Some(examined.into()),
        }))
    }

    async fn mute_finding(
        &self,
        request: Request<MuteFindingRequest>,
    ) -> Result<Response<MuteFindingResponse>, Status> {
        let (caller, user) = (Caller::of(&request), caller::of(&request));
        let current = self.current().await;
        let mute = mutes::validate(request.into_inner(), user, &current.findings)?;
        self.set_mutes(mutes::add(&self.node.store, &mute).await.context("cannot mute the finding")?);
        let message = format!("muted {}: {}", subject([&mute.id, &mute.node, &mute.object]), mute.reason);
        self.node.log(caller, &message).await;
        let matched = current.findings.iter().filter(|finding| mutes::matches(&mute, finding)).count() as u32;
        Ok(Response::new(MuteFindingResponse { mute: Some(mute), matched }))
    }

    async fn unmute_finding(
        &self,
        request: Request<UnmuteFindingRequest>,
    ) -> Result<Response<UnmuteFindingResponse>, Status> {
        let (caller, mute) = (Caller::of(&request), request.into_inner());
        self.set_mutes(mutes::remove(&self.node.store, &mute).await.context("cannot unmute the finding")?);
        self.node.log(caller, &format!("unmuted {}", subject([&mute.id, &mute.node, &mute.object]))).await;
        Ok(Response::new(UnmuteFindingResponse {}))
    }
}
