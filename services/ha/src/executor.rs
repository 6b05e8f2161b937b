//! Executes the agent's commands through guestd and migrationd.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, future::join_all};
use ha_core::{Files, Sid, agent::Output, files::config_path};
use parking_lot::Mutex;
use quorate_client::ConfigStore;
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
    status::{self, has_reason, reason_of},
};
use quorate_formats::guest::{VmConfig, start_timeout, startup::Startup};
use quorate_proto::{
    guest::v1::{
        GetStorageStatusRequest, GetVolumeRequest, NodeStorages, ShutdownRequest, StartRequest, StopRequest,
        guest_service_client::GuestServiceClient, storage_config_service_client::StorageConfigServiceClient,
        storage_service_client::StorageServiceClient,
    },
    migration::v1::{MigrateRequest, migration_service_client::MigrationServiceClient},
};
use quorate_task::on_behalf;
use quorate_types::{NodeName, Reason};
use tonic::{Code, Status};

use crate::maintenance::calls::{follow, migrate_request};

/// Deadline of a small guest's start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Overridden by `down` in the guest's `startup` option.
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline of a kill, and the margin that a shutdown request gets on top of the guest's timeout.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// Delay after a retryable failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Retries of a migration while the source of the guest's previous one is still cleaning up, or a disk is being imported.
const CLEANUP_RETRIES: u32 = 15;
/// The delay doubles up to this while an image is locked or offline, since each attempt writes to the config store.
const LOCKED_DELAY_MAX: Duration = Duration::from_secs(5);
/// After waiting this long for a storage that another node reaches, a start counts as failed, so that the guest is relocated.
const STORAGE_PATIENCE: Duration = Duration::from_secs(120);
/// After this long, the other nodes are asked. If none has the storage, the wait begins again, since nodes reconnect at different times.
const STORAGE_QUERY_DELAY: Duration = Duration::from_secs(30);
/// Failures that are further apart than this belong to different outages.
const OUTAGE_GAP: Duration = Duration::from_secs(90);
/// Deadline of the query for the other nodes' storages.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Transient failures, which do not count towards `max_restart`.
const RETRYABLE_REASONS: [Reason; 13] = [
    Reason::NotQuorate,
    Reason::Synchronising,
    Reason::OutcomeUnknown,
    // A compare-and-swap has lost against a change, a creation or a deletion.
    Reason::VersionMismatch,
    Reason::AlreadyExists,
    Reason::NotFound,
    Reason::HaNoLease,
    Reason::LeaseHeld,
    Reason::GuestRunning,
    Reason::GuestElsewhere,
    // The lock of a running backup or migration, or a stale one that guestd or migrationd will remove.
    Reason::GuestLocked,
    // An NFS server keeps the locks of a failed node for longer than its HA lease. No other node could start the guest either.
    Reason::ImageLocked,
    // A container's volume that the kernel is still unmounting, or that a backup has mounted.
    Reason::RootMounted,
];
/// A file server that hangs, or boots after its clients, must not leave all of its guests in the error state.
const STORAGE_REASONS: [Reason; 2] = [Reason::StorageNotResponding, Reason::StorageUnusable];

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// A transient failure, with its message.
    Retryable(String),
    /// A failure of the guest, with its message.
    Failed(String),
    /// The guest was not stopped for a move, because it is locked or a disk is being imported.
    Busy(String),
}

impl From<Result<(), Status>> for Outcome {
    fn from(result: Result<(), Status>) -> Self {
        match result {
            Ok(()) => Self::Done,
            Err(status) if is_retryable(&status) => Self::Retryable(status.message().to_owned()),
            Err(status) => Self::Failed(status.message().to_owned()),
        }
    }
}

/// The last retry delay of each guest whose image is locked or offline.
#[derive(Clone, Default)]
struct Backoff(Arc<Mutex<BTreeMap<Sid, Duration>>>);

impl Backoff {
    /// The delay before a start with this result is retried.
    fn next(&self, sid: Sid, result: &Result<(), Status>) -> Duration {
        let mut delays = self.0.lock();
        let last = delays.remove(&sid);
        if !result
            .as_ref()
            .is_err_and(|status| has_reason(status, Reason::ImageLocked) || is_of_storage(status))
        {
            return RETRY_DELAY;
        }
        let delay = last.map_or(RETRY_DELAY, |last| (last * 2).min(LOCKED_DELAY_MAX));
        delays.insert(sid, delay);
        delay
    }
}

