//! The gRPC service `EvacuationService`.

use std::{pin::Pin, time::Duration};

use futures_util::{Stream, StreamExt as _, stream};
use quorate_client::ConfigStore;
use quorate_daemon::Root;
use quorate_proto::{
    cluster::v1::{
        EvacuateNodeRequest, EvacuateNodeResponse, EvacuationOptions, PlanEvacuationRequest,
        PlanEvacuationResponse, evacuation_service_server::EvacuationService,
    },
    migration::v1::{CheckRequest, MigrateRequest},
};
use quorate_types::Reason;
use tonic::{Request, Response, Status};

use super::{
    clients::{Clients, Principal},
    evacuation::Evacuation,
    options::Options,
    placement,
};
use crate::{
    error::{Error, Result},
    procedure::Runner,
};

/// Deadline of one guest's preflight checks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Implements `EvacuationService`.
#[derive(Debug, Clone)]
pub struct Service {
    clients: Clients,
    runner: Runner,
}

impl Service {
    /// Creates the service of the node under `root`.
    #[must_use]
    pub fn new(root: &Root, store: ConfigStore, runner: Runner) -> Self {
        Self { clients: Clients::new(root, store), runner }
    }

    /// Resumes the interrupted evacuations.
    pub fn resume(&self) {
        self.runner.resume::<Evacuation>(&self.clients);
    }

    async fn validate(&self, options: Option<EvacuationOptions>) -> Result<Options> {
        let options = options.ok_or_else(|| Error::invalid_field("options", "the options are required"))?;
        Options::validate(options, &self.clients.nodes().await?).map_err(Error::invalid_parameters)
    }
}

#[tonic::async_trait]
impl EvacuationService for Service {
    type PlanEvacuationStream = Pin<Box<dyn Stream<Item = Result<PlanEvacuationResponse, Status>> + Send>>;

    async fn plan_evacuation(
        &self,
        request: Request<PlanEvacuationRequest>,
    ) -> Result<Response<Self::PlanEvacuationStream>, Status> {
        let principal = Principal::of(&request);
        let options = self.validate(request.into_inner().options).await?;
        let plan = placement::plan(&self.clients, &options, Vec::new()).await?;
        let is_partial = options.partial;
        let unplaced = stream::iter(plan.unplaced).map(move |guest| {
            let ((vmid, obstacle), blocks_all) = (placement::obstacle(&guest), !guest.pinned && !is_partial);
            PlanEvacuationResponse { vmid, obstacles: vec![obstacle], blocks_all, ..Default::default() }
        });
        let clients = self.clients.clone();
        let checks = stream::iter(plan.moves).then(move |planned| {
            let migrate = options.migrate_request(planned.guest.unwrap_or_default().vmid, &planned.target);
            check(clients.clone(), principal.clone(), migrate, planned.reason)
        });
        Ok(Response::new(Box::pin(checks.chain(unplaced).map(Ok))))
    }

    async fn evacuate_node(
        &self,
        request: Request<EvacuateNodeRequest>,
    ) -> Result<Response<EvacuateNodeResponse>, Status> {
        let principal = Principal::of(&request);
        let options = self.validate(request.into_inner().options).await?;
        // Any other evacuation of this node holds the lock, so that `start` fails with PROCEDURE_RUNNING.
        let is_same =
            |(id, other): &(String, Evacuation)| other.options == options && !self.runner.is_cancelled(id);
        if let Some((procedure_id, _)) = self.runner.running().into_iter().find(is_same) {
            return Ok(Response::new(EvacuateNodeResponse { procedure_id, already_running: true }));
        }
        let user = principal.name.clone();
        let procedure_id =
            self.runner.start(Evacuation::new(options, principal), self.clients.clone(), user).await?;
        Ok(Response::new(EvacuateNodeResponse { procedure_id, already_running: false }))
    }
}

/// Runs migrationd's preflight checks for one guest.
async fn check(
    clients: Clients,
    principal: Principal,
    migrate: MigrateRequest,
    reason: String,
) -> PlanEvacuationResponse {
    let (vmid, target) = (migrate.vmid, migrate.target.clone());
    let mut request = principal.request(CheckRequest { migrate: Some(migrate) });
    request.set_timeout(CHECK_TIMEOUT);
    let checked = clients.migrations().check(request).await;
    let obstacles = match checked.map_err(|status| clients.explain("migrationd", status)) {
        Ok(response) => response.into_inner().obstacles,
        // The HA manager runs its own checks.
        Err(error) if error.is(Reason::HaManaged) => Vec::new(),
        Err(error) => vec![error.message().to_owned()],
    };
    PlanEvacuationResponse { vmid, target, obstacles, reason, blocks_all: false }
}
