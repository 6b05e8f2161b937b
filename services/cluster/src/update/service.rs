//! `UpdateService`: plans, and the operator's requests.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use quorate_client::ErrorKind;
use quorate_daemon::clock;
use quorate_proto::{
    cluster::v1::{
        self as api, NodeUpdatePlan, node_update_plan::Move, update_service_server::UpdateService,
    },
    ha::v1::PlacementGuest,
    quorum::v1::QuorumStatus,
};
use quorate_task::{Origin, Task};
use quorate_types::Reason;
use tonic::{Code, Request, Response, Status};
use update_core::{Options, PATH, Package, Record, Request as Control, State};

use super::{Updates, convert, observe, package};
use crate::{
    caller::Caller,
    checks::NOTHING_CHANGED,
    corosync::TRIES,
    error::{Context as _, Error, Result},
};

const CANNOT_START: &str = "cannot start a rolling update";

/// A record after a request.
pub(super) struct Changed {
    record: Record,
    /// The last log line before the request.
    log_after: u64,
}

impl Updates {
    /// The nodes to update. The called node comes last, so that its client can follow for longest.
    fn order(&self, requested: &[String], votes: &QuorumStatus) -> Result<Vec<String>> {
        let mut left: BTreeSet<&str> = votes.nodes.iter().map(|node| node.name.as_str()).collect();
        left.remove("");
        if requested.is_empty() {
            let mut all: Vec<String> = left.into_iter().map(str::to_owned).collect();
            all.sort_by_key(|name| name == self.node.name.as_str());
            return Ok(all);
        }
        let members = left.clone();
        let Some(name) = requested.iter().find(|name| !left.remove(name.as_str())) else {
            return Ok(requested.to_vec());
        };
        let cause = if members.contains(name.as_str()) {
            format!("node '{name}' is named twice")
        } else {
            format!(
                "the cluster has no node '{:.64}'; 'pvecm nodes' lists its nodes",
                name.escape_debug().to_string()
            )
        };
        Err(Error::invalid_field("nodes", cause))
    }

    async fn plan(
        &self,
        nodes: &[String],
        (options, has_package): (Options, bool),
        what: &str,
    ) -> Result<api::PlanRollingUpdateResponse> {
        if self.node.cluster_conf().await.is_none() {
            let message = format!("{what}: this node is not in a cluster; update it by hand");
            return Err(Error::precondition(Reason::NotInCluster, message));
        }
        let votes = self.node.require_quorum(what).await?;
        let order = self.order(nodes, &votes)?;
        let (responses, maintenances) = tokio::join!(self.query(&votes, None), self.maintenances());
        let facts = observe::facts(&votes, &responses);
        let mut obstacles = facts.health_obstacles();
        obstacles.extend(self.failed_guests().await);
        if has_package {
            obstacles.extend(self.level_obstacle().await?);
        }
        let maintenances = maintenances.map_err(|why| obstacles.push(why)).unwrap_or_default();
        let vmid = |guest: Option<&PlacementGuest>| guest.map_or(0, |guest| guest.vmid);
        let mut nodes = Vec::new();
        let plans = join_all(order.iter().map(|name| self.checked_drain_plan(name))).await;
        for (name, plan) in order.into_iter().zip(plans) {
            let readiness = responses.get(&name).and_then(|response| response.as_ref().ok());
            let mut node = NodeUpdatePlan {
                command: readiness.map(|it| it.command.clone()).unwrap_or_default(),
                has_command: readiness.is_some_and(|it| !it.command.is_empty()),
                reboot: convert::policy(options.reboot.or_else(|| convert::reboot(readiness?.reboot())))
                    .into(),
                in_maintenance: maintenances.iter().any(|it| it.enabled && it.node == name),
                obstacles: facts.node_obstacles(&name, options.reboot),
                ..NodeUpdatePlan::default()
            };
            node.obstacles.extend(package::command_obstacle(&name, &node.command).filter(|_| has_package));
            let (plan, unchecked) = plan.map_err(|why| node.obstacles.push(why)).unwrap_or_default();
            node.obstacles.extend(observe::one_way(&name, &plan));
            if options.shutdown_unplaced {
                node.shutdowns = plan.unplaced.iter().map(|one| vmid(one.guest.as_ref())).collect();
            } else {
                node.obstacles.extend(observe::unplaced(&name, &plan));
            }
            if readiness.is_some() {
                node.obstacles.extend(self.stale_locks(&name).await);
            }
            let moves = plan.moves.into_iter().map(|one| Move {
                vmid: vmid(one.guest.as_ref()),
                target: one.target,
                reason: one.reason,
            });
            nodes.push(NodeUpdatePlan { node: name, moves: moves.collect(), unchecked, ..node });
        }
        Ok(api::PlanRollingUpdateResponse { nodes, obstacles })
    }

