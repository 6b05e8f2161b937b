//! HTTP/2 settings for long-lived connections between trusted peers: local programs and cluster members.
//!
//! The `h2` crate protects itself from abusive peers with budgets, and closes the whole connection when one is exceeded. Its
//! defaults assume one client per connection. Ours carry the calls of all clients, so one slow or impatient client would end
//! the calls of all others.
//!
//! | budget | default | exceeded by | here |
//! |---|---|---|---|
//! | unread small DATA frames | half the connection window | a stream of small messages whose reader stalls | [`CONNECTION_WINDOW`] |
//! | streams reset before they were accepted | 20 | calls that time out while a daemon is busy | [`PENDING_RESETS_MAX`] |
//! | frames for streams that were reset | 1,024 per connection | cancelled and rejected calls, over time | no limit |
//! | size of a header block | four times 16 KiB | oversized metadata or error text | [`HEADER_LIST_MAX`]; see `rpc/oversize.rs` |
//! | empty DATA frames that do not end a stream | 100 per connection | a proxy that forwards them | fixed: the gateway drops them |

use tonic::transport::{Endpoint, Server};

/// Flow-control window of a connection, in bytes. It is credit, not an allocation: stream windows bound the memory. It is far
/// above any stream window so that stalled streams do not block the others.
pub const CONNECTION_WINDOW: u32 = 1 << 30;

/// Streams that the peer may reset before the server has accepted them.
pub const PENDING_RESETS_MAX: usize = 1 << 16;

/// Bytes of a header block that the transport accepts. Far above [`crate::rpc::oversize::METADATA_MAX`], so that the caller gets
/// an error that names the limit.
pub const HEADER_LIST_MAX: u32 = 1 << 20;

/// A server for trusted peers. It also speaks HTTP/1.1, for `/metrics`.
#[must_use]
pub fn server() -> Server {
    Server::builder()
        .accept_http1(true)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .http2_max_local_error_reset_streams(None)
        .http2_max_header_list_size(HEADER_LIST_MAX)
}

/// A client of a trusted peer. `uri` only names the peer: the caller supplies the connector.
#[must_use]
pub fn endpoint(uri: &'static str) -> Endpoint {
    Endpoint::from_static(uri)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_max_local_error_reset_streams(None)
        .http2_max_header_list_size(HEADER_LIST_MAX)
}
