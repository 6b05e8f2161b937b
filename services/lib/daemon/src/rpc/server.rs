//! Middleware for incoming calls: span, parent from `traceparent`, duration, status, size limits and the author of writes.

use std::{
    convert::Infallible,
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};
use tracing::{Instrument as _, Span};

use super::{body, call::Call, metrics::RpcMetrics, names, oversize};
use crate::{
    caller,
    trace_context::{self, BACKGROUND, TRACEPARENT},
};

/// Adds tracing, metrics and size limits to a gRPC service.
#[derive(Debug, Clone)]
pub struct ServerLayer {
    metrics: RpcMetrics,
}

impl ServerLayer {
    /// Creates a layer that records calls in `metrics`.
    #[must_use]
    pub fn new(metrics: RpcMetrics) -> Self {
        Self { metrics }
    }
}

impl<S> Layer<S> for ServerLayer {
    type Service = ServerService<S>;

    fn layer(&self, inner: S) -> ServerService<S> {
        ServerService { inner, metrics: self.metrics.clone() }
    }
}

/// A service wrapped in [`ServerLayer`].
#[derive(Debug, Clone)]
pub struct ServerService<S> {
    inner: S,
    metrics: RpcMetrics,
}

impl<S, B, R> Service<Request<B>> for ServerService<S>
where
    S: Service<Request<B>, Response = Response<R>, Error = Infallible, Future: Send + 'static>,
    R: http_body::Body<Data = Bytes, Error: Into<tonic::codegen::StdError>> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let method = names::method_of(request.uri().path());
        let span = span_of(method, &request);
        let call = Call::incoming(method, span.clone(), request.headers(), self.metrics.clone());
        if let Err(status) = oversize::check_metadata(&request) {
            return Box::pin(std::future::ready(Ok(body::watch(call, status.into_http()))));
        }
        let author = caller::of_http(&request);
        let future = span.in_scope(|| self.inner.call(request));
        let future = async move {
            let response = future.await?;
            Ok(body::watch(call, response.map(Body::new)))
        };
        Box::pin(caller::as_author(author, future).instrument(span))
    }
}

fn span_of<B>(method: &'static str, request: &Request<B>) -> Span {
    let parent = request.headers().get(TRACEPARENT).and_then(|value| value.to_str().ok());
    if parent.is_some() {
        trace_context::set_traced();
    }
    let span = tracing::info_span!(parent: None, "rpc", otel.name = method, otel.kind = "server");
    // Health checks without a parent, such as a load balancer's probes, count as background calls.
    if let Some(parent) = parent.or_else(|| method.starts_with("grpc.health.").then_some(BACKGROUND)) {
        trace_context::set_remote_parent(&span, parent);
    }
    span
}