    async fn start(
        &self,
        request: api::RollingUpdateOptions,
        package: Option<Package>,
        user: &str,
    ) -> Result<Record> {
        let options = convert::options(&request)?;
        let running = |state| {
            let message = format!("{CANNOT_START}: {}", unfinished(state));
            Error::precondition(Reason::UpdateRunning, message)
        };
        let previous = super::parse(self.node.store.get(PATH).await?).context(CANNOT_START)?;
        if let Some((record, _)) = previous.as_ref().filter(|(record, _)| !record.state.is_final()) {
            return Err(running(record.state));
        }
        let plan = self.plan(&request.nodes, (options, package.is_some()), CANNOT_START).await?;
        if package.as_ref().is_some_and(|package| self.transfer(package).is_some()) {
            return Err(Error::invalid_field("package", "this node does not have the file; upload it first"));
        }
        let of_nodes = plan.nodes.iter().flat_map(|node| &node.obstacles);
        let obstacles: Vec<String> = plan.obstacles.iter().chain(of_nodes).cloned().collect();
        if !obstacles.is_empty() {
            let message = format!("{CANNOT_START}: {} check(s) failed; {NOTHING_CHANGED}", obstacles.len());
            return Err(Error::precondition(Reason::UpdateNotReady, message).with_lines(obstacles));
        }
        let nodes: Vec<String> = plan.nodes.into_iter().map(|node| node.node).collect();
        let mut record = Record::new(&format!("{:016x}", rand::random::<u64>()), user, &nodes, options);
        if let Some(package) = package {
            record = record.with_package(package);
        }
        record.started = clock::now();
        record.track_guests(&self.running_guests().await.context(CANNOT_START)?);
        let task = self.begin(&record.id, user).await;
        if self
            .store(&mut record, previous.map_or(0, |(_, version)| version), Some((task, 0)))
            .await
            .context(CANNOT_START)?
        {
            self.node.log(user, &format!("started a rolling update of {}", nodes.join(", "))).await;
            return Ok(record);
        }
        Err(running(State::Running))
    }

    /// Writes a record, and returns false if it has changed since `version`. A new task logs the lines after the given one.
    async fn store(&self, record: &mut Record, version: u64, task: Option<(Task, u64)>) -> Result<bool> {
        if record.state.is_final() {
            record.track_guests(&self.running_guests().await?);
        }
        if let Some((task, _)) = &task {
            record.task = task.upid().to_string();
        }
        let written = self.node.store.compare_and_swap(PATH, record.to_bytes(), version).await;
        if let Some((task, logged)) = task {
            match &written {
                // A task that was turned away leaves no trace.
                Err(error) if error.is_conflict() || error.kind() == ErrorKind::NotQuorate => {
                    task.fail(Status::already_exists(error.message())).await;
                }
                // If the outcome is unknown, the task finds it in the record.
                _ => self.mirror(task, Some(logged)),
            }
        }
        match written {
            Err(error) if !error.is_conflict() => Err(error.into()),
            written => Ok(written.is_ok()),
        }
    }

