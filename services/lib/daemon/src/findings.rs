//! Builds findings, and serves a daemon's own to clusterd: see [`Server::findings`](crate::Server::findings).
//!
//! A finding is identified by its ID, node and object, so these must not contain measured values. An empty node stands for the
//! cluster; such a finding is listed once, however many nodes report it.

use std::fmt::Display;

pub use quorate_proto::gateway::v1::{Finding, Severity};
use quorate_proto::gateway::v1::{
    ReportFindingsRequest, ReportFindingsResponse, finding_service_server::FindingService,
};
use quorate_types::Reason;
use tonic::{Request, Response, Status};

use crate::server::Boxed;

/// A fault that needs an administrator.
pub fn error(id: Reason, node: &str, object: &str, reason: impl Into<String>, remedy: &str) -> Finding {
    Finding {
        id: id.into(),
        node: node.to_owned(),
        object: object.to_owned(),
        reason: reason.into(),
        way_out: remedy.to_owned(),
        severity: Severity::Error.into(),
        ..Finding::default()
    }
}

/// A risk, or a fault without effect so far.
pub fn warning(id: Reason, node: &str, object: &str, reason: impl Into<String>, remedy: &str) -> Finding {
    Finding { severity: Severity::Warning.into(), ..error(id, node, object, reason, remedy) }
}

/// Advice that can apply to a healthy cluster.
pub fn info(id: Reason, node: &str, object: &str, reason: impl Into<String>, remedy: &str) -> Finding {
    Finding { severity: Severity::Info.into(), ..error(id, node, object, reason, remedy) }
}

/// The findings of the named check, or `CHECK_FAILED` if it could not run. Its earlier findings then do not count as cleared.
/// Checks can be nested.
pub fn checked(node: &str, check: &str, result: Result<Vec<Finding>, impl Display>) -> Vec<Finding> {
    let mut findings = result.unwrap_or_else(|cause| {
        let reason = format!("the check '{check}' could not run: {cause}");
        let remedy = "remove the cause, then run 'pvecm doctor' again";
        vec![error(Reason::CheckFailed, node, &format!("check:{check}"), reason, remedy)]
    });
    for finding in &mut findings {
        finding.check = format!("{check}/{}", finding.check);
    }
    findings
}

/// The name of a severity in JSON, metrics and messages.
#[must_use]
pub fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Info => "info",
        Severity::Warning => "warning",
        Severity::Error | Severity::Unspecified => "error",
    }
}

pub(crate) struct Reporter(pub(crate) Box<dyn Fn() -> Boxed<Vec<Finding>> + Send + Sync>);

#[tonic::async_trait]
impl FindingService for Reporter {
    async fn report_findings(
        &self,
        _: Request<ReportFindingsRequest>,
    ) -> Result<Response<ReportFindingsResponse>, Status> {
        Ok(Response::new(ReportFindingsResponse { findings: (self.0)().await }))
    }
}
