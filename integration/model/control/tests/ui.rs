//! API features for the web UI: join tokens, uploads with the session cookie, and the cluster-wide task watch.

use std::{fs, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use quorate_proto::{
    gateway::v1::{RequestJoinTokenRequest, Role, access_service_client::AccessServiceClient},
    task::v1::{TaskState, WatchTasksRequest, WatchTasksResponse, task_service_client::TaskServiceClient},
};
use quorate_task::{Recorder, Spec};
use tonic::{Code, Streaming, body::Body};
use tower::ServiceExt as _;

use super::{
    privileges::{as_token, set_accounts},
    web::{Page, link, password, set_user},
};
use crate::testing::{TestNode, World, pair, reason};

pub(super) async fn logged_in(node: &TestNode, role: Role) -> Page {
    let mut page = Page::open(node).await;
    page.log_in(link(node, role).await).await.unwrap();
    page
}

#[tokio::test]
async fn a_join_token_needs_an_administrators_session_and_the_root_password() {
    let world = World::new();
    let n1 = TestNode::start(&world, "n1", true).await;
    n1.create().await.unwrap();
    let hash = gatewayd::auth::passwords::hash("host secret").unwrap();
    fs::write(n1.root.as_path().join("etc/shadow"), format!("root:{hash}:1:0:99999:7:::\n")).unwrap();
    set_accounts(&world, &["script"], "acl:1:/:script@pve:Administrator:\n");
    set_user(&n1, "alice", Role::Administrator, "correct horse").await;
    let message =
        |secret: &str| RequestJoinTokenRequest { root_password: secret.into(), ..Default::default() };
    let ask = async |page: &Page, secret: &str| {
        AccessServiceClient::new(page.channel.clone()).request_join_token(page.request(message(secret))).await
    };

    for page in [Page::open(&n1).await, logged_in(&n1, Role::Auditor).await] {
        assert_eq!(reason(&ask(&page, "host secret").await.unwrap_err()), "PERMISSION_DENIED");
    }
    let mut script = AccessServiceClient::new(n1.remote(None).await);
    let denied = script.request_join_token(as_token("script", message("host secret"))).await.unwrap_err();
    assert_eq!(reason(&denied), "PERMISSION_DENIED");
    let mut page = Page::open(&n1).await;
    page.log_in(password("alice", "correct horse")).await.unwrap();
    let mut foreign = page.request(message("host secret"));
    foreign.metadata_mut().insert("origin", "https://other.example".parse().unwrap());
    assert_eq!(reason(&script.request_join_token(foreign).await.unwrap_err()), "FOREIGN_ORIGIN");
    for wrong in ["", "correct horse"] {
        assert_eq!(reason(&ask(&page, wrong).await.unwrap_err()), "LOGIN_REFUSED");
    }

    let issued = ask(&page, "host secret").await.unwrap().into_inner();
    let expires = std::time::SystemTime::try_from(issued.expires.unwrap()).unwrap();
    assert!(expires > std::time::SystemTime::now() + Duration::from_secs(20 * 60));
    TestNode::start(&world, "n2", false).await.join_with(&issued.token).await.unwrap();

    for _ in 0..10 {
        ask(&page, "guessed").await.unwrap_err();
    }
    assert_eq!(ask(&page, "host secret").await.unwrap_err().code(), Code::ResourceExhausted);
}

#[tokio::test]
async fn an_upload_accepts_the_session_cookie_from_the_same_origin_only() {
    const FORM: &str = "--b\r\nContent-Disposition: form-data; name=content\r\n\r\niso\r\n\
        --b\r\nContent-Disposition: form-data; name=filename; filename=a.iso\r\n\r\nx\r\n--b--";
    let node = TestNode::start(&World::new(), "n1", true).await;
    node.create().await.unwrap();
    let upload = async |page: &Page, origin: Option<&str>| {
        let mut headers = page.request(()).metadata().clone().into_headers();
        headers.remove("sec-fetch-site");
        headers.remove("origin");
        headers.extend(origin.map(|origin| (http::header::ORIGIN, origin.parse().unwrap())));
        headers.insert("content-type", "multipart/form-data; boundary=b".parse().unwrap());
        let request = http::Request::post("/api2/json/nodes/n1/storage/local/upload");
        let mut request = request.body(Body::new(Full::new(Bytes::from(FORM)))).unwrap();
        *request.headers_mut() = headers;
        let response = page.channel.clone().oneshot(request).await.unwrap();
        let reason =
            response.headers().get("quorate-reason").map(|reason| reason.to_str().unwrap().to_owned());
        reason.unwrap_or_else(|| response.status().as_str().to_owned())
    };
    let (page, own) = (logged_in(&node, Role::Administrator).await, Some("https://member"));

    // It is authorized, and this node has no guestd.
    assert_eq!(upload(&page, own).await, "DAEMON_UNAVAILABLE");
    assert_eq!(upload(&page, Some("https://other.example")).await, "FOREIGN_ORIGIN");
    assert_eq!(upload(&page, None).await, "401");
    assert_eq!(upload(&Page::open(&node).await, own).await, "401");
    assert_eq!(upload(&logged_in(&node, Role::Auditor).await, own).await, "PERMISSION_DENIED");
}

async fn next(watch: &mut Streaming<WatchTasksResponse>) -> WatchTasksResponse {
    tokio::time::timeout(Duration::from_secs(30), watch.message()).await.unwrap().unwrap().unwrap()
}

/// The IDs and states in the next message.
async fn next_tasks(watch: &mut Streaming<WatchTasksResponse>) -> Vec<(String, TaskState)> {
    next(watch).await.tasks.iter().map(|task| (task.id.clone(), task.state())).collect()
}

#[tokio::test]
async fn a_watch_follows_the_visible_tasks_of_all_nodes() {
    let (world, n1, n2) = pair().await;
    set_accounts(&world, &["al"], "");
    let recorder = Recorder::new(&n2.root, "n2", "guestd");
    let run = async |vmid: u32, user: &str| {
        recorder.begin(Spec::new("qmstart", vmid), user).await.finish(Ok(())).await
    };
    for (vmid, user) in [(100, "al@pve!t"), (101, "al@pve!t"), (102, "bo@pve")] {
        run(vmid, user).await;
    }
    let request = as_token("al", WatchTasksRequest { all_nodes: true, recent: 1 });
    let mut watch =
        TaskServiceClient::new(n1.remote(None).await).watch_tasks(request).await.unwrap().into_inner();
    let mut snapshots = Vec::new();
    for message in [next(&mut watch).await, next(&mut watch).await] {
        let ids: Vec<_> = message.tasks.iter().map(|task| task.id.as_str()).collect();
        snapshots.push(format!("{} {} {ids:?}", message.node, message.snapshot));
    }
    snapshots.sort();
    assert_eq!(snapshots, ["n1 true []", r#"n2 true ["101"]"#]);

    run(103, "bo@pve").await;
    let task = recorder.begin(Spec::new("qmstart", 104), "al@pve!t").await;
    assert_eq!(next_tasks(&mut watch).await, [("104".to_owned(), TaskState::Running)]);
    task.finish(Ok(())).await;
    assert_eq!(next_tasks(&mut watch).await, [("104".to_owned(), TaskState::Succeeded)]);

    set_accounts(&world, &["al"], "acl:1:/nodes/n2:al@pve:PVEAuditor:\n");
    run(105, "bo@pve").await;
    assert_eq!(next_tasks(&mut watch).await[0].0, "105");

    drop(n2);
    while next(&mut watch).await.unreachable.is_empty() {}
}
