//! Passing calls on to the daemon that serves them, by the name of the service.
//!
//! The gateway does not read what passes: bodies stream through both ways, trailers included. Each call
//! gets a CLIENT span below the gateway's own SERVER span, whose context replaces the `traceparent`.
//! Tokens stay here. A call that answers once has a little less time than its caller gives: a daemon that hangs is then
//! named by the gateway, before the caller gives up.

use std::time::Duration;

use http::{HeaderValue, Request, Response, header};
use quorate_client::unavailable;
pub use quorate_daemon::rpc::names::is_stream;
use quorate_daemon::{
    caller::{ACCESS_HEADER, CALLER_HEADER, PUBLIC},
    status,
    tasks::BoxError,
    timeout::{self, GRPC_TIMEOUT},
};
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

use crate::{
    client::{Daemons, daemon_of},
    framing::WithoutEmptyFrames,
};

/// Deadline of a call that answers once, if the caller set none: longer than any such call should take.
const UNARY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for clusterd, whose calls wait for the ring and may roll back.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(600);

/// The service and the method that a path names; `None` if it names none.
#[must_use]
pub fn split(path: &str) -> Option<(&str, &str)> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    (!service.is_empty() && !method.is_empty() && !method.contains('/')).then_some((service, method))
}

/// Passes a call on to a daemon and its answer back. What fails becomes a gRPC status.
/// `caller` is who makes it, in words for the daemon's records; what the call itself says of that is not passed on. With
/// `public` the daemon gives and takes nothing private.
pub async fn forward(
    daemons: &Daemons,
    daemon: &'static str,
    request: Request<Body>,
    caller: &str,
    public: bool,
) -> Response<Body> {
    let mut request = prepare(request, caller);
    if public {
        request.headers_mut().insert(ACCESS_HEADER, HeaderValue::from_static(PUBLIC));
    }
    let answer = daemons.channel(daemon).oneshot(request).await;
    answer.unwrap_or_else(|error| unreachable(daemons, daemon, error).into_http())
}

/// The call without what is between caller and gateway, and with a deadline that is a little shorter.
pub(crate) fn prepare(mut request: Request<Body>, caller: &str) -> Request<Body> {
    let unary = !is_stream(request.uri().path());
    let daemon = split(request.uri().path()).and_then(|(service, _)| daemon_of(service));
    let default = if daemon == Some("clusterd") { CLUSTER_TIMEOUT } else { UNARY_TIMEOUT };
    // What the connection left here (peer, certificates, upgrades) is not the daemon's business.
    request.extensions_mut().clear();
    // gRPC-Web may have come over HTTP/1.1.
    *request.version_mut() = http::Version::HTTP_2;
    let headers = request.headers_mut();
    for ours in [header::AUTHORIZATION, header::COOKIE, header::HOST, header::CONNECTION] {
        headers.remove(ours);
    }
    headers.remove(CALLER_HEADER);
    headers.remove(ACCESS_HEADER);
    if let Ok(caller) = HeaderValue::from_str(caller) {
        headers.insert(CALLER_HEADER, caller);
    }
    if unary {
        let wanted = headers.get(GRPC_TIMEOUT).and_then(|value| timeout::parse(value.to_str().ok()?));
        let shorter = timeout::print(timeout::ahead_of(wanted.unwrap_or(default)));
        let shorter = HeaderValue::from_str(&shorter).expect("digits and a letter");
        headers.insert(GRPC_TIMEOUT, shorter);
    }
    request.map(|body| Body::new(WithoutEmptyFrames(body)))
}

fn unreachable(daemons: &Daemons, daemon: &'static str, error: BoxError) -> Status {
    let why = Status::from_error(error);
    match why.code() {
        Code::DeadlineExceeded => {
            let message = unavailable::timed_out(daemons.root(), daemon);
            status::error(Code::DeadlineExceeded, "DAEMON_TIMEOUT", message, [("daemon", daemon)])
        }
        _ => unavailable::status(daemons.root(), daemon, why.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_a_service_and_a_method() {
        assert_eq!(split("/a.B/C"), Some(("a.B", "C")));
        for bad in ["", "/", "a/b", "/a", "/a/", "//b", "/a/b/c"] {
            assert_eq!(split(bad), None, "{bad}");
        }
    }

    #[test]
    fn watches_may_last_for_ever_and_single_answers_may_not() {
        let request = |path: &str| Request::builder().uri(path).body(Body::empty()).unwrap();
        let unary = prepare(request("/quorate.quorum.v1.QuorumService/GetStatus"), "");
        assert_eq!(unary.headers()[GRPC_TIMEOUT], "59500000u");
        let watch = prepare(request("/quorate.quorum.v1.QuorumService/Watch"), "");
        assert!(!watch.headers().contains_key(GRPC_TIMEOUT));
    }

    #[test]
    fn a_token_and_the_connections_facts_stay_at_the_door() {
        let mut request =
            Request::builder().uri("/a/b").header("authorization", "Bearer x").header("cookie", "a=b");
        request.extensions_mut().unwrap().insert(7_u32);
        let request = request.header("x-other", "1").header(CALLER_HEADER, "root@unix:1/0");
        let prepared = prepare(request.body(Body::empty()).unwrap(), "node:hp2");
        assert_eq!(prepared.headers()[CALLER_HEADER], "node:hp2", "only the gateway says who calls");
        assert!(
            !prepared.headers().contains_key("authorization") && !prepared.headers().contains_key("cookie")
        );
        assert!(prepared.headers().contains_key("x-other"));
        assert_eq!(prepared.extensions().get::<u32>(), None);
    }

    #[test]
    fn a_daemon_has_a_little_less_time_than_the_caller_gives() {
        let request = Request::builder().uri("/a/b").header(GRPC_TIMEOUT, "2S").body(Body::empty()).unwrap();
        assert_eq!(prepare(request, "").headers()[GRPC_TIMEOUT], "1800000u");
    }
}
