//! The limits of the gateway's TCP ports. `docs/reference/limits.md` documents them.

use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Unauthenticated connections from one address (one /64 for IPv6), handshakes included.
pub const ANONYMOUS_PER_ADDRESS: usize = 128;
/// Concurrent calls without credentials on one connection.
pub const ANONYMOUS_CALLS: usize = 8;
/// Bytes of a request without credentials. The largest login, a handover ticket, has less than 1 KiB.
pub const ANONYMOUS_REQUEST_MAX: usize = 4 * 1024;
/// Time for a request without credentials to arrive in full.
pub const ANONYMOUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of message that the gateway keeps when it rejects a call before routing it.
pub const REJECTION_MAX: usize = 512;
/// Concurrent credential checks for unauthenticated connections. Each holds its headers and reads from configd.
pub const VERIFICATIONS: usize = 2048;
/// The share of one address: a full connection's worth of streams.
pub const VERIFICATIONS_PER_ADDRESS: usize = 256;
/// Time for a TLS handshake. Source: GHSA-6vch-q96h-7gc3, for why there is a limit at all.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Unauthenticated connections at most, whatever the descriptor limit: this bounds their memory.
const ANONYMOUS_MAX: usize = 512;
/// Connections of users, and of members, at most.
const AUTHENTICATED_MAX: usize = 4096;
/// Connections to the metrics port.
const METRICS_CONNECTIONS: usize = 32;
/// The usual soft limit, assumed if the real one cannot be read.
const DESCRIPTORS_DEFAULT: u64 = 1024;

/// Pool sizes and deadlines of one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Connections that have not authenticated.
    pub anonymous: usize,
    /// Connections on which a session or a join token was accepted.
    pub users: usize,
    /// Connections with a certificate of the cluster's CA.
    pub members: usize,
    /// Time from the handshake to the first request.
    pub first_request: Duration,
    /// Time without an authenticated call after which a connection is asked to close.
    pub idle: Duration,
    /// Time from then until it is dropped. Longer than [`ANONYMOUS_REQUEST_TIMEOUT`], so that a login can finish.
    pub grace: Duration,
}

impl Limits {
    /// The limits of the TLS port. Each pool gets up to a quarter of the descriptors; the last quarter is for the Unix socket,
    /// files and outgoing connections.
    #[must_use]
    pub fn for_descriptors(descriptors: u64) -> Self {
        let quarter = usize::try_from(descriptors / 4).unwrap_or(usize::MAX).max(1);
        Self {
            anonymous: quarter.min(ANONYMOUS_MAX),
            users: quarter.min(AUTHENTICATED_MAX),
            members: quarter.min(AUTHENTICATED_MAX),
            first_request: Duration::from_secs(10),
            idle: Duration::from_secs(60),
            grace: Duration::from_secs(15),
        }
    }

    /// The limits of the metrics port, where no connection authenticates.
    #[must_use]
    pub fn for_metrics(self) -> Self {
        Self { anonymous: METRICS_CONNECTIONS, ..self }
    }
}

/// Raises the soft limit on open descriptors to the hard limit, and returns the limit in effect.
#[must_use]
pub fn raise_descriptor_limit() -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return DESCRIPTORS_DEFAULT };
    match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(error) => {
            tracing::warn!(%error, soft, hard, "cannot raise the limit on open files; accepting fewer connections");
            soft
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_pools_leave_a_quarter_of_the_descriptors() {
        for descriptors in [64, 1024, 20_000, 524_288, u64::MAX] {
            let Limits { anonymous, users, members, .. } = Limits::for_descriptors(descriptors);
            assert!((anonymous + users + members) as u64 <= descriptors / 4 * 3, "{descriptors}");
        }
        let pools = |limits: Limits| (limits.anonymous, limits.users, limits.members);
        assert_eq!(pools(Limits::for_descriptors(1024)), (256, 256, 256));
        assert_eq!(pools(Limits::for_descriptors(65_536)), (512, 4096, 4096));
    }
}
