//! One membership of one process group: a stream in each direction.

use futures_util::{
    Stream, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use membership_core::{
    cpg::GroupName,
    srp::Guarantee,
    stack::{ClientId, GroupEvent, LeaveReason},
};
use quorate_daemon::{local_stream::LocalStream, rpc::duplex};
use quorate_proto::membership::v1::{
    Delivery, GroupRequest, GroupResponse,
    group_request::{Join, Request},
};
use tokio::sync::oneshot;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::convert;
use crate::{
    HUNG_CLIENT_TIMEOUT,
    error::Error,
    handle::{Multicast, RingHandle},
};

/// Maximum size of a group message, as in corosync's CPG library.
const MESSAGE_MAX: usize = 1_047_552;

/// Joins the group in the first request, then forwards messages both ways until either side closes.
pub(super) async fn serve(
    ring: RingHandle,
    mut requests: impl Stream<Item = Result<GroupRequest, Status>> + Unpin + Send + 'static,
) -> Result<BoxStream<'static, Result<GroupResponse, Status>>, Status> {
    let join = match requests.try_next().await?.and_then(|first| first.request) {
        Some(Request::Join(join)) => join,
        _ => return Err(Error::Protocol("the first message of a group stream must be join").into()),
    };
    let (group, delivery) = check(&join)?;
    let (client, events) = ring.join(group, join.pid, delivery).await?;
    // Dropped with the stream of responses.
    let (reader, reader_gone) = oneshot::channel::<()>();
    tokio::spawn(async move {
        let reason = tokio::select! {
            _ = reader_gone => LeaveReason::ProcessDown,
            reason = forward_requests(&ring, client, requests) => reason,
        };
        ring.leave_group(client, reason).await;
    });
    // Straight from the ring's thread to the connection: a task in between would cost every message a wake-up.
    let responses = ReceiverStream::new(events).map(move |batch| {
        let _until_dropped = &reader;
        response(batch, join.packed)
    });
    Ok(responses.boxed())
}

/// The same without HTTP/2. An empty response takes the place of the headers, and confirms the join.
pub(crate) async fn serve_connection(ring: RingHandle, connection: LocalStream) {
    let (sender, requests) = duplex::split(connection, HUNG_CLIENT_TIMEOUT);
    // Lazy, so that a client that gave up while this process was stopped does not join.
    let responses = stream::once(async move {
        let (first, rest) = match serve(ring, requests).await {
            Ok(responses) => (Ok(GroupResponse::default()), responses),
            Err(status) => (Err(status), stream::empty().boxed()),
        };
        stream::iter([first]).chain(rest)
    });
    if let Err(error) = sender.forward(responses.flatten()).await {
        tracing::debug!(%error, "a group member has closed its connection");
    }
}

fn check(join: &Join) -> Result<(GroupName, Guarantee), Error> {
    let group = GroupName::new(join.group.as_bytes()).map_err(|_| Error::GroupName(join.group.len()))?;
    let delivery = match Delivery::try_from(join.delivery) {
        Ok(Delivery::Agreed) => Guarantee::Agreed,
        Ok(Delivery::Safe) => Guarantee::Safe,
        Ok(Delivery::Unspecified) | Err(_) => {
            return Err(Error::Protocol("join.delivery must be DELIVERY_AGREED or DELIVERY_SAFE"));
        }
    };
    Ok((group, delivery))
}

fn response(batch: Result<Vec<GroupEvent>, Error>, packed: bool) -> Result<GroupResponse, Status> {
    let events = batch.map_err(Status::from)?;
    let events = match packed {
        true => convert::packed_group_events(events),
        false => events.into_iter().filter_map(convert::group_event).collect(),
    };
    Ok(GroupResponse { events })
}

/// Forwards the member's requests to the ring; returns why it left.
async fn forward_requests(
    ring: &RingHandle,
    client: ClientId,
    mut requests: impl Stream<Item = Result<GroupRequest, Status>> + Unpin,
) -> LeaveReason {
    loop {
        let (payloads, are_hints) = match requests.try_next().await.map(|next| next.map(|it| it.request)) {
            Ok(Some(Some(Request::Multicast(multicast)))) => (multicast.payloads, false),
            Ok(Some(Some(Request::Hint(payload)))) => (vec![payload], true),
            Ok(Some(Some(Request::Confirm(confirm)))) => {
                ring.confirm(client, confirm.question).await;
                continue;
            }
            // A second join or an empty request changes nothing.
            Ok(Some(_)) => continue,
            Ok(None) => return LeaveReason::Leave,
            Err(_) => return LeaveReason::ProcessDown,
        };
        if let Some(length) =
            payloads.iter().map(|payload| payload.len()).find(|length| *length > MESSAGE_MAX)
        {
            tracing::warn!(length, max = MESSAGE_MAX, "a group member sent a message that is too long");
            return LeaveReason::ProcessDown;
        }
        if ring.multicast(Multicast { client, payloads: payloads.into(), are_hints }).await.is_err() {
            return LeaveReason::ProcessDown;
        }
    }
}
