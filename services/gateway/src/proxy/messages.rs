//! The gRPC messages of a user's call: the first of the request, on which it is authorized, and those of the response, which are
//! filtered.

use axum::body::Body;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use tonic::Status;

use super::framing::{PREFIX, message_length};
use crate::{auth::Caller, authz::Method, error::Error};

/// Largest request message, as in the daemons.
const REQUEST_MAX: usize = 4 << 20;

/// Removes the first message from `buffer` once it is complete.
fn take_message(buffer: &mut BytesMut) -> Option<Bytes> {
    let length = message_length(buffer).filter(|length| buffer.len() - PREFIX >= *length)?;
    Some(buffer.split_to(PREFIX + length).freeze())
}

/// Reads the first message of a request. Returns it with a body that has the same bytes as the original.
///
/// # Errors
/// INVALID_ARGUMENT if there is none or it is compressed; OUT_OF_RANGE if it is too large.
pub(super) async fn first(mut body: Body) -> Result<(Bytes, Body), Error> {
    let unreadable = |why: &str| Error::UnreadableRequest(why.to_owned());
    let mut buffer = BytesMut::new();
    let end = loop {
        match message_length(&buffer) {
            Some(_) if buffer[0] != 0 => return Err(unreadable("compressed messages are not supported")),
            Some(length) if length > REQUEST_MAX => {
                let message = format!("the request has {length} bytes; the limit is {REQUEST_MAX}");
                return Err(Error::Upstream(Status::out_of_range(message)));
            }
            Some(length) if buffer.len() - PREFIX >= length => break PREFIX + length,
            _ => {}
        }
        let frame = body.frame().await.ok_or_else(|| unreadable("it has no complete message"))?;
        if let Ok(data) = frame.map_err(|error| unreadable(&error.to_string()))?.into_data() {
            buffer.extend_from_slice(&data);
        }
    };
    let read = buffer.freeze();
    let message = read.slice(PREFIX..end);
    let whole = stream::iter([Ok(Frame::data(read))]).chain(BodyStream::new(body));
    Ok((message, Body::new(StreamBody::new(whole))))
}

/// Passes each message of a response through the method's filter. `viewer` returns the caller with its current permissions.
pub(super) fn filtered<F>(
    body: Body,
    method: &'static Method,
    viewer: impl Fn() -> F + Send + 'static,
) -> Body
where
    F: Future<Output = Result<Caller, Error>> + Send,
{
    let frames = stream::unfold(Some((body, BytesMut::new(), viewer)), move |state| async move {
        let (mut body, mut buffer, viewer) = state?;
        loop {
            let data = match body.frame().await?.map(Frame::into_data) {
                Ok(Ok(data)) => data,
                Ok(Err(trailers)) => return Some((Ok(trailers), None)),
                Err(error) => return Some((Err(error), None)),
            };
            buffer.extend_from_slice(&data);
            let messages: Vec<Bytes> = std::iter::from_fn(|| take_message(&mut buffer)).collect();
            if messages.is_empty() {
                continue;
            }
            let caller = viewer();
            match caller.await.and_then(|caller| filter_all(messages, method, &caller)) {
                Ok(kept) if kept.is_empty() => {}
                Ok(kept) => return Some((Ok(Frame::data(kept)), Some((body, buffer, viewer)))),
                Err(error) => return Some((last_frame(error.into()), None)),
            }
        }
    });
    Body::new(StreamBody::new(frames.fuse()))
}

fn filter_all(messages: Vec<Bytes>, method: &Method, caller: &Caller) -> Result<Bytes, Error> {
    let mut output = BytesMut::new();
    for mut message in messages {
        if message[0] != 0 {
            return Err(Error::Internal("cannot filter a compressed response".to_owned()));
        }
        message.advance(PREFIX);
        let Some(kept) = method.filter(message, caller)? else { continue };
        output.put_u8(0);
        output.put_u32(u32::try_from(kept.len()).expect("a filter only shortens a message"));
        output.extend_from_slice(&kept);
    }
    Ok(output.freeze())
}

fn last_frame(status: Status) -> Result<Frame<Bytes>, axum::Error> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)).map_err(axum::Error::new)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use quorate_formats::access::AccessControl;
    use quorate_proto::guest::v1::{GuestStatus, WatchResponse};
    use tonic::Code;

    use super::*;

    fn framed(message: &impl Message) -> Vec<u8> {
        let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
        [&[0][..], &length, &message.encode_to_vec()].concat()
    }

    fn in_pieces(bytes: &[u8], size: usize) -> Body {
        let pieces: Vec<_> = bytes.chunks(size).map(|piece| Ok::<_, Status>(piece.to_vec())).collect();
        Body::from_stream(stream::iter(pieces))
    }

    fn event(vmid: u32) -> WatchResponse {
        WatchResponse { status: Some(GuestStatus { vmid, ..GuestStatus::default() }), initial_done: false }
    }

    #[tokio::test]
    async fn the_first_message_is_read_from_any_pieces_and_the_body_is_unchanged() {
        let whole = [framed(&event(100)), framed(&event(101))].concat();
        for size in [1, 4, 7, 100] {
            let (message, body) = first(in_pieces(&whole, size)).await.unwrap();
            assert_eq!(message, event(100).encode_to_vec());
            assert_eq!(body.collect().await.unwrap().to_bytes(), whole);
        }
    }

    #[tokio::test]
    async fn a_missing_compressed_or_oversized_message_is_rejected() {
        for (bytes, code) in [
            (&[][..], Code::InvalidArgument),
            (&[0, 0, 0, 0, 2, 8], Code::InvalidArgument),
            (&[1, 0, 0, 0, 0], Code::InvalidArgument),
            (&[0, 0, 0x40, 0, 1], Code::OutOfRange),
        ] {
            assert_eq!(first(in_pieces(bytes, 3)).await.unwrap_err().code(), code, "{bytes:?}");
        }
    }

    #[tokio::test]
    async fn a_stream_is_filtered_however_it_is_split() {
        let file = b"user:al@pve:1:0::::::\nacl:1:/vms/101:al@pve:PVEVMUser:\n";
        let permissions = AccessControl::parse(file).permissions("al@pve");
        let caller = Caller::User { name: "al@pve".into(), permissions, session: None, forwarded: false };
        let method = crate::authz::method("quorate.guest.v1.GuestService", "Watch").unwrap();
        let done = framed(&WatchResponse { status: None, initial_done: true });
        let whole = [framed(&event(100)), framed(&event(101)), done.clone(), framed(&event(102))].concat();
        for size in [1, 4, 7, 100] {
            let caller = caller.clone();
            let body =
                filtered(in_pieces(&whole, size), method, move || std::future::ready(Ok(caller.clone())));
            assert_eq!(
                body.collect().await.unwrap().to_bytes(),
                [framed(&event(101)), done.clone()].concat()
            );
        }
    }
}
