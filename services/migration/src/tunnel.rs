//! The connections that carry memory and disks: from a socket of the source's QEMU to one of the target's.
//!
//! QEMU connects to sockets of its own node only. Each of its connections is one between the nodes, which says first what it
//! carries (`migration_core::greeting`). Closing the tunnel is a cancel that always works, even when QEMU answers nothing.
//! Memory in clear and without a limit needs nobody between: that connection is lent to QEMU (`lend.rs`).

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use migration_core::greeting::{self, LINE_MAX, Protection, Purpose};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::ServerName;
use socket2::TcpKeepalive;
use tokio::{
    io::{
        AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
        copy_bidirectional_with_sizes,
    },
    net::{TcpListener, TcpSocket, TcpStream, UnixStream},
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream, server};
use tokio_stream::StreamExt as _;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::{
    lend::{GuestSocket, lend},
    throttle::{Throttle, Throttled},
};

/// Ports of the data, one for each guest that arrives: firewalls know them. Source: Proxmox VE's range.
const PORTS: std::ops::RangeInclusive<u16> = 60_000..=60_050;
/// Bytes that are read at a time.
const BUFFER: usize = 256 * 1024;
/// Bytes that may wait for the network, besides those that are on their way.
const UNSENT: u32 = 512 * 1024;
/// Bytes of a volume that may be under way.
pub(crate) const WINDOW: u32 = 8 << 20;
/// The channel for the bytes of volumes.
pub(crate) const VOLUMES: &str = "volumes";
/// The channel for memory whose connection both QEMUs get. The target answers with an empty line when its own can fetch it.
pub(crate) const LENT: &str = "memory-lent";
/// How long a connection may take until it carries data.
const GREETING: Duration = Duration::from_secs(10);
/// Sent data that nobody acknowledges for so long ends the connection.
const UNACKNOWLEDGED: Duration = Duration::from_secs(30);
/// A connection that is silent for so long is asked for a sign of life.
const SILENT: Duration = Duration::from_secs(5);

/// Where the data of one migration goes, as the source sees it.
#[derive(Clone)]
pub(crate) struct Way {
    pub(crate) id: String,
    pub(crate) secret: String,
    pub(crate) endpoint: String,
    pub(crate) target: ServerName<'static>,
    pub(crate) tls: Arc<ClientConfig>,
    pub(crate) throttle: Throttle,
}

/// The source's end of one channel: takes QEMU's connections at a socket until `closed`.
/// What breaks before data flows is told to `broken`.
pub(crate) fn listen(
    way: Way,
    channel: &'static str,
    protection: Protection,
    socket: &Path,
    closed: CancellationToken,
    broken: impl Fn(String) + Clone + Send + 'static,
) -> io::Result<()> {
    let listener = GuestSocket::bind(socket)?;
    tokio::spawn(async move {
        while let Some(Ok(qemu)) = closed.run_until_cancelled(listener.accept()).await {
            let (way, closed, broken) = (way.clone(), closed.clone(), broken.clone());
            tokio::spawn(async move {
                let carried = closed.run_until_cancelled(outgoing(way, channel, protection, qemu)).await;
                if let Some(Err(error)) = carried {
                    broken(error.to_string());
                }
            });
        }
    });
    Ok(())
}

async fn outgoing(way: Way, channel: &str, protection: Protection, qemu: UnixStream) -> io::Result<()> {
    let part = way.throttle.part(BUFFER);
    let throttled = |qemu| Throttled::new(qemu, way.throttle.clone());
    match protection {
        Protection::Plain => {
            let mut stream = way.dial(protection).await?;
            stream.write_all(way.purpose(channel).as_bytes()).await?;
            if channel == LENT {
                limit(line(&mut stream)).await?;
                return lend(stream, qemu).await;
            }
            carry(throttled(qemu), stream, part).await
        }
        Protection::Tls => carry(throttled(qemu), way.secured(channel).await?, part).await,
    }
}

impl Way {
    async fn dial(&self, protection: Protection) -> io::Result<TcpStream> {
        let mut stream = limit(connect(self.endpoint.parse().map_err(io::Error::other)?)).await?;
        tune(&stream)?;
        stream.write_all(greeting::opening(protection).as_bytes()).await?;
        Ok(stream)
    }

    fn purpose(&self, channel: &str) -> String {
        let (id, channel, secret) = (self.id.clone(), channel.to_owned(), self.secret.clone());
        Purpose { id, channel, secret }.line()
    }

