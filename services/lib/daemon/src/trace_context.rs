//! The trace context of the current span as text: what travels in gRPC metadata and inside each
//! replicated message.
//!
//! A message that is ordered by the ring is applied on every node, long after the call that sent it.
//! Its apply span either becomes a child of the sender's span ([`set_remote_parent`]: one message, no
//! other parent) or links to it ([`link`]: batches).
//!
//! Source: W3C Trace Context 1, section 3.2: `00-<32 hex>-<16 hex>-<2 hex>`, 55 bytes.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
};

use opentelemetry::{
    Context,
    propagation::TextMapPropagator as _,
    trace::{SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState},
};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// Name of the metadata entry.
pub const TRACEPARENT: &str = "traceparent";

/// Length of a traceparent of version 00 in bytes.
pub const TRACEPARENT_LEN: usize = 55;

/// The traceparent of polls, probes and other calls that belong to no operation. No span of this trace is sampled.
pub(crate) const BACKGROUND: &str = "00-00000000000000000000000000000001-0000000000000001-00";

/// The trace ID in [`BACKGROUND`].
pub(crate) const BACKGROUND_TRACE: TraceId = TraceId::from_bytes(1_u128.to_be_bytes());

/// Whether this process exports spans: only then is its decision not to sample worth passing on.
static EXPORTING: AtomicBool = AtomicBool::new(false);

/// Whether spans need a trace context. Not in a process that exports none and was never called with one: it is spared their cost.
static TRACED: AtomicBool = AtomicBool::new(true);

pub(crate) fn set_exporting(exporting: bool) {
    EXPORTING.store(exporting, Ordering::Relaxed);
    TRACED.store(exporting, Ordering::Relaxed);
}

/// A caller has a trace: spans that begin from now on can pass it on.
pub(crate) fn set_traced() {
    TRACED.store(true, Ordering::Relaxed);
}

pub(crate) fn is_traced() -> bool {
    TRACED.load(Ordering::Relaxed)
}

/// Whether a call that starts here belongs to no operation, and would otherwise be exported as a trace of its own.
pub(crate) fn is_background() -> bool {
    EXPORTING.load(Ordering::Relaxed) && Span::current().is_none()
}

/// The traceparent of the current span.
///
/// `None` outside of a trace, and in a process that exports nothing and is not part of a sampled trace:
/// whoever is called then decides for itself.
#[must_use]
pub fn current() -> Option<String> {
    of(&Span::current())
}

/// The traceparent of a span, see [`current`].
#[must_use]
pub fn of(span: &Span) -> Option<String> {
    let context = is_traced().then(|| span.context())?;
    let context = context.span().span_context().clone();
    let wanted = context.is_sampled() || EXPORTING.load(Ordering::Relaxed);
    (context.is_valid() && wanted).then(|| format(&context))
}

fn format(context: &SpanContext) -> String {
    let mut carrier = HashMap::<String, String>::new();
    let context = Context::new().with_remote_span_context(context.clone());
    TraceContextPropagator::new().inject_context(&context, &mut carrier);
    carrier.remove(TRACEPARENT).unwrap_or_default()
}

/// The traceparent of a trace context in binary form; empty if an ID is zero.
#[must_use]
pub fn format_ids(trace_id: [u8; 16], span_id: [u8; 8], flags: u8) -> String {
    let (trace_id, span_id) = (TraceId::from_bytes(trace_id), SpanId::from_bytes(span_id));
    format(&SpanContext::new(trace_id, span_id, TraceFlags::new(flags), true, TraceState::NONE))
}

/// Parses a traceparent. Of a later version, only the fields of version 00 are read.
#[must_use]
pub fn parse(traceparent: &str) -> Option<SpanContext> {
    // The propagator would pad truncated IDs with zeros.
    if traceparent.len() < TRACEPARENT_LEN {
        return None;
    }
    let carrier = HashMap::from([(TRACEPARENT.to_owned(), traceparent.to_owned())]);
    let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier);
    Some(context.span().span_context().clone()).filter(SpanContext::is_valid)
}

/// Makes a span that was not yet entered the child of a span in another process. Text that is no
/// traceparent is ignored: a trace is never worth a failed call.
pub fn set_remote_parent(span: &Span, traceparent: &str) {
    let Some(parent) = parse(traceparent) else { return };
    if let Err(err) = span.set_parent(Context::new().with_remote_span_context(parent)) {
        tracing::trace!(%err, "cannot set the remote parent of the span");
    }
}

/// Links a span to one in another process: for batches, which have many origins. Text that is no
/// traceparent is ignored.
pub fn link(span: &Span, traceparent: &str) {
    if let Some(origin) = parse(traceparent) {
        span.add_link(origin);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::rpc::tests::recorder;

    const SAMPLE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn a_traceparent_survives_the_round_trip() {
        let context = parse(SAMPLE).unwrap();

        assert!(context.is_remote() && context.is_sampled());
        assert_eq!(format(&context), SAMPLE);
        assert_eq!(format_ids(context.trace_id().to_bytes(), context.span_id().to_bytes(), 1), SAMPLE);
    }

    #[test]
    fn the_current_span_carries_the_remote_trace_on() {
        let recorder = recorder();
        let _default = tracing::subscriber::set_default(recorder.subscriber());

        let span = tracing::info_span!("apply");
        set_remote_parent(&span, SAMPLE);
        let carried = span.in_scope(current).unwrap();

        assert_eq!(carried.len(), TRACEPARENT_LEN);
        assert_eq!(carried[..36], SAMPLE[..36], "same trace");
        assert_ne!(carried[36..52], SAMPLE[36..52], "another span");
    }

    #[test]
    fn the_background_trace_is_valid_and_not_sampled() {
        let context = parse(BACKGROUND).unwrap();
        assert_eq!((context.trace_id(), context.is_sampled()), (BACKGROUND_TRACE, false));
    }

    #[test]
    fn outside_of_a_trace_there_is_no_traceparent() {
        assert_eq!(current(), None);
    }

    #[test]
    fn a_link_names_the_origin() {
        let recorder = recorder();
        let _default = tracing::subscriber::set_default(recorder.subscriber());

        let span = tracing::info_span!("batch");
        link(&span, SAMPLE);
        link(&span, "nonsense");
        drop(span);

        let batch = recorder.span("batch");
        assert_eq!(batch.links.links.len(), 1);
        assert_eq!(format(&batch.links.links[0].span_context), SAMPLE);
    }

    #[test]
    fn what_is_no_traceparent_is_refused() {
        for bad in [
            "",
            "00-af-b7-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-x",
            "000af7651916cd43dd8448eb211c80319c-b7ad6b71692033310-01x",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_later_version_with_more_fields_is_read() {
        assert!(parse("01-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more").is_some());
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,80}") {
            let _ = parse(&text);
        }

        #[test]
        fn every_valid_context_survives(trace in 1u128.., span in 1u64.., sampled: bool) {
            let text = format!("00-{trace:032x}-{span:016x}-{:02x}", u8::from(sampled));
            prop_assert_eq!(format(&parse(&text).unwrap()), text);
        }
    }
}
