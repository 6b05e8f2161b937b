//! A member of a group through membershipd's API.

use anyhow::Context as _;
use bytes::Bytes;
use quorate_daemon::client::DaemonChannel;
use quorate_proto::membership::v1::{
    Delivery, GroupProcess, GroupRequest, GroupResponse, group_event::Event, group_request,
    membership_service_client::MembershipServiceClient,
};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{Message, Record};
use crate::{
    Node,
    payload::{hash, payload},
};

/// Requests that may wait for the daemon.
const REQUESTS_MAX: usize = 64;
/// Largest response: a batch of messages of 1 MiB each.
const RESPONSE_MAX: usize = 64 << 20;
/// Added to the node's id to make a process id that no test process has.
const PIDS: u32 = 5_000_000;

/// Joins a group of the ring of this membershipd, as process `pid`: what is sent to it and what comes from it. It is
/// left when the requests end. `packed`: as in the request.
///
/// # Errors
/// membershipd refuses.
pub async fn join(
    membershipd: DaemonChannel,
    group: &str,
    pid: u32,
    packed: bool,
) -> anyhow::Result<(mpsc::Sender<GroupRequest>, Streaming<GroupResponse>)> {
    let (requests, stream) = mpsc::channel(REQUESTS_MAX);
    let join =
        group_request::Join { group: group.to_owned(), pid, delivery: Delivery::Agreed.into(), packed };
    requests.send(GroupRequest { request: Some(group_request::Request::Join(join)) }).await?;
    let client = MembershipServiceClient::new(membershipd);
    let mut client = client.max_decoding_message_size(RESPONSE_MAX);
    let responses = client.group(ReceiverStream::new(stream)).await?.into_inner();
    Ok((requests, responses))
}

/// A request that sends these messages.
#[must_use]
pub fn multicast(payloads: Vec<Bytes>) -> GroupRequest {
    let multicast = group_request::Multicast { payloads };
    GroupRequest { request: Some(group_request::Request::Multicast(multicast)) }
}

/// The sender and the payloads of the messages in an event, packed or not.
fn messages(event: &Event) -> Option<(GroupProcess, &[Bytes])> {
    match event {
        Event::Message(one) => Some((one.sender.unwrap_or_default(), std::slice::from_ref(&one.payload))),
        Event::Messages(many) => Some((many.sender.unwrap_or_default(), &many.payloads)),
        _ => None,
    }
}

/// Process ids of the senders of the messages in a response.
pub fn senders(response: &GroupResponse) -> impl Iterator<Item = u32> {
    let messages = response.events.iter().filter_map(|event| messages(event.event.as_ref()?));
    messages.flat_map(|(sender, payloads)| std::iter::repeat_n(sender.pid, payloads.len()))
}

/// How many processes the group has, if the response tells of a change.
#[must_use]
pub fn members(response: &GroupResponse) -> Option<usize> {
    response.events.iter().rev().find_map(|event| match &event.event {
        Some(Event::Members(members)) => Some(members.members.len()),
        _ => None,
    })
}

fn pid(node: &Node) -> u32 {
    PIDS + node.id()
}

/// The requests of a member.
pub(super) struct Client {
    requests: mpsc::Sender<GroupRequest>,
}

impl Client {
    pub(super) async fn join(
        node: &Node,
        group: &str,
        record: watch::Sender<Record>,
    ) -> anyhow::Result<(Self, u32)> {
        // So both forms are held against what corosync delivers.
        let packed = node.id() % 2 == 1;
        let (requests, responses) =
            join(node.channel(quorate_daemon::client::GROUPS), group, pid(node), packed).await?;
        tokio::spawn(async move {
            if let Err(error) = follow(responses, &record).await {
                eprintln!("group stream: {error:#}");
            }
            record.send_modify(|record| record.ended = true);
        });
        Ok((Self { requests }, pid(node)))
    }

    pub(super) async fn send(&mut self, size: usize, seed: u64, count: u64) -> anyhow::Result<()> {
        for number in 0..count {
            let request = multicast(vec![payload(size, seed + number)]);
            self.requests.send(request).await.context("the group's stream has ended")?;
        }
        Ok(())
    }
}

async fn follow(
    mut responses: Streaming<GroupResponse>,
    record: &watch::Sender<Record>,
) -> anyhow::Result<()> {
    while let Some(response) = responses.message().await? {
        record.send_modify(|record| {
            for event in response.events.into_iter().filter_map(|event| event.event) {
                if let Some((sender, payloads)) = messages(&event) {
                    record.messages.extend(payloads.iter().map(|payload| Message {
                        node: sender.node_id,
                        pid: sender.pid,
                        length: payload.len(),
                        hash: hash(payload),
                    }));
                } else if let Event::Members(members) = event {
                    let members = members.members.iter().map(|process| (process.node_id, process.pid));
                    record.change(members.collect());
                }
            }
        });
    }
    Ok(())
}
