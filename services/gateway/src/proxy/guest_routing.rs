//! Routing by guest: a call for another node's guest is forwarded to that node, so `qm` works on every node.
//!
//! Only the first bytes of the request, which hold the VMID, are inspected; both bodies stream through unchanged. A call that
//! comes from a node, or names one, is served where it arrives, so it is never forwarded twice.

use std::time::Duration;

use axum::body::Body as AxumBody;
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use http::{HeaderValue, Request};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use quorate_daemon::{caller::OWNER_OFFLINE_HEADER, client::deadline};
use quorate_proto::quorum::v1::{
    self as quorum, quorum_node::State, quorum_service_client::QuorumServiceClient,
};
use quorate_types::NodeName;

use super::{
    daemons::Daemons,
    framing::{PREFIX, message_length},
};
use crate::{auth::Caller, node::LocalNode};

/// Without a response from quorumd in this time, a call is forwarded to the owner.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// Largest encoding of a first field of type `uint32`: the tag and five bytes.
const FIRST_FIELD: usize = 6;
/// The protobuf tag of field 1 as a varint.
const FIELD_1: u8 = 0x08;

/// Whether a call is routed by its guest: it originates on this node and names an existing guest. A forwarded call is
/// excluded, because it would loop while two replicas disagree about the owner.
#[must_use]
pub fn applies_to((service, method): (&str, &str), caller: &Caller) -> bool {
    caller.originates_here() && targets_existing_guest(service, method)
}

/// The guest's owner, if that is another node, and the request. The calls that edit or recover the guest of an offline node
/// stay here, with a header that indicates this.
pub async fn owner(node: &LocalNode, request: Request<AxumBody>) -> (Option<NodeName>, Request<AxumBody>) {
    let (mut parts, body) = request.into_parts();
    let (vmid, body) = peek_vmid(body).await;
    let owner = if vmid == 0 { None } else { owner_of(&node.daemons, vmid).await };
    let mut owner = owner.filter(|name| *name != node.name);
    let method = parts.uri.path().strip_prefix("/quorate.guest.v1.GuestService/");
    if matches!(method, Some("GetConfig" | "SetConfig" | "Start"))
        && let Some(name) = &owner
        && is_offline(&node.daemons, name).await
    {
        parts.headers.insert(OWNER_OFFLINE_HEADER, HeaderValue::from_static("1"));
        owner = None;
    }
    (owner, Request::from_parts(parts, body))
}

/// The destination of a call that names another node. One for the configuration of a guest stays here, as in [`owner`], if that
/// node owns the guest and is offline.
pub async fn named(
    daemons: &Daemons,
    node: NodeName,
    request: Request<AxumBody>,
) -> (Option<NodeName>, Request<AxumBody>) {
    let method = request.uri().path().strip_prefix("/quorate.guest.v1.GuestService/");
    if !matches!(method, Some("GetConfig" | "SetConfig")) || !is_offline(daemons, &node).await {
        return (Some(node), request);
    }
    let (mut parts, body) = request.into_parts();
    let (vmid, body) = peek_vmid(body).await;
    let is_owner = owner_of(daemons, vmid).await.as_ref() == Some(&node);
    if is_owner {
        parts.headers.insert(OWNER_OFFLINE_HEADER, HeaderValue::from_static("1"));
    }
    ((!is_owner).then_some(node), Request::from_parts(parts, body))
}

/// Whether this node is quorate without `node`.
async fn is_offline(daemons: &Daemons, node: &NodeName) -> bool {
    let request = deadline(quorum::GetStatusRequest {}, QUORUM_TIMEOUT);
    let response = QuorumServiceClient::new(daemons.channel("quorumd")).get_status(request).await;
    response.ok().and_then(|response| response.into_inner().status).is_some_and(|status| {
        status.quorate
            && !status.nodes.iter().any(|it| it.name == node.as_str() && it.state() == State::Member)
    })
}

/// The node that owns a guest. If the lookup fails, the call goes to the local guestd, which returns a better error.
async fn owner_of(daemons: &Daemons, vmid: u32) -> Option<NodeName> {
    daemons.store().guest(vmid).await.ok()??.node.parse().ok()
}

/// Whether the first field of a method's request is the VMID of an existing guest.
fn targets_existing_guest(service: &str, method: &str) -> bool {
    match service {
        "quorate.guest.v1.ArchiveService" => method == "DumpGuest",
        "quorate.guest.v1.ConsoleService" => true,
        "quorate.guest.v1.ContainerService" => {
            matches!(method, "ListFileSystems" | "TrimFileSystems" | "CheckFileSystem")
                || matches!(method, "Attach" | "CloneContainer" | "ListInterfaces")
        }
        "quorate.guest.v1.GuestService" => !matches!(method, "List" | "Create" | "StartAll" | "StopAll"),
        "quorate.guest.v1.ReplicationJobService" => {
            matches!(method, "RunReplicationJob" | "GetReplicationLog" | "VerifyReplica")
        }
        "quorate.guest.v1.BackupService" => {
            matches!(
                method,
                "Backup" | "CloneGuest" | "ImportDisk" | "RestoreDisk" | "MoveDisk" | "CancelTask"
            )
        }
        _ => false,
    }
}

