//! `MaintenanceService`, and its methods as tasks.

use std::{collections::BTreeMap, time::Duration};

use ha_core::mover::{self, Enable, Enabled, Rejection, Unplaced};
use placement_core::{Cluster, Move, Plan};
use prost::{Message as _, bytes::Bytes};
use quorate_daemon::status::{invalid_field, plain};
use quorate_formats::ha::maintenance::{Maintenance, PATH, Phase, Progress, State};
use quorate_proto::ha::v1::{self as api, UnplacedPolicy, maintenance_service_server::MaintenanceService};
use quorate_task::{Methods, Spec, Style};
use quorate_types::Reason;
use tonic::{Code, Request, Response, Status};

use super::{
    Preflight, commit, decide,
    preflight::{self, Immovable},
    rejected, status,
};
use crate::{
    error::{Error, Reply},
    model::Models,
    placement::convert,
    store::Store,
};

/// The interval at which a waiting call reads the file.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The default and the largest number of migrations in a rebalancing.
const MOVES: (usize, usize) = (10, 100);
/// The most guests that an error names.
const NAMED_MAX: usize = 10;

/// The guests that a call waits for, and its result once there is one.
type Observation = (Vec<(u32, Progress)>, Option<Result<(), String>>);

pub(crate) struct Service {
    pub(crate) name: String,
    pub(crate) store: Store,
    pub(crate) models: Models,
    pub(crate) placement: crate::placement::Service,
    pub(crate) preflight: Preflight,
}

impl Service {
    async fn file(&self) -> Result<Maintenance, Status> {
        mover::parse(&self.store.text(PATH).await?).map_err(rejected)
    }

    /// The guests that a drain could not migrate, and the number of unchecked ones. Errors are left to the request itself.
    async fn immovable(&self, node: String, unplaced: Unplaced) -> Option<(Immovable, usize)> {
        let plan = move |view: &mover::View<'_>| {
            // Any policy plans all guests again.
            let request =
                Enable { node: &node, user: "", via: "", unplaced: Unplaced::Leave, immovable: &[] };
            let Enabled { mut plan, was_enabled, .. } = mover::enable(view, &request).ok()?;
            let model = view.model();
            let sets = preflight::sets(&model, &plan.moves);
            plan.moves.retain(|planned| preflight::applies(&model, planned));
            // Without a policy, a repeated request only follows or retries the drain.
            (!was_enabled || unplaced != Unplaced::Reject).then_some((plan.moves, sets))
        };
        let (moves, sets) = decide(self.models.fresh().await.ok()?, plan).await.ok()??;
        let (mut found, unchecked) = self.preflight.immovable(moves).await;
        preflight::add_partners(&mut found, &sets);
        Some((found, unchecked))
    }

    /// Copies the guests' progress to the task's log until there is a result. The work does not depend on this.
    async fn follow(&self, observe: impl Fn(Maintenance) -> Observation) -> Result<(), Status> {
        quorate_task::accept();
        let (cancellation, mut logged) = (quorate_task::cancellation(), BTreeMap::new());
        loop {
            if let Ok(text) = self.store.text(PATH).await {
                let (guests, result) = observe(mover::parse(&text).map_err(rejected)?);
                for (vmid, progress) in guests {
                    let line = status::line(vmid, &progress);
                    if logged.insert(vmid, line.clone()).as_ref() != Some(&line) {
                        quorate_task::log(line);
                    }
                }
                if let Some(result) = result {
                    return result
                        .map_err(|message| plain(Code::FailedPrecondition, Reason::MovesBlocked, message));
                }
            }
            let pause = cancellation.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL));
            pause.await.ok_or_else(quorate_task::cancelled)?;
        }
    }

    /// Waits until a node is drained, or its guests are back.
    async fn follow_node(&self, name: &str, enabled: bool) -> Result<(), Status> {
        self.follow(|mut file| {
            let node = file.nodes.remove(name).unwrap_or_default();
            let guests: Vec<_> = node.guests.into_iter().collect();
            let result = match node.phase {
                _ if node.enabled != enabled => {
                    Some(Err(format!("the maintenance of node '{name}' was changed in the meantime")))
                }
                Phase::Blocked => Some(Err(blocked(&guests))),
                _ => guests.iter().all(|(_, guest)| !guest.state.is_pending()).then_some(Ok(())),
            };
            (guests, result)
        })
        .await
    }

    async fn cancel(&self) -> Result<u32, Status> {
        let via = self.name.clone();
        Ok(commit(&self.models, &self.store, move |view| mover::cancel_rebalancing(view, &via)).await?)
    }

    /// Waits for a rebalancing. Cancelling the task cancels it.
    async fn follow_rebalancing(&self, id: u64) -> Result<(), Status> {
        let followed = self.follow(|file| match file.rebalancing.filter(|run| run.id == id) {
            Some(run) if run.is_running() => (mover::migrations_of(&run), None),
            Some(run) => {
                let guests = mover::migrations_of(&run);
                let is_complete = guests.iter().all(|(_, guest)| guest.state == State::Moved);
                let result = if is_complete { Ok(()) } else { Err(blocked(&guests)) };
                (guests, Some(result))
            }
            None => (
                Vec::new(),
                Some(Err("another rebalancing has started, so the outcome is unknown".to_owned())),
            ),
        });
        let result = followed.await;
        if result.is_err() && quorate_task::cancellation().is_cancelled() {
            self.cancel().await?;
        }
        result
    }
}