/// The first and the latest of each guest's starts that have failed in a row because a storage hangs or is offline.
#[derive(Clone, Default)]
struct Outages(Arc<Mutex<BTreeMap<Sid, (Instant, Instant)>>>);

impl Outages {
    /// Takes the result of a start, and returns the storage for which the guest has waited [`STORAGE_QUERY_DELAY`].
    fn overdue(&self, sid: Sid, result: &Result<(), Status>, now: Instant) -> Option<String> {
        let mut outages = self.0.lock();
        let known = outages.remove(&sid).filter(|(_, latest)| now - *latest < OUTAGE_GAP);
        let status = result.as_ref().err()?;
        if !is_of_storage(status) {
            return None;
        }
        let first = known.map_or(now, |(first, _)| first);
        outages.insert(sid, (first, now));
        let storage = status::reason(status)?.metadata.remove("storage");
        storage.filter(|_| now - first >= STORAGE_QUERY_DELAY)
    }

    /// Takes the other nodes' state of an overdue storage, and returns whether the start counts as failed.
    fn gives_up(&self, sid: Sid, is_online_elsewhere: bool) -> bool {
        let mut outages = self.0.lock();
        if !is_online_elsewhere {
            outages.remove(&sid);
        }
        outages.get(&sid).is_some_and(|(first, latest)| *latest - *first >= STORAGE_PATIENCE)
    }
}

/// The nodes other than `node` on which a shared storage is online.
fn online_elsewhere<'a>(nodes: &'a [NodeStorages], node: &str, storage: &str) -> Vec<&'a str> {
    let is_online = |other: &NodeStorages| {
        other.storages.iter().any(|one| one.name == storage && one.shared && one.active)
    };
    nodes
        .iter()
        .filter(|other| other.node != node && is_online(other))
        .map(|other| other.node.as_str())
        .collect()
}

/// Whether a volume exists on a node; `false` also if the node does not respond.
async fn has_volume(gateway: DaemonChannel, node: &str, volume: &str) -> bool {
    let Ok(node) = node.parse::<NodeName>() else { return false };
    let mut client = StorageServiceClient::new(gateway.at(&node));
    let request = deadline(GetVolumeRequest { volume_id: volume.to_owned() }, STATUS_TIMEOUT);
    client.get_volume(request).await.is_ok()
}

/// Clients of the daemons that operate on guests.
#[derive(Clone)]
pub(crate) struct Executor {
    node: String,
    store: ConfigStore,
    guests: GuestServiceClient<DaemonChannel>,
    migrations: MigrationServiceClient<DaemonChannel>,
    storages: StorageConfigServiceClient<DaemonChannel>,
    gateway: DaemonChannel,
    backoff: Backoff,
    outages: Outages,
}

impl Executor {
    pub(crate) fn new(root: &Root, node: &str) -> Self {
        Self {
            node: node.to_owned(),
            store: ConfigStore::local(root),
            guests: GuestServiceClient::new(daemon_channel(root, "guestd")),
            migrations: MigrationServiceClient::new(daemon_channel(root, "migrationd")),
            storages: StorageConfigServiceClient::new(daemon_channel(root, "guestd")),
            gateway: daemon_channel(root, "gatewayd"),
            backoff: Backoff::default(),
            outages: Outages::default(),
        }
    }

    /// Executes a command. Sleeps after a retryable failure, because the agent repeats the command immediately.
    pub(crate) async fn execute(self, output: &Output, files: &Files, is_for_move: bool) -> Outcome {
        let user = crate::tasks::requester(&self.store, &self.node, output).await;
        quorate_task::as_user(user, self.run(output, files, is_for_move)).await
    }

