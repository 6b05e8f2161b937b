//! The request router: every call is authenticated, authorized by its rule, and dispatched.
//!
//! | request | destination |
//! |---|---|
//! | `/quorate.gateway.v1.AccessService/*`, health, reflection | this daemon |
//! | a service of another daemon | its Unix socket (`local.rs`) |
//! | a call with the header `quorate-node`, or for another node's guest | that node's gateway (`remote.rs`, `guest_routing.rs`) |
//! | `GET /metrics`, `GET /metrics/<daemon>` | `metrics/scrape.rs` |
//! | `GET /`, `/app.js`, ... | the web UI (`web/assets.rs`) |
//! | anything else | UNIMPLEMENTED |
//!
//! The Unix socket and the TLS port share the router; they differ only in the credentials that a caller can present.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum::{Router, extract::State, response::IntoResponse as _};
use http::{
    Request, Response, StatusCode,
    header::{AUTHORIZATION, COOKIE},
    request::Parts,
};
use quorate_daemon::{Metrics, rpc::server::ServerLayer};
use quorate_types::NodeName;
use tonic::{Code, Status, body::Body, transport::server::UdsConnectInfo};
use tower::{Service, ServiceExt as _};

use super::{
    abort::{Abort, RECHECK},
    anonymous,
    connections::Connection,
    daemons::{Daemons, daemon_of},
    guest_routing, local,
    remote::{self, Peers},
};
use crate::{
    auth::{self, Caller, Rule, authenticator::Authenticator},
    error::{self, Error},
    metrics::scrape,
    web::{assets, grpc_web::translate},
};

/// The service behind the Unix socket and the TLS port. Cheap to clone.
#[derive(Clone)]
pub struct Proxy {
    state: Arc<ProxyState>,
}

struct ProxyState {
    authenticator: Authenticator,
    peers: Peers,
    daemons: Daemons,
    own: Router,
    metrics: Metrics,
}

type AxumBody = axum::body::Body;
type HttpResponse = Response<AxumBody>;

impl Proxy {
    /// Routes to these daemons, to other nodes, and to the gateway's `own` services.
    #[must_use]
    pub fn new(
        authenticator: Authenticator,
        peers: Peers,
        daemons: Daemons,
        own: Router,
        metrics: Metrics,
    ) -> Self {
        Self { state: Arc::new(ProxyState { authenticator, peers, daemons, own, metrics }) }
    }

    /// All routes. gRPC calls are traced and timed; scrapes and the web UI's files are not.
    pub fn into_router(self) -> Router {
        let layer = ServerLayer::new(self.state.metrics.rpc().clone());
        let guarded = self
            .metrics_router()
            .route_layer(axum::middleware::from_fn_with_state(self.state.clone(), authorize_scrape));
        let calls = Router::new().fallback_service(tower::Layer::layer(&layer, self));
        calls.layer(axum::middleware::from_fn(translate)).merge(guarded).merge(assets::router())
    }

    /// The metrics routes without authentication, for the `metrics_listen` address.
    pub fn metrics_router(&self) -> Router {
        scrape::router(self.state.daemons.clone(), self.state.metrics.clone())
    }
}

impl Service<Request<AxumBody>> for Proxy {
    type Response = HttpResponse;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse, Infallible>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<AxumBody>) -> Self::Future {
        let state = self.state.clone();
        Box::pin(
            async move { Ok(state.handle(request).await.unwrap_or_else(|error| rejection(&error.into()))) },
        )
    }
}

fn rejection(status: &Status) -> HttpResponse {
    error::truncated(status).into_http::<Body>().map(AxumBody::new)
}

impl ProxyState {
    async fn handle(self: Arc<Self>, request: Request<AxumBody>) -> Result<HttpResponse, Error> {
        let (mut parts, body) = request.into_parts();
        let path = parts.uri.path().to_owned();
        let unknown = || Error::UnknownMethod(path.clone());
        let (service, method) = local::split(&path).ok_or_else(unknown)?;
        let rule = auth::rule(service, method).ok_or_else(unknown)?;
        let caller = self.authorize(&parts, rule, method).await?;
        let name = caller.name(parts.extensions.get::<UdsConnectInfo>());
        parts.extensions.insert(caller.clone());
        let named = remote::requested_node(&parts.headers, self.peers.own(), rule, &caller)?;
        let connection = parts.extensions.get::<Arc<Connection>>().cloned();
        // Also for a caller that has credentials: the cost of a password hash grows with the password.
        if rule == Rule::Public {
            let _admitted = connection.as_deref().map(Connection::begin_anonymous_call).transpose()?;
            let request = Request::from_parts(parts, anonymous::read(body).await?);
            return Ok(self.dispatch(request, (service, method), named, &caller, &name).await);
        }
        let running = connection.map(|connection| connection.begin_call(&name));
        let abort = Abort::default();
        let is_revocable = !matches!(caller, Caller::Local { .. });
        let watchdog = is_revocable.then(|| abort.watch(self.clone().revoked(parts.clone(), rule)));
        // A unary call is watched only until its request is complete: it may revoke its own credentials, as AdmitNode does.
        let stream_watchdog = watchdog.clone().filter(|_| local::is_stream(&path));
        let request = Request::from_parts(parts, abort.request(body, watchdog));
        Ok(match abort.or(self.dispatch(request, (service, method), named, &caller, &name)).await {
            Ok(response) => response.map(|body| abort.response(body, stream_watchdog, running)),
            Err(status) => rejection(&status),
        })
    }

