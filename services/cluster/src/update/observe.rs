//! Collects the facts on which a rolling update decides.

use std::{collections::BTreeMap, fs, io, os::unix::fs::MetadataExt as _, time::Duration};

use futures_util::future::join_all;
use quorate_client::unavailable;
use quorate_daemon::{NodeConfig, Root, client::deadline, clock, last_error, node_update::UpdateReboot};
use quorate_formats::guest::lease;
use quorate_proto::{
    cluster::v1::{
        GetUpdateReadinessRequest, GetUpdateReadinessResponse as Readiness, RebootPolicy,
        update_service_client::UpdateServiceClient,
    },
    guest::v1::{GuestState, ListRequest, guest_service_client::GuestServiceClient},
    ha::v1::{
        EnableMaintenanceRequest, GetMaintenanceStatusRequest, GetStatusRequest, NodeMaintenance, Plan,
        PlanDrainRequest, PlannedMove, UnplacedPolicy, guest_progress, ha_service_client::HaServiceClient,
        maintenance_service_client::MaintenanceServiceClient, node_maintenance::Phase,
        placement_service_client::PlacementServiceClient,
    },
    quorum::v1::{QuorumNode, QuorumStatus, quorum_device::Vote, quorum_node::State},
};
use quorate_types::Reason;
use tonic::{Code, Status};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use update_core::{Facts, Local, Maintenance, Member, Report};

use super::{Updates, convert, job, locks};
use crate::error::{Error, Result};

/// Deadline of a query.
pub(super) const QUERY: Duration = Duration::from_secs(15);
/// Deadline of `EnableMaintenance`, which checks each migration first.
pub(super) const DRAIN: Duration = Duration::from_secs(30);
/// The name that guestd's health service knows once it has started the `onboot` guests.
const ONBOOT_DONE: &str = "onboot";
/// Guests that one message names.
pub(super) const NAMED_MAX: usize = 10;

/// The members' responses, or why there is none.
pub(super) type Responses = BTreeMap<String, Result<Readiness, String>>;

/// Whether the system asks for a reboot, or a kernel was installed since the boot, which Debian does not flag by itself.
pub(super) fn needs_reboot(root: &Root) -> bool {
    let booted = clock::since_epoch().saturating_sub(clock::since_boot()).as_secs().cast_signed();
    let listing = fs::read_dir(root.as_path().join("boot")).inspect_err(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, "cannot list /boot, so a new kernel does not cause a reboot");
        }
    });
    let mut files = listing.into_iter().flatten().flatten();
    root.as_path().join("run/reboot-required").exists()
        || files.any(|file| {
            file.file_name().as_encoded_bytes().starts_with(b"vmlinuz-")
                && file.metadata().is_ok_and(|file| file.ctime() > booted)
        })
}

/// The facts about the members, without the local ones.
pub(super) fn facts(votes: &QuorumStatus, responses: &Responses) -> Facts {
    let report = |readiness: &Readiness| Report {
        problems: readiness.problems.clone(),
        has_command: !readiness.command.is_empty(),
        reboot: convert::reboot(readiness.reboot()).unwrap_or_default(),
        can_reboot: readiness.can_reboot,
        is_busy: readiness.busy,
        device_votes: readiness.device_votes,
    };
    let members = votes.nodes.iter().filter_map(|node| {
        let report = responses.get(&node.name)?.as_ref().map(report).map_err(String::clone);
        Some((node.name.clone(), Member { votes: node.votes, report }))
    });
    Facts { members: members.collect(), quorum: votes.quorum, local: Local::default() }
}

/// The guests that a plan cannot place, as obstacles.
pub(super) fn unplaced(node: &str, plan: &Plan) -> Vec<String> {
    let named = plan.unplaced.iter().take(NAMED_MAX).map(|one| {
        let vmid = one.guest.as_ref().map_or(0, |guest| guest.vmid);
        format!("guest {vmid} cannot leave node '{node}': {}", one.reason)
    });
    let more = plan.unplaced.len().saturating_sub(NAMED_MAX);
    named.chain((more > 0).then(|| format!("{more} more guests cannot leave node '{node}'"))).collect()
}