fn blocked(guests: &[(u32, Progress)]) -> String {
    let mut all = guests.iter().filter(|(_, guest)| guest.state == State::Blocked);
    let first = all
        .next()
        .map(|(vmid, guest)| format!("guest {vmid} is blocked: {}", guest.cause))
        .unwrap_or_default();
    match all.count() {
        0 => first,
        more => format!("{first}; so are {more} more"),
    }
}

/// Plans a drain. A dry run lists the node's guests that fit nowhere, instead of failing because of them.
fn plan_drain(view: &mover::View<'_>, request: &Enable<'_>, dry_run: bool) -> Result<Enabled, Rejection> {
    match mover::enable(view, request) {
        Err(error @ Rejection::Infeasible(_)) if dry_run && request.unplaced == Unplaced::Reject => {
            let enabled = mover::enable(view, &Enable { unplaced: Unplaced::Unchecked, ..*request })?;
            if enabled.plan.is_complete() { Err(error) } else { Ok(enabled) }
        }
        result => result,
    }
}

fn cannot_migrate(node: &str, immovable: &Immovable) -> Rejection {
    let lines =
        immovable.iter().take(NAMED_MAX).map(|(vmid, why)| format!("guest {vmid} cannot migrate: {why}"));
    Rejection::Infeasible(format!(
        "cannot drain node '{node}': {} running guest(s) cannot migrate to any node. {}. Nothing was changed; fix the causes, \
         stop such guests, or use 'pvecm maintenance enable' with --unplaced leave or --unplaced shutdown",
        immovable.len(),
        lines.collect::<Vec<_>>().join(". ")
    ))
}

/// A plan in which the guests that cannot migrate are unplaced.
fn with_immovable(model: &Cluster, plan: &Plan, immovable: &Immovable) -> api::Plan {
    let mut plan = convert::plan(model, plan);
    plan.moves
        .retain(|planned| planned.guest.as_ref().is_none_or(|guest| !immovable.contains_key(&guest.vmid)));
    plan.unplaced.extend(immovable.iter().map(|(vmid, reason)| api::UnplacedGuest {
        guest: convert::guest(model, *vmid),
        reason: reason.clone(),
        pinned: true,
        nodes: Vec::new(),
    }));
    plan
}

