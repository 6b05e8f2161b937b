//! The REST API of Proxmox VE as a translation onto the gRPC services.
//!
//! The crate has no state and no authorization. It sends gRPC calls through a [`Backend`]: the router of gatewayd, with the
//! credentials of the HTTP request, or gatewayd's Unix socket for `pvesh`.
//!
//! | module | contents |
//! |---|---|
//! | `server/`, `credentials.rs` | HTTP requests and responses; tickets and tokens in headers |
//! | `route.rs`, `table.rs`, `routes/` | a route, the lookup by path, and the routes of each area |
//! | `param.rs`, `decode.rs`, `multipart.rs` | parameter schemas; forms, JSON and uploads |
//! | `unimplemented.rs` | the parameters that have no effect or are rejected |
//! | `context.rs`, `channel.rs`, `reply.rs` | what a handler works with |
//! | `error.rs`, `wording.rs` | HTTP statuses, and the error texts that clients match |
//! | `console/` | the WebSocket of a display or a terminal |
//! | `openapi.rs` | the OpenAPI description |

mod channel;
mod console;
mod context;
mod credentials;
mod decode;
mod error;
mod multipart;
mod openapi;
mod param;
mod reply;
mod route;
mod routes;
mod server;
mod table;
mod unimplemented;
mod wording;

pub use channel::Backend;
pub(crate) use channel::{Channel, MESSAGE_MAX};
pub(crate) use context::Context;
pub use error::{Error, Result};
pub use http::Method;
pub use multipart::Upload;
pub use param::Param;
pub use reply::Reply;
pub use route::Route;
pub use routes::replication::replication_job;
pub use server::{Authenticate, serve, upgrade::Tunnel};
pub use table::{call, children, routes_at};
pub use wording::{Call, Verb};

/// The version of Proxmox VE whose API is implemented. Clients choose their calls by it.
pub const API_VERSION: &str = "9.2.0";
