//! A QMP client.
//!
//! Each command has a unique ID, so a reply that arrives after its timeout is dropped and the connection stays usable. All
//! events, including unknown ones, are broadcast to subscribers.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    os::fd::{AsRawFd as _, RawFd},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use guest_core::qmp::{CommandError, Event, Message, command};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Interest},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{broadcast, oneshot, watch},
};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Default timeout of a command.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of the greeting. QEMU does not greet a second client until the first disconnects.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a message. QEMU's largest replies are a few hundred KiB.
const LINE_MAX: u64 = 16 << 20;
/// Capacity of the event channel. A subscriber that falls further behind loses the oldest events.
const EVENTS_MAX: usize = 1024;

/// Why a QMP command failed.
#[derive(Debug, thiserror::Error)]
pub enum QmpError {
    /// The socket does not exist or refuses connections.
    #[error("cannot connect to the QMP socket")]
    Connect(#[source] std::io::Error),
    /// QEMU did not greet.
    #[error("no greeting on the QMP socket: QEMU is hung, or another client is connected")]
    NoGreeting,
    /// QEMU returned an error.
    #[error("QEMU rejected '{command}'")]
    Rejected {
        /// The command.
        command: String,
        /// QEMU's error.
        source: CommandError,
    },
    /// No reply arrived in time.
    #[error("'{command}' timed out after {timeout:?}")]
    TimedOut {
        /// The command.
        command: String,
        /// The timeout.
        timeout: Duration,
    },
    /// The connection is closed: the process has exited or is exiting.
    #[error("QEMU closed the QMP socket")]
    Closed,
}

type PendingCommands = Arc<Mutex<BTreeMap<u64, oneshot::Sender<Result<Value, CommandError>>>>>;

/// A connection.
#[derive(Debug, Clone)]
pub struct Qmp {
    writer: Arc<tokio::sync::Mutex<OwnedWriteHalf>>,
    pending: PendingCommands,
    next_id: Arc<AtomicU64>,
    events: broadcast::Sender<Event>,
    closed: CancellationToken,
    is_held: watch::Sender<bool>,
    version: String,
}

impl Qmp {
    /// Connects and negotiates out-of-band execution.
    pub async fn connect(socket: &Path) -> Result<Self, QmpError> {
        let stream = UnixStream::connect(socket).await.map_err(QmpError::Connect)?;
        let (reader, writer) = stream.into_split();
        let mut reader = BufReader::new(reader);
        let greeting = tokio::time::timeout(GREETING_TIMEOUT, line(&mut reader))
            .await
            .map_err(|_| QmpError::NoGreeting)?;
        let greeting = greeting.and_then(|line| Message::parse(&line).ok());
        let Some(Message::Greeting { version, oob }) = greeting else { return Err(QmpError::Closed) };
        let qmp = Self {
            writer: Arc::new(tokio::sync::Mutex::new(writer)),
            pending: PendingCommands::default(),
            next_id: Arc::default(),
            events: broadcast::Sender::new(EVENTS_MAX),
            closed: CancellationToken::new(),
            is_held: watch::Sender::new(false),
            version,
        };
        tokio::spawn(qmp.clone().read_messages(reader));
        let unfinished = qmp.close_on_drop();
        let enable = if oob { json!({ "enable": ["oob"] }) } else { Value::Null };
        qmp.execute("qmp_capabilities", enable, false, GREETING_TIMEOUT).await?;
        unfinished.disarm();
        Ok(qmp)
    }

    /// Ends the session unless the guard is disarmed. QEMU serves one client, so a leaked session would block all later ones.
    pub(crate) fn close_on_drop(&self) -> DropGuard {
        self.closed.clone().drop_guard()
    }

    /// QEMU's version.
    pub fn version(&self) -> &str {
        &self.version
    }

