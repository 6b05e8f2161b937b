//! The HTTP behaviour, with a backend that fails every call.

use std::{
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use http_body::Frame;
use quorate_daemon::status;
use quorate_types::Reason;
use tonic::Code;

use super::*;

const TOKEN: (&str, &str) = ("authorization", "PVEAPIToken=a@pve!t=right");

/// A body that must not be read.
struct Untouchable;

impl http_body::Body for Untouchable {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        panic!("the body was read")
    }
}

struct Outcome {
    status: u16,
    phrase: String,
    body: Value,
    /// The headers of each gRPC call.
    calls: Vec<HeaderMap>,
}

async fn send(line: &str, headers: &[(&str, &str)], body: Body) -> Outcome {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let recorded = calls.clone();
    let backend = Backend::new("hp1", move |request| {
        recorded.lock().unwrap().push(request.headers().clone());
        let failure = status::error(Code::NotFound, Reason::GuestUnknown, "no guest", [("vmid", 100)]);
        Box::pin(async move { Ok(failure.into_http()) })
    });
    let authenticate = |metadata: HeaderMap| -> Boxed<Result<bool, Status>> {
        let is_right = |value: &HeaderValue| value.as_bytes().ends_with(b"right");
        let result = match metadata.values().all(is_right) {
            true => Ok(!metadata.is_empty()),
            false => Err(Status::unauthenticated("wrong")),
        };
        Box::pin(async move { result })
    };
    let (method, uri) = line.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(uri).version(Version::HTTP_2);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let (parts, body) = serve(backend, &authenticate, request.body(body).unwrap()).await.into_parts();
    assert_eq!(parts.headers[CONTENT_TYPE], "application/json;charset=UTF-8");
    let phrase = parts.extensions.get::<ReasonPhrase>().map(|phrase| phrase.as_bytes().to_vec());
    let body = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();
    let calls = calls.lock().unwrap().clone();
    Outcome {
        status: parts.status.as_u16(),
        phrase: String::from_utf8(phrase.unwrap_or_default()).unwrap(),
        body,
        calls,
    }
}

fn text(body: &str) -> Body {
    Body::new(Full::new(Bytes::copy_from_slice(body.as_bytes())))
}

#[tokio::test]
async fn bad_credentials_routes_and_lengths_are_rejected_without_reading_the_body() {
    let check = async |line: &str, headers: &[(&str, &str)], expected: &str| {
        let found =
            send(line, &[headers, &[("expect", "100-continue")]].concat(), Body::new(Untouchable)).await;
        assert_eq!(format!("{} {}", found.status, found.phrase), expected);
        assert!(found.calls.is_empty() && found.body["data"].is_null());
    };
    let (pools, failed) = ("POST /api2/json/pools", "401 Authentication failed!");
    check(pools, &[], "401 No ticket").await;
    check(pools, &[("authorization", "PVEAPIToken=a@pve!t=wrong")], failed).await;
    check(pools, &[("cookie", "PVEAuthCookie=right")], failed).await;
    check(pools, &[TOKEN, ("content-length", "524289")], "413 the request body exceeds 524288 bytes").await;
    check("POST /api2/json/x", &[], "401 No ticket").await;
    check("POST /api2/json/x%07%C3%A4", &[TOKEN], "501 Method 'POST /x??' not implemented").await;
    let login = "POST /api2/json/access/ticket";
    check(login, &[("content-length", "4097")], "413 the request body exceeds 4096 bytes").await;
}

#[tokio::test]
async fn a_body_without_a_length_is_limited_too() {
    let body = text(&"x".repeat(BODY_MAX + 1));
    assert_eq!(send("POST /api2/json/pools", &[TOKEN], body).await.status, 413);
}

#[tokio::test]
async fn a_rejected_body_stays_open_until_the_client_has_sent_it() {
    let (sender, receiver) = tokio::sync::mpsc::channel::<Result<Frame<Bytes>, Status>>(1);
    let body =
        Body::new(http_body_util::StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(receiver)));
    assert_eq!(send("POST /api2/json/pools", &[], body).await.status, 401);
    for _ in 0..3 {
        sender.send(Ok(Frame::data(Bytes::from_static(b"x")))).await.unwrap();
    }
}

#[tokio::test]
async fn the_query_wins_over_the_body_and_every_mistake_is_named() {
    let json = ("content-type", "application/json; charset=utf-8");
    let body = text(r#"{"delete": "x", "allow-move": "x", "other": 1}"#);
    let found = send("PUT /api2/json/pools?delete=1", &[TOKEN, json], body).await;
    assert_eq!((found.status, found.phrase.as_str()), (400, "Parameter verification failed."));
    assert!(found.body["errors"].as_object().unwrap().keys().eq(["allow-move", "other", "poolid"]));
}

#[tokio::test]
async fn a_call_carries_the_credentials_and_the_node_and_fails_in_the_known_words() {
    let found = send("GET /api2/json/nodes/localhost/lxc/100/config/", &[TOKEN], Body::empty()).await;
    assert_eq!(found.phrase, "Configuration file 'nodes/hp1/lxc/100.conf' does not exist");
    assert_eq!(found.body["message"], format!("{}\nno guest", found.phrase));
    assert_eq!(found.calls[0]["authorization"], TOKEN.1);
    assert_eq!(found.calls[0]["quorate-node"], "hp1");

    let login = send("POST /api2/json/access/ticket", &[TOKEN], text("username=a&password=b")).await;
    assert!(!login.calls[0].contains_key("authorization"));
}

#[tokio::test]
async fn extjs_reports_errors_in_the_body() {
    let failed = send("GET /api2/extjs/version", &[], Body::empty()).await;
    assert_eq!(failed.status, 200);
    assert_eq!(failed.body, json!({ "data": null, "success": 0, "status": 401, "message": "No ticket" }));
    let version = send("GET /api2/extjs/version", &[TOKEN], Body::empty()).await.body;
    assert_eq!((&version["success"], &version["data"]["release"]), (&json!(1), &json!("9.2")));
}
