//! The gRPC methods.

use clusterd_base::{
    checks::NOTHING_CHANGED,
    error::{Error, Result},
    procedure::Procedure as _,
};
use network_core::{Action, Problem};
use quorate_daemon::{caller, lease_extension};
use quorate_proto::cluster::v1::{self as api, network_service_server::NetworkService};
use quorate_task::{Origin, Spec};
use quorate_types::{NodeName, Reason};
use tonic::{Code, Request, Response, Status};

use super::{
    Network,
    apply::{Apply, LOCK, Progress},
    convert,
    kernel::Snapshot,
    lease, managers, needs,
    pending::{self, Configs},
    risks::{self, Acceptance},
    rollout,
};

/// How many problems an error names.
const ERRORS_MAX: usize = 8;

impl Network {
    async fn load(&self) -> Result<(Configs, Snapshot)> {
        let kernel =
            Snapshot::take().await.map_err(|cause| Error::precondition(Reason::NetworkNotReady, cause))?;
        Ok((Configs::load(&self.node.root)?, kernel))
    }

    /// Loads both files, and checks that they may be changed. The caller must hold the lock `editing`.
    async fn load_for_change(&self, digest: &str) -> Result<(Configs, Snapshot)> {
        self.runner.check_unlocked(LOCK)?;
        let (configs, kernel) = self.load().await?;
        let reason = managers::read_only_reason(&self.node.root, &configs.active, &kernel);
        if let Some(cause) = reason.or_else(|| configs.pending.read_only_reason()) {
            return Err(self.refusal(Code::FailedPrecondition, Reason::NetworkReadOnly, &cause));
        }
        if configs.is_outdated {
            return Err(self.refusal(
                Code::FailedPrecondition,
                Reason::NetworkChangesPending,
                &needs::outdated(),
            ));
        }
        if !digest.is_empty() && digest != configs.digest(&self.node.identity.current().key) {
            return Err(self.refusal(
                Code::Aborted,
                Reason::DigestMismatch,
                "its configuration has changed since it was read",
            ));
        }
        Ok((configs, kernel))
    }

    fn refusal(&self, code: Code, reason: Reason, cause: &str) -> Error {
        let name = &self.node.name;
        Error::new(code, reason, format!("cannot change the network of node '{name}': {cause}"))
            .with("node", name)
    }

    async fn apply(
        &self,
        request: &api::ApplyNetworkRequest,
        user: &str,
    ) -> Result<api::ApplyNetworkResponse> {
        let _editing = self.editing.lock().await;
        let (mut configs, kernel) = self.load_for_change(&request.digest).await?;
        if !request.edits.is_empty() {
            if configs.has_changes() {
                let cause = "it has pending changes; apply or revert them first";
                return Err(self.refusal(Code::FailedPrecondition, Reason::NetworkChangesPending, cause));
            }
            let edits = convert::edits(&request.edits, Action::EnsureAbsent)?;
            configs.pending = configs.active.edit(&edits, &kernel.host()).map_err(crate::error::of_edit)?;
            if !request.dry_run {
                // A copy of the active file would become a pending change that undoes this one.
                pending::discard(&self.node.root)?;
            }
        }
        if !configs.has_changes() {
            return Ok(api::ApplyNetworkResponse::default());
        }
        let (peers, _) = needs::peer_addresses(&self.node, &needs::known_peers(&self.node).await?).await;
        let acceptance = Acceptance::new(request.accept_interruption, &request.accepted_guests);
        let problems = needs::problems(&self.node, &configs, &kernel, &peers, &acceptance).await;
        let mut errors: Vec<&Problem> = problems.iter().filter(|problem| !problem.warning).collect();
        errors.sort_by_key(|problem| !problem.interrupted_guests.is_empty());
        if let Some(first) = errors.first() {
            let named: Vec<String> = errors.iter().take(ERRORS_MAX).map(ToString::to_string).collect();
            let (reason, hint) = match first.interrupted_guests.is_empty() {
                true => (Reason::NetworkConfigInvalid, String::new()),
                false => (Reason::NetworkInterruptsGuests, format!(" {}", risks::HOW_TO_ACCEPT)),
            };
            let cause = format!("{}{hint}; {NOTHING_CHANGED}", named.join("; "));
            return Err(self.refusal(Code::FailedPrecondition, reason, &cause));
        }
        let interrupted = problems.iter().flat_map(|problem| &problem.interrupted_guests);
        let procedure = Apply {
            old: configs.active.text().to_owned(),
            new: configs.pending.text().to_owned(),
            require_confirmation: request.require_confirmation,
            accepted_guests: interrupted.chain(&request.accepted_guests).copied().collect(),
        };
        let procedure_id = if request.dry_run {
            String::new()
        } else {
            self.runner.start(procedure, self.clone(), user.to_owned()).await?
        };
        Ok(api::ApplyNetworkResponse {
            procedure_id,
            diff: configs.diff(),
            warnings: convert::problems(problems),
        })
    }

    /// Names the task of the procedure `id` in the response. A caller that expects a task gets one even if there is nothing to do.
    async fn respond<T>(&self, origin: &Origin, id: &str, message: T) -> Response<T> {
        let mut response = Response::new(message);
        *response.metadata_mut() = self.runner.task_metadata(id);
        if let Some(recorder) = self.runner.recorder().filter(|_| origin.is_async && id.is_empty()) {
            let task = recorder.begin(Spec::new(Apply::KIND, ""), &origin.user).await;
            task.log(NOTHING_CHANGED);
            task.finish(Ok(())).await;
            task.identify(response.metadata_mut());
        }
        response
    }

