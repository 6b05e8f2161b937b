//! Connects to another node's gateway, authenticated by a pinned fingerprint (see [`crate::tls`]).

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate_daemon::{
    client::{DaemonChannel, traced},
    coalesce::{Coalesced, Writes},
    scoped::{self, ScopedIp},
    telemetry::chain,
    transport,
};
use quorate_types::Reason;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::Uri;

use crate::{
    fingerprint::Fingerprint,
    identity::Identity,
    tls::{self, FingerprintMismatch},
};

/// Port of a gateway unless an address says otherwise.
pub const PORT: u16 = quorate_daemon::node::GATEWAY_PORT;

/// A failed connection to a member.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The name does not resolve.
    #[error(
        "'{address}' does not resolve to an address; specify the IP address of a member, or correct the name"
    )]
    Unresolvable {
        /// What was given.
        address: String,
    },
    /// The TCP connection failed.
    #[error("cannot connect to the gateway at {address}; check the address, and that the node is running")]
    Unreachable {
        /// The address.
        address: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The connection or the handshake timed out.
    #[error("{address} did not respond within {} s; check for a firewall in between", limit.as_secs())]
    TimedOut {
        /// The address.
        address: String,
        /// How long it was tried.
        limit: Duration,
    },
    /// The peer has another certificate than the pinned one.
    #[error(
        "{address} is not the expected cluster: its fingerprint is {found}, expected {expected}; \
         the token (or the fingerprint given with it) and this member belong to different clusters; issue a token \
         on a member of the cluster to join",
        found = mismatch.found,
        expected = mismatch.expected
    )]
    OtherCluster {
        /// The address.
        address: String,
        /// Both fingerprints.
        mismatch: FingerprintMismatch,
    },
    /// The TLS handshake failed.
    #[error(
        "the TLS handshake with {address} failed: it is not a gateway, or it rejects this node's certificate"
    )]
    Tls {
        /// The address.
        address: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

impl DialError {
    /// The reason code.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::Unresolvable { .. } => Reason::PeerUnresolvable,
            Self::Unreachable { .. } => Reason::PeerUnreachable,
            Self::TimedOut { .. } => Reason::PeerTimeout,
            Self::OtherCluster { .. } => Reason::FingerprintMismatch,
            Self::Tls { .. } => Reason::PeerTlsFailed,
        }
    }
}

/// `host:port` with [`PORT`] where the text has none.
#[must_use]
pub fn with_port(address: &str) -> String {
    if let Ok(host) = address.trim_matches(['[', ']']).parse::<ScopedIp>() {
        return if host.ip.is_ipv4() { format!("{host}:{PORT}") } else { format!("[{host}]:{PORT}") };
    }
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if has_port { address.to_owned() } else { format!("{address}:{PORT}") }
}

/// The port of `host:port`, if it is a number outside 1 to 65535.
#[must_use]
pub fn impossible_port(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    let is_number = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    let has_host = !host.contains(':') || host.starts_with('[') && host.ends_with(']');
    (is_number && has_host && !port.parse::<u16>().is_ok_and(|port| port > 0)).then_some(port)
}

/// Interval of HTTP/2 pings while calls are open: a host that lost power does not close its connections.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Timeout of a ping, generous enough for a busy host.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Flow-control window of a response, in bytes: what the gateway buffers for a client that does not read.
pub const STREAM_WINDOW: u32 = 256 * 1024;

/// Connects to a member as a member: at the gateway address that it has `published`, or else at its first `link` address.
/// It must have the key of its published `certificate`, if that is known.
///
/// # Errors
/// The cause, as text.
pub async fn connect_to_member(
    identity: &Identity,
    published: Option<String>,
    link: Option<&str>,
    certificate: Option<String>,
    limit: Duration,
) -> Result<DaemonChannel, String> {
    let address = member_address(published, link).ok_or("it has no address in corosync.conf")?;
    let ca = identity.ca_fingerprint().ok_or("this node has no certificate of the cluster")?;
    let config = tls::member_config(ca, Some(identity), certificate).map_err(|error| chain(&error))?;
    connect(&address, config, limit).await.map_err(|error| chain(&error))
}

/// The gateway address that a member has `published`, or else its first `link` address.
#[must_use]
pub fn member_address(published: Option<String>, link: Option<&str>) -> Option<String> {
    // The zone in corosync.conf is an interface of the member, not of this node.
    published.or_else(|| link?.split('%').next().map(with_port))
}

/// The CA of the gateway at `address`, if it responds and has one. This authenticates nothing.
pub async fn presented_ca(address: &str, limit: Duration) -> Option<CertificateDer<'static>> {
    let probe = dial(address, tls::client_config(Fingerprint::of(&[]), None).ok()?, limit).await;
    let Err(DialError::OtherCluster { mismatch, .. }) = probe else { return None };
    let stream = dial(address, tls::client_config(mismatch.server, None).ok()?, limit).await.ok()?;
    stream.get_ref().1.peer_certificates()?.get(1).cloned()
}