/// An obstacle for each VM that the update could not bring back.
pub(super) fn one_way(node: &str, plan: &Plan) -> Vec<String> {
    let moves = plan.moves.iter().filter(|one| one.one_way).take(NAMED_MAX);
    let line = |one: &PlannedMove| {
        let (vmid, target) = (one.guest.as_ref().map_or(0, |guest| guest.vmid), &one.target);
        format!(
            "guest {vmid} has 'cpu: host' and could not return to node '{node}' from the newer CPU of '{target}'; \
             migrate or stop it first"
        )
    };
    moves.map(line).collect()
}

impl Updates {
    /// This node's view of itself. node.toml is read each time, so its keys for updates need no restart.
    pub(super) async fn readiness(&self) -> Readiness {
        let node = &self.node;
        // A node may do without the firewall.
        let firewall = node.root.socket("filterd");
        let firewall = (firewall.exists() || last_error::read(&firewall).is_some()).then_some("filterd");
        let others = ["gatewayd", "guestd", "migrationd", "had"].into_iter().chain(firewall);
        let others = join_all(others.map(|daemon| async move {
            match node.daemons.health(daemon).await {
                Ok(ServingStatus::Serving) => None,
                // It does not report the health of its services.
                Ok(_) if daemon == "migrationd" => None,
                Ok(_) => Some(format!("{daemon} is not ready")),
                Err(_) => Some(format!("{daemon} is not responding")),
            }
        }));
        let (core, others, votes, store) = tokio::join!(
            clusterd_health::core_daemons(node),
            others,
            node.daemons.quorum_status(),
            node.daemons.store_status()
        );
        let unhealthy = core.iter().filter(|daemon| !daemon.serving);
        let mut problems: Vec<String> =
            unhealthy.map(|daemon| format!("{}: {}", daemon.name, daemon.reason)).collect();
        let votes = votes.unwrap_or_default();
        // One cause is enough: the later checks fail with the earlier ones.
        if problems.is_empty() && !votes.quorate {
            problems.push("it has no quorum".to_owned());
        }
        if problems.is_empty() && !store.is_ok_and(|store| quorate_client::is_writable(&store)) {
            problems.push("its config store is not in sync".to_owned());
        }
        if problems.is_empty() {
            problems.extend(others.into_iter().flatten());
        }
        let config = NodeConfig::load(&node.root).map_err(|error| problems.push(job::invalid_config(&error)));
        let config = config.map(|config| config.update).unwrap_or_default();
        let reboot = match config.reboot {
            UpdateReboot::IfNeeded => RebootPolicy::IfNeeded,
            UpdateReboot::Always => RebootPolicy::Always,
            UpdateReboot::Never => RebootPolicy::Never,
        };
        Readiness {
            problems,
            can_reboot: job::Kind::Reboot.command(&node.root, &config).is_some(),
            command: job::Kind::Update.command(&node.root, &config).unwrap_or_default(),
            reboot: reboot.into(),
            busy: self.jobs.is_busy(),
            device_votes: votes
                .device
                .filter(|device| device.vote() == Vote::Granted)
                .map_or(0, |device| device.votes),
        }
    }

    /// Queries the configured nodes: all, or `only` one.
    pub(super) async fn query(&self, votes: &QuorumStatus, only: Option<&str>) -> Responses {
        let configured = votes.nodes.iter().filter(|member| !member.name.is_empty());
        let responses = configured.map(|member| async move {
            let is_wanted = only.is_none_or(|only| only == member.name);
            let response =
                if is_wanted { self.query_one(member).await } else { Err("was not queried".to_owned()) };
            (member.name.clone(), response)
        });
        join_all(responses).await.into_iter().collect()
    }

    async fn query_one(&self, member: &QuorumNode) -> Result<Readiness, String> {
        if member.name == self.node.name.as_str() {
            return Ok(self.readiness().await);
        }
        if member.state() != State::Member {
            return Err(update_core::OFFLINE.to_owned());
        }
        let response = async {
            let mut client = UpdateServiceClient::new(self.node.peer(&member.name).await?);
            Ok(client.get_update_readiness(deadline(GetUpdateReadinessRequest {}, QUERY)).await?.into_inner())
        };
        response.await.map_err(|error: Error| {
            if error.is(Reason::NodeUnreachable) {
                "is a member, but its gateway cannot be reached".to_owned()
            } else {
                format!("does not respond: {error}")
            }
        })
    }

