//! `PlacementService`: explanations, plans and the failover capacity. It changes nothing.
//!
//! | file | contents |
//! |---|---|
//! | `answers.rs` | the answers for a given model, without I/O |
//! | `arrivals.rs` | the places of guests that do not exist yet, without I/O |
//! | `convert.rs` | the engine's plans and explanations as API messages |
//! | `monitor.rs` | the failover capacity and the guests' verdicts as metrics |
//! | `quorum.rs` | the effect of a node's loss on the quorum |

mod answers;
mod arrivals;
pub(crate) mod convert;
mod monitor;
mod quorum;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ha_core::{File, Sid, model::awaits_restart};
use placement_core::Needs;
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel},
    status,
};
use quorate_formats::{
    datacenter::DatacenterConfig,
    guest::VmConfig,
    ha::resources,
    paths::{self, DATACENTER_CFG},
};
use quorate_proto::ha::v1::{
    self as api, explain_guest_request::Scenario, placement_service_server::PlacementService,
};
use quorate_types::{GuestKind, Reason, Vmid};
use tokio::{
    sync::{Mutex, MutexGuard, Semaphore},
    time::Instant,
};
use tonic::{Code, Request, Response, Status};

pub(crate) use self::monitor::CapacityMetrics;
use crate::{
    error::{Reply, Result},
    model::{Models, View},
    protection::{Assessor, Report},
    store::Store,
};

/// How old a summary may be if only measurements have changed since.
const SUMMARY_AGE_MAX: Duration = Duration::from_secs(10);

/// After this multiple of its duration, a summary is computed again for any new measurement: at most 0.1% of the time.
const SUMMARY_COST_FACTOR: u32 = 1000;

/// A report computes the failover plans again only if they last took less than this. Otherwise it uses those of the metrics.
const REPORT_COST_MAX: Duration = Duration::from_millis(200);
/// How long it waits for them.
const REPORT_WAIT: Duration = Duration::from_secs(2);

/// Limits the plans that are computed at a time, so that requests cannot starve the lease's renewal.
static PLANNING: Semaphore = Semaphore::const_new(2);

/// Implements `PlacementService`; cheap to clone.
#[derive(Clone)]
pub(crate) struct Service {
    models: Models,
    store: Store,
    quorumd: DaemonChannel,
    summary: Arc<Mutex<Option<Summary>>>,
    /// It is apart from the summary, which is locked during a computation.
    unplaced: Arc<parking_lot::Mutex<Unplaced>>,
    assessor: Assessor,
}

/// The guests without a place in the last summary.
#[derive(Default)]
struct Unplaced {
    /// By VMID.
    causes: Arc<BTreeMap<u32, String>>,
    /// How long that summary took.
    cost: Duration,
}

/// The last capacity without plans, and its inputs.
struct Summary {
    view: View,
    time: Instant,
    cost: Duration,
    response: api::GetCapacityResponse,
}

/// Runs a computation off the async threads.
pub(crate) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let permit = PLANNING.acquire().await;
    let work = move || {
        let _permit = permit;
        work()
    };
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Status::internal(format!("the planner failed: {error}")))?
}

/// Whether two views differ in measurements at most.
fn is_same(old: &View, new: &View) -> bool {
    let (before, after) = (&old.snapshot.files, &new.snapshot.files);
    let equipment = |view: &View| -> Vec<_> {
        let nodes = view.inputs.facts.nodes.iter();
        let nodes = nodes.map(|(name, facts)| (name.clone(), &facts.node, facts.offline_storages.clone()));
        nodes
            .map(|(name, node, offline)| {
                (name, node.memory.map(|it| it.capacity), node.bridges.clone(), offline)
            })
            .collect()
    };
    old.cluster == new.cluster
        && old.inputs.inventory == new.inputs.inventory
        && after.is_unchanged_since(before)
        && equipment(old) == equipment(new)
}

impl Summary {
    /// Whether new measurements call for a new summary: it is cheap, or a node's free memory has moved by 5% of its capacity.
    fn is_outdated_by(&self, view: &View) -> bool {
        let is_cheap = self.time.elapsed() >= self.cost * SUMMARY_COST_FACTOR;
        let nodes = self.view.inputs.facts.nodes.values().zip(view.inputs.facts.nodes.values());
        nodes.filter_map(|(old, new)| old.node.memory.zip(new.node.memory)).any(|(old, new)| {
            let change = old.measured_free.unwrap_or(0).abs_diff(new.measured_free.unwrap_or(0));
            change > if is_cheap { 0 } else { new.capacity / 20 }
        })
    }
}

