//! The gRPC service `RecoveryService`.

use std::sync::Arc;

use clusterd_base::NodeAccess;
use prost::Message as _;
use quorate_backup::Backup;
use quorate_config_backup::saved::Labels;
use quorate_daemon::caller;
use quorate_proto::cluster::v1::{
    PlanRecoveryRequest, PlanRecoveryResponse, RecoverRequest, RecoverResponse, RecoverySource,
    RestoreChangeKind, SavedConfig, recovery_service_server::RecoveryService,
};
use tonic::{Request, Response, Status};

use super::{
    super::{
        plan::{Plan, Selection},
        upload,
    },
    procedure::{Env, Recovery},
    repository::SCRATCH,
    survey::Survey,
};
use crate::procedure::Runner;

/// The most other saved config stores in a plan.
const OTHERS_MAX: usize = 100;

/// Implements `RecoveryService`.
#[derive(Clone)]
pub struct Service(Env);

impl Service {
    /// Creates the service, and deletes the temporary files that a crash has left.
    #[must_use]
    pub fn new(node: Arc<NodeAccess>, runner: Runner) -> Self {
        upload::clear(&node.state_dir().join(SCRATCH));
        Self(Env { node, runner })
    }

    /// Resumes an interrupted recovery.
    pub fn resume(&self) {
        self.0.runner.resume::<Recovery>(&self.0);
    }
}

fn describe(copy: &Backup) -> SavedConfig {
    SavedConfig {
        id: copy.reference.id.clone(),
        cluster: Labels::of(&copy.labels).cluster,
        time_seconds: copy.time,
    }
}

#[quorate_service_macro::service]
impl RecoveryService for Service {
    async fn plan_recovery(
        &self,
        request: Request<PlanRecoveryRequest>,
    ) -> Result<Response<PlanRecoveryResponse>, Status> {
        let survey = Survey::of(&self.0.node, &request.into_inner().source.unwrap_or_default()).await?;
        let changes = Plan::of(&survey.files, &survey.current, &Selection::default()).changes.into_iter();
        let replaced = changes.filter(|change| change.kind == RestoreChangeKind::Changed);
        Ok(Response::new(PlanRecoveryResponse {
            config: Some(describe(&survey.config)),
            others: survey.others.iter().take(OTHERS_MAX).map(describe).collect(),
            restores_config: survey.restores_config,
            replaced: replaced.map(|change| change.path).collect(),
            guests: survey.guests.into_iter().map(|guest| guest.report).collect(),
            warnings: survey.warnings,
        }))
    }

    async fn recover(&self, request: Request<RecoverRequest>) -> Result<Response<RecoverResponse>, Status> {
        let user = caller::of(&request);
        let RecoverRequest { source, storage } = request.into_inner();
        let (source, Env { node, runner }) = (source.unwrap_or_default(), &self.0);
        let config_id = Survey::of(node, &source).await?.config.reference.id;
        let recovery = Recovery { repository: source.repository.clone(), storage };
        // The caller repeats a command that was interrupted, and whose procedure has gone on.
        let running = runner.running::<Recovery>().into_iter().find(|(_, running)| *running == recovery);
        let procedure_id = match running {
            Some((id, _)) => id,
            None => {
                let input = RecoverySource { config_id, ..source }.encode_to_vec();
                runner.start_with_input(recovery, self.0.clone(), user, input.into()).await?
            }
        };
        Ok(Response::new(RecoverResponse { procedure_id }))
    }
}