    /// An encrypted connection for a channel.
    pub(crate) async fn secured(&self, channel: &str) -> io::Result<TlsStream<TcpStream>> {
        let stream = self.dial(Protection::Tls).await?;
        // Megabytes that wait in the kernel fall out of the CPU's cache, and QEMU takes them for sent when it stops the guest.
        socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT)?;
        let connector = TlsConnector::from(self.tls.clone());
        let mut stream = limit(connector.connect(self.target.clone(), stream)).await?;
        stream.get_mut().1.set_buffer_limit(Some(2 * BUFFER));
        stream.write_all(self.purpose(channel).as_bytes()).await?;
        Ok(stream)
    }
}

/// What the target takes.
#[derive(Clone)]
pub(crate) struct Entrance {
    pub(crate) id: String,
    pub(crate) secret: String,
    /// Where QEMU waits, if the guest runs.
    pub(crate) qemu: Option<Sockets>,
    /// What is served to who brings volumes.
    pub(crate) volumes: Routes,
    /// Memory may come in clear.
    pub(crate) plain_memory: bool,
    pub(crate) tls: Arc<ServerConfig>,
}

/// Sockets of the target's QEMU.
#[derive(Clone)]
pub(crate) struct Sockets {
    /// Where it takes the memory.
    pub(crate) memory: PathBuf,
    /// Where it serves the disks.
    pub(crate) disks: PathBuf,
}

/// Where a connection leads.
#[derive(Debug, PartialEq, Eq)]
enum Goal<'a> {
    /// To a socket of QEMU.
    Qemu(&'a Path),
    /// To QEMU itself, for which it is fetched at a socket.
    Lent(&'a Path),
    /// To this daemon, which writes volumes.
    Volumes,
}

/// The target's end: takes connections until `closed`. Gives the address.
pub(crate) async fn accept(
    address: IpAddr,
    entrance: Entrance,
    closed: CancellationToken,
) -> io::Result<SocketAddr> {
    let listener = bind(address).await?;
    let bound = listener.local_addr()?;
    tokio::spawn(async move {
        while let Some(Ok((stream, from))) = closed.run_until_cancelled(listener.accept()).await {
            let (entrance, closed) = (entrance.clone(), closed.clone());
            tokio::spawn(async move {
                if let Some(Err(error)) = closed.run_until_cancelled(incoming(entrance, stream)).await {
                    tracing::info!(%from, %error, "a connection of a migration ended");
                }
            });
        }
    });
    Ok(bound)
}

/// The first free port of the range.
async fn bind(address: IpAddr) -> io::Result<TcpListener> {
    let mut last = io::Error::from(io::ErrorKind::AddrInUse);
    for port in PORTS {
        match TcpListener::bind((address, port)).await {
            Ok(listener) => return Ok(listener),
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn incoming(entrance: Entrance, mut stream: TcpStream) -> io::Result<()> {
    tune(&stream)?;
    let opening = limit(line(&mut stream)).await?;
    match greeting::parse_opening(&opening).map_err(io::Error::other)? {
        Protection::Plain => {
            let purpose = limit(line(&mut stream)).await?;
            match admit(&entrance, &purpose, Protection::Plain)? {
                Goal::Qemu(socket) => carry(to_qemu(socket).await?, stream, BUFFER).await,
                Goal::Lent(socket) => {
                    let socket = GuestSocket::bind(socket)?;
                    stream.write_all(b"\n").await?;
                    let guestd = limit(socket.accept()).await?;
                    drop(socket);
                    lend(stream, guestd).await
                }
                Goal::Volumes => Err(refused()),
            }
        }
        Protection::Tls => {
            let acceptor = TlsAcceptor::from(entrance.tls.clone());
            // By itself rustls asks the kernel for 4 KiB at a time.
            let mut stream = limit(acceptor.accept(BufReader::with_capacity(BUFFER, stream))).await?;
            let purpose = limit(line(&mut stream)).await?;
            match admit(&entrance, &purpose, Protection::Tls)? {
                Goal::Qemu(socket) => carry(to_qemu(socket).await?, stream, BUFFER).await,
                Goal::Lent(_) => Err(refused()),
                Goal::Volumes => take_volumes(entrance.volumes.clone(), stream).await,
            }
        }
    }
}

async fn to_qemu(socket: &Path) -> io::Result<UnixStream> {
    let qemu = UnixStream::connect(socket).await?;
    // With less, each piece is written in parts, and each part wakes QEMU.
    socket2::SockRef::from(&qemu).set_send_buffer_size(2 * BUFFER)?;
    Ok(qemu)
}

/// Serves one connection.
async fn take_volumes(routes: Routes, stream: server::TlsStream<BufReader<TcpStream>>) -> io::Result<()> {
    // tonic serves only the kinds of streams that it knows.
    let (served, pipe) = tokio::io::duplex(BUFFER);
    let server = tonic::transport::Server::builder()
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .add_routes(routes);
    // Served until this is dropped, when the source has left: a server whose connections end would refuse calls at once.
    let connection = tokio_stream::once(Ok::<_, io::Error>(served)).chain(tokio_stream::pending());
    tokio::select! {
        ended = server.serve_with_incoming_shutdown(connection, std::future::pending()) => ended.map_err(io::Error::other),
        ended = carry(pipe, stream, BUFFER) => ended,
    }
}

fn refused() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "a connection that was not agreed on")
}

/// Where a connection may go: disks never in clear, memory only if that was asked for.
fn admit<'a>(entrance: &'a Entrance, purpose: &[u8], protection: Protection) -> io::Result<Goal<'a>> {
    let purpose = Purpose::parse(purpose).map_err(io::Error::other)?;
    if purpose.id != entrance.id || purpose.secret != entrance.secret {
        return Err(refused());
    }
    match (purpose.channel.as_str(), protection, &entrance.qemu) {
        ("memory", Protection::Tls, Some(qemu)) => Ok(Goal::Qemu(&qemu.memory)),
        ("memory", Protection::Plain, Some(qemu)) if entrance.plain_memory => Ok(Goal::Qemu(&qemu.memory)),
        (LENT, Protection::Plain, Some(qemu)) if entrance.plain_memory => Ok(Goal::Lent(&qemu.memory)),
        ("disks", Protection::Tls, Some(qemu)) => Ok(Goal::Qemu(&qemu.disks)),
        (VOLUMES, Protection::Tls, _) => Ok(Goal::Volumes),
        _ => Err(refused()),
    }
}