#[tonic::async_trait]
impl MaintenanceService for Service {
    async fn enable_maintenance(
        &self,
        request: Request<api::EnableMaintenanceRequest>,
    ) -> Reply<api::EnableMaintenanceResponse> {
        let api::EnableMaintenanceRequest { node, unplaced, dry_run, wait } = request.into_inner();
        let unplaced = match UnplacedPolicy::try_from(unplaced) {
            Ok(UnplacedPolicy::Unspecified) => Unplaced::Reject,
            Ok(UnplacedPolicy::Leave) => Unplaced::Leave,
            Ok(UnplacedPolicy::Shutdown) => Unplaced::ShutDown,
            Err(_) => return Err(invalid_field("unplaced", format!("unknown value {unplaced}"))),
        };
        let (name, user, via) = (node.clone(), quorate_task::user(), self.name.clone());
        let (found, unchecked) = self.immovable(node.clone(), unplaced).await.unwrap_or_default();
        let unchecked = u32::try_from(unchecked).unwrap_or(u32::MAX);
        // The request itself reports an unreadable file.
        let file = self.file().await.unwrap_or_default();
        let in_maintenance: Vec<&str> = file.enabled().collect();
        let warnings = Vec::from_iter(self.placement.maintenance_warning(&node, &in_maintenance).await);
        warnings.iter().for_each(quorate_task::log);
        let request = move |view: &mover::View<'_>| {
            let immovable: &[u32] = &found.keys().copied().collect::<Vec<_>>();
            let enable = Enable { node: &name, user: &user, via: &via, unplaced, immovable };
            let enabled = plan_drain(view, &enable, dry_run)?;
            if unplaced == Unplaced::Reject && !dry_run && !found.is_empty() {
                return Err(cannot_migrate(&name, &found));
            }
            let Enabled { edits, plan, was_enabled: already_enabled, stopped } = enabled;
            let plan = Some(with_immovable(&view.model(), &plan, &found));
            let warnings = warnings.clone();
            Ok((
                edits,
                api::EnableMaintenanceResponse { plan, already_enabled, stopped, unchecked, warnings },
            ))
        };
        if dry_run {
            let view = self.models.fresh().await?;
            if !view.cluster.in_cluster {
                return Err(Error::NotInCluster.into());
            }
            return Ok(Response::new(decide(view, request).await?.map_err(rejected)?.1));
        }
        let response = commit(&self.models, &self.store, request).await?;
        if wait {
            self.follow_node(&node, true).await?;
        }
        Ok(Response::new(response))
    }

    async fn disable_maintenance(
        &self,
        request: Request<api::DisableMaintenanceRequest>,
    ) -> Reply<api::DisableMaintenanceResponse> {
        let api::DisableMaintenanceRequest { node, no_return, wait } = request.into_inner();
        let (name, user, via) = (node.clone(), quorate_task::user(), self.name.clone());
        let request = move |view: &mover::View<'_>| {
            let was_enabled = mover::read(view.files)?.enabled().any(|node| node == name);
            Ok((mover::disable(view, &name, &user, &via, no_return)?, was_enabled))
        };
        let was_enabled = commit(&self.models, &self.store, request).await?;
        if wait {
            self.follow_node(&node, false).await?;
        }
        Ok(Response::new(api::DisableMaintenanceResponse { was_enabled }))
    }

    async fn get_maintenance_status(
        &self,
        request: Request<api::GetMaintenanceStatusRequest>,
    ) -> Reply<api::GetMaintenanceStatusResponse> {
        let (only, file) = (request.into_inner().node, self.file().await?);
        let mut cluster = self.models.view().cluster;
        // Just after a start, had does not know the nodes yet.
        if !only.is_empty() && !cluster.nodes.contains(&only) {
            cluster = self.models.fresh().await?.cluster;
        }
        if !only.is_empty() && !cluster.nodes.contains(&only) {
            return Err(Error::UnknownNode(only).into());
        }
        let nodes = file.nodes.iter().filter(|(name, _)| only.is_empty() || **name == only);
        Ok(Response::new(api::GetMaintenanceStatusResponse {
            nodes: nodes.map(|(name, node)| status::node(name, node)).collect(),
            rebalancing: file.rebalancing.as_ref().map(status::rebalancing),
            quorate: cluster.writable && (cluster.quorate || !cluster.in_cluster),
        }))
    }

    async fn rebalance(&self, request: Request<api::RebalanceRequest>) -> Reply<api::RebalanceResponse> {
        let api::RebalanceRequest { apply, containers, max_moves, moves, wait } = request.into_inner();
        let max_moves = if max_moves == 0 { MOVES.0 } else { max_moves as usize };
        for (field, count) in [("max_moves", max_moves), ("moves", moves.len())] {
            if count > MOVES.1 {
                return Err(invalid_field(field, format!("at most {} migrations are allowed", MOVES.1)));
            }
        }
        if !apply && (wait || !moves.is_empty()) {
            return Err(invalid_field("apply", "it is required with 'moves' and 'wait'"));
        }
        let moves: Vec<(u32, String)> = moves.into_iter().map(|given| (given.vmid, given.target)).collect();
        let (user, via) = (quorate_task::user(), self.name.clone());
        let request = move |view: &mover::View<'_>| {
            let proposal = if moves.is_empty() {
                mover::propose_rebalancing(view, containers, max_moves)?
            } else {
                mover::check_rebalancing(view, containers, &moves)?
            };
            let (edits, id) = if apply {
                mover::apply_rebalancing(view, &proposal.moves, &user, &via)?
            } else {
                (Vec::new(), 0)
            };
            let model = view.model();
            let explained = |planned: &Move| api::PlannedMove {
                nodes: convert::verdicts(&model, &planned.explanation),
                ..convert::planned_move(&model, planned)
            };
            let moves = proposal.moves.iter().map(explained).collect();
            let (imbalance_before, imbalance_after) = (proposal.before, proposal.after);
            Ok((edits, api::RebalanceResponse { moves, imbalance_before, imbalance_after, id }))
        };
        if !apply {
            let (_, response) = decide(self.models.fresh().await?, request).await?.map_err(rejected)?;
            return Ok(Response::new(response));
        }
        let response = commit(&self.models, &self.store, request).await?;
        if wait && response.id > 0 {
            self.follow_rebalancing(response.id).await?;
        }
        Ok(Response::new(response))
    }

    async fn cancel_rebalance(
        &self,
        _: Request<api::CancelRebalanceRequest>,
    ) -> Reply<api::CancelRebalanceResponse> {
        Ok(Response::new(api::CancelRebalanceResponse { dropped: self.cancel().await? }))
    }
}

/// The table of methods that are tasks. A dry run or proposal is none.
pub(crate) struct LongMethods;

#[tonic::async_trait]
impl Methods for LongMethods {
    fn style(&self, method: &str) -> Option<Style> {
        let method = method.strip_prefix("MaintenanceService/")?;
        matches!(method, "EnableMaintenance" | "DisableMaintenance" | "Rebalance").then_some(Style::Detached)
    }

    async fn describe(&self, method: &str, request: Bytes) -> Option<Spec> {
        let (kind, id, summary) = match method {
            "MaintenanceService/EnableMaintenance" => {
                let request =
                    api::EnableMaintenanceRequest::decode(request).ok().filter(|request| !request.dry_run)?;
                ("hamaintenance", request.node, "turning maintenance mode on")
            }
            "MaintenanceService/DisableMaintenance" => (
                "hamaintenance",
                api::DisableMaintenanceRequest::decode(request).ok()?.node,
                "turning maintenance mode off",
            ),
            _ => {
                api::RebalanceRequest::decode(request).ok().filter(|request| request.apply)?;
                ("rebalance", String::new(), "rebalancing the cluster")
            }
        };
        Some(Spec { summary: summary.to_owned(), announce: true, ..Spec::new(kind, id) })
    }
}
