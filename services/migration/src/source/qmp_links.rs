//! QMP links to the two QEMUs: the source's through guestd, the target's through its migrationd.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use migration_core::{
    Failure, Input, Side,
    qmp::{Command, Event},
};
use quorate_daemon::status;
use quorate_proto::{
    guest::v1::{
        QmpRequest,
        qmp_request::{Attach, Command as QmpCommand, Request as ToQmp},
        qmp_response::{Attached, Response as FromQmp},
    },
    migration::v1::{
        ReceiveRequest,
        receive_request::{Begin, Command as PeerCommand, Request as PeerRequest},
        receive_response::{Ready, Response as PeerResponse, reply::Result as PeerResult},
    },
};
use quorate_types::Reason;
use tokio::sync::mpsc;
use tokio_stream::{Stream, StreamExt as _, wrappers::ReceiverStream};
use tonic::Status;

use super::pending::PendingCommands;
use crate::{
    Node,
    error::{Error, Result},
    receive::peer_response,
};

/// Capacity of a link's command queue.
const COMMANDS_MAX: usize = 64;
/// Longer than the state machine's own timeouts.
const COMMAND_TIMEOUT_MS: u64 = 15_000;

/// A QMP link to one QEMU.
#[derive(Clone)]
pub(super) struct Link<T> {
    commands: mpsc::Sender<T>,
    state: Arc<LinkState>,
}

impl<T> Link<T> {
    fn new(commands: mpsc::Sender<T>) -> Self {
        Self { commands, state: Arc::default() }
    }

    pub(super) fn is_broken(&self) -> bool {
        self.state.broken.load(Ordering::Relaxed)
    }

    fn send(&self, request: T) {
        // A full queue means that the link is dead, or so far behind that the state machine will time out.
        if self.commands.try_send(request).is_err() {
            self.state.broken.store(true, Ordering::Relaxed);
        }
    }
}

/// What a [`Link`] shares with the task that reads its responses. It holds no sender, so dropping the last link closes the stream
/// and the target's port.
#[derive(Default)]
struct LinkState {
    pending: PendingCommands,
    /// The link has failed.
    broken: AtomicBool,
}

impl LinkState {
    /// Forwards the replies and events of one QEMU to the state machine, and finally why they have ended.
    async fn read(
        self: Arc<Self>,
        side: Side,
        mut responses: impl Stream<Item = Result<Option<PeerResponse>, Status>> + Unpin,
        inputs: mpsc::Sender<Input>,
    ) {
        let end = loop {
            let input = match responses.next().await {
                Some(Ok(Some(PeerResponse::Reply(reply)))) => {
                    let Some(command) = self.pending.complete(reply.id) else { continue };
                    let result = match reply.result {
                        Some(PeerResult::Returned(json)) => Ok(value(&json)),
                        Some(PeerResult::Error(error)) => Err(error),
                        None => Err("empty QMP reply".to_owned()),
                    };
                    Input::Reply { side, command, result }
                }
                Some(Ok(Some(PeerResponse::Event(event)))) => {
                    let Some(event) = Event::read(&event.name, &value(&event.data)) else { continue };
                    Input::Event { side, event }
                }
                Some(Ok(Some(PeerResponse::Closed(why)))) => break Input::QemuLost { side, why },
                Some(Ok(Some(PeerResponse::Ready(_)) | None)) => continue,
                // Losing guestd does not imply that QEMU has exited; the rollback then uses the monitor RPC.
                Some(Err(_)) | None if side == Side::Source => {
                    break Input::QmpDisconnected("lost the connection to guestd".to_owned());
                }
                Some(Err(status)) => {
                    if status::has_reason(&status, Reason::StorageFull) {
                        let failure = Failure::new(Reason::CopyFailed, status.message());
                        let _ = inputs.send(Input::Copied(Err(failure))).await;
                    }
                    break Input::QemuLost { side, why: status.message().to_owned() };
                }
                None => break Input::QemuLost { side, why: "the stream to the target closed".to_owned() },
            };
            if inputs.send(input).await.is_err() {
                return;
            }
        };
        self.broken.store(true, Ordering::Relaxed);
        let _ = inputs.send(end).await;
    }
}

fn arguments(command: &Command) -> String {
    command.arguments().map(|arguments| arguments.to_string()).unwrap_or_default()
}

fn value(json: &str) -> serde_json::Value {
    serde_json::from_str(json).unwrap_or_default()
}