    /// Applies a request of the operator to the record.
    pub(super) async fn request(&self, request: Control, user: &str) -> Result<Changed> {
        let verb = match request {
            Control::Pause => "pause",
            Control::Resume => "resume",
            Control::Cancel => "cancel",
        };
        let what = format!("cannot {verb} the rolling update");
        let rejected = |why: String| Error::precondition(Reason::UpdateNotRunning, format!("{what}: {why}"));
        for _ in 0..TRIES {
            let (old, version) =
                self.latest().await.context(&what)?.ok_or_else(|| rejected("none was started".to_owned()))?;
            let mut record = old.request(request, user).map_err(|why| rejected(format!("it {}", why.0)))?;
            let log_after = old.last_sequence();
            if record == old {
                return Ok(Changed { record, log_after });
            }
            // The failure has ended the last task.
            let needs_task = (old.state, request) == (State::Failed, Control::Resume);
            let task = if needs_task { Some((self.begin(&record.id, user).await, log_after)) } else { None };
            if self.store(&mut record, version, task).await.context(&what)? {
                self.node.log(user, &format!("request to {verb} the rolling update")).await;
                return Ok(Changed { record, log_after });
            }
        }
        let message = format!("{what}: its state changed {TRIES} times meanwhile; retry");
        Err(Error::without_reason(Code::Aborted, message))
    }

    /// [`Self::request`] for a caller, who may disconnect.
    async fn request_of<T>(&self, call: Request<T>, request: Control) -> Result<Changed> {
        let (updates, user) = (self.clone(), Origin::of(&call)?.user);
        drop(call);
        self.node.detach(async move { updates.request(request, &user).await }).await
    }
}

/// The package of a request. Only root may choose one, even among those that root has uploaded.
fn package_of(caller: &Caller, options: &api::RollingUpdateOptions) -> Result<Option<Package>> {
    if options.package.is_some() && !matches!(caller, Caller::Local { .. } | Caller::Node(_)) {
        let message =
            "only root on a node can install a package; run 'pvecm rolling-update start --package' there";
        return Err(Error::new(Code::PermissionDenied, Reason::OperatorOnly, message));
    }
    options.package.clone().map(|package| convert::package(Some(package))).transpose()
}

fn unfinished(state: State) -> String {
    let remedy = if state.is_active() {
        "follow it with 'pvecm rolling-update status --follow'"
    } else {
        "run 'pvecm rolling-update resume' or 'cancel'"
    };
    format!("the last rolling update {state}; {remedy}")
}

/// A response that names the update's task, as those of other long methods do.
fn with_task<T>(message: T, record: &Record) -> Response<T> {
    let mut response = Response::new(message);
    if let Ok(upid) = record.task.parse() {
        response.metadata_mut().insert(quorate_proto::task::ID_HEADER, upid);
    }
    response
}

#[quorate_service_macro::service]
impl UpdateService for Updates {
    async fn plan_rolling_update(
        &self,
        request: Request<api::PlanRollingUpdateRequest>,
    ) -> Result<Response<api::PlanRollingUpdateResponse>, Status> {
        let caller = Caller::of(&request);
        let options = request.into_inner().options.unwrap_or_default();
        let has_package = package_of(&caller, &options)?.is_some();
        let mut plan = self
            .plan(&options.nodes, (convert::options(&options)?, has_package), "cannot plan a rolling update")
            .await?;
        let last = super::stored(&self.node).await?.filter(|record| !record.state.is_final());
        plan.obstacles.extend(last.map(|record| unfinished(record.state)));
        if matches!(caller, Caller::User(_)) {
            for node in &mut plan.nodes {
                node.command.clear();
            }
        }
        Ok(Response::new(plan))
    }