    fn progress_of(&self, id: &str) -> Progress {
        Some(self.progress.lock().clone())
            .filter(|progress| progress.id == id)
            .unwrap_or_else(|| Progress::new(id))
    }
}

/// Rejects a trial that root has not authorized. Whoever changes a host's network can redirect its storage traffic to a guest, and so
/// read other guests' data and supply hookscripts.
fn require_root<T>(request: &Request<T>, is_dry_run: bool) -> Result<()> {
    if is_dry_run || caller::sees_private(request) {
        return Ok(());
    }
    let message = "only root can apply a change of a host's network; enter the root password in the web UI, or run \
                   'pvenode network apply' on the node";
    Err(Error::new(Code::PermissionDenied, Reason::OperatorOnly, message))
}

#[quorate_service_macro::service]
impl NetworkService for Network {
    async fn get_host_network(
        &self,
        _: Request<api::GetHostNetworkRequest>,
    ) -> Result<Response<api::GetHostNetworkResponse>, Status> {
        let trial = self
            .runner
            .running::<Apply>()
            .pop()
            .map(|(id, _)| self.progress_of(&id).to_api(self.node.name.as_str()));
        let (configs, kernel) = self.load().await?;
        let interfaces = network_core::list(&configs.active, &configs.pending, &kernel.host());
        // The checks assume that the kernel has the active configuration.
        let problems = if trial.is_some() {
            Vec::new()
        } else {
            needs::problems(&self.node, &configs, &kernel, &[], &Acceptance::NONE).await
        };
        Ok(Response::new(api::GetHostNetworkResponse {
            interfaces: interfaces
                .into_iter()
                .map(|interface| convert::interface(interface, &kernel))
                .collect(),
            diff: configs.diff(),
            digest: configs.digest(&self.node.identity.current().key),
            read_only_reason: managers::read_only_reason(&self.node.root, &configs.active, &kernel)
                .unwrap_or_default(),
            problems: convert::problems(problems),
            trial,
        }))
    }

    async fn edit_network(
        &self,
        request: Request<api::EditNetworkRequest>,
    ) -> Result<Response<api::EditNetworkResponse>, Status> {
        let edits = convert::edits(&request.get_ref().edits, Action::Delete)?;
        let _editing = self.editing.lock().await;
        let (mut configs, kernel) = self.load_for_change(&request.get_ref().digest).await?;
        configs.pending = configs.pending.edit(&edits, &kernel.host()).map_err(crate::error::of_edit)?;
        configs.save(&self.node.root)?;
        let problems =
            convert::problems(needs::problems(&self.node, &configs, &kernel, &[], &Acceptance::NONE).await);
        Ok(Response::new(api::EditNetworkResponse {
            diff: configs.diff(),
            digest: configs.digest(&self.node.identity.current().key),
            problems,
        }))
    }

    async fn revert_network(
        &self,
        _: Request<api::RevertNetworkRequest>,
    ) -> Result<Response<api::RevertNetworkResponse>, Status> {
        let _editing = self.editing.lock().await;
        self.runner.check_unlocked(LOCK)?;
        pending::discard(&self.node.root)?;
        Ok(Response::new(api::RevertNetworkResponse {}))
    }

    async fn apply_network(
        &self,
        request: Request<api::ApplyNetworkRequest>,
    ) -> Result<Response<api::ApplyNetworkResponse>, Status> {
        require_root(&request, request.get_ref().dry_run)?;
        let origin = Origin::of(&request)?;
        let response = self.apply(request.get_ref(), &origin.user).await?;
        Ok(self.respond(&origin, &response.procedure_id.clone(), response).await)
    }

    async fn apply_cluster_network(
        &self,
        request: Request<api::ApplyClusterNetworkRequest>,
    ) -> Result<Response<api::ApplyClusterNetworkResponse>, Status> {
        require_root(&request, request.get_ref().dry_run)?;
        let origin = Origin::of(&request)?;
        let response = rollout::start(self, request.get_ref(), &origin.user).await?;
        Ok(self.respond(&origin, &response.procedure_id.clone(), response).await)
    }

    async fn confirm_network(
        &self,
        request: Request<api::ConfirmNetworkRequest>,
    ) -> Result<Response<api::ConfirmNetworkResponse>, Status> {
        let progress = self.progress_of(&request.get_ref().procedure_id);
        if !progress.awaits_confirmation && !progress.confirmed.is_cancelled() {
            let message = format!(
                "no such network trial waits for confirmation on node '{}'; it may have been rolled back",
                self.node.name
            );
            return Err(Error::precondition(Reason::NetworkTrialUnknown, message).into());
        }
        progress.confirmed.cancel();
        self.runner.wait::<api::NetworkApplyResult>(&progress.id).await?;
        Ok(Response::new(api::ConfirmNetworkResponse {}))
    }

    async fn extend_lease(
        &self,
        request: Request<api::ExtendLeaseRequest>,
    ) -> Result<Response<api::ExtendLeaseResponse>, Status> {
        let name: NodeName = request
            .get_ref()
            .node
            .parse()
            .map_err(|_| Error::invalid_field("node", "expected a node name"))?;
        if request.get_ref().release {
            lease_extension::withdraw(&self.node.root, name.as_str()).map_err(Error::from_io)?;
        } else {
            lease::extend(&self.node, name.as_str()).await?;
        }
        Ok(Response::new(api::ExtendLeaseResponse {}))
    }
}
