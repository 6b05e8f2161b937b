//! The process groups of all configd processes, through membershipd: one of the replicas, one of the status stores.
//!
//! A task for each keeps the stream open: it connects, joins, forwards batches, and reports a lost stream. Messages
//! queued on a lost stream are dropped; the consumer starts over on the next one.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use quorate_daemon::{backoff::Backoff, client::PING_TIMEOUT, local_stream::LocalStream, rpc::duplex};
use quorate_proto::membership::v1::{Delivery, GroupEvent, GroupRequest, GroupResponse, group_request};
use tokio::sync::{Notify, mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Name of the replicas' group. The number changes when its messages do.
pub(crate) const CONFIG_GROUP: &str = "quorate_config_v1";
/// Name of the status stores' group.
pub(crate) const STATUS_GROUP: &str = "quorate_status_v1";
/// Maximum messages per multicast request, to stay within membershipd's size limit.
const MESSAGES_PER_REQUEST: usize = 32;

/// A request to a group.
#[derive(Debug)]
pub(crate) enum Outgoing {
    /// Messages, in order.
    Multicast(Vec<Bytes>),
    /// An unordered, best-effort message.
    Hint(Bytes),
    /// A request to confirm that the ring is intact, with an increasing sequence number.
    Confirm(u64),
}

/// An event from a group to its consumer.
#[derive(Debug)]
pub(crate) enum GroupInput {
    /// A stream is open: outgoing messages go to this sender.
    Joined(mpsc::UnboundedSender<Outgoing>),
    /// The deliveries of one token visit.
    Batch(Vec<GroupEvent>),
    /// The stream is lost.
    Lost,
}

/// Keeps the group joined until shutdown; `rejoin` ends the current membership, and the next begins once `is_wanted` is true.
pub(crate) async fn keep_joined(
    group: &'static str,
    socket: PathBuf,
    inputs: mpsc::Sender<GroupInput>,
    rejoin: Arc<Notify>,
    mut is_wanted: watch::Receiver<bool>,
    shutdown: CancellationToken,
) {
    let mut backoff = Backoff::new();
    loop {
        let join = async {
            // Without a sender, the last value stays.
            if is_wanted.wait_for(|is_wanted| *is_wanted).await.is_err() {
                return std::future::pending().await;
            }
            join_once(group, &socket, &inputs).await
        };
        let outcome = tokio::select! {
            outcome = join => outcome,
            () = rejoin.notified() => Ok(()),
            () = shutdown.cancelled() => return,
        };
        match outcome {
            Ok(()) => tracing::info!(group, "the process group stream ended"),
            Err(status) => {
                tracing::debug!(group, code = ?status.code(), message = status.message(), "lost the process group stream")
            }
        }
        if inputs.send(GroupInput::Lost).await.is_err() {
            return;
        }
        // After a create or a join the ring is about to come up, so reset the backoff.
        tokio::select! {
            () = backoff.sleep() => {}
            () = rejoin.notified() => backoff = Backoff::new(),
            () = shutdown.cancelled() => return,
        }
    }
}

async fn join_once(
    group: &'static str,
    socket: &Path,
    inputs: &mpsc::Sender<GroupInput>,
) -> Result<(), Status> {
    let join = group_request::Join {
        group: group.to_owned(),
        pid: std::process::id(),
        delivery: Delivery::Agreed.into(),
        packed: false,
    };
    // Bounded in practice: the replica and the status store limit their messages in flight
    // to their send windows.
    let (messages, outgoing) = mpsc::unbounded_channel();
    let requests = stream::iter([group_request::Request::Join(join)])
        .chain(UnboundedReceiverStream::new(outgoing).map(in_requests).flat_map(stream::iter))
        .map(|request| GroupRequest { request: Some(request) });
    let connection = LocalStream::try_connect(socket)
        .map_err(|error| Status::unavailable(format!("cannot connect to {}: {error}", socket.display())))?;
    let (sender, mut responses) = duplex::split(connection, PING_TIMEOUT);
    let receive = async {
        // The first response only confirms the join.
        responses.try_next().await?;
        deliver(messages, responses, inputs).await
    };
    tokio::select! {
        biased;
        received = receive => received,
        sent = sender.forward(requests.map(Ok)) => Ok(sent?),
    }
}

/// Reports a successful join, and then each batch.
async fn deliver(
    messages: mpsc::UnboundedSender<Outgoing>,
    mut responses: impl Stream<Item = Result<GroupResponse, Status>> + Unpin,
    inputs: &mpsc::Sender<GroupInput>,
) -> Result<(), Status> {
    let mut input = GroupInput::Joined(messages);
    while inputs.send(input).await.is_ok() {
        let Some(response) = responses.try_next().await? else { break };
        input = GroupInput::Batch(response.events);
    }
    Ok(())
}

fn in_requests(outgoing: Outgoing) -> Vec<group_request::Request> {
    match outgoing {
        Outgoing::Confirm(request) => {
            vec![group_request::Request::Confirm(group_request::Confirm { question: request })]
        }
        Outgoing::Hint(payload) => vec![group_request::Request::Hint(payload)],
        Outgoing::Multicast(messages) => {
            let parts = messages.chunks(MESSAGES_PER_REQUEST);
            let multicasts = parts.map(|part| group_request::Multicast { payloads: part.to_vec() });
            multicasts.map(group_request::Request::Multicast).collect()
        }
    }
}
