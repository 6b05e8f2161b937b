//! Buffers for the frames of the local transports without HTTP/2. A frame is one *field*: a big-endian 32-bit length and that many bytes.

use std::{
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

/// Largest frame, in bytes; far above the message limit of any service.
pub(super) const FRAME_MAX: usize = 512 << 20;
/// Bytes of a field's length.
pub(super) const PREFIX: usize = 4;
/// Free bytes in the input buffer before each read.
const READ_MIN: usize = 16 * 1024;
/// A buffer that grew beyond this many bytes is released after use.
const RETAINED_MAX: usize = 256 * 1024;

pub(super) fn put_field(output: &mut BytesMut, content: impl FnOnce(&mut BytesMut)) {
    output.put_u32(0);
    let start = output.len();
    content(output);
    let length = u32::try_from(output.len() - start).expect("bodies and headers are limited");
    output[start - PREFIX..start].copy_from_slice(&length.to_be_bytes());
}

pub(super) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed frame")
}

/// Frames that are queued together leave in one write.
#[derive(Default)]
pub(super) struct Output {
    buffer: BytesMut,
    is_large: bool,
}

impl Output {
    /// `encode` must append whole frames.
    pub(super) fn queue(&mut self, encode: impl FnOnce(&mut BytesMut)) {
        encode(&mut self.buffer);
        self.is_large |= self.buffer.len() > RETAINED_MAX;
    }

    /// The bytes that have yet to be written.
    pub(super) fn queued(&self) -> usize {
        self.buffer.len()
    }

    pub(super) fn poll_flush(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(context, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
        }
        if std::mem::take(&mut self.is_large) {
            self.buffer = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

#[derive(Default)]
pub(super) struct Input {
    buffer: BytesMut,
}

impl Input {
    /// The bytes that were read but not yet returned.
    pub(super) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// The next frame, with its length. The end of the stream is an error.
    pub(super) fn poll_frame(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Bytes>> {
        loop {
            let length = self.buffer.first_chunk().map_or(0, |prefix| u32::from_be_bytes(*prefix) as usize);
            if length > FRAME_MAX {
                return Poll::Ready(Err(malformed()));
            }
            let missing = (PREFIX + length).saturating_sub(self.buffer.len());
            if missing == 0 {
                let frame = self.buffer.split_to(PREFIX + length).freeze();
                if length > RETAINED_MAX {
                    self.buffer = BytesMut::from(&self.buffer[..]);
                }
                return Poll::Ready(Ok(frame));
            }
            if self.buffer.capacity() - self.buffer.len() < missing.max(READ_MIN) {
                self.buffer.reserve(missing + 2 * READ_MIN);
            }
            let read = pin!(stream.read_buf(&mut self.buffer));
            if ready!(read.poll(context))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }
}
