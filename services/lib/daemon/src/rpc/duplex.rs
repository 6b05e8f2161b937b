//! One bidirectional stream of protobuf messages on a Unix connection of its own, without HTTP/2.
//!
//! The socket's buffer provides flow control. Each side sends an empty frame every second, by which the other detects that it hangs.
//! Any other frame is one byte, [`MESSAGE`] or [`FAILURE`], and the content. The protocol is internal and is not negotiated: a new
//! format needs a new socket name.

use std::{
    future::poll_fn,
    io,
    marker::PhantomData,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tokio::{
    io::{ReadHalf, WriteHalf},
    sync::oneshot,
    time::{Instant, Sleep, sleep},
};
use tokio_stream::Stream;
use tonic::Status;

use super::{
    framing::{Input, Output, PREFIX, malformed, put_field},
    local::PING_INTERVAL,
};
use crate::{local_stream::LocalStream, tick};

const MESSAGE: u8 = 0;
/// The text of the error that ends the stream.
const FAILURE: u8 = 1;
/// Ready messages are joined into one write, up to about this many bytes.
const WRITE_MAX: usize = 64 * 1024;
/// After this process was stopped, its timers expire before it sees what has arrived. So a timeout is confirmed after this delay.
const RECHECK_DELAY: Duration = Duration::from_millis(50);

/// Splits a connection. The receiver fails once the peer has been silent for a second plus `timeout`.
#[must_use]
pub fn split<T>(stream: LocalStream, timeout: Duration) -> (Sender, Receiver<T>) {
    let ((read, write), (alive, receiver)) = (tokio::io::split(stream), oneshot::channel());
    let idle_timeout = PING_INTERVAL + timeout;
    let sender = Sender { stream: write, receiver };
    let receiver = Receiver {
        stream: read,
        input: Input::default(),
        idle_timeout,
        idle_timer: Box::pin(sleep(idle_timeout)),
        liveness: Liveness::Idle,
        _alive: alive,
        message: PhantomData,
    };
    (sender, receiver)
}

/// The sending half.
pub struct Sender {
    stream: WriteHalf<LocalStream>,
    /// Closed when the receiving half is dropped.
    receiver: oneshot::Receiver<()>,
}

impl Sender {
    /// Sends `messages` until their end or their first error, or until the receiving half is dropped. It first sends a heartbeat,
    /// so `messages` is never polled for a peer that has already disconnected.
    ///
    /// # Errors
    /// If the peer has closed the connection.
    pub async fn forward<T: Message>(
        mut self,
        messages: impl Stream<Item = Result<T, Status>>,
    ) -> io::Result<()> {
        let (mut messages, mut heartbeat) = (pin!(messages), pin!(tick(PING_INTERVAL)));
        let (mut output, mut has_ended) = (Output::default(), false);
        queue_heartbeat(&mut output);
        let send = poll_fn(|context| {
            loop {
                ready!(output.poll_flush(&mut self.stream, context))?;
                if has_ended {
                    return Poll::Ready(Ok(()));
                }
                while !has_ended
                    && output.queued() < WRITE_MAX
                    && let Poll::Ready(next) = messages.as_mut().poll_next(context)
                {
                    has_ended = !matches!(next, Some(Ok(_)));
                    next.iter().for_each(|next| queue(&mut output, next));
                }
                if output.queued() == 0 && !has_ended {
                    ready!(heartbeat.as_mut().poll(context));
                    heartbeat.set(tick(PING_INTERVAL));
                    queue_heartbeat(&mut output);
                }
            }
        });
        tokio::select! {
            biased;
            sent = send => sent,
            _ = self.receiver => Ok(()),
        }
    }
}

fn queue_heartbeat(output: &mut Output) {
    output.queue(|output| put_field(output, |_| {}));
}

fn queue(output: &mut Output, message: &Result<impl Message, Status>) {
    output.queue(|output| {
        put_field(output, |output| match message {
            Ok(message) => {
                output.put_u8(MESSAGE);
                message.encode(output).expect("the buffer grows");
            }
            Err(status) => {
                output.put_u8(FAILURE);
                output.put_slice(status.message().as_bytes());
            }
        });
    });
}

/// The receiving half. It never ends without an error, which is always UNAVAILABLE.
pub struct Receiver<T> {
    stream: ReadHalf<LocalStream>,
    input: Input,
    idle_timeout: Duration,
    idle_timer: Pin<Box<Sleep>>,
    liveness: Liveness,
    _alive: oneshot::Sender<()>,
    message: PhantomData<fn() -> T>,
}

/// The peer's activity since the idle timer was set.
#[derive(Clone, Copy)]
enum Liveness {
    Active,
    Idle,
    /// The timer has expired once, and now runs for [`RECHECK_DELAY`].
    Overdue,
}

impl<T: Message + Default> Receiver<T> {
    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        let buffered = self.input.buffered();
        while let Poll::Ready(frame) = self.input.poll_frame(&mut self.stream, context)? {
            self.liveness = Liveness::Active;
            if frame.len() > PREFIX {
                return Poll::Ready(decode(frame));
            }
        }
        // A large frame can take several reads.
        if self.input.buffered() != buffered {
            self.liveness = Liveness::Active;
        }
        loop {
            if !matches!(self.liveness, Liveness::Active) {
                ready!(self.idle_timer.as_mut().poll(context));
            }
            let (liveness, wait) = match self.liveness {
                Liveness::Active => (Liveness::Idle, self.idle_timeout),
                Liveness::Idle => (Liveness::Overdue, RECHECK_DELAY),
                Liveness::Overdue => break,
            };
            self.liveness = liveness;
            self.idle_timer.as_mut().reset(Instant::now() + wait);
        }
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer does not respond")))
    }
}

