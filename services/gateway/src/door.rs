//! The door: every call passes here, is allowed or refused by its rule, and goes to whoever serves it.
//!
//! | path | goes to |
//! |---|---|
//! | `/quorate.gateway.v1.AccessService/*`, health, reflection | this daemon |
//! | the services of the other daemons | their Unix sockets, see `route.rs` |
//! | what is about another node's guest, or has the header `quorate-node` | that node's gateway, see `elsewhere.rs`, `remote.rs` |
//! | `GET /metrics`, `GET /metrics/<daemon>` | all daemons merged, or one as it is |
//! | `GET /`, `/app.js`, ... | the page, see `web/page.rs` |
//! | everything else | UNIMPLEMENTED |
//!
//! The Unix socket and the TLS port have the same door; what differs is who a caller can prove to be.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    Router,
    extract::{Path, State},
    response::IntoResponse as _,
    routing::get,
};
use futures_util::future::join_all;
use http::{
    Request, Response, StatusCode,
    header::{AUTHORIZATION, CONTENT_TYPE, COOKIE},
    request::Parts,
};
use http_body_util::{BodyExt as _, Limited};
use quorate_daemon::{Metrics, metrics::CONTENT_TYPE as OPENMETRICS, rpc::server::ServerLayer, status};
use quorate_types::NodeName;
use tonic::{Code, Status, body::Body, transport::server::UdsConnectInfo};
use tower::{Service, ServiceExt as _};

use crate::{
    abort::{Abort, RECHECK},
    anonymous,
    auth::{self, Caller, Rule},
    caller::Identifier,
    client::{BESIDES, DAEMONS, Daemons, daemon_of},
    connections::Connection,
    elsewhere,
    metrics::{self, Part},
    remote::{self, Nodes},
    route,
    web::{page, translate::translate},
};

/// This daemon's name among those whose metrics are served.
const OWN: &str = "gatewayd";
/// How long a daemon may take to hand over its metrics.
const SCRAPE: Duration = Duration::from_secs(5);
/// The most metrics of one daemon: a hundred times what any has.
const SCRAPE_MAX: usize = 8 * 1024 * 1024;

/// Everything behind the door.
#[derive(Clone)]
pub struct Door {
    house: Arc<House>,
}

struct House {
    identifier: Identifier,
    nodes: Nodes,
    daemons: Daemons,
    own: Router,
    metrics: Metrics,
}

type AxumBody = axum::body::Body;
type Answer = Response<AxumBody>;

impl Door {
    /// A door to these daemons, to other nodes, and to the gateway's own services.
    #[must_use]
    pub fn new(
        identifier: Identifier,
        nodes: Nodes,
        daemons: Daemons,
        own: Router,
        metrics: Metrics,
    ) -> Self {
        Self { house: Arc::new(House { identifier, nodes, daemons, own, metrics }) }
    }

    /// The door as a router: calls with spans and durations around them, metrics without.
    pub fn into_router(self) -> Router {
        let layer = ServerLayer::new(self.house.metrics.rpc().clone());
        let guarded = Router::new()
            .route("/metrics", get(merged))
            .route("/metrics/{daemon}", get(single))
            .route_layer(axum::middleware::from_fn_with_state(self.house.clone(), metrics_allowed))
            .with_state(self.house.clone());
        let calls = Router::new().fallback_service(tower::Layer::layer(&layer, self));
        calls.layer(axum::middleware::from_fn(translate)).merge(guarded).merge(page::router())
    }

    /// The metrics alone, for everybody: for the address that `metrics_listen` names.
    pub fn metrics_router(&self) -> Router {
        Router::new()
            .route("/metrics", get(merged))
            .route("/metrics/{daemon}", get(single))
            .with_state(self.house.clone())
    }
}

impl Service<Request<AxumBody>> for Door {
    type Response = Answer;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Answer, Infallible>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<AxumBody>) -> Self::Future {
        let house = self.house.clone();
        Box::pin(async move { Ok(house.answer(request).await.unwrap_or_else(|status| refusal(&status))) })
    }
}

