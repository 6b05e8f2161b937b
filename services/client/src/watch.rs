//! Server streams that survive a restart of the daemon behind them.

use std::fmt;

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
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
    /// The stream ended or could not be opened. The watch reconnects after a backoff.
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

/// A server stream that is reopened, with exponential backoff, whenever it ends. It works only while it is polled.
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
        Self::of(Plain { open, convert: std::convert::identity })
    }

    /// Waits for the next event. Cancel-safe: dropping the future loses no event and does not restart the backoff.
    pub async fn next(&mut self) -> Event<T> {
        self.0.next().await.expect("a watch reconnects forever")
    }

    fn of(source: impl Source<Item = T>) -> Self {
        let connection = Connection { source, stream: None, backoff: Backoff::new(), must_wait: false };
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
        Self::of(Plain {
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
        Self::of(StoreCursor { client, request })
    }
}

type Opening<M> = BoxFuture<'static, Result<Response<Streaming<M>>, Status>>;

/// The part of a watch that depends on the RPC.
trait Source: Send + 'static {
    type Message: Send + 'static;
    type Item: Send + 'static;

    fn open(&mut self) -> Opening<Self::Message>;

    /// Converts a message; `None` drops it.
    fn receive(&mut self, message: Self::Message) -> Option<Self::Item>;

    fn disconnected(&mut self, _error: &Error) {}
}

/// A stream without a position: every connection makes the same request.
struct Plain<O, M, T> {
    open: O,
    convert: fn(M) -> T,
}

impl<O, F, M: Send + 'static, T: Send + 'static> Source for Plain<O, M, T>
where
    O: FnMut() -> F + Send + 'static,
    F: Future<Output = Result<Response<Streaming<M>>, Status>> + Send + 'static,
{
    type Message = M;
    type Item = T;

    fn open(&mut self) -> Opening<M> {
        (self.open)().boxed()
    }

    fn receive(&mut self, message: M) -> Option<T> {
        Some((self.convert)(message))
    }
}

/// The config store's stream. `request` always resumes after the last response.
struct StoreCursor {
    client: ConfigServiceClient<DaemonChannel>,
    request: WatchRequest,
}

impl Source for StoreCursor {
    type Message = WatchResponse;
    type Item = Changes;

    fn open(&mut self) -> Opening<WatchResponse> {
        let (mut client, request) = (self.client.clone(), self.request.clone());
        async move { client.watch(request).await }.boxed()
    }

    fn receive(&mut self, WatchResponse { changes, version, history }: WatchResponse) -> Option<Changes> {
        let is_start = self.request.after_version.replace(version).is_none();
        self.request.after_history = history;
        let resync = is_start || changes.iter().any(|change| change.kind() == Kind::Reloaded);
        (resync || !changes.is_empty()).then_some(Changes { resync, changes, version })
    }

    fn disconnected(&mut self, error: &Error) {
        if error.kind() == ErrorKind::Compacted {
            (self.request.after_version, self.request.after_history) = (None, 0);
        }
    }
}

struct Connection<S: Source> {
    source: S,
    stream: Option<Streaming<S::Message>>,
    backoff: Backoff,
    /// False until the first attempt, which is made at once.
    must_wait: bool,
}

impl<S: Source> Connection<S> {
    async fn next(&mut self) -> Event<S::Item> {
        self.try_next().await.unwrap_or_else(|status| {
            let error = Error::from(status);
            self.stream = None;
            self.source.disconnected(&error);
            Event::Disconnected(error)
        })
    }

    async fn try_next(&mut self) -> Result<Event<S::Item>, Status> {
        let Some(stream) = &mut self.stream else {
            if std::mem::replace(&mut self.must_wait, true) {
                self.backoff.sleep().await;
            }
            self.stream = Some(self.source.open().await?.into_inner());
            return Ok(Event::Connected);
        };
        while let Some(message) = stream.message().await? {
            if let Some(item) = self.source.receive(message) {
                return Ok(Event::Message(item));
            }
        }
        Err(Status::unavailable("the server closed the stream"))
    }
}