fn decode<T: Message + Default>(mut frame: Bytes) -> io::Result<T> {
    frame.advance(PREFIX);
    match frame.get_u8() {
        MESSAGE => T::decode(frame).map_err(|_| malformed()),
        FAILURE => Err(io::Error::other(String::from_utf8_lossy(&frame))),
        _ => Err(malformed()),
    }
}

impl<T: Message + Default> Stream for Receiver<T> {
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let message = ready!(self.get_mut().poll_message(context));
        Poll::Ready(Some(message.map_err(|error| Status::unavailable(error.to_string()))))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::{io::AsyncWriteExt as _, net::UnixStream, time::timeout};
    use tokio_stream::{StreamExt as _, iter, pending};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    fn sockets() -> [LocalStream; 2] {
        <[_; 2]>::from(UnixStream::pair().unwrap()).map(|stream| LocalStream::new(stream).unwrap())
    }

    fn pair() -> [(Sender, Receiver<Bytes>); 2] {
        sockets().map(|stream| split(stream, TIMEOUT))
    }

    async fn next(receiver: &mut Receiver<Bytes>) -> Result<Bytes, String> {
        receiver.next().await.unwrap().map_err(|status| status.message().to_owned())
    }

    #[tokio::test]
    async fn messages_of_any_size_arrive_in_order_and_then_the_error() {
        let [(sender, _receiver), (_sender, mut receiver)] = pair();
        let sent = [0, 1, 3_000_000, 0, 70_000, 5].map(|size| Bytes::from(vec![7; size]));
        let messages = sent.clone().map(Ok).into_iter().chain([Err(Status::aborted("no ring"))]);
        let sending = tokio::spawn(sender.forward(iter(messages).chain(pending())));

        for message in sent {
            assert!(next(&mut receiver).await == Ok(message));
        }
        assert_eq!(next(&mut receiver).await.unwrap_err(), "no ring");
        sending.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn an_idle_peer_stays_connected_and_its_exit_is_detected_immediately() {
        let [(sender, other), (_sender, mut receiver)] = pair();
        let sending = tokio::spawn(sender.forward(pending::<Result<Bytes, Status>>()));
        assert!(timeout(TIMEOUT + 2 * PING_INTERVAL, receiver.next()).await.is_err());

        drop(other);
        sending.await.unwrap().unwrap();

        assert_eq!(next(&mut receiver).await.unwrap_err(), "unexpected end of file");
    }

    #[tokio::test]
    async fn a_hung_peer_fails_the_receiver_whose_end_releases_the_sender() {
        let (began, [(sender, mut receiver), _hung]) = (Instant::now(), pair());
        let endless = iter(std::iter::repeat_with(|| Ok(Bytes::from(vec![0; 1000]))));
        let sending = tokio::spawn(sender.forward(endless));

        assert_eq!(next(&mut receiver).await.unwrap_err(), "the peer does not respond");
        assert!(began.elapsed() >= PING_INTERVAL + TIMEOUT && !sending.is_finished());

        drop(receiver);
        sending.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_receiver_that_was_not_polled_does_not_time_out() {
        let [(sender, _receiver), (_sender, mut receiver)] = pair();
        tokio::spawn(sender.forward(pending::<Result<Bytes, Status>>()));

        sleep(TIMEOUT + 2 * PING_INTERVAL).await;

        assert!(timeout(PING_INTERVAL, receiver.next()).await.is_err());
    }

    #[tokio::test]
    async fn a_frame_just_after_the_timer_expires_prevents_the_timeout() {
        let [(sender, _receiver), (_sender, mut receiver)] = pair();
        // As in a process that continues after SIGSTOP.
        receiver.idle_timer.as_mut().reset(Instant::now());
        receiver.idle_timer.as_mut().await;
        assert!(poll_fn(|context| Poll::Ready(receiver.poll_message(context))).await.is_pending());

        sender.forward(iter([Ok(Bytes::from_static(b"late"))])).await.unwrap();

        assert_eq!(next(&mut receiver).await.unwrap(), "late");
    }

    #[tokio::test]
    async fn a_partial_frame_prevents_the_timeout() {
        let [mut writer, reader] = sockets();
        let (_sender, mut receiver) = split::<Bytes>(reader, TIMEOUT);
        receiver.idle_timer.as_mut().reset(Instant::now());

        writer.write_all(&[0, 0, 0, 9, MESSAGE]).await.unwrap();

        assert!(timeout(10 * RECHECK_DELAY, receiver.next()).await.is_err());
    }

    #[tokio::test]
    async fn no_message_is_produced_for_a_disconnected_peer() {
        let [(sender, _receiver), gone] = pair();
        drop(gone);
        let messages = iter([()]).map(|()| -> Result<Bytes, Status> { panic!("a message was produced") });

        assert_eq!(sender.forward(messages).await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    proptest! {
        #[test]
        fn any_bytes_end_in_an_error(frames in prop::collection::vec(prop::collection::vec(0_u8..12, 0..6), 0..4), cut in 0_usize..4) {
            let mut bytes = bytes::BytesMut::new();
            frames.iter().for_each(|frame| put_field(&mut bytes, |bytes| bytes.put_slice(frame)));
            bytes.truncate(bytes.len().saturating_sub(cut));
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let received = runtime.block_on(async {
                let [mut writer, reader] = sockets();
                writer.write_all(&bytes).await.unwrap();
                drop(writer);
                split::<Bytes>(reader, TIMEOUT).1.take_while(Result::is_ok).fold(0, |count, _| count + 1).await
            });
            prop_assert!(received <= frames.iter().filter(|frame| frame.first() == Some(&MESSAGE)).count());
        }
    }
}