    async fn start_rolling_update(
        &self,
        request: Request<api::StartRollingUpdateRequest>,
    ) -> Result<Response<api::StartRollingUpdateResponse>, Status> {
        let (updates, user) = (self.clone(), Origin::of(&request)?.user);
        let (caller, options) = (Caller::of(&request), request.into_inner().options.unwrap_or_default());
        let package = package_of(&caller, &options)?;
        let record = self.node.detach(async move { updates.start(options, package, &user).await }).await?;
        Ok(with_task(api::StartRollingUpdateResponse { update: Some(convert::update(&record)) }, &record))
    }

    async fn get_rolling_update(
        &self,
        request: Request<api::GetRollingUpdateRequest>,
    ) -> Result<Response<api::GetRollingUpdateResponse>, Status> {
        let after = request.get_ref().log_after;
        let record = super::stored(&self.node).await?;
        let update = record.as_ref().map(convert::update);
        let log = record.into_iter().flat_map(|record| record.log).filter(|line| line.sequence > after);
        Ok(Response::new(api::GetRollingUpdateResponse { update, log: log.map(convert::line).collect() }))
    }

    async fn pause_rolling_update(
        &self,
        request: Request<api::PauseRollingUpdateRequest>,
    ) -> Result<Response<api::PauseRollingUpdateResponse>, Status> {
        let Changed { record, .. } = self.request_of(request, Control::Pause).await?;
        Ok(Response::new(api::PauseRollingUpdateResponse { update: Some(convert::update(&record)) }))
    }

    async fn resume_rolling_update(
        &self,
        request: Request<api::ResumeRollingUpdateRequest>,
    ) -> Result<Response<api::ResumeRollingUpdateResponse>, Status> {
        let Changed { record, log_after } = self.request_of(request, Control::Resume).await?;
        Ok(with_task(
            api::ResumeRollingUpdateResponse { update: Some(convert::update(&record)), log_after },
            &record,
        ))
    }

    async fn cancel_rolling_update(
        &self,
        request: Request<api::CancelRollingUpdateRequest>,
    ) -> Result<Response<api::CancelRollingUpdateResponse>, Status> {
        let Changed { record, log_after } = self.request_of(request, Control::Cancel).await?;
        Ok(Response::new(api::CancelRollingUpdateResponse {
            update: Some(convert::update(&record)),
            log_after,
        }))
    }

    async fn get_update_readiness(
        &self,
        _: Request<api::GetUpdateReadinessRequest>,
    ) -> Result<Response<api::GetUpdateReadinessResponse>, Status> {
        Ok(Response::new(self.readiness().await))
    }

    async fn write_package(
        &self,
        request: Request<api::WritePackageRequest>,
    ) -> Result<Response<api::WritePackageResponse>, Status> {
        let api::WritePackageRequest { package, offset, data } = request.into_inner();
        let package = convert::package(package)?;
        let received = self.append(package.clone(), offset, data.into()).await?.unwrap_or(package.size);
        Ok(Response::new(api::WritePackageResponse { received }))
    }

    async fn read_package(
        &self,
        request: Request<api::ReadPackageRequest>,
    ) -> Result<Response<api::ReadPackageResponse>, Status> {
        let api::ReadPackageRequest { package, offset } = request.into_inner();
        let data = self.read(convert::package(package)?, offset).await?;
        Ok(Response::new(api::ReadPackageResponse { data: data.into() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_chooses_a_package_and_only_by_a_checksum() {
        let with = |sha256: &str| api::RollingUpdateOptions {
            package: Some(api::UpdatePackage {
                name: "a.deb".to_owned(),
                sha256: sha256.to_owned(),
                size: 1,
            }),
            ..Default::default()
        };
        let (root, login, valid) =
            (Caller::Local { uid: Some(0) }, Caller::User("root@pam".to_owned()), "a".repeat(64));
        assert!(package_of(&root, &with(&valid)).unwrap().is_some());
        assert_eq!(package_of(&root, &with("../a")).unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(package_of(&login, &with(&valid)).unwrap_err().code(), Code::PermissionDenied);
        assert_eq!(package_of(&login, &api::RollingUpdateOptions::default()).unwrap(), None);
    }
}
