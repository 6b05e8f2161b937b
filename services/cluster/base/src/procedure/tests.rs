//! Tests of the runner and its service, with a procedure that counts.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, sync::Arc};

use prost_types::Any;
use quorate_daemon::caller::{ACCESS_HEADER, PUBLIC};
use quorate_proto::cluster::v1::{
    CancelProcedureRequest, GetProcedureRequest, LinkChangeResult, ListProceduresRequest,
    WatchProcedureRequest, procedure::State, procedure_service_server::ProcedureService as _,
    watch_procedure_response::Update,
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio_stream::StreamExt as _;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};

use super::{runner::HISTORY_MAX, *};
use crate::error::Error;

/// Takes one permit per step and returns the number of steps.
#[derive(Serialize, Deserialize)]
struct Count {
    done: u64,
    total: u64,
}

impl Procedure for Count {
    const KIND: &'static str = "count";
    type Env = Arc<Semaphore>;

    fn description(&self) -> String {
        format!("count to {}", self.total)
    }

    fn locks(&self) -> Vec<String> {
        vec!["counter".to_owned()]
    }

    async fn run(mut self, permits: Arc<Semaphore>, context: Context) -> Result<Any> {
        assert_ne!(self.total, u64::MAX, "this procedure panics");
        while self.done < self.total {
            context.step(format!("waiting after {}", self.done));
            tokio::select! {
                permit = permits.acquire() => permit.unwrap().forget(),
                () = context.cancelled() => return Err(Error::cancelled()),
            }
            self.done += 1;
            context.save(&self).await?;
        }
        Ok(pack("LinkChangeResult", &LinkChangeResult { config_version: self.done }))
    }
}

fn open(directory: &Path) -> (Runner, CancellationToken) {
    let shutdown = CancellationToken::new();
    (Runner::open(directory.to_owned(), shutdown.clone()).unwrap(), shutdown)
}

async fn start(runner: &Runner, total: u64, permits: usize) -> Result<String> {
    runner.start(Count { done: 0, total }, Arc::new(Semaphore::new(permits)), "root".into()).await
}

async fn result(runner: &Runner, id: &str) -> Result<u64> {
    runner.wait::<LinkChangeResult>(id).await.map(|result| result.config_version)
}

/// Up to `count` messages of a watch, with the sequence number of the last event.
async fn watch(runner: &Runner, id: &str, after_sequence: u64, count: usize) -> (Vec<String>, u64) {
    let request = Request::new(WatchProcedureRequest { id: id.to_owned(), after_sequence });
    let mut stream =
        Procedures(runner.clone()).watch_procedure(request).await.unwrap().into_inner().take(count);
    let (mut texts, mut last) = (Vec::new(), after_sequence);
    while let Some(response) = stream.next().await {
        texts.push(match response.unwrap().update.unwrap() {
            Update::Event(event) => {
                last = event.sequence;
                event.message
            }
            Update::Finished(procedure) => format!("{:?}", procedure.state()),
        });
    }
    (texts, last)
}

async fn cancel(runner: &Runner, id: &str) {
    let request = Request::new(CancelProcedureRequest { id: id.to_owned() });
    Procedures(runner.clone()).cancel_procedure(request).await.unwrap();
}