    /// Passes an authorized call to the node that it names, the node that owns its guest, a daemon, or this daemon's services.
    async fn dispatch(
        &self,
        mut request: Request<AxumBody>,
        (service, method): (&str, &str),
        named: Option<NodeName>,
        caller: &Caller,
        name: &str,
    ) -> HttpResponse {
        let mut node = named.clone().filter(|name| name != self.peers.own());
        if named.is_none() && guest_routing::applies_to((service, method), caller) {
            (node, request) = guest_routing::owner(&self.peers, &self.daemons, request).await;
        }
        match (node, daemon_of(service)) {
            (Some(node), _) => {
                self.peers.forward(&node, request.map(Body::new), caller).await.map(AxumBody::new)
            }
            (None, Some(daemon)) => {
                let public = matches!(caller, Caller::User { .. });
                let response = local::forward(&self.daemons, daemon, request.map(Body::new), name, public);
                response.await.map(AxumBody::new)
            }
            (None, None) => self.own.clone().oneshot(request).await.unwrap_or_else(|never| match never {}),
        }
    }

    /// Returns once the credentials of an open call no longer authorize it. A check that fails transiently does not end the
    /// call.
    async fn revoked(self: Arc<Self>, call: Parts, rule: Rule) -> Status {
        let method = local::split(call.uri.path()).map_or("", |(_, method)| method);
        loop {
            tokio::time::sleep(RECHECK).await;
            let checked = match self.authenticator.authenticate(&call).await {
                Ok(Caller::Anonymous) => Err(Error::SessionEnded { method: method.to_owned() }),
                Ok(caller) => auth::check(rule, &caller, method),
                Err(error) => Err(error),
            };
            let Err(error) = checked else { continue };
            // A routine renewal must not abort a running migration.
            let is_renewal = matches!(error, Error::CertificateSuperseded { .. })
                && self.authenticator.has_renewed_certificate(&call).await;
            // FAILED_PRECONDITION: the session record is from a newer release, which may have ended the session.
            let is_denied = matches!(
                error.code(),
                Code::Unauthenticated | Code::PermissionDenied | Code::FailedPrecondition
            );
            if is_denied && !is_renewal {
                tracing::info!(
                    method,
                    reason = error.to_string(),
                    "credentials revoked: aborting an open call"
                );
                return error.into();
            }
        }
    }

    /// Authenticates the caller and checks it against `rule`.
    async fn authorize(&self, call: &Parts, rule: Rule, method: &str) -> Result<Caller, Error> {
        let log = |error: &Error| {
            let (code, reason) = (error.code(), error.to_string());
            // Unauthenticated clients must not be able to fill the log.
            if code == Code::PermissionDenied {
                tracing::warn!(method, ?code, reason, "call rejected");
            } else {
                tracing::debug!(method, ?code, reason, "call rejected");
            }
        };
        // Checking a session or a token reads from configd.
        let has_credentials = call.headers.contains_key(COOKIE) || call.headers.contains_key(AUTHORIZATION);
        let connection = call.extensions.get::<Arc<Connection>>().filter(|_| has_credentials);
        let _admitted = connection.map(Connection::begin_verification).transpose().inspect_err(log)?;
        let caller = self.authenticator.authenticate(call).await.inspect_err(log)?;
        auth::check(rule, &caller, method).inspect_err(log)?;
        Ok(caller)
    }
}

async fn authorize_scrape(
    State(state): State<Arc<ProxyState>>,
    request: Request<AxumBody>,
    next: axum::middleware::Next,
) -> HttpResponse {
    let (parts, body) = request.into_parts();
    match state.authorize(&parts, Rule::LocalOrNodeCertificate, "/metrics").await {
        Ok(_) => next.run(Request::from_parts(parts, body)).await,
        Err(error) if error.code() == Code::Unauthenticated => {
            (StatusCode::UNAUTHORIZED, error.to_string()).into_response()
        }
        Err(error) => (StatusCode::FORBIDDEN, error.to_string()).into_response(),
    }
}
