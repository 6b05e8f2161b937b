//! Resuming an evacuation from its journal, against fakes of configd, migrationd and had.

use std::sync::{Arc, Mutex};

use quorate_client::{ConfigStore, fake::FakeStore};
use quorate_daemon::{Daemon, NodeConfig, Root, Server, caller, clock::now, status};
use quorate_proto::{
    cluster::v1::{
        EvacuationEvent, EvacuationResult,
        evacuation_event::{Event, Migrated, Remaining},
    },
    ha::v1::{
        EvacuateRequest, EvacuateResponse,
        evacuate_response::Content,
        mover_service_server::{MoverService, MoverServiceServer},
    },
    migration::v1::{
        self as api, MigrateResponse, WatchResponse,
        migration_service_server::{MigrationService, MigrationServiceServer},
    },
};
use quorate_types::Reason;
use tokio_stream::{Iter, Once};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tonic_types::StatusExt as _;

use super::{Service, evacuation::ROUNDS};
use crate::{error::Result, procedure::Runner};

const ID: &str = "00000000000000aa";
/// The guest whose migration was running when clusterd stopped.
const RUNNING: u32 = 102;
const CALLS: [&str; 2] = ["101 to b, 102 to b, 103 to c", "102 to b, 103 to c"];

type Reply<T> = Result<Response<T>, Status>;

/// Records its calls. It restarts after the outcome of guest 101.
#[derive(Clone, Default)]
struct FakeMover(Arc<Mutex<Vec<String>>>);

#[tonic::async_trait]
impl MoverService for FakeMover {
    type EvacuateStream = Iter<std::vec::IntoIter<Result<EvacuateResponse, Status>>>;

    async fn evacuate(&self, request: Request<Streaming<EvacuateRequest>>) -> Reply<Self::EvacuateStream> {
        assert_eq!((caller::of(&request).as_str(), caller::sees_private(&request)), ("alice@pve", false));
        let request = request.into_inner().message().await?.unwrap();
        assert!(request.resumed && request.options.unwrap().max_parallel == 1);
        let moves: Vec<String> =
            request.moves.iter().map(|it| format!("{} to {}", it.vmid, it.target)).collect();
        self.0.lock().unwrap().push(moves.join(", "));
        let mut responses = Vec::new();
        for vmid in request.moves.iter().map(|planned| planned.vmid) {
            let remaining =
                |reason: &str| Event::Remaining(Remaining { vmid, reasons: vec![reason.to_owned()] });
            let event = Some(match vmid {
                RUNNING if request.cancel => remaining("cancelled"),
                103 if request.cancel || request.follow_only => remaining("the migration was not started"),
                _ => Event::Migrated(Migrated { vmid, ..Migrated::default() }),
            });
            responses.push(Ok(EvacuateResponse { content: Some(Content::Event(EvacuationEvent { event })) }));
            if vmid == 101 {
                break;
            }
        }
        Ok(Response::new(tokio_stream::iter(responses)))
    }
}

/// Only shows that it is up.
struct FakeMigrationd;

#[tonic::async_trait]
impl MigrationService for FakeMigrationd {
    type MigrateStream = Once<Result<MigrateResponse, Status>>;
    type WatchStream = Once<Result<WatchResponse, Status>>;

    async fn migrate(&self, _: Request<api::MigrateRequest>) -> Reply<Self::MigrateStream> {
        Err(Status::unimplemented("not used"))
    }

    async fn watch(&self, _: Request<api::WatchRequest>) -> Reply<Self::WatchStream> {
        Err(Status::unimplemented("not used"))
    }

    async fn cancel(&self, _: Request<api::CancelRequest>) -> Reply<api::CancelResponse> {
        Err(Status::unimplemented("not used"))
    }

    async fn list(&self, _: Request<api::ListRequest>) -> Reply<api::ListResponse> {
        Ok(Response::new(api::ListResponse::default()))
    }

    async fn check(&self, _: Request<api::CheckRequest>) -> Reply<api::CheckResponse> {
        Err(Status::unimplemented("not used"))
    }
}

/// Resumes an evacuation of node `a` from a journal of format 1. Guest 100 is journaled as migrated, 101 arrived unrecorded,
/// 102 is being migrated, and 103 was rejected once. Returns the outcome and the calls to the mover.
async fn resume(is_cancelled: bool, last_active: u64) -> (Result<EvacuationResult>, Vec<String>) {
    let directory = tempfile::tempdir().unwrap();
    let (root, store) = (Root::new(directory.path()), FakeStore::default());
    store.serve(&root);
    let mover = FakeMover::default();
    let had = Daemon::new("had", root.clone(), NodeConfig::named("a".parse().unwrap()));
    let server = Server::new(&had).service(MoverServiceServer::new(mover.clone()));
    tokio::spawn(server.bind(&had.socket()).unwrap().serve(had.shutdown.clone()));
    let daemon = Daemon::new("migrationd", root.clone(), NodeConfig::named("a".parse().unwrap()));
    let server = Server::new(&daemon).service(MigrationServiceServer::new(FakeMigrationd));
    tokio::spawn(server.bind(&daemon.socket()).unwrap().serve(daemon.shutdown.clone()));

    let queue = [101, RUNNING].map(|vmid| serde_json::json!({ "vmid": vmid, "targets": ["b", "c"] }));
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
            "is_stale": false, "rejected": [{ "vmid": 103, "targets": ["c"], "is_ha": true, "rejections": ["full"] }],
        },
    });
    let journal = directory.path().join("journal");
    std::fs::create_dir(&journal).unwrap();
    std::fs::write(journal.join(format!("{ID}.json")), record.to_string()).unwrap();
    let runner = Runner::open(journal, CancellationToken::new()).unwrap();
    Service::new(&root, ConfigStore::local(&root), runner.clone()).resume();
    let result = runner.wait(ID).await;
    (result, mover.0.lock().unwrap().clone())
}

fn remaining(result: Result<EvacuationResult>) -> Vec<String> {
    let error = Status::from(result.unwrap_err());
    assert!(status::has_reason(&error, Reason::GuestsLeft), "{error:?}");
    let violations = error.get_details_bad_request().unwrap().field_violations;
    violations.into_iter().map(|violation| violation.description).collect()
}

#[tokio::test]
async fn a_resumed_evacuation_hands_the_mover_only_the_guests_without_an_outcome() {
    let (result, calls) = resume(false, now()).await;
    assert_eq!(result.unwrap(), EvacuationResult { migrated: 4, remaining: 0 });
    assert_eq!(calls, CALLS);
}

#[tokio::test]
async fn a_cancellation_survives_the_restart() {
    let (result, calls) = resume(true, now()).await;
    assert_eq!(remaining(result), ["102: cancelled", "103: the migration was not started"]);
    assert_eq!(calls, CALLS);
}

#[tokio::test]
async fn after_a_long_interruption_no_migration_is_started() {
    let (result, calls) = resume(false, now() - 2 * 3600).await;
    assert_eq!(remaining(result), ["103: the migration was not started"]);
    assert_eq!(calls, CALLS);
}
