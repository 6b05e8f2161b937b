//! Unary calls between two programs of a node, without HTTP/2.
//!
//! A small call spends more CPU time in HTTP/2 (header compression, stream states, flow control, hand-overs between tasks) than
//! in its handler. Here a request and its response are one frame each. Only the transport differs: the call passes the same
//! layers and the same router, with the same metadata and peer credentials.
//!
//! A daemon serves this on a second socket. Streams and large requests need flow control and use HTTP/2, as does every call
//! while that socket is missing or full. The protocol is internal and is not negotiated: a new format needs a new socket name.
//!
//! - `frame.rs`: the wire format, and a buffered connection
//! - `body.rs`: collecting and replaying a body
//! - `client.rs`, `server.rs`: the two ends
//! - `probe.rs`: detecting a hung server

mod body;
pub(crate) mod client;
mod frame;
mod probe;
pub(crate) mod server;
#[cfg(test)]
mod tests;