#[tokio::test]
async fn a_procedure_resumes_from_its_last_save_and_a_watcher_misses_no_later_event() {
    let directory = tempfile::tempdir().unwrap();
    let (runner, shutdown) = open(directory.path());
    let permits = Arc::new(Semaphore::new(1));
    let id = runner.start_with_input(Count { done: 0, total: 2 }, permits, "root".into(), "key".into());
    let id = id.await.unwrap();
    let (events, last) = watch(&runner, &id, 0, 2).await;
    assert_eq!(events, ["waiting after 0", "waiting after 1"]);
    shutdown.cancel();
    assert_eq!(result(&runner, &id).await.unwrap_err().code(), Code::Unavailable);

    let (runner, _shutdown) = open(directory.path());
    let input = directory.path().join(format!("{id}.input"));
    assert_eq!(runner.find(&id).unwrap().input().await.unwrap(), "key");
    assert_eq!(fs::metadata(&input).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(start(&runner, 0, 0).await.unwrap_err().reason(), Some(Reason::ProcedureRunning));
    runner.resume::<Count>(&Arc::new(Semaphore::new(1)));

    let (events, _) = watch(&runner, &id, last, usize::MAX).await;
    assert_eq!(events, ["resumed after a restart of clusterd", "waiting after 1", "Succeeded"]);
    assert!(!input.exists());
    assert_eq!(result(&open(directory.path()).0, &id).await.unwrap(), 2, "the result survives a restart");
}

#[tokio::test]
async fn a_procedure_is_listed_only_once_it_is_journaled() {
    let directory = tempfile::tempdir().unwrap();
    let (runner, _shutdown) = open(directory.path());
    let mut starting = std::pin::pin!(start(&runner, 1, 0));

    // On this single thread, the task that writes the journal cannot run during one poll.
    let first = std::future::poll_fn(|context| starting.as_mut().poll(context).is_pending().into()).await;

    assert!(first && runner.all().is_empty());
    assert_eq!(runner.check_unlocked("counter").unwrap_err().reason(), Some(Reason::ProcedureRunning));
    let id = starting.await.unwrap();
    assert_eq!(runner.all().len(), 1);
    assert!(directory.path().join(format!("{id}.json")).exists());
}

#[tokio::test]
async fn cancellation_and_panics_end_a_procedure_and_release_its_locks() {
    let directory = tempfile::tempdir().unwrap();
    let (runner, shutdown) = open(directory.path());
    let id = start(&runner, 1, 0).await.unwrap();
    cancel(&runner, &id).await;
    assert_eq!(result(&runner, &id).await.unwrap_err().reason(), Some(Reason::ProcedureCancelled));
    let request = Request::new(GetProcedureRequest { id });
    let procedure =
        Procedures(runner.clone()).get_procedure(request).await.unwrap().into_inner().procedure.unwrap();
    assert_eq!(
        (procedure.state(), &*procedure.error.unwrap().reason),
        (State::Failed, "PROCEDURE_CANCELLED")
    );

    let id = start(&runner, u64::MAX, 0).await.unwrap();
    assert!(result(&runner, &id).await.unwrap_err().message().contains("crashed"));

    // A kind that nothing resumes can be cancelled too.
    let id = start(&runner, 1, 0).await.unwrap();
    shutdown.cancel();
    let (runner, _shutdown) = open(directory.path());
    cancel(&runner, &id).await;
    assert_eq!(result(&runner, &id).await.unwrap_err().reason(), Some(Reason::ProcedureCancelled));
    start(&runner, 0, 0).await.unwrap();
}

#[tokio::test]
async fn the_history_is_bounded_and_hidden_from_web_sessions() {
    let directory = tempfile::tempdir().unwrap();
    let (runner, _shutdown) = open(directory.path());
    let mut ids = Vec::new();
    for _ in 0..HISTORY_MAX + 2 {
        let id = start(&runner, 0, 0).await.unwrap();
        result(&runner, &id).await.unwrap();
        ids.push(id);
    }
    assert_eq!(result(&runner, &ids[0]).await.unwrap_err().reason(), Some(Reason::ProcedureNotFound));
    assert!(!directory.path().join(format!("{}.json", ids[0])).exists());

    fn of_session<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(ACCESS_HEADER, PUBLIC.parse().unwrap());
        request
    }
    let (service, all) = (Procedures(runner), ListProceduresRequest::default());
    let listed = service.list_procedures(Request::new(all)).await.unwrap().into_inner().procedures;
    assert_eq!((listed.len(), &listed[0].id), (HISTORY_MAX, &ids[HISTORY_MAX + 1]));
    assert!(service.list_procedures(of_session(all)).await.unwrap().into_inner().procedures.is_empty());
    let denied =
        service.cancel_procedure(of_session(CancelProcedureRequest { id: listed[0].id.clone() })).await;
    assert_eq!(Error::from(denied.unwrap_err()).reason(), Some(Reason::ProcedureNotFound));
}

#[tokio::test]
async fn a_damaged_file_is_quarantined_and_a_newer_one_blocks_new_procedures() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    fs::write(path("a.json"), "{").unwrap();
    let (runner, _shutdown) = open(directory.path());
    result(&runner, &start(&runner, 0, 0).await.unwrap()).await.unwrap();
    assert!(path("a.damaged").exists());

    fs::write(path("b.json"), r#"{"format_version":2}"#).unwrap();
    fs::write(path("b.input"), "payload").unwrap();
    let rejected = start(&open(directory.path()).0, 0, 0).await.unwrap_err();
    assert_eq!(rejected.reason(), Some(Reason::StateFormatNewer));
    assert!(path("b.json").exists() && path("b.input").exists());
}

#[tokio::test]
async fn a_procedure_whose_journal_cannot_be_written_fails_and_does_not_run_again() {
    let directory = tempfile::tempdir().unwrap();
    let (runner, _shutdown) = open(directory.path());
    let permits = Arc::new(Semaphore::new(0));
    let id =
        runner.start_with_input(Count { done: 0, total: 2 }, permits.clone(), "root".into(), "key".into());
    let id = id.await.unwrap();
    // A directory in place of the temporary file makes every write fail.
    let obstacle = directory.path().join(format!("{id}.json.new"));
    fs::create_dir(&obstacle).unwrap();
    permits.add_permits(1);

    assert_eq!(result(&runner, &id).await.unwrap_err().reason(), Some(Reason::JournalFailed));
    fs::remove_dir(obstacle).unwrap();
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[test]
fn the_stored_form_of_a_failure_keeps_its_code_reason_lines_and_remedy() {
    let (lines, remedy) = (vec!["100: locked".to_owned()], "retry");
    let error = Error::precondition(Reason::GuestsLeft, "left").with_lines(lines).with_remedy(remedy);
    let sent = Status::from(error.clone());

    let stored = serde_json::to_value(Failure::from(error)).unwrap();

    let details = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, sent.details());
    assert_eq!(stored, serde_json::json!({ "code": 9, "message": "left", "details": details }));
    let loaded = Error::from(serde_json::from_value::<Failure>(stored).unwrap());
    assert_eq!((loaded.reason(), loaded.metadata("next")), (Some(Reason::GuestsLeft), Some("retry".into())));
    assert_eq!(Status::from(loaded).details(), sent.details());
}
