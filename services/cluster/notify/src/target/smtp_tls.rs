//! TLS for an SMTP connection. lettre's own cannot take the verifier that accepts a trusted self-signed certificate.

use std::{
    io::{self, Cursor},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use lettre::transport::smtp::client::AsyncTokioStream;
use quorate_http::{Error, Trust};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::pki_types::ServerName};

/// An encrypted connection to a relay.
#[derive(Debug)]
pub(super) struct Encrypted {
    /// Bytes that are read before those of the server.
    prefix: Cursor<&'static [u8]>,
    stream: TlsStream<TcpStream>,
}

impl Encrypted {
    /// Performs the handshake. A server does not greet again after STARTTLS (RFC 3207, section 4.2), but lettre begins every
    /// stream by reading a greeting, so one is supplied if the server `has_greeted`.
    pub(super) async fn start(stream: TcpStream, server: &str, has_greeted: bool) -> Result<Self, Error> {
        let name = ServerName::try_from(server.to_owned()).map_err(|error| Error::Tls(error.to_string()))?;
        let connector = TlsConnector::from(Arc::new(Trust::client_config(&[]).await));
        let stream = connector.connect(name, stream).await.map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            cause.map_or_else(|| Error::Tls(error.to_string()), Error::of_tls)
        })?;
        Ok(Self { prefix: Cursor::new(if has_greeted { b"220 ready\r\n" } else { b"" }), stream })
    }
}

impl AsyncTokioStream for Encrypted {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.get_ref().0.peer_addr()
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.prefix.position() < self.prefix.get_ref().len() as u64 {
            return Pin::new(&mut self.prefix).poll_read(context, buffer);
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