    async fn run(mut self, output: &Output, files: &Files, is_for_move: bool) -> Outcome {
        let mut delay = RETRY_DELAY;
        let result = match output {
            Output::Start(sid) => {
                let result = self.start(*sid, files).await;
                delay = self.backoff.next(*sid, &result);
                if let Some(storage) = self.outages.overdue(*sid, &result, Instant::now())
                    && let Err(status) = &result
                    && let Ok(is_online_elsewhere) = self.is_only_offline_here(&storage, status).await
                    && self.outages.gives_up(*sid, is_online_elsewhere)
                {
                    return Outcome::Failed(status.message().to_owned());
                }
                result
            }
            Output::Stop(sid) => match self.stop(*sid, self.shutdown_timeout(files, *sid), is_for_move).await
            {
                Err(status) if is_for_move && has_task(&status) => {
                    return Outcome::Busy(status.message().to_owned());
                }
                stopped => stopped,
            },
            Output::Kill(sid) => self.kill(*sid).await,
            Output::Migrate(sid, target) => {
                let migrated = self.migrate(*sid, target, self.shutdown_timeout(files, *sid)).await;
                return migrated.map_or_else(Outcome::Failed, |()| Outcome::Done);
            }
            Output::PublishLease(_) | Output::Write(_) | Output::ReadLeases(_) => Ok(()),
        };
        let outcome = Outcome::from(result);
        if matches!(outcome, Outcome::Retryable(_)) {
            tokio::time::sleep(delay).await;
        }
        outcome
    }

    fn shutdown_timeout(&self, files: &Files, sid: Sid) -> Duration {
        shutdown_timeout(files.text(&config_path(&self.node, sid)))
    }

    /// If `failure` names a volume, the storage is an empty directory here, and counts only on nodes that have the volume.
    async fn is_only_offline_here(&mut self, storage: &str, failure: &Status) -> Result<bool, Status> {
        let request = deadline(GetStorageStatusRequest { all_nodes: true }, STATUS_TIMEOUT);
        let nodes = self.storages.get_storage_status(request).await?.into_inner().nodes;
        let others = online_elsewhere(&nodes, &self.node, storage);
        let volume = status::reason(failure).and_then(|mut info| info.metadata.remove("volume"));
        let Some(volume) = volume else { return Ok(!others.is_empty()) };
        let queries: Vec<_> =
            others.iter().map(|node| has_volume(self.gateway.clone(), node, &volume)).collect();
        Ok(join_all(queries).await.contains(&true))
    }

    async fn start(&mut self, sid: Sid, files: &Files) -> Result<(), Status> {
        let extra = start_timeout::extra_for_file(files.text(&config_path(&self.node, sid)).as_bytes());
        let request = StartRequest { vmid: sid.vmid(), for_ha: true, ..StartRequest::default() };
        self.guests.start(on_behalf(deadline(request, START_TIMEOUT + extra))).await.map(drop)
    }

    async fn stop(&mut self, sid: Sid, timeout: Duration, is_for_move: bool) -> Result<(), Status> {
        let timeout_ms = timeout.as_millis().try_into().unwrap_or(u64::MAX);
        let request = ShutdownRequest {
            vmid: sid.vmid(),
            timeout_ms,
            force_stop: true,
            skip_lock: !is_for_move,
            for_ha: true,
            ..ShutdownRequest::default()
        };
        self.guests.shutdown(on_behalf(deadline(request, timeout + KILL_TIMEOUT))).await.map(drop)
    }

    async fn kill(&mut self, sid: Sid) -> Result<(), Status> {
        let request =
            StopRequest { vmid: sid.vmid(), skip_lock: true, for_ha: true, ..StopRequest::default() };
        self.guests.stop(deadline(request, KILL_TIMEOUT)).await.map(drop)
    }

    async fn migrate(&mut self, sid: Sid, target: &str, shutdown_timeout: Duration) -> Result<(), String> {
        let request = MigrateRequest {
            // 0 would select migrationd's default.
            shutdown_timeout_ms: u64::try_from(shutdown_timeout.as_millis()).unwrap_or(u64::MAX).max(1),
            for_ha: true,
            ..migrate_request(sid.vmid(), target.to_owned(), false)
        };
        let text = |status: Status| status.message().to_owned();
        let mut retries = 0..CLEANUP_RETRIES;
        let events = loop {
            match self.migrations.migrate(on_behalf(tonic::Request::new(request.clone()))).await {
                Err(status) if is_busy(&status) && retries.next().is_some() => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                response => break response.map_err(text)?.into_inner(),
            }
        };
        let ended = follow(events.boxed(), drop).await.map_err(text)?;
        if ended.moved { Ok(()) } else { Err(ended.message) }
    }
}