fn refusal(status: &Status) -> Answer {
    anonymous::brief(status).into_http::<Body>().map(AxumBody::new)
}

impl House {
    async fn answer(self: Arc<Self>, request: Request<AxumBody>) -> Result<Answer, Status> {
        let (mut parts, body) = request.into_parts();
        let path = parts.uri.path().to_owned();
        let (service, method) = route::split(&path).ok_or_else(|| unknown(&path))?;
        let rule = auth::rule(service, method).ok_or_else(|| unknown(&path))?;
        let caller = self.allow(&parts, rule, method).await?;
        let name = caller.name(parts.extensions.get::<UdsConnectInfo>());
        parts.extensions.insert(caller.clone());
        let named = remote::wanted(&parts.headers, self.nodes.own(), rule, &caller)?;
        let connection = parts.extensions.get::<Arc<Connection>>().cloned();
        // Also for a caller that has credentials: the cost of a password hash grows with the password.
        if rule == Rule::Everybody {
            let _admitted = connection.as_deref().map(Connection::begin_anonymous_call).transpose()?;
            let request = Request::from_parts(parts, anonymous::read(body).await?);
            return Ok(self.dispatch(request, (service, method), named, &caller, &name).await);
        }
        let running = connection.map(|connection| connection.begin_call(&name));
        let abort = Abort::default();
        let is_revocable = !matches!(caller, Caller::Local { .. });
        let watchdog = is_revocable.then(|| abort.watch(self.clone().revoked(parts.clone(), rule)));
        // A unary call is watched only until its request is complete: it may revoke its own credentials, as AdmitNode does.
        let stream_watchdog = watchdog.clone().filter(|_| route::is_stream(&path));
        let request = Request::from_parts(parts, abort.request(body, watchdog));
        let answer = abort.or(self.dispatch(request, (service, method), named, &caller, &name)).await?;
        Ok(answer.map(|body| abort.response(body, stream_watchdog, running)))
    }

    /// Passes an authorized call to the node that it names, the node that owns its guest, a daemon, or this daemon's services.
    async fn dispatch(
        &self,
        mut request: Request<AxumBody>,
        (service, method): (&str, &str),
        named: Option<NodeName>,
        caller: &Caller,
        name: &str,
    ) -> Answer {
        let mut node = named.clone().filter(|name| name != self.nodes.own());
        if named.is_none() && elsewhere::may_be((service, method), caller) {
            (node, request) = elsewhere::owner(&self.nodes, &self.daemons, request).await;
        }
        match (node, daemon_of(service)) {
            (Some(node), _) => {
                self.nodes.forward(&node, request.map(Body::new), caller).await.map(AxumBody::new)
            }
            (None, Some(daemon)) => {
                let public = matches!(caller, Caller::User { .. });
                let answer = route::forward(&self.daemons, daemon, request.map(Body::new), name, public);
                answer.await.map(AxumBody::new)
            }
            (None, None) => self.own.clone().oneshot(request).await.unwrap_or_else(|never| match never {}),
        }
    }

    /// Returns once the credentials of an open call no longer authorize it. A check that cannot be made ends nothing.
    async fn revoked(self: Arc<Self>, call: Parts, rule: Rule) -> Status {
        let method = route::split(call.uri.path()).map_or("", |(_, method)| method);
        loop {
            tokio::time::sleep(RECHECK).await;
            let checked = match self.identifier.identify(&call).await {
                Ok(Caller::Anonymous) => {
                    let message = "the session has ended";
                    Err(status::error(
                        Code::Unauthenticated,
                        "UNAUTHENTICATED",
                        message,
                        [("method", method)],
                    ))
                }
                Ok(caller) => auth::check(rule, &caller, method),
                Err(status) => Err(status),
            };
            let Err(status) = checked else { continue };
            // A routine renewal must not abort a running migration.
            let is_renewal = status::reason(&status)
                .is_some_and(|found| found.reason == "CERTIFICATE_SUPERSEDED")
                && self.identifier.has_renewed_certificate(&call).await;
            // FAILED_PRECONDITION: the session record is from a newer release, which may have ended the session.
            let is_denied = matches!(
                status.code(),
                Code::Unauthenticated | Code::PermissionDenied | Code::FailedPrecondition
            );
            if is_denied && !is_renewal {
                tracing::info!(method, reason = status.message(), "open call ended");
                return status;
            }
        }
    }

