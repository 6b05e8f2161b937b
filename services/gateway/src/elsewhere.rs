//! Calls about a guest of another node: they are passed on to its gateway, so that `qm` works on every node.
//!
//! Of a request only the first bytes are read, where the guest's number is; all of it streams on, both ways. A call that comes from
//! a node, or names one, is answered where it arrives: it is never passed on twice.

use axum::body::Body as AxumBody;
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use http::Request;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use quorate_daemon::client::deadline;
use quorate_proto::config::v1::{ListGuestsRequest, status_service_client::StatusServiceClient};
use quorate_types::NodeName;

use crate::{
    auth::Caller,
    client::{Daemons, READ},
    framing::{PREFIX, message_length},
    remote::Nodes,
};

/// Bytes of a message that hold its first field, if that is a number of 32 bits.
const FIRST_FIELD: usize = 6;
/// What field 1 begins with, if it is a number.
const FIELD_1: u8 = 0x08;

/// Whether a call may have to be passed on: people make it here, and it is about a guest. One that another node passes on has no
/// session: where two replicas disagree about the guest's place it would go round and round.
#[must_use]
pub fn may_be((service, method): (&str, &str), caller: &Caller) -> bool {
    let is_made_here = matches!(caller, Caller::Local { .. } | Caller::User { session: Some(_), .. });
    is_made_here && is_about_a_guest(service, method)
}

/// The other node that has the guest which a call is about; and the call, as it was.
pub async fn owner(
    nodes: &Nodes,
    daemons: &Daemons,
    request: Request<AxumBody>,
) -> (Option<NodeName>, Request<AxumBody>) {
    let (parts, body) = request.into_parts();
    let (vmid, body) = first_number(body).await;
    let owner = if vmid == 0 { None } else { owner_of(daemons, vmid).await };
    (owner.filter(|name| name != nodes.own()), Request::from_parts(parts, body))
}

/// The node that has a guest. If that cannot be found out, guestd of this node says so better.
async fn owner_of(daemons: &Daemons, vmid: u32) -> Option<NodeName> {
    let mut status = StatusServiceClient::new(daemons.channel("configd"));
    let guests = status.list_guests(deadline(ListGuestsRequest {}, READ)).await.ok()?.into_inner().guests;
    guests.into_iter().find(|guest| guest.vmid == vmid)?.node.parse().ok()
}

/// Whether the first field of a method's request is the number of a guest that exists.
fn is_about_a_guest(service: &str, method: &str) -> bool {
    match service {
        "quorate.guest.v1.GuestService" => !matches!(method, "List" | "Create"),
        "quorate.guest.v1.BackupService" => matches!(method, "Backup" | "CloneGuest" | "CancelTask"),
        _ => false,
    }
}

/// The number in the first field of the first message, 0 if there is none; and the body as it was.
async fn first_number(mut body: AxumBody) -> (u32, AxumBody) {
    let mut frames = Vec::new();
    let mut seen = BytesMut::new();
    while seen.len() < PREFIX + FIRST_FIELD && !is_whole(&seen) {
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
    (number(seen.freeze()), AxumBody::new(whole))
}

/// Whether all of the first message is there: a short one may be followed by nothing for long.
fn is_whole(seen: &[u8]) -> bool {
    message_length(seen).is_some_and(|length| seen.len() - PREFIX >= length)
}

fn number(mut seen: Bytes) -> u32 {
    let is_plain = seen.len() > PREFIX + 1 && seen[0] == 0 && seen[PREFIX] == FIELD_1;
    if !is_plain {
        return 0;
    }
    seen.advance(PREFIX + 1);
    let number = prost::encoding::decode_varint(&mut seen).unwrap_or(0);
    u32::try_from(number).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;
    use quorate_proto::guest::v1::{GetStatusRequest, SetConfigRequest};

    use super::*;
    use crate::{auth::Role, web::ticket::Ticket};

    fn framed(message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        [&[0][..], &length, message].concat()
    }

    async fn read(parts: Vec<Vec<u8>>) -> (u32, Vec<u8>) {
        let parts = parts.into_iter().map(|part| Ok::<_, std::io::Error>(Bytes::from(part)));
        let (vmid, body) = first_number(AxumBody::from_stream(stream::iter(parts))).await;
        (vmid, body.collect().await.unwrap().to_bytes().to_vec())
    }

    #[tokio::test]
    async fn the_guest_is_found_in_whatever_pieces_the_request_comes_and_nothing_of_it_is_lost() {
        let digest = "x".repeat(3000);
        let request = SetConfigRequest { vmid: 999_999_999, digest, ..SetConfigRequest::default() };
        let whole = framed(&request.encode_to_vec());
        for size in [1, 4, 7, 5000] {
            let parts = whole.chunks(size).map(<[u8]>::to_vec).collect();
            assert_eq!(read(parts).await, (999_999_999, whole.clone()), "pieces of {size} bytes");
        }
    }

    #[tokio::test]
    async fn a_short_request_is_not_waited_for_longer_than_it_is() {
        let whole = framed(&GetStatusRequest { vmid: 100, ..GetStatusRequest::default() }.encode_to_vec());
        let open = stream::iter([Ok::<_, std::io::Error>(Bytes::from(whole))]).chain(stream::pending());
        assert_eq!(first_number(AxumBody::from_stream(open)).await.0, 100);
    }

    #[test]
    fn guests_that_are_to_be_made_are_made_here() {
        let service = "quorate.guest.v1.GuestService";
        assert!(is_about_a_guest(service, "Start") && is_about_a_guest(service, "Console"));
        assert!(!is_about_a_guest(service, "Create") && !is_about_a_guest(service, "List"));
        assert!(!is_about_a_guest("quorate.guest.v1.MigrationSupportService", "Commit"));
    }

    #[test]
    fn a_call_is_passed_on_once_whoever_made_it() {
        let session = Some(Ticket::new("alice@pve".into(), Role::Administrator, 0, 0));
        let user = |session| Caller::User { name: "alice@pve".into(), role: Role::Administrator, session };
        let call = ("quorate.guest.v1.GuestService", "Start");
        assert!(may_be(call, &Caller::Local { uid: 0 }) && may_be(call, &user(session)));
        let passed_on = [Caller::Node { name: "hp1".parse().unwrap() }, user(None)];
        assert!(passed_on.iter().all(|caller| !may_be(call, caller)));
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_reader_panic(bytes in prop::collection::vec(any::<u8>(), 0..20)) {
            let _ = (is_whole(&bytes), number(Bytes::from(bytes)));
        }
    }
}
