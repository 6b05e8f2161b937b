//! The client of a console. The boundaries and types of its WebSocket messages have no meaning.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{
    SinkExt as _, StreamExt as _,
    stream::{SplitSink, SplitStream},
};
use quorate_daemon::status;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::{
    self, Message,
    protocol::{CloseFrame, frame::coding::CloseCode},
};
use tonic::Status;

use crate::server::upgrade::Socket;

/// How long a client may be silent if it has never answered a ping.
const IDLE: Duration = Duration::from_secs(300);
/// How long a client may be silent if it answers pings, and how long any client may take to accept a message.
const UNRESPONSIVE: Duration = Duration::from_secs(60);
/// How long the closing handshake may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The close code for a gRPC error is this plus its status code.
const GRPC_CODES: u16 = 4000;
/// Bytes of the reason in a close frame. Source: RFC 6455, section 5.5.
const REASON_MAX: usize = 123;

/// Why a session ends.
#[derive(Debug)]
pub(super) enum End {
    /// Either side has closed it, or the connection is lost.
    Closed,
    /// The client has broken a rule of the protocol.
    Violation(&'static str),
    /// The gRPC call has failed.
    Failed(Status),
}

impl From<Status> for End {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl End {
    fn frame(self) -> CloseFrame {
        let (code, mut reason) = match self {
            Self::Closed => (CloseCode::Normal, String::new()),
            Self::Violation(rule) => (CloseCode::Policy, rule.to_owned()),
            Self::Failed(failure) => {
                let reason = status::reason(&failure).map(|info| info.reason).unwrap_or_default();
                ((GRPC_CODES + failure.code() as u16).into(), format!("{reason}: {}", failure.message()))
            }
        };
        reason.truncate(reason.floor_char_boundary(REASON_MAX));
        CloseFrame { code, reason: reason.into() }
    }
}

pub(super) struct Client {
    pub(super) input: Input,
    pub(super) output: Output,
}

pub(super) struct Input {
    messages: SplitStream<Socket>,
    /// What has arrived and is not consumed yet.
    pub(super) buffer: BytesMut,
    silence_max: Duration,
}

pub(super) struct Output(SplitSink<Socket, Message>);

impl Client {
    pub(super) fn new(socket: Socket) -> Self {
        let (sink, messages) = socket.split();
        Self { input: Input { messages, buffer: BytesMut::new(), silence_max: IDLE }, output: Output(sink) }
    }

    /// Sends the close frame and waits for the client's: unread input would reset the connection, and lose the frame.
    pub(super) async fn close(mut self, end: End) {
        let handshake = async {
            let _ = self.output.0.send(Message::Close(Some(end.frame()))).await;
            while let Some(Ok(_)) = self.input.messages.next().await {}
        };
        let _ = timeout(CLOSE_TIMEOUT, handshake).await;
    }
}

impl Input {
    /// Waits for one message, and appends its data to the buffer.
    pub(super) async fn receive(&mut self) -> Result<(), End> {
        let message = timeout(self.silence_max, self.messages.next()).await;
        match message.map_err(|_| End::Violation("the client was silent for too long"))? {
            Some(Ok(Message::Binary(data))) => self.buffer.extend_from_slice(&data),
            Some(Ok(Message::Text(text))) => self.buffer.extend_from_slice(text.as_bytes()),
            Some(Ok(Message::Pong(_))) => self.silence_max = UNRESPONSIVE,
            Some(Ok(Message::Ping(_) | Message::Frame(_))) => {}
            Some(Err(tungstenite::Error::Capacity(_))) => {
                return Err(End::Violation("a message exceeds 256 KiB"));
            }
            Some(Ok(Message::Close(_)) | Err(_)) | None => return Err(End::Closed),
        }
        Ok(())
    }

    /// The next `count` bytes.
    pub(super) async fn take(&mut self, count: usize) -> Result<BytesMut, End> {
        while self.buffer.len() < count {
            self.receive().await?;
        }
        Ok(self.buffer.split_to(count))
    }
}

impl Output {
    pub(super) async fn send(&mut self, data: Bytes) -> Result<(), End> {
        self.write(Message::Binary(data)).await
    }

    pub(super) async fn ping(&mut self) -> Result<(), End> {
        self.write(Message::Ping(Bytes::new())).await
    }

    async fn write(&mut self, message: Message) -> Result<(), End> {
        timeout(UNRESPONSIVE, self.0.send(message)).await.ok().and_then(Result::ok).ok_or(End::Closed)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::Reason;
    use tonic::Code;

    use super::*;

    #[test]
    fn a_close_frame_has_the_code_and_reason_of_the_error_and_fits() {
        let failure = status::plain(Code::FailedPrecondition, Reason::GuestStopped, "€x".repeat(100));
        let frame = End::Failed(failure).frame();
        assert_eq!(u16::from(frame.code), 4009);
        assert!(frame.reason.starts_with("GUEST_STOPPED: €x") && frame.reason.len() <= REASON_MAX);
    }
}
