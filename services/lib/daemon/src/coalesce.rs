//! Joins the frames of a small call into one write.
//!
//! The `h2` crate flushes a request's HEADERS before its body is polled, and again after each DATA frame of 256 bytes or more. A
//! unary call therefore takes up to three writes and its response two, and each wakes the peer. [`Coalesced`] buffers small writes
//! and postpones their flush until the other ready tasks of the runtime have run. It never waits for a timer or for I/O.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Bytes that are buffered at most. For larger writes, the copy costs more than the wake-up.
const BUFFER_MAX: usize = 8 * 1024;
/// How often one flush is postponed: after a request's HEADERS and after its DATA.
const YIELDS_MAX: u8 = 2;

/// How a connection writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writes {
    /// Small writes are joined: for connections that carry unary calls.
    Coalesced,
    /// Each write goes out at once: for long-lived streams, where a message is one frame already.
    Immediate,
}

/// A stream that joins small writes. They reach the peer only with a flush or a shutdown.
#[derive(Debug)]
pub struct Coalesced<S> {
    inner: S,
    writes: Writes,
    buffer: Vec<u8>,
    /// Whether the buffer has grown since the last attempt to flush it.
    has_grown: bool,
    /// How often the flush of the buffer was postponed.
    yields: u8,
}

impl<S> Coalesced<S> {
    /// Wraps a stream.
    pub fn new(inner: S, writes: Writes) -> Self {
        Self { inner, writes, buffer: Vec::new(), has_grown: false, yields: 0 }
    }
}

impl<S: AsyncWrite + Unpin> Coalesced<S> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.inner).poll_write(context, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.buffer.drain(..written)),
            }
        }
        (self.has_grown, self.yields) = (false, 0);
        Poll::Ready(Ok(()))
    }
}

impl<S: Connected> Connected for Coalesced<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.inner.connect_info()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalesced<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalesced<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let length: usize = pieces.iter().map(|piece| piece.len()).sum();
        if this.writes == Writes::Immediate || this.buffer.len() + length > BUFFER_MAX {
            ready!(this.poll_drain(context))?;
            return Pin::new(&mut this.inner).poll_write_vectored(context, pieces);
        }
        pieces.iter().for_each(|piece| this.buffer.extend_from_slice(piece));
        this.has_grown |= length > 0;
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if std::mem::take(&mut this.has_grown) && this.yields < YIELDS_MAX {
            this.yields += 1;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(this.poll_drain(context))?;
        Pin::new(&mut this.inner).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(context))?;
        Pin::new(&mut this.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio_stream::StreamExt as _;
    use tonic::transport::{Endpoint, Server, Uri};
    use tonic_reflection::pb::v1::{
        ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest,
    };

    use super::*;

    /// Counts the writes that reach a stream.
    struct Counted(DuplexStream, Arc<AtomicUsize>);

    impl Connected for Counted {
        type ConnectInfo = ();

        fn connect_info(&self) {}
    }

    impl AsyncRead for Counted {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(context, buffer)
        }
    }

    impl AsyncWrite for Counted {
        fn poll_write(
            self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(context, &[IoSlice::new(bytes)])
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            pieces: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let written = ready!(Pin::new(&mut self.0).poll_write_vectored(context, pieces));
            self.1.fetch_add(1, Ordering::Relaxed);
            Poll::Ready(written)
        }

        fn is_write_vectored(&self) -> bool {
            true
        }

        fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_flush(context)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(context)
        }
    }

    /// The writes of the client and of the server for one call with 1 KB in each direction.
    async fn writes_of_a_call(writes: Writes) -> [usize; 2] {
        let counts: [Arc<AtomicUsize>; 2] = Default::default();
        let (near, far) = duplex(1 << 20);
        let far = Coalesced::new(Counted(far, counts[1].clone()), writes);
        let mut near = Some(Coalesced::new(Counted(near, counts[0].clone()), writes));
        let incoming = tokio_stream::once(Ok::<_, io::Error>(far)).chain(tokio_stream::pending());
        // Reflection echoes the request in its response.
        let service = tonic_reflection::server::Builder::configure().build_v1().unwrap();
        tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
        let connect = tower::service_fn(move |_: Uri| {
            std::future::ready(near.take().map(TokioIo::new).ok_or(io::Error::other("connected before")))
        });
        let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(connect);
        let mut client = ServerReflectionClient::new(channel);
        let mut seen = [0; 2];
        // The first calls also exchange the settings.
        for _ in 0..3 {
            let request = ServerReflectionRequest {
                host: "x".repeat(1024),
                message_request: Some(MessageRequest::ListServices(String::new())),
            };
            let responses = client.server_reflection_info(tokio_stream::once(request)).await.unwrap();
            let responses: Vec<_> = responses.into_inner().collect().await;
            assert_eq!(responses[0].as_ref().unwrap().valid_host.len(), 1024);
            seen = counts.each_ref().map(|count| count.swap(0, Ordering::Relaxed));
        }
        seen
    }

    #[tokio::test]
    async fn a_small_request_is_one_write_and_its_response_fewer_than_before() {
        let [client, server] = writes_of_a_call(Writes::Coalesced).await;
        let immediate = writes_of_a_call(Writes::Immediate).await;
        assert_eq!(client, 1);
        assert!(immediate[0] > client && immediate[1] > server, "{immediate:?}, {server}");
    }

    #[tokio::test]
    async fn small_and_large_writes_arrive_in_order_through_a_full_stream() {
        let (near, mut far) = duplex(100);
        let mut near = Coalesced::new(near, Writes::Coalesced);
        let lengths = [1, 300, BUFFER_MAX, 0, 7, 3 * BUFFER_MAX, BUFFER_MAX - 1, 2, 5];
        let pieces: Vec<Vec<u8>> = (0..).zip(lengths).map(|(byte, length)| vec![byte; length]).collect();
        let write = async {
            for (number, piece) in pieces.iter().enumerate() {
                near.write_all(piece).await?;
                if number % 3 == 1 {
                    near.flush().await?;
                }
            }
            near.shutdown().await
        };
        let mut received = Vec::new();

        tokio::try_join!(write, far.read_to_end(&mut received)).unwrap();

        assert!(received == pieces.concat());
    }

    #[tokio::test]
    async fn a_flush_reports_that_the_peer_is_gone() {
        let (near, far) = duplex(100);
        let mut near = Coalesced::new(near, Writes::Coalesced);
        drop(far);
        near.write_all(b"lost").await.unwrap();
        assert_eq!(near.flush().await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
