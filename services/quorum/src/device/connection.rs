//! One connection to the server. It ends when it is dropped.

use std::{convert::Infallible, io, time::Duration};

use bytes::{Bytes, BytesMut};
use quorate_daemon::{
    Root,
    client::{DEADLINE, daemon_channel, deadline},
    telemetry::chain,
};
use quorate_proto::gateway::v1::{VerifyMembershipRequest, cluster_service_client::ClusterServiceClient};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    sync::mpsc,
    task::AbortHandle,
};
use tonic::Status;

use super::tls;

/// Commands that may wait: a node sends a handful of messages when its ring changes.
const COMMANDS_MAX: usize = 64;
/// Events that may wait for the driver.
const EVENTS_MAX: usize = 16;
/// Bytes read at a time: a reply has less than 200.
const READ_SIZE: usize = 4096;
/// How often a connected node verifies that it is still a member.
pub(super) const VERIFY_EVERY: Duration = Duration::from_secs(10);

/// The state directory of the node's identity.
const IDENTITY: &str = "gatewayd";

/// A request to the connection's task.
#[derive(Debug)]
pub(crate) enum Command {
    Send(Bytes),
    StartTls,
}

/// An event of the connection.
#[derive(Debug)]
pub(crate) enum Event {
    Connected,
    Secured,
    Received(Bytes),
    Closed(String),
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("cannot connect to {host} port {port}")]
    Connect {
        host: String,
        port: u16,
        #[source]
        source: io::Error,
    },
    #[error("the connection broke")]
    Broken(#[from] io::Error),
    #[error("the quorum device closed the connection")]
    Ended,
    #[error(transparent)]
    Certificates(#[from] tls::TlsError),
    #[error("TLS handshake with the quorum device failed")]
    Handshake(#[source] io::Error),
    #[error("clusterd cannot verify that this node is still a member")]
    Standing(#[source] Status),
    #[error("node '{by}' reports that this node was removed from the cluster")]
    Removed { by: String },
    #[error("the connection is no longer in use")]
    Unused,
}

/// A connection that is opening or established.
#[derive(Debug)]
pub(crate) struct Connection {
    commands: mpsc::Sender<Command>,
    events: mpsc::Receiver<Event>,
    task: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Connection {
    pub(crate) fn open(host: String, port: u16, root: Root) -> Self {
        let (commands, mut to_do) = mpsc::channel(COMMANDS_MAX);
        let (done, events) = mpsc::channel(EVENTS_MAX);
        let task = tokio::spawn(async move {
            let Err(error) = run(host, port, &root, &mut to_do, &done).await;
            let _ = done.send(Event::Closed(chain(&error))).await;
        });
        Self { commands, events, task: task.abort_handle() }
    }

    /// Hands over a command; false if the other end does not read.
    pub(crate) fn command(&self, command: Command) -> bool {
        self.commands.try_send(command).is_ok()
    }

    pub(crate) async fn next_event(&mut self) -> Event {
        let ended = || Event::Closed("the connection ended".to_owned());
        self.events.recv().await.unwrap_or_else(ended)
    }
}

async fn run(
    host: String,
    port: u16,
    root: &Root,
    commands: &mut mpsc::Receiver<Command>,
    events: &mpsc::Sender<Event>,
) -> Result<Infallible, ConnectionError> {
    must_be_member(root).await?;
    tokio::select! {
        ended = connect(host, port, root, commands, events) => ended,
        removed = until_removed(root) => Err(removed),
    }
}

/// The members may have been unreachable at first. If clusterd is down, this node keeps the vote that it has.
async fn until_removed(root: &Root) -> ConnectionError {
    loop {
        tokio::time::sleep(VERIFY_EVERY).await;
        if let Err(removed @ ConnectionError::Removed { .. }) = must_be_member(root).await {
            return removed;
        }
    }
}

async fn connect(
    host: String,
    port: u16,
    root: &Root,
    commands: &mut mpsc::Receiver<Command>,
    events: &mpsc::Sender<Event>,
) -> Result<Infallible, ConnectionError> {
    let connected = TcpStream::connect((host.as_str(), port)).await;
    let stream = connected.map_err(|source| ConnectionError::Connect { host, port, source })?;
    // Small messages must not wait for each other; a failure costs time only.
    let _ = stream.set_nodelay(true);
    notify(events, Event::Connected).await?;
    let stream = converse(stream, commands, events).await?;
    let connector = tls::connector(root).await?;
    let stream = connector.connect(tls::server_name(), stream).await.map_err(ConnectionError::Handshake)?;
    notify(events, Event::Secured).await?;
    // The client never starts TLS twice.
    converse(stream, commands, events).await?;
    Err(ConnectionError::Unused)
}

/// Fails if a member reports this node's removal. A removed node still has the cluster's certificate, and could take the
/// members' vote.
pub(super) async fn must_be_member(root: &Root) -> Result<(), ConnectionError> {
    if !has_identity(root) {
        return Ok(());
    }
    let mut clusterd = ClusterServiceClient::new(daemon_channel(root, "clusterd"));
    let response = clusterd.verify_membership(deadline(VerifyMembershipRequest {}, DEADLINE)).await;
    let by = response.map_err(ConnectionError::Standing)?.into_inner().denied_by;
    if by.is_empty() { Ok(()) } else { Err(ConnectionError::Removed { by }) }
}

/// A node without an identity was never a full member, so it cannot have been removed.
pub(super) fn has_identity(root: &Root) -> bool {
    root.state_dir(IDENTITY).exists()
}

async fn notify(events: &mpsc::Sender<Event>, event: Event) -> Result<(), ConnectionError> {
    events.send(event).await.map_err(|_| ConnectionError::Unused)
}

/// Carries bytes until TLS is to start.
async fn converse<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    commands: &mut mpsc::Receiver<Command>,
    events: &mpsc::Sender<Event>,
) -> Result<S, ConnectionError> {
    loop {
        let mut buffer = BytesMut::with_capacity(READ_SIZE);
        tokio::select! {
            command = commands.recv() => match command.ok_or(ConnectionError::Unused)? {
                Command::Send(bytes) => {
                    stream.write_all(&bytes).await?;
                    stream.flush().await?;
                }
                Command::StartTls => return Ok(stream),
            },
            read = stream.read_buf(&mut buffer) => {
                if read? == 0 {
                    return Err(ConnectionError::Ended);
                }
                notify(events, Event::Received(buffer.freeze())).await?;
            }
        }
    }
}
