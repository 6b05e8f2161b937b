//! The framing of bodies that pass through the gateway: HTTP/2 DATA frames and gRPC messages.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

/// Bytes before a gRPC message: the compression flag and the length.
pub const PREFIX: usize = 5;

/// The length of the message that starts with these bytes; `None` until its prefix is complete.
#[must_use]
pub fn message_length(bytes: &[u8]) -> Option<usize> {
    Some(u32::from_be_bytes(bytes.get(1..PREFIX)?.try_into().ok()?) as usize)
}

/// A request body without trailers and empty DATA frames.
///
/// gRPC requests have no trailers. tonic merges them into the metadata, where they would replace the headers that the gateway sets.
///
/// Most clients end a request with an empty frame that has the END_STREAM flag. A body wrapper may lose the flag, and a client
/// may send empty frames without it. The `h2` crate closes a connection after 100 such frames in its lifetime
/// (`too_many_data_frames`), and the gateway's connections are shared by all clients.
pub struct DataOnly<B>(pub B);

impl<B: Body<Data = Bytes> + Unpin> Body for DataOnly<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        loop {
            match ready!(Pin::new(&mut self.0).poll_frame(cx)) {
                Some(Ok(frame)) if frame.data_ref().is_none_or(Bytes::is_empty) => {}
                other => return Poll::Ready(other),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// Tracks where the gRPC messages of a body end.
#[derive(Debug, Default)]
pub struct MessageBoundary {
    prefix: [u8; PREFIX],
    prefix_len: usize,
    /// Bytes of the current message that are still to come.
    remaining: usize,
}

impl MessageBoundary {
    /// Consumes the next bytes of the body.
    pub fn advance(&mut self, mut bytes: &[u8]) {
        loop {
            let skipped = self.remaining.min(bytes.len());
            self.remaining -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else { return };
            bytes = rest;
            self.prefix[self.prefix_len] = *byte;
            self.prefix_len += 1;
            if let Some(length) = message_length(&self.prefix[..self.prefix_len]) {
                (self.prefix_len, self.remaining) = (0, length);
            }
        }
    }

    /// Whether the bytes so far are whole messages.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        self.prefix_len == 0 && self.remaining == 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn boundaries_are_found_however_the_body_is_split(
            lengths in prop::collection::vec(0..300_u32, 0..6),
            piece in 1..40_usize,
        ) {
            let (mut body, mut ends) = (Vec::new(), Vec::new());
            for length in lengths {
                body.push(0);
                body.extend(length.to_be_bytes());
                body.resize(body.len() + length as usize, 0xff);
                ends.push(body.len());
            }
            let (mut boundary, mut offset) = (MessageBoundary::default(), 0);
            for piece in body.chunks(piece) {
                boundary.advance(piece);
                offset += piece.len();
                prop_assert_eq!(boundary.is_reached(), ends.contains(&offset));
            }
        }
    }
}
