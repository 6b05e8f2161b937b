//! The request router: every call is authenticated, authorized (`authz/`), and dispatched.
//!
//! | request | destination |
//! |---|---|
//! | `/quorate.gateway.v1.AccessService/*`, health, reflection | this daemon |
//! | a service of another daemon | its Unix socket (`local.rs`) |
//! | a call with the header `quorate-node`, or for another node's guest | that node's gateway (`remote.rs`, `guest_routing.rs`) |
//! | `GET /metrics`, `GET /metrics/<daemon>` | `metrics/scrape.rs` |
//! | `/api2/...` | the REST API (`web/rest.rs`), whose gRPC calls come back here |
//! | `GET /`, `/app.js`, ... | the web UI (`web/assets.rs`) |
//! | anything else | UNIMPLEMENTED |
//!
//! The Unix socket and the TLS port share the router; they differ only in the credentials that a caller can present.

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use axum::{Router, extract::State, response::IntoResponse as _};
use bytes::Bytes;
use http::{
    Request, Response, StatusCode,
    header::{AUTHORIZATION, COOKIE},
    request::Parts,
};
use quorate_daemon::{Metrics, caller::as_author, rpc::server::ServerLayer, server::Boxed};
use quorate_formats::access::Privileges;
use quorate_types::NodeName;
use tonic::{Code, Status, body::Body, transport::server::UdsConnectInfo};
use tower::{ServiceExt as _, service_fn};

use super::{
    abort::Abort,
    anonymous,
    connections::Connection,
    daemons::daemon_of,
    guest_routing, incarnation, local, messages,
    remote::{self, Peers},
    revocation::{Rechecks, Revocations},
};
use crate::{
    auth::{
        Caller,
        authenticator::Authenticator,
        elevation::{self, Claim, Elevated},
        login::Logins,
        service::address_in,
    },
    authz::{self, Method, Requirements, Rule},
    error::{self, Error},
    metrics::scrape,
    node::LocalNode,
    web::{assets, grpc_web::translate, manual, rest},
};

/// The header in which root or a member names the user for whom it acts. It is for logs and grants nothing.
const USER_HEADER: &str = "quorate-user";
/// How long the permissions that were read at the start of a call are used without reading them again.
const PERMISSIONS_TTL: Duration = Duration::from_millis(100);

/// The service behind the Unix socket and the TLS port. Cheap to clone.
#[derive(Clone)]
pub struct Proxy {
    state: Arc<ProxyState>,
}

struct ProxyState {
    authenticator: Authenticator,
    logins: Arc<Logins>,
    peers: Peers,
    node: Arc<LocalNode>,
    revocations: Revocations,
    own: Router,
    metrics: Metrics,
}

type AxumBody = axum::body::Body;
type HttpResponse = Response<AxumBody>;

impl Proxy {
    /// Routes to this node's daemons, to other nodes, and to the gateway's `own` services.
    #[must_use]
    pub fn new(logins: Arc<Logins>, peers: Peers, own: Router, metrics: Metrics) -> Self {
        let (node, authenticator) = (logins.node.clone(), Authenticator::new(&logins));
        let revocations = Revocations::follow(&node.store);
        Self { state: Arc::new(ProxyState { authenticator, logins, peers, node, revocations, own, metrics }) }
    }

    /// Authenticates a request without authorizing it, so that the REST API can reject one before it reads the body.
    pub(crate) async fn identify(&self, call: &Parts) -> Result<Caller, Error> {
        let caller = self.state.identify(call).await?;
        self.state.logins.check_standing(&caller, address_in(&call.extensions)).await?;
        Ok(caller)
    }

    /// This node's name.
    pub(crate) fn node(&self) -> &NodeName {
        &self.state.node.name
    }

    /// All routes. gRPC calls are traced and timed; scrapes and the web UI's files are not.
    pub fn into_router(self) -> Router {
        let layer = ServerLayer::new(self.state.metrics.rpc().clone());
        let guarded = self
            .metrics_router()
            .route_layer(axum::middleware::from_fn_with_state(self.state.clone(), authorize_scrape));
        let state = self.state.clone();
        let handler =
            service_fn(move |request: Request<AxumBody>| -> Boxed<Result<HttpResponse, Infallible>> {
                let handled = state.clone().handle(request);
                Box::pin(async move { Ok(handled.await.unwrap_or_else(|error| rejection(&error.into()))) })
            });
        let calls = Router::new().fallback_service(tower::Layer::layer(&layer, handler));
        let rest = rest::router(self, calls.clone());
        let files = assets::router().merge(manual::router());
        calls.layer(axum::middleware::from_fn(translate)).merge(guarded).merge(files).merge(rest)
    }

    /// The metrics routes without authentication, for the `metrics_listen` address.
    pub fn metrics_router(&self) -> Router {
        scrape::router(self.state.node.daemons.clone(), self.state.metrics.clone())
    }
}

