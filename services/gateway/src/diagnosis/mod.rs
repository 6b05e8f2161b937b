//! DiagnosticsService: what is found on the nodes, and what is wrong with it. Changes nothing.
//!
//! | file | holds |
//! |---|---|
//! | `facts.rs` | what this node finds out about itself |
//! | `ask.rs` | asking every node, with its clock and within a limit |
//! | `judge.rs` | from what was found to findings: no input, no output |
//! | `logins.rs` | users who are denied login; what a session may have examined |
//! | `policies.rs` | findings about the firewall and the HA files |
//! | `settings.rs` | settings that are ignored or not supported |

mod ask;
mod facts;
mod judge;
mod logins;
mod policies;
mod settings;

use std::sync::Arc;

use quorate_proto::gateway::v1::{
    ExamineClusterRequest, ExamineClusterResponse, ExamineNodeRequest, ExamineNodeResponse,
    diagnostics_service_server::DiagnosticsService,
};
use tonic::{Request, Response, Status};

use crate::{health::NodeHealth, life_cycle::ThisNode, roster::Roster};

/// The service.
#[derive(Clone)]
pub struct Diagnostics {
    node: Arc<ThisNode>,
    roster: Roster,
    health: NodeHealth,
}

impl Diagnostics {
    /// The service of this node.
    #[must_use]
    pub fn new(node: Arc<ThisNode>, roster: Roster, health: NodeHealth) -> Self {
        Self { node, roster, health }
    }
}

#[tonic::async_trait]
impl DiagnosticsService for Diagnostics {
    async fn examine_node(
        &self,
        request: Request<ExamineNodeRequest>,
    ) -> Result<Response<ExamineNodeResponse>, Status> {
        logins::check_proposal(&request, &request.get_ref().corosync_conf)?;
        let facts = facts::collect(&self.node, &self.health, &request.get_ref().corosync_conf).await;
        Ok(Response::new(ExamineNodeResponse { facts: Some(facts) }))
    }

    async fn examine_cluster(
        &self,
        request: Request<ExamineClusterRequest>,
    ) -> Result<Response<ExamineClusterResponse>, Status> {
        let proposed = &request.get_ref().corosync_conf;
        logins::check_proposal(&request, proposed)?;
        let (mut examined, of_ha, mut settings) = tokio::join!(
            ask::all(&self.node, &self.roster, &self.health, proposed),
            policies::of_ha(self.node.daemons.channel("had")),
            settings::examine(&self.node.tree, proposed)
        );
        examined.sort_by(|a, b| a.name.cmp(&b.name));
        let mut findings = judge::judge(&examined, std::time::SystemTime::now());
        findings.extend(of_ha);
        findings.extend(logins::findings(&self.node.tree).await);
        settings.add_firewalls(&examined);
        let (unsupported, warnings) = settings.finish();
        findings.extend(unsupported);
        let nodes = examined.into_iter().filter_map(|examined| Some(examined.answer.ok()?.facts)).collect();
        Ok(Response::new(ExamineClusterResponse { nodes, findings, warnings }))
    }
}