impl Service {
    pub(crate) fn new(root: &Root, models: Models, assessor: Assessor) -> Self {
        let quorumd = daemon_channel(root, "quorumd");
        Self {
            models,
            store: Store::new(root),
            quorumd,
            summary: Arc::default(),
            unplaced: Arc::default(),
            assessor,
        }
    }

    /// The verdicts on all HA guests. It works without quorum, and waits for no other daemon.
    pub(crate) async fn report(&self) -> Report {
        let (view, is_cheap) = (self.models.view(), self.unplaced.lock().cost < REPORT_COST_MAX);
        if is_cheap
            && view.cluster.quorate
            && view.snapshot.is_current
            && !view.snapshot.files.resources().is_empty()
        {
            let _ = tokio::time::timeout(REPORT_WAIT, self.summary(view, monitor::AGE_MAX)).await;
        }
        let unplaced = self.unplaced.lock().causes.clone();
        self.assessor.report(unplaced)
    }

    /// The capacity of all nodes without the plans. It is computed again only after a change or at this age.
    async fn summary(&self, view: View, age_max: Duration) -> Result<api::GetCapacityResponse> {
        let mut last = self.summary.lock().await;
        if let Some(last) =
            last.as_ref().filter(|last| last.time.elapsed() < age_max && is_same(&last.view, &view))
            && !last.is_outdated_by(&view)
        {
            return Ok(last.response.clone());
        }
        let (inputs, request) =
            (view.clone(), api::GetCapacityRequest { summary_only: true, ..Default::default() });
        let started = Instant::now();
        let (response, causes) =
            compute(move || answers::capacity(&failover_model(&inputs, &request), &request)).await?;
        *self.unplaced.lock() = Unplaced { causes: Arc::new(causes), cost: started.elapsed() };
        *last =
            Some(Summary { view, time: Instant::now(), cost: started.elapsed(), response: response.clone() });
        Ok(response)
    }

    /// A guest's needs after its pending changes; none if it has no such changes. They come from the store, because the
    /// model may lack a change that was just made.
    async fn next_needs(&self, vmid: u32) -> Result<Needs> {
        let (Ok(id), Some(guest)) = (Vmid::try_from(vmid), self.store.client.guest(vmid).await?) else {
            return Ok(Needs::default());
        };
        let kind = if guest.r#type == "lxc" { GuestKind::Container } else { GuestKind::Vm };
        let text = self.store.text(&paths::guest_config(&guest.node, kind, id)).await?;
        let mut config = VmConfig::parse(text.as_bytes()).unwrap_or_default();
        Ok(if config.apply_pending() { Needs::of(kind, &config.to_string()) } else { Needs::default() })
    }

    async fn explain(&self, request: api::ExplainGuestRequest) -> Result<api::ExplainGuestResponse> {
        let view = self.models.fresh().await?;
        let mut response = compute(move || answers::explain(&view.model(), request)).await?;
        if let Some(guest) = response.guest.as_ref().filter(|_| request.scenario() == Scenario::Failure) {
            response.warnings.extend(self.recovery_warning(guest).await);
        }
        Ok(response)
    }
}

/// The model for the failover capacity. HA recovers a container only on a node whose agent manages containers.
fn failover_model(view: &View, request: &api::GetCapacityRequest) -> placement_core::Cluster {
    // A plan also lists the nodes that only a stopped guest names.
    if request.summary_only {
        view.inputs.failover_model(&view.snapshot.files, &view.cluster.nodes, &view.cluster.members)
    } else {
        view.model()
    }
}

