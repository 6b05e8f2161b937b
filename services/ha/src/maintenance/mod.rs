//! Maintenance, evacuation and rebalancing. `ha_core::mover` decides; this module stores its requests and makes its calls.
//!
//! | file | contents |
//! |---|---|
//! | `driver.rs` | runs the mover, and exports its metrics |
//! | `calls.rs` | migrates, shuts down and starts guests on any node |
//! | `evacuation.rs` | `MoverService`: runs the evacuations of clusterd |
//! | `preflight.rs` | runs migrationd's checks on the plan of a drain |
//! | `grpc.rs`, `status.rs` | `MaintenanceService` and its tasks; the file as API messages |

pub(crate) mod calls;
mod driver;
mod evacuation;
mod grpc;
mod preflight;
mod status;

use std::time::Duration;

pub(crate) use driver::{Driver, Metrics};
pub(crate) use evacuation::Evacuations;
pub(crate) use grpc::{LongMethods, Service};
use ha_core::{
    Edit, manager,
    mover::{self, Enable, Rejection, Unplaced},
};
pub(crate) use preflight::Preflight;
use quorate_daemon::{
    clock,
    status::{error, plain, reason_of},
};
use quorate_formats::ha::maintenance::PATH;
use quorate_proto::ha::v1::UnplacedGuest;
use quorate_types::Reason;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::{
    edit,
    error::{Error, Result},
    model::{Models, View},
    placement::convert,
    store::Store,
};

/// How long a request is retried while it conflicts with other writes, or the mirror lags.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// The delay between those attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The reasons for which the mover cannot take a request.
const MOVER_UNAVAILABLE: [Reason; 4] =
    [Reason::NotInCluster, Reason::HaConfigMalformed, Reason::StateFormatNewer, Reason::PlacementUnavailable];

fn core_view(view: &View) -> mover::View<'_> {
    let (nodes, members) = (&view.cluster.nodes, &view.cluster.members);
    mover::View { files: &view.snapshot.files, inputs: &view.inputs, nodes, members, clock: clock::now() }
}

/// Runs a decision on another thread, since it may plan for thousands of guests.
async fn decide<T: Send + 'static>(
    view: View,
    decision: impl FnOnce(&mover::View<'_>) -> T + Send + 'static,
) -> Result<T, Status> {
    let result = tokio::task::spawn_blocking(move || decision(&core_view(&view))).await;
    result.map_err(|error| Status::internal(format!("the planner failed: {error}")))
}

fn rejected(rejection: Rejection) -> Status {
    let message = rejection.to_string();
    let (reason, path) = match rejection {
        Rejection::UnknownNode(node) => return Error::UnknownNode(node).into(),
        Rejection::Newer(newer) => (Reason::StateFormatNewer, Some(newer.file)),
        Rejection::Damaged(_) => (Reason::HaConfigMalformed, Some(PATH.to_owned())),
        Rejection::Infeasible(_) => (Reason::PlanInfeasible, None),
        Rejection::Unavailable(_) => (Reason::RebalanceUnavailable, None),
    };
    error(Code::FailedPrecondition, reason, message, path.map(|path| ("path", path)))
}

/// Commits the transaction of a request, which sees every request that was acknowledged before.
async fn commit<T: Send + 'static>(
    models: &Models,
    store: &Store,
    request: impl Fn(&mover::View<'_>) -> Result<(Vec<Edit>, T), Rejection> + Clone + Send + 'static,
) -> Result<T> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    loop {
        let version = store.client.get_linearizable(PATH).await?.map_or(0, |file| file.version);
        let view = models.fresh().await?;
        if !view.cluster.in_cluster {
            return Err(Error::NotInCluster);
        }
        if view.snapshot.is_current && view.cluster.quorate && view.snapshot.files.version(PATH) == version {
            let (edits, result) = decide(view, request.clone()).await?.map_err(rejected)?;
            let written = if edits.is_empty() { Ok(0) } else { store.transact(&edits).await };
            match written {
                Err(error) if error.is_conflict() && Instant::now() < deadline => {}
                written => return written.map(|_| result),
            }
        } else if Instant::now() >= deadline {
            let message = "had has not caught up with the config store; nothing was changed, so retry";
            return Err(plain(Code::Unavailable, Reason::PlacementUnavailable, message).into());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// `HaService.Command` for maintenance, which is accepted whether or not the guests fit elsewhere. Returns those that do not.
pub(crate) async fn command(
    models: &Models,
    store: &Store,
    node: &str,
    enable: bool,
) -> Result<Vec<UnplacedGuest>> {
    let (name, user) = (node.to_owned(), quorate_task::user());
    let request = move |view: &mover::View<'_>| {
        if enable {
            let request =
                Enable { node: &name, user: &user, via: "", unplaced: Unplaced::Unchecked, immovable: &[] };
            let enabled = mover::enable(view, &request)?;
            Ok((enabled.edits, convert::plan_explaining(&view.model(), &enabled.plan, 0).unplaced))
        } else if view.nodes.contains(&name) {
            Ok((mover::disable(view, &name, &user, "", false)?, Vec::new()))
        } else {
            // The maintenance of a removed node ends by itself.
            Ok(Default::default())
        }
    };
    match commit(models, store, request).await.map_err(Status::from) {
        // The manager still moves the HA guests, and the mover adopts the request when it can.
        Err(error) if reason_of(&error).is_some_and(|reason| MOVER_UNAVAILABLE.contains(&reason)) => {
            let command = if enable {
                manager::Command::EnableMaintenance
            } else {
                manager::Command::DisableMaintenance
            };
            edit::add_command(store, command(node.to_owned())).await?;
            Ok(Vec::new())
        }
        result => Ok(result?),
    }
}