    /// The guests that have a lease, each with its start time if the lease has one.
    pub(super) async fn running_guests(&self) -> Result<BTreeMap<u32, Option<u64>>> {
        let mut running = BTreeMap::new();
        for name in self.node.store.names(lease::DIRECTORY).await? {
            if let Ok(vmid) = name.parse()
                && let Some(file) = self.node.store.get(&lease::path(vmid)).await?
            {
                running.insert(vmid.get(), lease::started(&file.content));
            }
        }
        Ok(running)
    }

    /// The message of a failed call to had.
    pub(super) fn had_failed(&self, what: &str, status: Status) -> String {
        format!("cannot {what}: {}", unavailable::explained(&self.node.root, "had", status).message())
    }

    /// Where the running guests of a node would go.
    pub(super) async fn drain_plan(&self, node: &str) -> Result<Plan, String> {
        let request =
            PlanDrainRequest { node: node.to_owned(), only_active: true, ..PlanDrainRequest::default() };
        let mut client = PlacementServiceClient::new(self.node.daemons.channel("had"));
        match client.plan_drain(deadline(request, QUERY)).await {
            Ok(response) => Ok(response.into_inner().plan.unwrap_or_default()),
            Err(status) => Err(self.had_failed(&format!("plan the drain of node '{node}'"), status)),
        }
    }

    /// Like [`Self::drain_plan`], with the checks of each migration, which take too long to repeat. Also returns the number of
    /// unchecked migrations.
    pub(super) async fn checked_drain_plan(&self, node: &str) -> Result<(Plan, u32), String> {
        // With a policy, the plan includes the guests that an earlier maintenance has left on the node.
        let unplaced = UnplacedPolicy::Leave.into();
        let request =
            EnableMaintenanceRequest { node: node.to_owned(), unplaced, dry_run: true, wait: false };
        let mut client = MaintenanceServiceClient::new(self.node.daemons.channel("had"));
        match client.enable_maintenance(deadline(request, DRAIN)).await.map(tonic::Response::into_inner) {
            Ok(response) => Ok((response.plan.unwrap_or_default(), response.unchecked)),
            Err(status) => Err(self.had_failed(&format!("plan the drain of node '{node}'"), status)),
        }
    }

    /// An obstacle for each HA guest that no start has succeeded for. The drain of an earlier node may be the cause.
    pub(super) async fn failed_guests(&self) -> Vec<String> {
        let mut client = HaServiceClient::new(self.node.daemons.channel("had"));
        let services = match client.get_status(deadline(GetStatusRequest {}, QUERY)).await {
            Ok(response) => response.into_inner().services,
            Err(status) => return vec![self.had_failed("query the HA status", status)],
        };
        let failed = services.iter().filter(|service| service.state == "error").map(|service| &service.sid);
        failed
            .map(|sid| format!("HA resource {sid} is in the state 'error'; repair it, or run 'ha-manager set {sid} --state disabled'"))
            .collect()
    }

    /// The nodes that are in maintenance, or whose guests are not back yet.
    pub(super) async fn maintenances(&self) -> Result<Vec<NodeMaintenance>, String> {
        let mut client = MaintenanceServiceClient::new(self.node.daemons.channel("had"));
        let response =
            client.get_maintenance_status(deadline(GetMaintenanceStatusRequest::default(), QUERY)).await;
        match response.map(tonic::Response::into_inner) {
            Ok(response) if response.quorate => Ok(response.nodes),
            Ok(_) => Err("cannot query the maintenance mode: had has no quorum".to_owned()),
            Err(status) => Err(self.had_failed("query the maintenance mode", status)),
        }
    }

    /// The maintenance mode of this node.
    pub(super) async fn maintenance(&self) -> Maintenance {
        let own = |it: &&NodeMaintenance| it.node == self.node.name.as_str();
        match self.maintenances().await.map(|nodes| nodes.iter().find(own).map_or(Maintenance::Off, mode)) {
            Ok(Maintenance::Drained) => self.confirm_drained().await,
            Ok(mode) => mode,
            Err(why) => Maintenance::Unknown(why),
        }
    }

