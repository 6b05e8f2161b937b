//! The wire format, and a connection that buffers frames in both directions.
//!
//! Integers are big-endian. A *field* is a 32-bit length and that many bytes. A frame is one field, which contains:
//!
//! | part | size | meaning |
//! |---|---|---|
//! | id | 8 | the call; chosen by the client |
//! | path | field | `/package.Service/Method`; empty in a response |
//! | headers | field | a name field and a value field for each |
//! | data | field | the body, with gRPC's message prefix |
//! | trailers | field | like the headers |
//!
//! A frame that ends after the id is a reset: the client cancels the call, or the server aborts it.

use std::{
    io,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    local_stream::LocalStream,
    rpc::framing::{FRAME_MAX, Input, Output, malformed, put_field},
};

/// Largest body, in bytes.
pub(super) const DATA_MAX: usize = FRAME_MAX / 2;

/// A whole request or response.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Message {
    pub(super) path: Bytes,
    pub(super) headers: HeaderMap,
    pub(super) data: Bytes,
    pub(super) trailers: HeaderMap,
}

#[derive(Debug, PartialEq)]
pub(super) struct Frame {
    pub(super) id: u64,
    /// `None` in a reset.
    pub(super) message: Option<Message>,
}

impl Frame {
    pub(super) fn reset(id: u64) -> Self {
        Self { id, message: None }
    }

    pub(super) fn encode(&self, output: &mut BytesMut) {
        put_field(output, |output| {
            output.put_u64(self.id);
            let Some(message) = &self.message else { return };
            put_bytes(output, &message.path);
            put_headers(output, &message.headers);
            put_bytes(output, &message.data);
            put_headers(output, &message.trailers);
        });
    }

    /// `None` if the frame is malformed.
    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        let input = &mut take_field(&mut bytes)?;
        let id = input.try_get_u64().ok()?;
        if input.is_empty() {
            return Some(Self::reset(id));
        }
        let message = Message {
            path: take_field(input)?,
            headers: take_headers(input)?,
            data: take_field(input)?,
            trailers: take_headers(input)?,
        };
        input.is_empty().then_some(Self { id, message: Some(message) })
    }
}

fn put_bytes(output: &mut BytesMut, bytes: &[u8]) {
    put_field(output, |output| output.put_slice(bytes));
}

fn put_headers(output: &mut BytesMut, headers: &HeaderMap) {
    put_field(output, |output| {
        for (name, value) in headers {
            put_bytes(output, name.as_str().as_bytes());
            put_bytes(output, value.as_bytes());
        }
    });
}

fn take_field(input: &mut Bytes) -> Option<Bytes> {
    let length = input.try_get_u32().ok()? as usize;
    (length <= input.len()).then(|| input.split_to(length))
}

fn take_headers(input: &mut Bytes) -> Option<HeaderMap> {
    let (mut fields, mut headers) = (take_field(input)?, HeaderMap::new());
    while !fields.is_empty() {
        let name = HeaderName::from_bytes(&take_field(&mut fields)?).ok()?;
        let value = HeaderValue::from_maybe_shared(take_field(&mut fields)?).ok()?;
        headers.try_append(name, value).ok()?;
    }
    Some(headers)
}

/// A connection.
pub(super) struct Framed {
    stream: LocalStream,
    input: Input,
    output: Output,
}

impl Framed {
    pub(super) fn new(stream: LocalStream) -> Self {
        Self { stream, input: Input::default(), output: Output::default() }
    }

    pub(super) fn queue(&mut self, frame: &Frame) {
        self.output.queue(|output| frame.encode(output));
    }

    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.output.poll_flush(&mut self.stream, context)
    }

    /// The next frame. The end of the stream is an error.
    pub(super) fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Frame>> {
        let frame = ready!(self.input.poll_frame(&mut self.stream, context))?;
        Poll::Ready(Frame::decode(frame).ok_or_else(malformed))
    }
}