/// The VMID in the first message, or 0 if there is none, and the unchanged body.
async fn peek_vmid(mut body: AxumBody) -> (u32, AxumBody) {
    let mut frames = Vec::new();
    let mut seen = BytesMut::new();
    while seen.len() < PREFIX + FIRST_FIELD && !is_complete(&seen) {
        let Some(frame) = body.frame().await else { break };
        if let Some(data) = frame.as_ref().ok().and_then(|frame| frame.data_ref()) {
            seen.extend_from_slice(&data[..data.len().min(PREFIX + FIRST_FIELD)]);
        }
        let is_last = frame.as_ref().map_or(true, |frame| frame.is_trailers());
        frames.push(frame);
        if is_last {
            break;
        }
    }
    let whole = StreamBody::new(stream::iter(frames).chain(BodyStream::new(body)));
    (decode_vmid(seen.freeze()), AxumBody::new(whole))
}

/// Whether the first message is complete. A streaming client may send nothing after a short one.
fn is_complete(seen: &[u8]) -> bool {
    message_length(seen).is_some_and(|length| seen.len() - PREFIX >= length)
}

fn decode_vmid(mut seen: Bytes) -> u32 {
    let is_plain = seen.len() > PREFIX + 1 && seen[0] == 0 && seen[PREFIX] == FIELD_1;
    if !is_plain {
        return 0;
    }
    seen.advance(PREFIX + 1);
    let vmid = prost::encoding::decode_varint(&mut seen).unwrap_or(0);
    u32::try_from(vmid).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;
    use quorate_proto::guest::v1::{GetStatusRequest, SetConfigRequest};

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        [&[0][..], &length, message].concat()
    }

    async fn read(parts: Vec<Vec<u8>>) -> (u32, Vec<u8>) {
        let parts = parts.into_iter().map(|part| Ok::<_, std::io::Error>(Bytes::from(part)));
        let (vmid, body) = peek_vmid(AxumBody::from_stream(stream::iter(parts))).await;
        (vmid, body.collect().await.unwrap().to_bytes().to_vec())
    }

    #[tokio::test]
    async fn the_vmid_is_found_however_the_request_is_split_and_the_body_is_unchanged() {
        let digest = "x".repeat(3000);
        let request = SetConfigRequest { vmid: 999_999_999, digest, ..SetConfigRequest::default() };
        let whole = framed(&request.encode_to_vec());
        for size in [1, 4, 7, 5000] {
            let parts = whole.chunks(size).map(<[u8]>::to_vec).collect();
            assert_eq!(read(parts).await, (999_999_999, whole.clone()), "pieces of {size} bytes");
        }
    }

    #[tokio::test]
    async fn peeking_does_not_wait_beyond_a_short_first_message() {
        let whole = framed(&GetStatusRequest { vmid: 100, ..GetStatusRequest::default() }.encode_to_vec());
        let open = stream::iter([Ok::<_, std::io::Error>(Bytes::from(whole))]).chain(stream::pending());
        assert_eq!(peek_vmid(AxumBody::from_stream(open)).await.0, 100);
    }

    #[test]
    fn create_and_list_are_served_locally() {
        let service = "quorate.guest.v1.GuestService";
        assert!(targets_existing_guest(service, "Start") && targets_existing_guest(service, "Console"));
        assert!(!targets_existing_guest(service, "Create") && !targets_existing_guest(service, "List"));
        assert!(!targets_existing_guest("quorate.guest.v1.MigrationSupportService", "Commit"));
    }

    #[test]
    fn a_call_is_forwarded_at_most_once() {
        let user = |forwarded| {
            let permissions = quorate_formats::access::Permissions::unrestricted();
            Caller::User { name: "alice@pve".into(), permissions, session: None, forwarded }
        };
        let call = ("quorate.guest.v1.GuestService", "Start");
        assert!(applies_to(call, &Caller::Local { uid: 0 }) && applies_to(call, &user(false)));
        let forwarded = [Caller::Node { name: "hp1".parse().unwrap() }, user(true)];
        assert!(forwarded.iter().all(|caller| !applies_to(call, caller)));
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_reader_panic(bytes in prop::collection::vec(any::<u8>(), 0..20)) {
            let _ = (is_complete(&bytes), decode_vmid(Bytes::from(bytes)));
        }
    }
}
