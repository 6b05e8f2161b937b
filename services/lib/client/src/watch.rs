//! Server streams that survive a restart of the daemon behind them.

use std::{fmt, time::Duration};

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use quorate_daemon::{backoff::Backoff, client::DaemonChannel};
use quorate_proto::{
    config::v1::{
        Change, WatchRequest, WatchResponse, change::Kind, config_service_client::ConfigServiceClient,
    },
    membership::v1::{
        WatchConfigurationsRequest, WatchConfigurationsResponse,
        membership_service_client::MembershipServiceClient,
    },
    quorum::v1::{self as quorum, QuorumStatus, quorum_service_client::QuorumServiceClient},
};
use tonic::{Response, Status, Streaming};

use crate::{Error, ErrorKind};

/// An event of a [`Watch`].
#[derive(Debug)]
pub enum Event<T> {
    /// A stream was opened. A stream that starts with the current state sends that state again.
    Connected,
    /// A message of the stream.
    Message(T),
    /// The stream ended or could not be opened. The watch reconnects after a delay.
    Disconnected(Error),
}

/// A batch of changes to the config store.
#[derive(Debug, Clone, PartialEq)]
pub struct Changes {
    /// Changes may have been missed, so the caller must read its files again. Set at the start of a watch, after a
    /// synchronization replaced the store, and when the version to resume from was compacted.
    pub resync: bool,
    /// The changes, in order.
    pub changes: Vec<Change>,
    /// Store version up to which all changes have been delivered.
    pub version: u64,
}

/// A server stream that is reopened whenever it ends. It works only while it is polled, so a caller gives up by dropping it.
pub struct Watch<T>(BoxStream<'static, Event<T>>);

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl<T: Send + 'static> Watch<T> {
    /// Watches any server stream. `open` makes the call, once per connection attempt.
    pub fn new<F>(open: impl FnMut() -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>> + Send + 'static,
    {
        Self::resuming(Plain { open, convert: std::convert::identity })
    }

    /// Waits for the next event. Cancel-safe: dropping the future loses no event and does not restart the backoff.
    pub async fn next(&mut self) -> Event<T> {
        self.0.next().await.expect("a watch reconnects forever")
    }

    /// Watches a server stream that `cursor` reopens where the last connection ended.
    pub fn resuming(cursor: impl Cursor<Item = T>) -> Self {
        let connection =
            Connection { cursor, stream: None, backoff: Backoff::new(), delay: Some(Duration::ZERO) };
        let events = stream::unfold(connection, |mut connection| async move {
            let event = connection.next().await;
            Some((event, connection))
        });
        Self(events.boxed())
    }
}

impl Watch<QuorumStatus> {
    /// Watches quorumd. Every connection starts with the current status.
    #[must_use]
    pub fn quorum(channel: DaemonChannel) -> Self {
        let open = move || {
            let mut client = QuorumServiceClient::new(channel.clone());
            async move { client.watch(quorum::WatchRequest {}).await }
        };
        Self::resuming(Plain {
            open,
            convert: |response: quorum::WatchResponse| response.status.unwrap_or_default(),
        })
    }
}

impl Watch<WatchConfigurationsResponse> {
    /// Watches the ring configurations of membershipd.
    #[must_use]
    pub fn configurations(channel: DaemonChannel) -> Self {
        Self::new(move || {
            let mut client = MembershipServiceClient::new(channel.clone());
            async move { client.watch_configurations(WatchConfigurationsRequest {}).await }
        })
    }
}

impl Watch<Changes> {
    pub(crate) fn store(
        client: ConfigServiceClient<DaemonChannel>,
        prefixes: Vec<String>,
        after: Option<u64>,
    ) -> Self {
        let mut prefixes = prefixes.into_iter();
        let prefix = prefixes.next().unwrap_or_default();
        let request = WatchRequest {
            prefix,
            more_prefixes: prefixes.collect(),
            after_version: after,
            after_history: 0,
        };
        Self::resuming(StoreCursor { client, request, has_received: false })
    }
}

/// The part of a [`Watch`] that depends on the RPC: the call, and the position from which it resumes.
pub trait Cursor: Send + 'static {
    /// The RPC's response.
    type Message: Send + 'static;
    /// What the watch yields.
    type Item: Send + 'static;

    /// The message of the `UNAVAILABLE` error for a stream that the server ends without one.
    const CLOSED: &'static str = "the server closed the stream";

    /// Makes the call at the current position.
    fn open(&mut self) -> impl Future<Output = Result<Response<Streaming<Self::Message>>, Status>> + Send;

    /// Advances the position past a message and converts it; `None` drops it.
    fn receive(&mut self, message: Self::Message) -> Option<Self::Item>;

    /// Called when the stream has ended or could not be opened.
    fn disconnected(&mut self, _error: &Error) {}

    /// The delay before the next call, after a stream that was open or after a failed call. `None` selects exponential
    /// backoff.
    fn retry_delay(&self, _was_open: bool) -> Option<Duration> {
        None
    }
}