    async fn allow(&self, call: &Parts, rule: Rule, method: &str) -> Result<auth::Caller, Status> {
        let refused = |status: Status| {
            let (code, reason) = (status.code(), status.message());
            // Anybody can make calls without credentials; a line for each would fill the log.
            if code == Code::PermissionDenied {
                tracing::warn!(method, ?code, reason, "call refused");
            } else {
                tracing::debug!(method, ?code, reason, "call refused");
            }
            status
        };
        // Checking a session or a token reads from configd.
        let has_credentials = call.headers.contains_key(COOKIE) || call.headers.contains_key(AUTHORIZATION);
        let connection = call.extensions.get::<Arc<Connection>>().filter(|_| has_credentials);
        let _admitted = connection.map(Connection::begin_verification).transpose().map_err(refused)?;
        let caller = self.identifier.identify(call).await.map_err(refused)?;
        auth::check(rule, &caller, method).map_err(refused)?;
        Ok(caller)
    }

    /// Whose metrics there are: daemons without which the node is whole are left out while they are not there.
    fn measured(&self) -> Vec<&'static str> {
        let besides = BESIDES.into_iter().filter(|daemon| self.daemons.root().socket(daemon).exists());
        DAEMONS.into_iter().chain(besides).chain([OWN]).collect()
    }

    async fn metrics_of(&self, daemon: &str) -> Option<String> {
        if daemon == OWN {
            return Some(self.metrics.encode());
        }
        let request = Request::get("/metrics").body(Body::empty()).expect("a path is a valid target");
        let read = async {
            let answer = self.daemons.untraced(daemon).oneshot(request).await.ok()?;
            let body = Limited::new(answer.into_body(), SCRAPE_MAX).collect().await.ok()?;
            String::from_utf8(body.to_bytes().to_vec()).ok()
        };
        tokio::time::timeout(SCRAPE, read).await.ok()?
    }
}

fn unknown(path: &str) -> Status {
    let message = format!("this node has no method '{path}'");
    status::error(Code::Unimplemented, "UNKNOWN_METHOD", message, [("path", path)])
}

async fn metrics_allowed(
    State(house): State<Arc<House>>,
    request: Request<AxumBody>,
    next: axum::middleware::Next,
) -> Answer {
    let (parts, body) = request.into_parts();
    match house.allow(&parts, Rule::LocalOrNodeCertificate, "/metrics").await {
        Ok(_) => next.run(Request::from_parts(parts, body)).await,
        Err(status) if status.code() == Code::Unauthenticated => {
            (StatusCode::UNAUTHORIZED, status.message().to_owned()).into_response()
        }
        Err(status) => (StatusCode::FORBIDDEN, status.message().to_owned()).into_response(),
    }
}

async fn merged(State(house): State<Arc<House>>) -> Answer {
    let asked = std::time::SystemTime::now();
    let daemons = house.measured();
    let texts = join_all(daemons.iter().map(|daemon| house.metrics_of(daemon))).await;
    let parts: Vec<Part<'_>> =
        daemons.iter().zip(&texts).map(|(daemon, text)| Part { daemon, text: text.as_deref() }).collect();
    ([(CONTENT_TYPE, OPENMETRICS)], metrics::merge(&parts, asked)).into_response()
}

async fn single(State(house): State<Arc<House>>, Path(daemon): Path<String>) -> Answer {
    let measured = house.measured();
    if !measured.contains(&daemon.as_str()) {
        let known = format!("there is no daemon '{daemon}'; there are {}\n", measured.join(", "));
        return (StatusCode::NOT_FOUND, known).into_response();
    }
    match house.metrics_of(&daemon).await {
        Some(text) => ([(CONTENT_TYPE, OPENMETRICS)], text).into_response(),
        None => (StatusCode::SERVICE_UNAVAILABLE, format!("{daemon} does not answer\n")).into_response(),
    }
}
