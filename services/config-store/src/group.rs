//! The process groups of all configd processes, through membershipd: one of the replicas, one of the status stores.
//!
//! A task for each keeps the stream open: it connects, joins, forwards batches, and reports a lost stream. Messages
//! queued on a lost stream are dropped; the consumer starts over on the next one.

use std::sync::Arc;

use bytes::Bytes;
use quorate_daemon::{backoff::Backoff, client::DaemonChannel};
use quorate_proto::membership::v1::{
    Delivery, GroupEvent, GroupRequest, group_request, membership_service_client::MembershipServiceClient,
};
use tokio::sync::{Notify, mpsc, watch};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tokio_util::sync::CancellationToken;

/// Name of the replicas' group. The number changes when its messages do.
pub(crate) const CONFIG_GROUP: &str = "quorate_config_v1";
/// Name of the status stores' group.
pub(crate) const STATUS_GROUP: &str = "quorate_status_v1";
/// Capacity of the stream's request queue, in batches.
const BATCHES_MAX: usize = 256;
/// Maximum messages per multicast request, to stay within membershipd's size limit.
const MESSAGES_PER_REQUEST: usize = 32;
/// Largest gRPC message: the deliveries of one token visit.
const RESPONSE_MAX: usize = 64 << 20;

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
    channel: DaemonChannel,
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
            join_once(group, channel.clone(), &inputs).await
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
    channel: DaemonChannel,
    inputs: &mpsc::Sender<GroupInput>,
) -> Result<(), tonic::Status> {
    let (requests, request_stream) = mpsc::channel(BATCHES_MAX);
    let join = group_request::Join {
        group: group.to_owned(),
        pid: std::process::id(),
        delivery: Delivery::Agreed.into(),
        packed: false,
    };
    // The channel is new and has room.
    let _ = requests.try_send(GroupRequest { request: Some(group_request::Request::Join(join)) });
    let mut client = MembershipServiceClient::new(channel)
        .max_decoding_message_size(RESPONSE_MAX)
        .max_encoding_message_size(RESPONSE_MAX);
    let mut responses = client.group(ReceiverStream::new(request_stream)).await?.into_inner();
    // Bounded in practice: the replica and the status store limit their messages in flight
    // to their send windows.
    let (messages, mut outgoing) = mpsc::unbounded_channel();
    if inputs.send(GroupInput::Joined(messages)).await.is_err() {
        return Ok(());
    }
    let forward = async {
        while let Some(next) = outgoing.recv().await {
            for request in in_requests(next) {
                if requests.send(GroupRequest { request: Some(request) }).await.is_err() {
                    return;
                }
            }
        }
    };
    let receive = async {
        while let Some(response) = responses.next().await {
            if inputs.send(GroupInput::Batch(response?.events)).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    tokio::select! {
        () = forward => Ok(()),
        received = receive => received,
    }
}

fn in_requests(outgoing: Outgoing) -> Vec<group_request::Request> {
    match outgoing {
        Outgoing::Confirm(question) => {
            vec![group_request::Request::Confirm(group_request::Confirm { question })]
        }
        Outgoing::Hint(payload) => vec![group_request::Request::Hint(payload)],
        Outgoing::Multicast(messages) => {
            let parts = messages.chunks(MESSAGES_PER_REQUEST);
            let multicasts = parts.map(|part| group_request::Multicast { payloads: part.to_vec() });
            multicasts.map(group_request::Request::Multicast).collect()
        }
    }
}