/// A stream without a position: every connection makes the same request.
struct Plain<O, M, T> {
    open: O,
    convert: fn(M) -> T,
}

impl<O, F, M: Send + 'static, T: Send + 'static> Cursor for Plain<O, M, T>
where
    O: FnMut() -> F + Send + 'static,
    F: Future<Output = Result<Response<Streaming<M>>, Status>> + Send + 'static,
{
    type Message = M;
    type Item = T;

    fn open(&mut self) -> impl Future<Output = Result<Response<Streaming<M>>, Status>> + Send {
        (self.open)()
    }

    fn receive(&mut self, message: M) -> Option<T> {
        Some((self.convert)(message))
    }
}

/// The config store's stream. `request` always resumes after the last response.
struct StoreCursor {
    client: ConfigServiceClient<DaemonChannel>,
    request: WatchRequest,
    has_received: bool,
}

impl Cursor for StoreCursor {
    type Message = WatchResponse;
    type Item = Changes;

    const CLOSED: &'static str = "the watch ended";

    async fn open(&mut self) -> Result<Response<Streaming<WatchResponse>>, Status> {
        self.client.watch(self.request.clone()).await
    }

    fn receive(&mut self, WatchResponse { changes, version, history }: WatchResponse) -> Option<Changes> {
        let is_start = self.request.after_version.replace(version).is_none();
        self.request.after_history = history;
        let resync = is_start || changes.iter().any(|change| change.kind() == Kind::Reloaded);
        let is_first = !std::mem::replace(&mut self.has_received, true);
        (is_first || resync || !changes.is_empty()).then_some(Changes { resync, changes, version })
    }

    fn disconnected(&mut self, error: &Error) {
        if error.kind() == ErrorKind::Compacted {
            (self.request.after_version, self.request.after_history) = (None, 0);
        }
    }
}

struct Connection<C: Cursor> {
    cursor: C,
    stream: Option<Streaming<C::Message>>,
    backoff: Backoff,
    /// The delay before the next call; `None` selects `backoff`.
    delay: Option<Duration>,
}

impl<C: Cursor> Connection<C> {
    async fn next(&mut self) -> Event<C::Item> {
        self.try_next().await.unwrap_or_else(|status| {
            let error = Error::from(status);
            self.cursor.disconnected(&error);
            self.delay = self.cursor.retry_delay(self.stream.take().is_some());
            Event::Disconnected(error)
        })
    }

    async fn try_next(&mut self) -> Result<Event<C::Item>, Status> {
        let Some(stream) = &mut self.stream else {
            match self.delay {
                Some(Duration::ZERO) => {}
                Some(delay) => tokio::time::sleep(delay).await,
                None => self.backoff.sleep().await,
            }
            self.stream = Some(self.cursor.open().await?.into_inner());
            return Ok(Event::Connected);
        };
        while let Some(message) = stream.message().await? {
            if let Some(item) = self.cursor.receive(message) {
                return Ok(Event::Message(item));
            }
        }
        Err(Status::unavailable(C::CLOSED))
    }
}
