//! Tests of the store, the recorder and the layer together.

use std::{
    convert::Infallible,
    fs,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use quorate_daemon::Root;
use quorate_proto::task::{ASYNC, ID_HEADER, MODE_HEADER, v1::TaskOutcome};
use tempfile::TempDir;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

use super::*;

fn node() -> (TempDir, Recorder, Store) {
    let directory = tempfile::tempdir().unwrap();
    let root = Root::new(directory.path());
    (directory, Recorder::new(&root, "hp1", "guestd"), Store::new(&root))
}

/// Waits until the newest task has this outcome.
async fn newest(store: &Store, outcome: TaskOutcome) -> Record {
    let probe = async || {
        let record = store.names().unwrap().last().and_then(|name| store.read(name).unwrap());
        record.filter(|record| record.outcome() == outcome).ok_or("no such task")
    };
    test_support::wait::poll(outcome.as_str_name(), Duration::from_secs(20), probe).await.unwrap()
}

#[tokio::test]
async fn format_1_is_read_and_written_and_a_newer_one_is_left_alone() {
    let (directory, recorder, store) = node();
    let (fixture, name) =
        (include_str!("../tests/data/record-v1.json").trim_end(), "6553F100-000412F0-00000ABC");
    let file = |part: &str| directory.path().join(format!("var/lib/quorate/tasks/{part}/{name}.json"));
    fs::create_dir_all(file("active").parent().unwrap()).unwrap();
    fs::write(file("active"), fixture.replace("\"format_version\":1", "\"format_version\":2")).unwrap();
    assert!(recorder.recover().is_empty());
    assert!(store.read(name).unwrap_err().to_string().contains("newer version"));

    fs::write(file("active"), fixture).unwrap();
    let record = store.read(name).unwrap().unwrap();
    let task = record.to_api();
    assert_eq!((task.user.as_str(), task.error_code, task.done_bytes), ("alice@pve!ci", 1, 1 << 20));
    assert_eq!(store.log(&record).unwrap(), ["TASK ERROR: the task of guest 100 was cancelled"]);
    store.write(&record).unwrap();
    assert_eq!(fs::read_to_string(file("finished")).unwrap(), fixture);
    assert_eq!(record.notify, None);

    let fixture = include_str!("../tests/data/record-v1-notify.json").trim_end();
    fs::write(file("active"), fixture).unwrap();
    let record = store.read(name).unwrap().unwrap();
    assert_eq!(record.notify.as_ref().unwrap()["mailto"], "ops@example.org");
    store.write(&record).unwrap();
    assert_eq!(fs::read_to_string(file("finished")).unwrap(), fixture);
}

#[tokio::test]
async fn a_log_is_bounded_and_ends_with_the_result() {
    let (_directory, recorder, store) = node();
    let task =
        recorder.begin(Spec { summary: "first".into(), ..Spec::new("vzdump", 100) }, "alice@pve").await;
    task.progress(5 << 20, 10 << 20);
    task.warn("careful");
    (0..400).for_each(|_| task.log(&"x".repeat(3000)));
    task.finish(Ok(())).await;
    let record = newest(&store, TaskOutcome::Warning).await;
    let log = store.log(&record).unwrap();
    assert_eq!(log[..3], ["first", "50% (5 of 10 MiB)", "WARN: careful"]);
    assert_eq!(log[log.len() - 2..], ["(the log is full; further lines are dropped)", "TASK WARNINGS: 1"]);
    assert_eq!(record.done_bytes, 10 << 20);
}

#[tokio::test]
async fn pruning_deletes_the_oldest_finished_tasks_and_no_running_one() {
    let (directory, recorder, store) = node();
    let running = recorder.begin(Spec::new("vzdump", 99), ROOT).await;
    for vmid in 100..104 {
        let task = recorder.begin(Spec::new("vzdump", vmid), ROOT).await;
        task.log(&"x".repeat(3000));
        task.finish(Ok(())).await;
        newest(&store, TaskOutcome::Ok).await;
    }
    let left = |limits: Limits, later: Duration| {
        store.prune(limits, SystemTime::now() + later).unwrap();
        store
            .names()
            .unwrap()
            .iter()
            .map(|name| store.read(name).unwrap().unwrap().upid.id)
            .collect::<Vec<_>>()
    };
    let default = Limits::default();
    assert_eq!(left(Limits { count: 3, ..default }, Duration::ZERO), ["99", "101", "102", "103"]);
    assert_eq!(left(Limits { bytes: 7000, ..default }, Duration::ZERO), ["99", "102", "103"]);
    assert_eq!(left(default, default.age * 2), ["99"]);
    assert_eq!(fs::read_dir(directory.path().join("var/lib/quorate/tasks/logs")).unwrap().count(), 0);
    drop(running);
}

/// `Service/Method` is a task that runs until it is cancelled; `Service/Missing` is rejected.
struct Table(Style);

#[tonic::async_trait]
impl Methods for Table {
    fn style(&self, _: &str) -> Option<Style> {
        Some(self.0)
    }

    async fn describe(&self, _: &str, _: Bytes) -> Option<Spec> {
        Some(Spec::new("qmstart", 100))
    }
}

type Reply = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

fn handler(request: http::Request<Body>) -> Reply {
    Box::pin(async move {
        if request.uri().path().ends_with("Missing") {
            return Ok(Status::not_found("no such guest").into_http());
        }
        log("working");
        cancellation().cancelled().await;
        Ok(cancelled().into_http())
    })
}

async fn call(recorder: Recorder, style: Style, method: &str, mode: Option<&str>) -> http::Response<Body> {
    let mut request = http::Request::builder().uri(format!("/a.v1.Service/{method}"));
    if let Some(mode) = mode {
        request = request.header(MODE_HEADER, mode);
    }
    let request = request.body(Body::new(Full::new(Bytes::from_static(&[0; 5])))).unwrap();
    recorder.wrap(Arc::new(Table(style)), tower::service_fn(handler)).oneshot(request).await.unwrap()
}

#[tokio::test]
async fn a_call_that_does_not_wait_gets_the_upid_or_an_early_error() {
    let (_directory, recorder, store) = node();
    for (method, mode, code) in
        [("Missing", ASYNC, Code::NotFound), ("Method", "later", Code::InvalidArgument)]
    {
        let response = call(recorder.clone(), Style::Detached, method, Some(mode)).await;
        assert_eq!(Status::from_header_map(response.headers()).unwrap().code(), code);
        assert!(!response.headers().contains_key(ID_HEADER) && store.names().unwrap().is_empty());
    }

    let response = call(recorder, Style::CancelledWithCaller, "Method", Some(ASYNC)).await;
    let upid: Upid = response.headers()[ID_HEADER].to_str().unwrap().parse().unwrap();
    assert_eq!(response.into_body().collect().await.unwrap().trailers().unwrap()["grpc-status"], "0");
    assert_eq!(newest(&store, TaskOutcome::Running).await.upid, upid);
    store.cancel(&upid).unwrap();
    let record = newest(&store, TaskOutcome::Error).await;
    assert_eq!(store.log(&record).unwrap(), ["working", "TASK ERROR: the task was cancelled"]);
}

#[tokio::test]
async fn a_waiting_caller_that_disconnects_cancels_only_the_methods_that_say_so() {
    for (style, outcome) in
        [(Style::Detached, TaskOutcome::Running), (Style::CancelledWithCaller, TaskOutcome::Error)]
    {
        let (_directory, recorder, store) = node();
        tokio::select! {
            _ = call(recorder, style, "Method", None) => panic!("the call must wait"),
            _ = newest(&store, TaskOutcome::Running) => {}
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        newest(&store, outcome).await;
    }
}
