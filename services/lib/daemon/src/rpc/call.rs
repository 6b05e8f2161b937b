//! The lifecycle of a call, from its headers to its final status. Dropping it earlier cancels it.

use std::time::{Duration, Instant};

use http::HeaderMap;
use opentelemetry::trace::Status as SpanStatus;
use tonic::{Code, Status};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

use super::{metrics::RpcMetrics, names};
use crate::{status::code_name, trace_context::is_traced};

/// Which end of the call this is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    /// An incoming call.
    Server,
    /// An outgoing call.
    Client,
}

/// A call that has not ended yet.
///
/// Dropped before [`Call::finish`], it counts as cancelled, or as DEADLINE_EXCEEDED if the caller's
/// deadline has passed.
pub(super) struct Call {
    span: Span,
    side: Side,
    method: &'static str,
    started: Instant,
    timeout: Option<Duration>,
    metrics: Option<RpcMetrics>,
    finished: bool,
}

impl Call {
    /// Starts an incoming call; `span` is not yet entered.
    pub(super) fn incoming(
        method: &'static str,
        span: Span,
        headers: &HeaderMap,
        metrics: RpcMetrics,
    ) -> Self {
        Self::new(Side::Server, method, span, headers, Some(metrics))
    }

    /// Starts an outgoing call.
    pub(super) fn outgoing(method: &'static str, span: Span, headers: &HeaderMap) -> Self {
        Self::new(Side::Client, method, span, headers, None)
    }

    fn new(
        side: Side,
        method: &'static str,
        span: Span,
        headers: &HeaderMap,
        metrics: Option<RpcMetrics>,
    ) -> Self {
        if is_traced() {
            span.set_attribute(names::SYSTEM, "grpc");
            span.set_attribute(names::METHOD, method);
        }
        let timeout = crate::timeout::of_headers(headers);
        Self { span, side, method, started: Instant::now(), timeout, metrics, finished: false }
    }

    /// The call's span.
    pub(super) fn span(&self) -> &Span {
        &self.span
    }

    /// Ends the call with the status that these headers or trailers carry; `false` if they carry none.
    pub(super) fn finish_from(&mut self, headers: &HeaderMap) -> bool {
        match Status::from_header_map(headers) {
            Some(status) => {
                self.finish(status.code(), status.message());
                true
            }
            None => false,
        }
    }

    /// Ends the call. Only the first status counts.
    pub(super) fn finish(&mut self, code: Code, message: &str) {
        if std::mem::replace(&mut self.finished, true) {
            return;
        }
        let name = code_name(code);
        self.span.set_attribute(names::STATUS_CODE, name);
        if self.is_error(code) {
            self.span.set_attribute(names::ERROR_TYPE, name);
            self.span.set_status(SpanStatus::error(message.to_owned()));
        }
        if let Some(metrics) = &self.metrics {
            metrics.observe(self.method, code, self.started.elapsed());
        }
    }

    /// Whether a code marks the span as failed. On a server, only server errors do. On a client, all errors do except the routine
    /// outcomes of a lookup, a compare-and-swap or a cancelled watch, whose code is only recorded as an attribute.
    ///
    /// Source: semantic conventions, grpc.md, "gRPC status".
    fn is_error(&self, code: Code) -> bool {
        match self.side {
            Side::Client => !matches!(
                code,
                Code::Ok | Code::Cancelled | Code::NotFound | Code::AlreadyExists | Code::Aborted
            ),
            Side::Server => matches!(
                code,
                Code::Unknown
                    | Code::DeadlineExceeded
                    | Code::Unimplemented
                    | Code::Internal
                    | Code::Unavailable
                    | Code::DataLoss
            ),
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let late = self.timeout.is_some_and(|timeout| self.started.elapsed() + slack(timeout) >= timeout);
        let code = if late { Code::DeadlineExceeded } else { Code::Cancelled };
        self.finish(code, "the call was dropped before it completed");
    }
}

/// How long before the deadline a dropped call counts as expired. The caller's timer starts before the request is in
/// transit, so its reset can arrive ahead of this side's timer. The lower bound is the granularity of tokio's timers.
fn slack(timeout: Duration) -> Duration {
    (timeout / 4).clamp(Duration::from_millis(2), Duration::from_millis(250))
}