fn rejection(status: &Status) -> HttpResponse {
    error::truncated(status).into_http::<Body>().map(AxumBody::new)
}

/// A call with credentials, for as long as they have to stay valid.
struct OpenCall {
    parts: Parts,
    method: &'static Method,
    /// The method's rule, or that of a call with the root password.
    rule: Rule,
    /// The privileges that the call requires; set once its request has been read.
    requirements: OnceLock<Requirements>,
    began: Instant,
}

impl OpenCall {
    fn name(&self) -> &str {
        local::split(self.parts.uri.path()).map_or("", |(_, method)| method)
    }
}

fn log_rejection(method: &str, error: &Error) {
    let (code, reason) = (error.code(), error.to_string());
    // Unauthenticated clients must not be able to fill the log.
    if code == Code::PermissionDenied {
        tracing::warn!(method, ?code, reason, "call rejected");
    } else {
        tracing::debug!(method, ?code, reason, "call rejected");
    }
}

impl ProxyState {
    async fn handle(self: Arc<Self>, request: Request<AxumBody>) -> Result<HttpResponse, Error> {
        let (mut parts, body) = request.into_parts();
        let path = parts.uri.path().to_owned();
        let unknown = || Error::UnknownMethod(path.clone());
        let target = local::split(&path).ok_or_else(unknown)?;
        let method = authz::method(target.0, target.1).ok_or_else(unknown)?;
        let rechecks = self.revocations.subscribe();
        let claim = Claim::take(&mut parts);
        let rule = if claim.is_some() && method.takes_root_password { Rule::Manage } else { method.rule };
        let caller = self.authorize(&parts, rule, target.1).await?;
        if let Some(claim) = claim {
            let verified = claim.verify(&self.logins, &parts, (target.1, method), &caller).await;
            parts.extensions.insert(verified.inspect_err(|error| log_rejection(target.1, error))?);
        }
        let name = caller.name(parts.extensions.get::<UdsConnectInfo>());
        parts.extensions.insert(caller.clone());
        if !matches!(caller, Caller::Local { .. } | Caller::Node { .. }) {
            parts.headers.remove(USER_HEADER);
        }
        let named = remote::requested_node(&parts.headers, &self.node.name, rule, &caller)?;
        let connection = parts.extensions.get::<Arc<Connection>>().cloned();
        // Also for a caller that has credentials: the cost of a password hash grows with the password.
        if rule == Rule::Public {
            let _admitted = connection.as_deref().map(Connection::begin_anonymous_call).transpose()?;
            let request = Request::from_parts(parts, anonymous::read(body).await?);
            return Ok(self.dispatch(request, target, named, &caller, &name).await);
        }
        let running = connection.map(|connection| connection.begin_call(&name));
        let abort = Abort::default();
        let is_revocable = !matches!(caller, Caller::Local { .. });
        let open = is_revocable.then(|| {
            Arc::new(OpenCall {
                parts: parts.clone(),
                method,
                rule,
                requirements: OnceLock::new(),
                began: Instant::now(),
            })
        });
        let watchdog = open.clone().map(|open| abort.watch(self.clone().revoked(open, rechecks)));
        // A unary call is watched only until its request is complete: it may revoke its own credentials, as AdmitNode does.
        let stream_watchdog = watchdog.clone().filter(|_| local::is_stream(&path));
        let mut body = abort.request(body, watchdog);
        let user_call = open.filter(|_| matches!(caller, Caller::User { .. }));
        let response = async {
            if let Some(call) = &user_call {
                let node = named.as_ref().unwrap_or(&self.node.name);
                let checked = self.check_privileges(call, body, node, &caller).await;
                body = checked.inspect_err(|error| log_rejection(target.1, error))?;
            }
            incarnation::check(&self.node.store, &parts.headers).await?;
            let request = Request::from_parts(parts, body);
            Ok::<_, Error>(self.dispatch(request, target, named, &caller, &name).await)
        };
        let response = match abort.or(response).await {
            Ok(response) => response?,
            Err(status) => return Ok(rejection(&status)),
        };
        // A rejection has its status in the headers, and no body.
        let has_body = !response.headers().contains_key(Status::GRPC_STATUS);
        let response = match user_call.filter(|_| method.is_filtered() && has_body) {
            Some(call) => response.map(|body| self.filter(body, call, caller)),
            None => response,
        };
        Ok(response.map(|body| abort.response(body, stream_watchdog, running)))
    }

