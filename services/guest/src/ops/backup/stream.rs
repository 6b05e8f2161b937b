//! Connects the blocking writers and readers of archives to a caller's stream, through a pipe.
//!
//! Only these futures wait for the caller. When they give up, they close the pipe, which ends the other side.

use std::{fs::File, io, time::Duration};

use bytes::{Bytes, BytesMut};
use futures_util::stream::BoxStream;
use guest_core::archive::name::Compression;
use guestd_backup::archive::compression::{Decompressor, MAGIC_BYTES};
use quorate_proto::guest::v1::DumpGuestResponse;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::unix::pipe,
    sync::mpsc,
    time::timeout,
};
use tokio_stream::StreamExt as _;
use tonic::Status;

use crate::error::Error;

/// The size of a message's data. At least as much is held back until the backup has succeeded, as tar writes its end marker
/// even after an error.
const CHUNK_BYTES: usize = 128 << 10;

/// The caller of a streamed backup.
#[derive(Clone)]
pub(crate) struct Outlet {
    pub(crate) responses: mpsc::Sender<Result<DumpGuestResponse, Status>>,
    pub(crate) idle_timeout: Duration,
}

/// The caller of a streamed restore.
pub(crate) struct Inlet {
    pub(crate) chunks: BoxStream<'static, Result<Bytes, Status>>,
    pub(crate) idle_timeout: Duration,
}

fn failed(error: io::Error) -> Error {
    Error::StreamFailed(error.to_string())
}

fn reader_gone() -> Error {
    Error::StreamFailed("its reader has disconnected".to_owned())
}

/// The ends of a pipe for [`Outlet::forward`].
pub(super) fn outgoing_pipe() -> Result<(File, pipe::Receiver), Error> {
    let (writer, reader) = pipe::pipe().map_err(failed)?;
    Ok((writer.into_blocking_fd().map_err(failed)?.into(), reader))
}

impl Outlet {
    /// Sends the content of a pipe, except for its tail. Returns that, and the size of the whole.
    pub(super) async fn forward(&self, mut pipe: pipe::Receiver) -> Result<(Bytes, u64), Error> {
        let (mut buffer, mut bytes) = (BytesMut::new(), 0);
        loop {
            buffer.reserve(2 * CHUNK_BYTES - buffer.len());
            let read = tokio::select! {
                read = pipe.read_buf(&mut buffer) => read.map_err(failed)?,
                () = self.responses.closed() => return Err(reader_gone()),
            };
            if read == 0 {
                return Ok((buffer.freeze(), bytes));
            }
            bytes += read as u64;
            while buffer.len() >= 2 * CHUNK_BYTES {
                self.send(buffer.split_to(CHUNK_BYTES).freeze()).await?;
            }
        }
    }

    pub(super) async fn send(&self, data: Bytes) -> Result<(), Error> {
        let sent = self.responses.send(Ok(DumpGuestResponse { data, ..DumpGuestResponse::default() }));
        let sent = timeout(self.idle_timeout, sent).await;
        sent.map_err(|_| stalled("its reader has accepted", self.idle_timeout))?.map_err(|_| reader_gone())
    }
}

fn stalled(subject: &str, limit: Duration) -> Error {
    Error::StreamFailed(format!("{subject} no data for {limit:?}; if it is only slow, increase --timeout"))
}

impl Inlet {
    /// Returns the archive, and the future that feeds it.
    pub(crate) async fn open(
        mut self,
    ) -> Result<(Decompressor, impl Future<Output = Result<(), Error>>), Error> {
        let mut head = Vec::new();
        while head.len() < MAGIC_BYTES {
            let too_short =
                || Error::StreamFailed("it contains no archive; check the command that sends it".to_owned());
            head.extend_from_slice(&self.next().await?.ok_or_else(too_short)?);
        }
        let (mut writer, reader) = pipe::pipe().map_err(failed)?;
        let reader = reader.into_blocking_fd().map_err(failed)?;
        let archive = Decompressor::with(reader.into(), Compression::of_bytes(&head)).map_err(failed)?;
        let feed = async move {
            let mut chunk = Some(Bytes::from(head));
            // If the pipe breaks, its reader has the cause.
            while let Some(data) = chunk
                && writer.write_all(&data).await.is_ok()
            {
                chunk = self.next().await?;
            }
            Ok(())
        };
        Ok((archive, feed))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let next = timeout(self.idle_timeout, self.chunks.try_next()).await;
        let next = next.map_err(|_| stalled("its writer has sent", self.idle_timeout))?;
        next.map_err(|_| Error::StreamFailed("its writer has disconnected".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use guestd_volumes::blocking;

    use super::*;

    #[tokio::test]
    async fn a_stalled_reader_ends_the_writer_after_a_bounded_amount() {
        let (responses, _unread) = mpsc::channel(2);
        let outlet = Outlet { responses, idle_timeout: Duration::from_millis(20) };
        let (mut writer, pipe) = outgoing_pipe().unwrap();
        let writing = blocking(move || io::copy(&mut io::repeat(7).take(8 << 20), &mut writer));
        let (forwarded, written) = tokio::join!(outlet.forward(pipe), writing);
        assert!(forwarded.unwrap_err().to_string().contains("no data for 20ms"));
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test]
    async fn the_end_of_an_archive_is_held_back() {
        let (responses, received) = mpsc::channel(8);
        let outlet = Outlet { responses, idle_timeout: Duration::from_secs(60) };
        let (mut writer, pipe) = outgoing_pipe().unwrap();
        let writing = blocking(move || writer.write_all(&vec![7; 3 * CHUNK_BYTES]).unwrap());
        let (tail, bytes) = tokio::join!(outlet.forward(pipe), writing).0.unwrap();
        assert_eq!((received.len(), tail.len(), bytes), (2, CHUNK_BYTES, 3 * CHUNK_BYTES as u64));
    }
}
