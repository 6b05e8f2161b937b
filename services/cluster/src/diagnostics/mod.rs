//! `DiagnosticsService`, behind `pvecm doctor`. Read-only.
//!
//! | module | holds |
//! |---|---|
//! | `facts` | what this node determines about itself |
//! | `collect` | querying all nodes, and measuring their clocks |
//! | `evaluate` | findings from the facts, without I/O |
//! | `capacity` | HA guests that would have no place after a node failure |
//! | `hardware` | VMs that lack KVM, or need firmware that Debian 13 lacks |
//! | `logins` | users who are denied login |
//! | `overrides` | a local corosync.conf that has overridden the quorum |
//! | `policies` | firewall and HA configuration that is not in effect; missing watchdogs |
//! | `renames` | unfinished renames |
//! | `rollbacks` | the last rollback of corosync.conf |
//! | `settings` | ignored and unsupported settings |
//! | `storages` | storages that are offline |
//! | `strays` | guests that run on a node without their configuration or lease |
//! | `store` | a full config store, a held import, undone changes |
//! | `updates` | a failed or unfinished rolling update |

mod capacity;
mod collect;
mod evaluate;
pub(crate) mod facts;
mod hardware;
mod logins;
mod maintenance;
mod overrides;
mod policies;
mod renames;
mod rollbacks;
mod settings;
mod storages;
mod store;
mod strays;
mod updates;

use std::{sync::Arc, time::SystemTime};

use quorate_proto::gateway::v1::{
    ExamineClusterRequest, ExamineClusterResponse, ExamineNodeRequest, ExamineNodeResponse,
    diagnostics_service_server::DiagnosticsService,
};
use quorate_types::Reason;
use tonic::{Code, Request, Response, Status};

use crate::{
    LocalNode,
    caller::Caller,
    error::{Error, Result},
};

/// The gRPC service.
pub struct Service {
    node: Arc<LocalNode>,
}

impl Service {
    /// The service of this node.
    #[must_use]
    pub fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }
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

#[tonic::async_trait]
impl DiagnosticsService for Service {
    async fn examine_node(
        &self,
        request: Request<ExamineNodeRequest>,
    ) -> Result<Response<ExamineNodeResponse>, Status> {
        let proposed = &request.get_ref().corosync_conf;
        check_proposal(&Caller::of(&request), proposed)?;
        Ok(Response::new(ExamineNodeResponse { facts: Some(facts::collect(&self.node, proposed).await) }))
    }

    async fn examine_cluster(
        &self,
        request: Request<ExamineClusterRequest>,
    ) -> Result<Response<ExamineClusterResponse>, Status> {
        let proposed = &request.get_ref().corosync_conf;
        check_proposal(&Caller::of(&request), proposed)?;
        let (mut reports, ha_status, mut settings, (split, overridden), strays) = tokio::join!(
            collect::all(&self.node, proposed),
            policies::ha_status(self.node.daemons.channel("had")),
            settings::examine(&self.node.store, proposed),
            overrides::examine(&self.node),
            strays::findings(&self.node)
        );
        reports.sort_by(|a, b| a.name.cmp(&b.name));
        let mut findings = evaluate::evaluate(&reports, SystemTime::now());
        let of_watchdogs = ha_status.as_ref().map(policies::of_watchdogs).unwrap_or_default();
        let of_ha = ha_status.map(policies::of_ha);
        let of_capacity = capacity::findings(self.node.daemons.channel("had")).await;
        let mut timed_out = Vec::new();
        for (what, result) in [("the HA configuration", of_ha), ("the failover capacity", of_capacity)] {
            match result {
                Ok(found) => findings.extend(found),
                Err(status) => timed_out.extend(policies::not_checked(what, &status)),
            }
        }
        let (of_logins, not_checked) = logins::findings(&self.node).await;
        findings.extend(of_logins);
        settings.add_firewalls(&reports);
        let of_hardware = settings.hardware.warnings(&reports);
        let (unsupported, mut warnings) = settings.finish();
        warnings.extend(of_hardware);
        warnings.extend(of_watchdogs);
        warnings.extend(storages::warnings(&reports));
        warnings.extend(not_checked);
        warnings.extend(timed_out);
        findings.extend(unsupported);
        findings.extend(split);
        findings.extend(strays);
        let (blocked, in_maintenance) = maintenance::examine(&self.node.store).await;
        findings.extend(blocked);
        warnings.extend(in_maintenance);
        warnings.extend(overridden);
        let (failed, unfinished) = updates::examine(&self.node).await;
        findings.extend(failed);
        warnings.extend(unfinished);
        let (unheld, no_standby) = crate::floating::examine(&self.node).await;
        findings.extend(unheld);
        warnings.extend(no_standby);
        findings.extend(renames::findings(&self.node.store).await);
        let nodes: Vec<_> =
            reports.into_iter().filter_map(|report| Some(report.answer.ok()?.facts)).collect();
        warnings.extend(rollbacks::warnings(&self.node.store, &nodes).await);
        let (of_store, store_warnings) = store::examine(&self.node, &nodes).await;
        findings.extend(of_store);
        warnings.extend(store_warnings);
        Ok(Response::new(ExamineClusterResponse { nodes, findings, warnings }))
    }
}
