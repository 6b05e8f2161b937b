//! The probe engine of `pvecm netcheck`: measures loss, latency, MTU and clock skew between all pairs of hosts.
//!
//! Every host runs it with the same address list, probes the others and answers their probes. No shared secret exists before
//! a cluster does, so datagrams are not authenticated. They carry a hash of the address list, only listed addresses get a
//! reply, no reply is longer than its request, and replies are rate-limited.
//!
//! - `check.rs`: the sans-IO state machine of one host
//! - `datagram.rs`: the wire format
//! - `summary.rs`: the samples of one direction, and their statistics
//! - `mtu.rs`: path MTU discovery
//! - `verdict.rs`, `report.rs`: limits and the capacity estimate; JSON and text
//! - `driver.rs`: sockets, clock and progress line

mod check;
mod datagram;
mod driver;
mod mtu;
mod report;
mod summary;
mod verdict;

use std::io;

pub use self::{
    check::Plan,
    driver::Endpoints,
    report::Report,
    verdict::{Limits, Verdict},
};

/// Runs this host's part of a check, showing progress on standard error, and rates all pairs against `limits`.
///
/// # Errors
/// If a socket cannot be opened or used.
pub async fn run(endpoints: &Endpoints, plan: Plan, limits: Limits) -> io::Result<Report> {
    let check = driver::run(endpoints, plan).await?;
    Ok(Report::new(&endpoints.nodes, endpoints.me, &check.rows(), limits, check.dropped()))
}