    /// Subscribes to future events.
    pub fn subscribe(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    /// Completes when QEMU closes the connection.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// Executes a command and waits for its result.
    pub async fn execute(
        &self,
        name: &str,
        arguments: Value,
        oob: bool,
        timeout: Duration,
    ) -> Result<Value, QmpError> {
        self.execute_with(None, name, arguments, oob, timeout).await
    }

    /// Like [`Self::execute`], and passes a file descriptor, as `getfd` requires.
    pub async fn execute_with(
        &self,
        descriptor: Option<RawFd>,
        name: &str,
        arguments: Value,
        oob: bool,
        timeout: Duration,
    ) -> Result<Value, QmpError> {
        let released = async || drop(self.is_held.subscribe().wait_for(|is_held| !is_held).await);
        self.closed.run_until_cancelled(released()).await.ok_or(QmpError::Closed)?;
        let expired = async {
            let mut holds = self.is_held.subscribe();
            while tokio::time::timeout(timeout, holds.changed()).await.is_ok() || self.is_held() {
                released().await;
            }
        };
        tokio::select! {
            biased;
            result = self.exchange(descriptor, name, &arguments, oob) => result,
            () = expired => Err(QmpError::TimedOut { command: name.to_owned(), timeout }),
        }
    }

    /// Holds new commands back and suspends all timeouts, or ends that. Returns the previous value.
    pub fn set_held(&self, is_held: bool) -> bool {
        self.is_held.send_replace(is_held)
    }

    /// Whether commands are held back, because fencing has suspended the VM.
    pub fn is_held(&self) -> bool {
        *self.is_held.borrow()
    }

    /// Executes a command although the others are held back, and without a timeout.
    pub async fn execute_while_held(&self, name: &str, arguments: Value) -> Result<Value, QmpError> {
        self.exchange(None, name, &arguments, false).await
    }

    async fn exchange(
        &self,
        descriptor: Option<RawFd>,
        name: &str,
        arguments: &Value,
        oob: bool,
    ) -> Result<Value, QmpError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (reply_tx, reply_rx) = oneshot::channel();
        let _entry = PendingEntry { pending: &self.pending, id };
        self.lock().insert(id, reply_tx);
        self.write(&command(id, name, arguments, oob), descriptor).await.map_err(|_| QmpError::Closed)?;
        let result = tokio::select! {
            result = reply_rx => result.map_err(|_| QmpError::Closed),
            () = self.closed.cancelled() => Err(QmpError::Closed),
        }?;
        result.map_err(|source| QmpError::Rejected { command: name.to_owned(), source })
    }

    async fn write(&self, line: &[u8], descriptor: Option<RawFd>) -> io::Result<()> {
        let mut writer = self.writer.lock().await;
        let mut sent = 0;
        if let Some(descriptor) = descriptor {
            let socket: &UnixStream = writer.as_ref();
            let send = || {
                let rights = [ControlMessage::ScmRights(&[descriptor])];
                Ok(sendmsg::<()>(
                    socket.as_raw_fd(),
                    &[IoSlice::new(line)],
                    &rights,
                    MsgFlags::MSG_NOSIGNAL,
                    None,
                )?)
            };
            sent = socket.async_io(Interest::WRITABLE, send).await?;
        }
        writer.write_all(&line[sent..]).await
    }

    fn lock(
        &self,
    ) -> parking_lot::MutexGuard<'_, BTreeMap<u64, oneshot::Sender<Result<Value, CommandError>>>> {
        self.pending.lock()
    }

    async fn read_messages(self, mut reader: BufReader<OwnedReadHalf>) {
        while let Some(line) = self.closed.run_until_cancelled(line(&mut reader)).await.flatten() {
            match Message::parse(&line) {
                Ok(Message::Reply { id, result }) => {
                    if let Some(caller) = self.lock().remove(&id) {
                        let _ = caller.send(result);
                    }
                }
                // Fails only if there are no subscribers.
                Ok(Message::Event(event)) => drop(self.events.send(event)),
                Ok(Message::Greeting { .. }) => {}
                Ok(Message::Unasked(refusal)) => {
                    tracing::warn!(%refusal, "QMP error that belongs to no command")
                }
                Err(error) => tracing::warn!(%error, "dropped an invalid QMP message"),
            }
        }
        self.closed.cancel();
    }
}