/// To the source's QEMU.
pub(super) type SourceLink = Link<QmpRequest>;

impl SourceLink {
    /// Attaches to the guest's QEMU and forwards its replies and events to `inputs`.
    pub(super) async fn attach(
        node: &Node,
        vmid: u32,
        migration_id: &str,
        inputs: mpsc::Sender<Input>,
    ) -> Result<(Self, Attached)> {
        let (commands, to_guestd) = mpsc::channel(COMMANDS_MAX);
        let attach = Attach { vmid, migration_id: migration_id.to_owned() };
        let _ = commands.send(QmpRequest { request: Some(ToQmp::Attach(attach)) }).await;
        let mut responses = node.local.support().qmp(ReceiverStream::new(to_guestd)).await?.into_inner();
        let link = Self::new(commands);
        let Some(FromQmp::Attached(attached)) =
            responses.next().await.transpose()?.and_then(|responses| responses.response)
        else {
            return Err(Error::Internal("guestd did not confirm the QMP attachment".into()));
        };
        let responses = responses.map(|response| response.map(peer_response));
        tokio::spawn(link.state.clone().read(Side::Source, responses, inputs));
        Ok((link, attached))
    }

    pub(super) fn command(&self, command: &Command) {
        let Some(id) = self.state.pending.register(command) else { return };
        let request = QmpCommand {
            execute: command.name().to_owned(),
            arguments: arguments(command),
            oob: command.out_of_band(),
            timeout_ms: COMMAND_TIMEOUT_MS,
            id,
        };
        self.send(QmpRequest { request: Some(ToQmp::Command(request)) });
    }
}

/// To the target's QEMU.
pub(super) type TargetLink = Link<ReceiveRequest>;

impl TargetLink {
    /// Opens the `Receive` stream and waits until the target is prepared.
    pub(super) async fn open(
        node: &Node,
        target: &str,
        begin: Begin,
        inputs: mpsc::Sender<Input>,
    ) -> Result<(Self, Ready)> {
        let (commands, to_peer) = mpsc::channel(COMMANDS_MAX);
        let _ = commands.send(ReceiveRequest { request: Some(PeerRequest::Begin(begin)) }).await;
        let mut peer = node.peers.migration(target).await?;
        // A status without a reason is a transport error, which does not name the node.
        let with_node = |status: Status| {
            if status::reason(&status).is_none() {
                Error::peer(target, status.message())
            } else {
                status.into()
            }
        };
        let mut responses = peer.receive(ReceiverStream::new(to_peer)).await.map_err(with_node)?.into_inner();
        let first =
            responses.next().await.transpose().map_err(with_node)?.and_then(|responses| responses.response);
        let Some(PeerResponse::Ready(ready)) = first else {
            return Err(Error::peer(target, "the stream ended before the target was ready"));
        };
        let link = Self::new(commands);
        let responses = responses.map(|response| response.map(|response| response.response));
        tokio::spawn(link.state.clone().read(Side::Target, responses, inputs));
        Ok((link, ready))
    }

    pub(super) fn command(&self, command: &Command) {
        let Some(id) = self.state.pending.register(command) else { return };
        let request = PeerCommand { execute: command.name().to_owned(), arguments: arguments(command), id };
        self.send(ReceiveRequest { request: Some(PeerRequest::Command(request)) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_a_blocked_qemu_builds_no_backlog_and_keeps_the_link() {
        let (commands, mut sent) = mpsc::channel(COMMANDS_MAX);
        let link = SourceLink::new(commands);
        let mut drain = || -> Vec<(String, u64)> {
            std::iter::from_fn(|| match sent.try_recv().ok()?.request? {
                ToQmp::Command(command) => Some((command.execute, command.id)),
                ToQmp::Attach(_) => None,
            })
            .collect()
        };
        // The polls of a switchover that lasts 10 s.
        (0..1000).for_each(|_| link.command(&Command::QueryJobs));
        link.command(&Command::Cancel);
        assert!(!link.is_broken());
        let expected = [("query-jobs", 1), ("query-jobs", 2), ("migrate_cancel", 3)];
        assert_eq!(drain(), expected.map(|(name, id)| (name.to_owned(), id)));

        assert_eq!(link.state.pending.complete(1), Some(Command::QueryJobs));
        (0..1000).for_each(|_| link.command(&Command::QueryJobs));
        assert_eq!(drain(), [("query-jobs".to_owned(), 4)]);
    }
}
