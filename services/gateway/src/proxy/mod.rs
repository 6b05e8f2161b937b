//! The path of a call, from the listening socket to a daemon or another node.
//!
//! | file | holds |
//! |---|---|
//! | `listen.rs`, `ports.rs`, `serve.rs` | binding the ports, with retries; TLS handshakes and HTTP connections |
//! | `addresses.rs` | listeners on the host's other addresses and on the floating address |
//! | `limits.rs`, `connections.rs`, `anonymous.rs` | limits of the ports; connection pools; requests before login |
//! | `router.rs` | authorization and dispatch |
//! | `incarnation.rs` | the precondition that a VMID still belongs to the guest that the caller saw |
//! | `local.rs`, `daemons.rs` | forwarding to this node's daemons |
//! | `remote.rs`, `guest_routing.rs` | forwarding to another node, by name or by guest |
//! | `abort.rs`, `framing.rs` | aborting calls whose credentials were revoked; frames and messages of forwarded bodies |
//! | `revocation.rs`, `messages.rs` | when open calls are checked again; reading a request and filtering a response |
//! | `health.rs` | one health service for the whole node |

pub mod abort;
pub mod addresses;
pub mod anonymous;
pub mod connections;
pub mod daemons;
pub mod framing;
pub mod guest_routing;
pub mod health;
mod incarnation;
pub mod limits;
pub mod listen;
pub mod local;
mod messages;
pub mod ports;
pub mod remote;
mod revocation;
pub mod router;
pub mod serve;