/// Rejects a change of `ha/resources.cfg` that starts a guest against `require-failover-capacity`. The caller holds the
/// returned lock until it has written the file, so that the next check counts this start.
pub(crate) async fn check_resource(
    models: &Models,
    store: &Store,
    sid: Sid,
    edit: impl FnOnce(&str) -> Result<String> + Send,
) -> Result<Option<MutexGuard<'static, ()>>> {
    static STARTING: Mutex<()> = Mutex::const_new(());
    if !DatacenterConfig::parse(&store.text(DATACENTER_CFG).await?).requires_failover_capacity() {
        return Ok(None);
    }
    let lock = STARTING.lock().await;
    let view = models.fresh().await?;
    let text = edit(&store.text(resources::PATH).await?)?;
    let vmid = sid.vmid();
    if awaits_restart(&view.snapshot.files, vmid) {
        return Ok(None);
    }
    let loss = compute(move || {
        let is_active =
            |model: &placement_core::Cluster| model.guests.get(&vmid).is_some_and(|guest| guest.is_active);
        let mut files = view.snapshot.files.clone();
        files.set(resources::PATH, Some(File { text: text.into(), version: 0 }));
        let after = view.inputs.model(&files, &view.cluster.nodes, &view.cluster.members);
        if is_active(&after) && !is_active(&view.model()) {
            answers::loss_by_start(&after, vmid)
        } else {
            Ok(None)
        }
    });
    let Some(loss) = loss.await? else { return Ok(Some(lock)) };
    let message = format!(
        "guest {vmid} was not started, because datacenter.cfg requires failover capacity: {loss}; stop or migrate other \
         guests; see 'pvecm capacity'"
    );
    let metadata = [("vmid", vmid.to_string())];
    Err(status::error(Code::FailedPrecondition, Reason::FailoverCapacityRequired, message, metadata).into())
}

#[tonic::async_trait]
impl PlacementService for Service {
    async fn explain_guest(
        &self,
        request: Request<api::ExplainGuestRequest>,
    ) -> Reply<api::ExplainGuestResponse> {
        let request = request.into_inner();
        if Scenario::try_from(request.scenario).is_err() {
            return Err(status::invalid_field("scenario", format!("unknown value {}", request.scenario)));
        }
        Ok(Response::new(self.explain(request).await?))
    }

    async fn plan_drain(&self, request: Request<api::PlanDrainRequest>) -> Reply<api::PlanDrainResponse> {
        let (request, view) = (request.into_inner(), self.models.fresh().await?);
        let plan = compute(move || answers::drain(&view.model(), &request)).await?;
        Ok(Response::new(api::PlanDrainResponse { plan: Some(plan) }))
    }

    async fn plan_arrivals(
        &self,
        request: Request<api::PlanArrivalsRequest>,
    ) -> Reply<api::PlanArrivalsResponse> {
        let (request, view) = (request.into_inner(), self.models.fresh().await?);
        let guests = compute(move || Ok(arrivals::plan(view.model(), &request))).await?;
        Ok(Response::new(api::PlanArrivalsResponse { guests }))
    }

    async fn get_capacity(
        &self,
        request: Request<api::GetCapacityRequest>,
    ) -> Reply<api::GetCapacityResponse> {
        let request = request.into_inner();
        let is_summary = request.summary_only && request.node.is_empty();
        let view = if is_summary && request.cached {
            self.models.recent().await?
        } else {
            self.models.fresh().await?
        };
        let required = view.inputs.inventory.datacenter().requires_failover_capacity();
        let node = request.node.clone();
        let mut response = if is_summary {
            let age_max = if request.cached { monitor::AGE_MAX } else { SUMMARY_AGE_MAX };
            self.summary(view, age_max).await?
        } else {
            compute(move || answers::capacity(&failover_model(&view, &request), &request)).await?.0
        };
        response.warnings.extend(self.report().await.warnings(&node));
        self.count_quorum(&mut response).await;
        Ok(Response::new(api::GetCapacityResponse { required, ..response }))
    }

    async fn check_start(&self, request: Request<api::CheckStartRequest>) -> Reply<api::CheckStartResponse> {
        let (vmid, view) = (request.into_inner().vmid, self.models.fresh().await?);
        let required = view.inputs.inventory.datacenter().requires_failover_capacity();
        let is_exempt = awaits_restart(&view.snapshot.files, vmid);
        let next = self.next_needs(vmid).await?;
        let loss = compute(move || answers::loss_with_pending(view.model(), vmid, &next)).await?;
        let loss = loss.filter(|_| !is_exempt);
        let (keeps_capacity, reason) = (loss.is_none(), loss.unwrap_or_default());
        Ok(Response::new(api::CheckStartResponse { keeps_capacity, reason, required }))
    }
}