/// One short line, byte by byte: what follows belongs to QEMU.
async fn line(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    while line.len() < LINE_MAX {
        match stream.read_u8().await? {
            b'\n' => return Ok(line),
            byte => line.push(byte),
        }
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "no end of a line"))
}

async fn limit<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(GREETING, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Connects with the host's congestion control, unless that is BBR. On a fast network its pacing costs a seventh of the speed, and
/// every ten seconds it nearly stops for 200 ms to measure the round trip: also while the guest stands still.
async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    let options = socket2::SockRef::from(&socket);
    if options.tcp_congestion()?.starts_with(b"bbr")
        && let Err(error) = options.set_tcp_congestion(b"cubic")
    {
        tracing::debug!(%error, "the migration goes with BBR");
    }
    socket.connect(address).await
}

fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    // Also where nothing is under way: who waits for the last word of a node that has lost its power would wait for ever.
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENT).with_interval(SILENT))?;
    socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED))
}

/// Carries both ways until both have ended. That QEMU leaves without a farewell is no error.
async fn carry(
    mut qemu: impl AsyncRead + AsyncWrite + Unpin,
    mut other: impl AsyncRead + AsyncWrite + Unpin,
    part: usize,
) -> io::Result<()> {
    match copy_bidirectional_with_sizes(&mut qemu, &mut other, part, BUFFER).await {
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "0123456789abcdef0123456789abcdef";

    fn line(channel: &str, secret: &str) -> String {
        let (id, channel, secret) = ("m100-1".to_owned(), channel.to_owned(), secret.to_owned());
        Purpose { id, channel, secret }.line().trim_end().to_owned()
    }

    /// Whether an entrance lets a connection in.
    fn admits(plain_memory: bool, line: &str, protection: Protection) -> bool {
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(rustls::server::ResolvesServerCertUsingSni::new()));
        let entrance = Entrance {
            id: "m100-1".to_owned(),
            secret: SECRET.to_owned(),
            qemu: Some(Sockets { memory: "memory".into(), disks: "disks".into() }),
            volumes: Routes::default(),
            plain_memory,
            tls: Arc::new(config),
        };
        admit(&entrance, line.as_bytes(), protection).is_ok()
    }

    #[test]
    fn disks_are_never_taken_in_clear_and_memory_only_where_that_was_asked_for() {
        for insecure in [false, true] {
            assert!(admits(insecure, &line("disks", SECRET), Protection::Tls));
            assert!(!admits(insecure, &line("disks", SECRET), Protection::Plain));
            assert!(admits(insecure, &line(VOLUMES, SECRET), Protection::Tls));
            assert!(!admits(insecure, &line(VOLUMES, SECRET), Protection::Plain));
            assert!(admits(insecure, &line("memory", SECRET), Protection::Tls));
            assert_eq!(admits(insecure, &line("memory", SECRET), Protection::Plain), insecure);
            assert_eq!(admits(insecure, &line(LENT, SECRET), Protection::Plain), insecure);
        }
    }

    #[test]
    fn who_does_not_know_the_secret_is_refused() {
        assert!(!admits(true, &line("memory", "another"), Protection::Plain));
        assert!(!admits(true, "nonsense", Protection::Plain));
    }
}
