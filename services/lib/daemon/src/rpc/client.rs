//! Middleware for outgoing calls: CLIENT span, `traceparent`, status.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use http::{HeaderValue, Request, Response};
use quorate_types::NodeName;
use tonic::{Status, TimeoutExpired, body::Body};
use tower::{Layer, Service};
use tracing::{Instrument as _, Span};

use super::{body, call::Call, names};
use crate::{
    tasks::BoxError,
    trace_context::{self, BACKGROUND, TRACEPARENT},
};

/// The header that names the target node of a call to a gateway.
pub const NODE_HEADER: &str = "quorate-node";

/// Adds tracing and status handling to a channel.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientLayer;

impl<S> Layer<S> for ClientLayer {
    type Service = ClientService<S>;

    fn layer(&self, inner: S) -> ClientService<S> {
        ClientService { inner, node: None, error_hook: None }
    }
}

/// A channel wrapped in [`ClientLayer`], which the generated clients use as their transport.
#[derive(Debug, Clone)]
pub struct ClientService<S> {
    inner: S,
    /// The target node of all calls, if it differs from the channel's peer.
    node: Option<HeaderValue>,
    error_hook: Option<ErrorHook>,
}

#[derive(Clone, derive_more::Debug)]
#[debug("ErrorHook")]
struct ErrorHook(Arc<dyn Fn(Status) -> Status + Send + Sync>);

impl<S> ClientService<S> {
    /// The same channel, where `hook` replaces the status of a call that got no response. Errors of the server pass unchanged.
    #[must_use]
    pub fn with_error_hook(self, hook: impl Fn(Status) -> Status + Send + Sync + 'static) -> Self {
        Self { error_hook: Some(ErrorHook(Arc::new(hook))), ..self }
    }

    /// The same channel to a gateway, for calls that it forwards to another node of the cluster.
    #[must_use]
    pub fn at(self, node: &NodeName) -> Self {
        let node =
            HeaderValue::from_str(node.as_str()).expect("a node's name has letters, digits and hyphens");
        Self { node: Some(node), ..self }
    }
}

impl<S> Service<Request<Body>> for ClientService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Into<BoxError>, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let method = names::method_of(request.uri().path());
        let is_background = trace_context::is_background();
        if is_background {
            request.headers_mut().entry(TRACEPARENT).or_insert(HeaderValue::from_static(BACKGROUND));
        }
        let span = match trace_context::is_traced() && !is_background {
            true => tracing::info_span!("rpc", otel.name = method, otel.kind = "client"),
            false => Span::none(),
        };
        inject(&span, &mut request);
        if let Some(node) = &self.node {
            request.headers_mut().insert(NODE_HEADER, node.clone());
        }
        let mut call = Call::outgoing(method, span.clone(), request.headers());
        let future = span.in_scope(|| self.inner.call(request));
        let hook = self.error_hook.clone();
        let future = async move {
            match future.await {
                Ok(response) => Ok(body::watch(call, response)),
                Err(err) => {
                    let mut status = status_of(err.into());
                    if let Some(ErrorHook(hook)) = hook {
                        status = hook(status);
                    }
                    call.finish(status.code(), status.message());
                    Err(status.into())
                }
            }
        };
        Box::pin(future.instrument(span))
    }
}

fn inject<B>(span: &Span, request: &mut Request<B>) {
    let Some(traceparent) = trace_context::of(span) else { return };
    let value = HeaderValue::from_str(&traceparent).expect("a traceparent is made of hex digits and hyphens");
    request.headers_mut().insert(TRACEPARENT, value);
}

/// The status of a call that got no response. An expired deadline is DEADLINE_EXCEEDED, as everywhere
/// else in gRPC; tonic would report CANCELLED.
fn status_of(err: BoxError) -> Status {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(err.as_ref());
    while let Some(current) = cause {
        if current.is::<TimeoutExpired>() {
            return Status::deadline_exceeded("deadline exceeded while waiting for a response");
        }
        cause = current.source();
    }
    Status::from_error(err)
}