    /// The stored phase lags behind a start, and a node that has just booted only looks empty.
    async fn confirm_drained(&self) -> Maintenance {
        let node = &self.node;
        let mut health = HealthClient::new(node.daemons.channel("guestd"));
        let request = deadline(HealthCheckRequest { service: ONBOOT_DONE.to_owned() }, QUERY);
        match health.check(request).await.map(|response| response.into_inner().status()) {
            Ok(ServingStatus::Serving) => {}
            Ok(_) => return Maintenance::Unknown(format!("guestd of node '{}' is stopping", node.name)),
            Err(status) if status.code() == Code::NotFound => {
                return Maintenance::Unknown(format!(
                    "node '{}' is still starting its onboot guests",
                    node.name
                ));
            }
            Err(status) => {
                let status = unavailable::explained(&node.root, "guestd", status);
                return Maintenance::Unknown(format!("cannot query guestd: {}", status.message()));
            }
        }
        let mut client = GuestServiceClient::new(node.daemons.channel("guestd"));
        match client.list(deadline(ListRequest {}, QUERY)).await {
            Ok(list) => {
                let guests = &list.get_ref().guests;
                let running = guests.iter().filter(|it| it.state() != GuestState::Stopped).count();
                // A restart would interrupt the restore, clone or backup of a stopped guest.
                match guests.iter().find(|it| locks::is_locked(it)) {
                    _ if running > 0 => Maintenance::Draining(running),
                    Some(it) => Maintenance::Unknown(format!("guest {} is locked ({})", it.vmid, it.lock)),
                    None if self.floating.is_handing_over() => {
                        Maintenance::Unknown(format!("node '{}' still holds the floating address", node.name))
                    }
                    None => Maintenance::Drained,
                }
            }
            Err(status) => {
                let status = unavailable::explained(&node.root, "guestd", status);
                Maintenance::Unknown(format!("cannot list the guests: {}", status.message()))
            }
        }
    }
}

fn mode(node: &NodeMaintenance) -> Maintenance {
    use guest_progress::State::{Blocked, Left, Moved, ShutDown};
    // A guest that was left on the node would not survive its reboot.
    let stuck = node.guests.iter().filter(|guest| matches!(guest.state(), Blocked | Left));
    let stuck: Vec<_> =
        stuck.take(NAMED_MAX).map(|guest| format!("guest {}: {}", guest.vmid, guest.cause)).collect();
    let left = node.guests.iter().filter(|guest| !matches!(guest.state(), Moved | ShutDown)).count();
    match (node.enabled, node.phase()) {
        (true, Phase::Drained) if stuck.is_empty() => Maintenance::Drained,
        (true, Phase::Drained | Phase::Blocked) => Maintenance::DrainFailed(stuck.join("; ")),
        (true, _) => Maintenance::Draining(left),
        (false, Phase::Blocked) => Maintenance::ReturnFailed(stuck.join("; ")),
        (false, _) => Maintenance::Returning(node.guests.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_vm_that_could_not_return_is_an_obstacle() {
        let planned = |(target, one_way): (&str, bool)| PlannedMove {
            target: target.to_owned(),
            one_way,
            ..PlannedMove::default()
        };
        let plan = Plan { moves: [("same", false), ("newer", true)].map(planned).into(), ..Plan::default() };
        let obstacles = one_way("old", &plan);
        assert!(
            obstacles.len() == 1 && obstacles[0].contains("node 'old' from the newer CPU of 'newer'"),
            "{obstacles:?}"
        );
    }

    #[test]
    fn the_flag_file_or_a_new_kernel_asks_for_a_reboot() {
        for (file, expected) in
            [("run/reboot-required", true), ("boot/vmlinuz-6.1", true), ("boot/grub.cfg", false)]
        {
            let directory = tempfile::tempdir().unwrap();
            crate::files::replace(&directory.path().join(file), b"", 0o644).unwrap();
            assert_eq!(needs_reboot(&Root::new(directory.path())), expected, "{file}");
        }
    }
}
