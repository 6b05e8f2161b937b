//! Resuming an evacuation from its journal, against a fake configd and a fake migrationd.

use std::{
    sync::{Arc, Mutex},
    time::{SystemTime, UNIX_EPOCH},
};

use quorate_client::{ConfigStore, fake::FakeStore};
use quorate_daemon::{Daemon, NodeConfig, Root, Server, caller, status};
use quorate_proto::{
    cluster::v1::EvacuationResult,
    migration::v1::{
        self as api, Ended, MigrateResponse, Migration, WatchResponse,
        migrate_response::Event,
        migration_service_server::{MigrationService, MigrationServiceServer},
    },
};
use quorate_types::Reason;
use tokio::sync::Notify;
use tokio_stream::Once;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_types::StatusExt as _;

use super::{Service, evacuation::ROUNDS};
use crate::{error::Result, procedure::Runner};

const ID: &str = "00000000000000aa";
/// The guest whose migration was running when clusterd stopped.
const RUNNING: u32 = 102;

type Reply<T> = Result<Response<T>, Status>;

/// Records its calls. Node `b` rejects every guest.
#[derive(Clone, Default)]
struct FakeMigrationd {
    calls: Arc<Mutex<Vec<String>>>,
    /// If set, the running migration ends only when it is cancelled.
    cancelled: Option<Arc<Notify>>,
}

impl FakeMigrationd {
    fn record<T>(&self, request: &Request<T>, call: String) {
        assert_eq!((caller::of(request).as_str(), caller::sees_private(request)), ("alice@pve", false));
        self.calls.lock().unwrap().push(call);
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

fn ended(ended: Ended) -> MigrateResponse {
    MigrateResponse { event: Some(Event::Ended(ended)), ..MigrateResponse::default() }
}

#[tonic::async_trait]
impl MigrationService for FakeMigrationd {
    type MigrateStream = Once<Result<MigrateResponse, Status>>;
    type WatchStream = Once<Result<WatchResponse, Status>>;

    async fn migrate(&self, request: Request<api::MigrateRequest>) -> Reply<Self::MigrateStream> {
        let api::MigrateRequest { vmid, target, .. } = request.get_ref();
        self.record(&request, format!("migrate {vmid} to {target}"));
        if target == "b" {
            return Err(Status::failed_precondition("not enough memory"));
        }
        Ok(Response::new(tokio_stream::once(Ok(ended(Ended { moved: true, ..Ended::default() })))))
    }

    async fn watch(&self, request: Request<api::WatchRequest>) -> Reply<Self::WatchStream> {
        let mut end = Ended { moved: true, ..Ended::default() };
        if let Some(cancelled) = &self.cancelled {
            cancelled.notified().await;
            end = Ended {
                reason: Reason::MigrationCancelled.into(),
                message: "cancelled".into(),
                ..Ended::default()
            };
        }
        self.record(&request, format!("watch {}", request.get_ref().vmid));
        Ok(Response::new(tokio_stream::once(Ok(WatchResponse { told: Some(ended(end)) }))))
    }

    async fn cancel(&self, request: Request<api::CancelRequest>) -> Reply<api::CancelResponse> {
        self.record(&request, format!("cancel {}", request.get_ref().vmid));
        self.cancelled.as_ref().unwrap().notify_one();
        Ok(Response::new(api::CancelResponse::default()))
    }

    async fn list(&self, _: Request<api::ListRequest>) -> Reply<api::ListResponse> {
        let running =
            Migration { vmid: RUNNING, source: "a".into(), target: "c".into(), ..Migration::default() };
        Ok(Response::new(api::ListResponse { migrations: vec![running] }))
    }

    async fn check(&self, _: Request<api::CheckRequest>) -> Reply<api::CheckResponse> {
        Err(Status::unimplemented("not used"))
    }
}

/// Resumes an evacuation of node `a` from a journal of format 1. Guest 100 is journaled as migrated, 101 arrived unrecorded,
/// 102 is being migrated, and 103 has not started. Returns the outcome and the calls to migrationd.
async fn resume(is_cancelled: bool, last_active: u64) -> (Result<EvacuationResult>, Vec<String>) {
    let directory = tempfile::tempdir().unwrap();
    let (root, store) = (Root::new(directory.path()), FakeStore::default());
    store.serve(&root);
    for (node, vmid) in [("c", 100), ("c", 101), ("a", RUNNING), ("a", 103)] {
        store.put(&format!("nodes/{node}/qemu-server/{vmid}.conf"), "");
    }
    let migrationd =
        FakeMigrationd { cancelled: is_cancelled.then(Arc::default), ..FakeMigrationd::default() };
    let daemon = Daemon::new("migrationd", root.clone(), NodeConfig::named("a".parse().unwrap()));
    let server = Server::new(&daemon).service(MigrationServiceServer::new(migrationd.clone()));
    tokio::spawn(server.bind(&daemon.socket()).unwrap().serve(daemon.shutdown.clone()));

    let queue = [101, RUNNING, 103].map(|vmid| serde_json::json!({ "vmid": vmid, "targets": ["b", "c"] }));
    let record = serde_json::json!({
        "format_version": 1, "id": ID, "kind": "evacuation", "description": "", "user": "alice@pve",
        "root_only": false, "locks": ["evacuation/a"], "started": 1, "resumes": 0, "cancel_requested": is_cancelled,
        "events": [], "end": null, "last_active": last_active * 1_000_000, "cluster": null,
        "state": {
            "options": {
                "node": "a", "targets": ["b", "c"], "max_parallel": 1, "migration_network": "", "bytes_per_second": null,
            },
            "principal": { "name": "alice@pve", "is_session": true },
            "rounds": ROUNDS, "queue": queue, "migrated": [100], "remaining": [],
            "is_stale": false,
        },
    });
    let journal = directory.path().join("journal");
    std::fs::create_dir(&journal).unwrap();
    std::fs::write(journal.join(format!("{ID}.json")), record.to_string()).unwrap();
    let runner = Runner::open(journal, CancellationToken::new()).unwrap();
    Service::new(&root, ConfigStore::local(&root), runner.clone()).resume();
    let result = runner.wait(ID).await;
    (result, migrationd.calls.lock().unwrap().clone())
}

fn remaining(result: Result<EvacuationResult>) -> Vec<String> {
    let error = Status::from(result.unwrap_err());
    assert!(status::has_reason(&error, Reason::GuestsLeft), "{error:?}");
    let violations = error.get_details_bad_request().unwrap().field_violations;
    violations.into_iter().map(|violation| violation.description).collect()
}

#[tokio::test]
async fn a_resumed_evacuation_follows_the_running_migration_and_moves_no_guest_twice() {
    let (result, calls) = resume(false, now()).await;
    assert_eq!(result.unwrap(), EvacuationResult { migrated: 4, remaining: 0 });
    assert_eq!(calls, ["watch 102", "migrate 103 to b", "migrate 103 to c"]);
}

#[tokio::test]
async fn a_cancellation_survives_the_restart() {
    let (result, calls) = resume(true, now()).await;
    assert_eq!(remaining(result), ["102: cancelled", "103: the migration was not started"]);
    assert_eq!(calls, ["cancel 102", "watch 102"]);
}

#[tokio::test]
async fn after_a_long_interruption_no_migration_is_started() {
    let (result, calls) = resume(false, now() - 2 * 3600).await;
    assert_eq!(remaining(result), ["103: the migration was not started"]);
    assert_eq!(calls, ["watch 102"]);
}