/// Whether a migration was rejected because of another task that holds no config lock.
fn is_busy(status: &Status) -> bool {
    matches!(reason_of(status), Some(Reason::MigrationRunning | Reason::TaskRunning))
}

/// Whether a shutdown was rejected because of a task, with or without a config lock.
fn has_task(status: &Status) -> bool {
    matches!(reason_of(status), Some(Reason::GuestLocked | Reason::TaskRunning))
}

fn is_of_storage(status: &Status) -> bool {
    reason_of(status).is_some_and(|reason| STORAGE_REASONS.contains(&reason))
}

fn is_retryable(status: &Status) -> bool {
    // guestd gives each of its errors a reason. These codes without one mean that it died or hung during the call.
    let is_transport_error = matches!(status.code(), Code::Unknown | Code::Cancelled | Code::Internal);
    reason_of(status).map_or(is_transport_error, |reason| RETRYABLE_REASONS.contains(&reason))
        || is_of_storage(status)
        || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
}

/// The time that a guest gets to shut down before it is killed.
pub(crate) fn shutdown_timeout(config: &str) -> Duration {
    let config = VmConfig::parse(config.as_bytes()).unwrap_or_default();
    let startup = Startup::parse(config.get("startup").unwrap_or_default()).unwrap_or_default();
    startup.down.unwrap_or(DEFAULT_SHUTDOWN_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use quorate_daemon::{Daemon, NodeConfig, Server, rpc::client::NODE_HEADER};
    use quorate_proto::guest::v1::{
        self as api,
        storage_service_server::{StorageService, StorageServiceServer},
    };
    use tonic::{Request, Response, Streaming};

    use super::*;

    const VOLUME: &str = "nas:100/vm-100-disk-0.raw";

    /// A gateway behind which only hp2 has [`VOLUME`].
    struct Gateway;

    type Reply<T> = Result<Response<T>, Status>;

    #[tonic::async_trait]
    impl StorageService for Gateway {
        type ReadVolumeStream = futures_util::stream::Empty<Result<api::ReadVolumeResponse, Status>>;

        async fn get_volume(&self, request: Request<GetVolumeRequest>) -> Reply<api::GetVolumeResponse> {
            let node = request.metadata().get(NODE_HEADER).and_then(|node| node.to_str().ok());
            if node == Some("hp2") && request.get_ref().volume_id == VOLUME {
                Ok(Response::new(api::GetVolumeResponse::default()))
            } else {
                Err(Status::not_found("no such volume"))
            }
        }

        async fn list_storages(
            &self,
            _: Request<api::ListStoragesRequest>,
        ) -> Reply<api::ListStoragesResponse> {
            Err(Status::permission_denied("unexpected call"))
        }

        async fn list_volumes(&self, _: Request<api::ListVolumesRequest>) -> Reply<api::ListVolumesResponse> {
            Err(Status::permission_denied("unexpected call"))
        }

        async fn allocate_volume(
            &self,
            _: Request<api::AllocateVolumeRequest>,
        ) -> Reply<api::AllocateVolumeResponse> {
            Err(Status::permission_denied("unexpected call"))
        }

        async fn free_volume(&self, _: Request<api::FreeVolumeRequest>) -> Reply<api::FreeVolumeResponse> {
            Err(Status::permission_denied("unexpected call"))
        }

        async fn read_volume(&self, _: Request<api::ReadVolumeRequest>) -> Reply<Self::ReadVolumeStream> {
            Err(Status::permission_denied("unexpected call"))
        }

        async fn write_volume(
            &self,
            _: Request<Streaming<api::WriteVolumeRequest>>,
        ) -> Reply<api::WriteVolumeResponse> {
            Err(Status::permission_denied("unexpected call"))
        }
    }

    #[tokio::test]
    async fn a_volume_is_looked_up_on_the_named_node() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let daemon = Daemon::new("gatewayd", root.clone(), NodeConfig::named("hp1".parse().unwrap()));
        let server = Server::new(&daemon).service(StorageServiceServer::new(Gateway));
        tokio::spawn(server.bind(&daemon.socket()).unwrap().serve(daemon.shutdown.clone()));
        let gateway = Executor::new(&root, "hp1").gateway;

        assert!(has_volume(gateway.clone(), "hp2", VOLUME).await);
        assert!(!has_volume(gateway.clone(), "hp3", VOLUME).await);
        assert!(!has_volume(gateway, "hp2", "nas:101/vm-101-disk-0.raw").await);
    }

    #[test]
    fn a_lock_is_waited_for_and_counts_as_no_failed_start() {
        let outcome = |reason: Reason| {
            let status = status::error(Code::FailedPrecondition, reason, "no", [("vmid", 100)]);
            Outcome::from(Err(status))
        };
        assert_eq!(outcome(Reason::GuestLocked), Outcome::Retryable("no".to_owned()));
        assert_eq!(outcome(Reason::ImageLocked), Outcome::Retryable("no".to_owned()));
        assert_eq!(outcome(Reason::StorageUnusable), Outcome::Retryable("no".to_owned()));
        for lost in [Reason::VersionMismatch, Reason::AlreadyExists, Reason::NotFound] {
            assert_eq!(outcome(lost), Outcome::Retryable("no".to_owned()));
        }
        assert_eq!(outcome(Reason::QemuFailed), Outcome::Failed("no".to_owned()));
    }

    #[test]
    fn a_migration_is_retried_during_another_migration_or_an_import() {
        let found = [Reason::MigrationRunning, Reason::TaskRunning, Reason::QemuFailed]
            .map(|reason| is_busy(&status::plain(Code::FailedPrecondition, reason, "no")));
        assert_eq!(found, [true, true, false]);
    }

    #[test]
    fn a_crash_of_guestd_counts_as_no_failed_start() {
        for code in [Code::Unknown, Code::Cancelled, Code::Internal] {
            assert!(is_retryable(&Status::new(code, "transport error")), "{code}");
            assert!(!is_retryable(&status::plain(code, Reason::QemuFailed, "no")), "{code}");
        }
    }

    #[test]
    fn the_delay_grows_while_an_image_stays_locked() {
        let (backoff, sid) = (Backoff::default(), "vm:100".parse().unwrap());
        let delay = |reason: Reason| {
            let status = status::error(Code::FailedPrecondition, reason, "no", [("vmid", 100)]);
            backoff.next(sid, &Err(status)).as_secs()
        };
        assert_eq!([Reason::ImageLocked; 5].map(delay), [1, 2, 4, 5, 5]);
        assert_eq!([Reason::NotQuorate, Reason::ImageLocked].map(delay), [1, 1]);
    }

    #[test]
    fn the_shutdown_timeout_comes_from_the_startup_option() {
        assert_eq!(shutdown_timeout("startup: order=1,down=5\n"), Duration::from_secs(5));
        assert_eq!(shutdown_timeout(""), DEFAULT_SHUTDOWN_TIMEOUT);
    }

    #[test]
    fn a_hung_storage_fails_a_start_after_two_minutes_if_another_node_has_it() {
        let (outages, sid, began) = (Outages::default(), "vm:100".parse().unwrap(), Instant::now());
        let reason = Reason::StorageNotResponding;
        let hung = Err(status::error(Code::FailedPrecondition, reason, "no", [("storage", "nas")]));
        let overdue = |second: u64| outages.overdue(sid, &hung, began + Duration::from_secs(second));
        let fails = |second, is_elsewhere| {
            overdue(second).as_deref() == Some("nas") && outages.gives_up(sid, is_elsewhere)
        };
        let found = [0, 60, 119, 120, 130, 500].map(|second| fails(second, true));
        assert_eq!(found, [false, false, false, true, true, false]);
        // The server boots late, and another node reconnects first.
        let failure = (1000..2000).step_by(5).find(|second| fails(*second, *second >= 1300));
        assert!(matches!(failure, Some(1390..=1420)), "{failure:?}");

        let node = |node: &str, shared, active| {
            let nas = quorate_proto::guest::v1::Storage {
                name: "nas".to_owned(),
                shared,
                active,
                ..Default::default()
            };
            NodeStorages { node: node.to_owned(), storages: vec![nas], ..NodeStorages::default() }
        };
        let nodes = [node("hp1", true, true), node("hp2", true, false), node("hp3", false, true)];
        assert!(online_elsewhere(&nodes, "hp1", "nas").is_empty());
        assert_eq!(online_elsewhere(&nodes, "hp2", "nas"), ["hp1"]);
    }
}