    /// Checks the privileges of a user or API token for a call to `node`, and returns the unchanged request body.
    async fn check_privileges(
        &self,
        call: &OpenCall,
        body: AxumBody,
        node: &NodeName,
        caller: &Caller,
    ) -> Result<AxumBody, Error> {
        let path = call.parts.uri.path();
        // An administrator's stream may outlive the role, and then the actual requirements of the call apply.
        let is_exempt = !local::is_stream(path) && caller.permissions().everywhere() == Privileges::ALL;
        // The config store has its own limits, and takes larger requests.
        let stores_text = call.rule == Rule::Manage && !path.starts_with("/quorate.config.");
        let reads = stores_text || (call.method.reads_request() && !is_exempt);
        let (request, body) = if reads { messages::first(body).await? } else { (Bytes::new(), body) };
        if stores_text {
            authz::text_limits::check(path, &request)?;
        }
        let mut required = if is_exempt {
            Requirements::administrator(caller)
        } else {
            call.method.requirements(request, node.as_str(), caller)?
        };
        // A caller that fails here causes no reads, and learns nothing from them.
        required.check(caller, call.name())?;
        required.look_up(&self.node.store).await?;
        let required = call.requirements.get_or_init(|| required);
        // The client may have held its request back, and lost a privilege meanwhile.
        if call.began.elapsed() > PERMISSIONS_TTL {
            return required.check(&self.current_caller(call).await?, call.name()).map(|()| body);
        }
        required.check(caller, call.name()).map(|()| body)
    }

    /// Filters a response. A stream's messages are filtered by the permissions at their time, so that a watch shows a guest from
    /// the change that puts it into the caller's pool.
    fn filter(self: Arc<Self>, body: AxumBody, call: Arc<OpenCall>, caller: Caller) -> AxumBody {
        let method = call.method;
        if !local::is_stream(call.parts.uri.path()) {
            return messages::filtered(body, method, move || std::future::ready(Ok(caller.clone())));
        }
        messages::filtered(body, method, move || {
            let (state, call) = (self.clone(), call.clone());
            async move { state.current_caller(&call).await }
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
        let mut node = named.clone().filter(|name| *name != self.node.name);
        if guest_routing::applies_to((service, method), caller) {
            (node, request) = match node {
                Some(node) => guest_routing::named(&self.node.daemons, node, request).await,
                None if named.is_none() => guest_routing::owner(&self.node, request).await,
                None => (None, request),
            };
        }
        match (node, daemon_of(service)) {
            (Some(node), _) => {
                self.peers.forward(&node, request.map(Body::new), caller).await.map(AxumBody::new)
            }
            (None, Some(daemon)) => {
                let public =
                    matches!(caller, Caller::User { .. }) && request.extensions().get::<Elevated>().is_none();
                let response =
                    local::forward(&self.node.daemons, daemon, request.map(Body::new), name, public);
                response.await.map(AxumBody::new)
            }
            (None, None) => {
                let response =
                    as_author(crate::auth::ascii_name(name).into_owned(), self.own.clone().oneshot(request));
                response.await.unwrap_or_else(|never| match never {})
            }
        }
    }

    /// The caller of an open call as it is now, if the call is still authorized.
    async fn current_caller(&self, call: &OpenCall) -> Result<Caller, Error> {
        let caller = self.authenticator.authenticate(&call.parts).await?;
        if matches!(caller, Caller::Anonymous) {
            return Err(Error::SessionEnded { method: call.name().to_owned() });
        }
        call.rule.check(&caller, call.name())?;
        self.logins.check_standing(&caller, address_in(&call.parts.extensions)).await?;
        if call.parts.extensions.get::<Elevated>().is_some() {
            elevation::check_privilege(&caller, call.name())?;
        }
        if let Some(required) = call.requirements.get() {
            required.check(&caller, call.name())?;
        }
        Ok(caller)
    }

    /// Returns once an open call is no longer authorized. A check that fails transiently does not end the call.
    async fn revoked(self: Arc<Self>, call: Arc<OpenCall>, mut rechecks: Rechecks) -> Status {
        let method = call.name();
        loop {
            rechecks.next().await;
            let checked = self.current_caller(&call).await;
            let Err(error) = checked else { continue };
            // FAILED_PRECONDITION: the session record is from a newer release, which may have ended the session.
            let is_denied = matches!(
                error.code(),
                Code::Unauthenticated | Code::PermissionDenied | Code::FailedPrecondition
            );
            if is_denied {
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
        let checked = async {
            let caller = self.identify(call).await?;
            rule.check(&caller, method)?;
            // A browser that holds the session of a locked account can still log in as another user.
            if rule != Rule::Public {
                self.logins.check_standing(&caller, address_in(&call.extensions)).await?;
            }
            Ok::<_, Error>(caller)
        };
        checked.await.inspect_err(|error| log_rejection(method, error))
    }

    async fn identify(&self, call: &Parts) -> Result<Caller, Error> {
        if let Some(caller) = call.extensions.get::<rest::CachedCaller>().and_then(rest::CachedCaller::take) {
            return Ok(caller);
        }
        // Checking a session or a token reads from configd.
        let has_credentials = call.headers.contains_key(COOKIE) || call.headers.contains_key(AUTHORIZATION);
        let connection = call.extensions.get::<Arc<Connection>>().filter(|_| has_credentials);
        let _admitted = connection.map(Connection::begin_verification).transpose()?;
        self.authenticator.authenticate(call).await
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
