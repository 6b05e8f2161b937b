//! Evacuation: migrating all guests off a node, a few at a time.
//!
//! The coordinating node calls only its own daemons, which forward to each guest's owner. The other nodes therefore need no
//! clusterd.
//!
//! | file | holds |
//! |---|---|
//! | `service.rs` | [`Service`]: the gRPC service |
//! | `options.rs` | validation of a request |
//! | `placement.rs` | the targets, from had's planner |
//! | `evacuation.rs` | the procedure: hands the guests to had's mover, and journals their outcomes |
//! | `events.rs` | progress events and their text |
//! | `clients.rs` | calls to the local daemons |

mod clients;
mod evacuation;
mod events;
mod options;
mod placement;
mod service;
#[cfg(test)]
mod tests;

pub use self::service::Service;
