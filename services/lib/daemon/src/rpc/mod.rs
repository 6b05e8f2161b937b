//! Per-call instrumentation: a span, a trace context and a duration.
//!
//! - `call.rs`: the lifecycle of a call, from its headers to the end of its last stream
//! - `body.rs`: a response body that reads the status from the trailers
//! - `server.rs`, `client.rs`: the layers
//! - `names.rs`: every name that dashboards and trace queries rely on
//! - `oversize.rs`: size limits of metadata and error statuses
//! - `metrics.rs`: durations of served calls
//! - `local.rs`: the HTTP/2 client of a Unix socket
//! - `unary/`, `duplex.rs`: transports within a node without HTTP/2, for unary calls and for one busy stream
//! - `framing.rs`: their buffers

pub mod body;
mod call;
pub mod client;
pub mod duplex;
mod framing;
pub(crate) mod local;
pub mod metrics;
pub mod names;
pub mod oversize;
pub mod server;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod unary;