/// Removes a command from the pending ones when its caller returns or is cancelled.
struct PendingEntry<'a> {
    pending: &'a PendingCommands,
    id: u64,
}

impl Drop for PendingEntry<'_> {
    fn drop(&mut self) {
        self.pending.lock().remove(&self.id);
    }
}

/// The next line; `None` at the end, or if it is too long.
async fn line(reader: &mut BufReader<OwnedReadHalf>) -> Option<Vec<u8>> {
    let mut line = Vec::new();
    reader.take(LINE_MAX).read_until(b'\n', &mut line).await.ok()?;
    line.ends_with(b"\n").then_some(line)
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    const HANDSHAKE: &str = "{\"QMP\": {\"version\": {\"qemu\": {\"micro\": 2, \"minor\": 0, \"major\": 10}}, \"capabilities\": [\"oob\"]}}\n{\"return\": {}, \"id\": 0}\n";

    /// A client connected to a socket that completes the handshake and is then driven by the test.
    async fn fake_qemu() -> (tempfile::TempDir, Qmp, UnixStream) {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("qmp.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let accept = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(HANDSHAKE.as_bytes()).await.unwrap();
            stream
        };
        let (qmp, stream) = tokio::join!(Qmp::connect(&socket), accept);
        (dir, qmp.unwrap(), stream)
    }

    #[tokio::test]
    async fn a_late_reply_is_dropped() {
        let (_dir, qmp, mut qemu) = fake_qemu().await;
        let late = qmp.execute("query-status", Value::Null, false, Duration::from_millis(1)).await;
        assert!(matches!(late, Err(QmpError::TimedOut { .. })), "{late:?}");
        qemu.write_all(b"{\"return\": 1, \"id\": 1}\n{\"return\": 2, \"id\": 2}\n").await.unwrap();
        let next = qmp.execute("query-status", Value::Null, false, COMMAND_TIMEOUT);
        // The second reply may be read before its command is sent, so it is sent again.
        let reply_tx = async { qemu.write_all(b"{\"return\": 2, \"id\": 2}\n").await };
        let (next, _) = tokio::join!(next, reply_tx);
        assert_eq!(next.unwrap(), json!(2));
    }

    #[tokio::test]
    async fn the_end_of_the_process_ends_every_command() {
        let (_dir, qmp, qemu) = fake_qemu().await;
        let (ended, ()) =
            tokio::join!(qmp.execute("quit", Value::Null, false, COMMAND_TIMEOUT), async { drop(qemu) });
        assert!(matches!(ended, Err(QmpError::Closed)), "{ended:?}");
        qmp.closed().await;
    }

    #[tokio::test]
    async fn a_held_command_is_not_sent_and_does_not_time_out() {
        let (_dir, qmp, qemu) = fake_qemu().await;
        let mut commands = BufReader::new(qemu).lines();
        let mut next = async || commands.next_line().await.unwrap().unwrap();
        assert!(next().await.contains("qmp_capabilities"));
        qmp.set_held(true);
        let mut held = Box::pin(qmp.execute("cont", Value::Null, false, Duration::from_millis(1)));
        let both = async { tokio::join!(&mut held, qmp.execute_while_held("stop", Value::Null)) };
        assert!(tokio::time::timeout(Duration::from_millis(50), both).await.is_err());
        assert!(next().await.contains("stop"));

        qmp.set_held(false);
        assert!(matches!(held.await, Err(QmpError::TimedOut { .. })));
        assert!(next().await.contains("cont"));
    }

    #[tokio::test]
    async fn unknown_events_are_broadcast() {
        let (_dir, qmp, mut qemu) = fake_qemu().await;
        let mut events = qmp.subscribe();
        qemu.write_all(b"{\"event\": \"NEW\", \"data\": {\"a\": 1}}\n").await.unwrap();
        assert_eq!(events.recv().await.unwrap().name, "NEW");
        assert_eq!(qmp.version(), "10.0.2");
    }
}