/// Connects to a gateway. The channel reconnects when the connection is lost.
///
/// # Errors
/// [`DialError`].
pub async fn connect(
    address: &str,
    config: Arc<ClientConfig>,
    limit: Duration,
) -> Result<DaemonChannel, DialError> {
    Ok(channel(dial(address, config.clone(), limit).await?, address, config, limit))
}

/// A channel that begins with an established connection.
pub(crate) fn channel(
    stream: TlsStream<TcpStream>,
    address: &str,
    config: Arc<ClientConfig>,
    limit: Duration,
) -> DaemonChannel {
    let first = Arc::new(Mutex::new(Some(stream)));
    let again = address.to_owned();
    let connector = tower::service_fn(move |_: Uri| {
        let ready = first.lock().take();
        let (again, config) = (again.clone(), config.clone());
        async move {
            let stream = match ready {
                Some(stream) => stream,
                None => dial(&again, config, limit).await.map_err(io::Error::other)?,
            };
            io::Result::Ok(TokioIo::new(Coalesced::new(stream, Writes::Coalesced)))
        }
    });
    let endpoint = transport::endpoint("http://member")
        .initial_stream_window_size(STREAM_WINDOW)
        .connect_timeout(limit)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    traced(endpoint.connect_with_connector_lazy(connector))
}

pub(crate) async fn dial(
    address: &str,
    config: Arc<ClientConfig>,
    limit: Duration,
) -> Result<TlsStream<TcpStream>, DialError> {
    let address = address.to_owned();
    let timed_out = DialError::TimedOut { address: address.clone(), limit };
    tokio::time::timeout(limit, dial_unlimited(address, config)).await.unwrap_or(Err(timed_out))
}

async fn dial_unlimited(
    address: String,
    config: Arc<ClientConfig>,
) -> Result<TlsStream<TcpStream>, DialError> {
    let found: Vec<SocketAddr> = match scoped::lookup(&address).await {
        Ok(found) => found,
        Err(source) if source.kind() == io::ErrorKind::AddrNotAvailable => {
            return Err(DialError::Unreachable { address, source });
        }
        Err(_) => Vec::new(),
    };
    if found.is_empty() {
        return Err(DialError::Unresolvable { address });
    }
    let unreachable = |source| DialError::Unreachable { address: address.clone(), source };
    let stream = TcpStream::connect(&found[..]).await.map_err(unreachable)?;
    // Nagle's algorithm would delay the handshake. A failure only costs latency.
    let _ = stream.set_nodelay(true);
    let name = ServerName::IpAddress(found[0].ip().into());
    TlsConnector::from(config).connect(name, stream).await.map_err(|source| {
        match tls::fingerprint_mismatch(&source) {
            Some(mismatch) => DialError::OtherCluster { address, mismatch },
            None => DialError::Tls { address, source },
        }
    })
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::fingerprint::Fingerprint;

    fn config() -> Arc<ClientConfig> {
        tls::client_config(Fingerprint([0; 32]), None).unwrap()
    }

    #[test]
    fn a_port_that_cannot_be_is_told_apart_from_an_address() {
        for (address, port) in [("n1:0", "0"), ("n1:65536", "65536"), ("[fd00::1]:99999", "99999")] {
            assert_eq!(impossible_port(address), Some(port), "{address}");
        }
        for address in ["n1", "n1:8006", "fd00::99999", "fd00::1", "[fd00::1]:1", "n1:", "n1:x"] {
            assert_eq!(impossible_port(address), None, "{address}");
        }
    }

    async fn refused(address: &str, limit: Duration) -> DialError {
        dial(address, config(), limit).await.err().unwrap()
    }

    #[test]
    fn an_address_without_port_gets_the_gateways() {
        let table = [
            ("n1", "n1:8006"),
            ("n1:9006", "n1:9006"),
            ("10.0.0.1", "10.0.0.1:8006"),
            ("10.0.0.1:9006", "10.0.0.1:9006"),
            ("fd00::1", "[fd00::1]:8006"),
            ("fe80::1%eth0", "[fe80::1%eth0]:8006"),
            ("[fe80::1%eth0]:9006", "[fe80::1%eth0]:9006"),
            ("[fd00::1]", "[fd00::1]:8006"),
            ("[fd00::1]:9006", "[fd00::1]:9006"),
        ];
        for (given, expected) in table {
            assert_eq!(with_port(given), expected);
        }
    }

    #[tokio::test]
    async fn each_way_not_to_reach_a_member_has_its_own_error() {
        let patient = Duration::from_secs(20);
        assert_eq!(refused("no-such-host.invalid:8006", patient).await.reason(), Reason::PeerUnresolvable);

        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = closed.local_addr().unwrap().to_string();
        let silent = refused(&address, Duration::from_millis(50)).await;
        assert_eq!(silent.reason(), Reason::PeerTimeout);
        drop(closed);
        assert_eq!(refused(&address, patient).await.reason(), Reason::PeerUnreachable);
    }
}
