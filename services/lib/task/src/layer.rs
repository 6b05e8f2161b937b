//! Turns the calls of a gRPC service into tasks, without changes to its handlers.
//!
//! A call of a long method runs detached from its connection, with its task as the [current](crate::current) one. Its gRPC
//! status becomes the task's result, which is recorded before the caller receives it.

use std::{
    convert::Infallible,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture};
use http::{HeaderMap, Request, Response, header::CONTENT_TYPE};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, Full, Limited, StreamBody};
use quorate_daemon::rpc::names::is_stream;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Code, Status, body::Body, metadata::MetadataMap, server::NamedService};
use tower::Service;
use tracing::Instrument as _;

use crate::{Origin, Recorder, SeenGuests, Spec, Task, as_user, cancelled};

/// Size of the prefix of a gRPC message: the compression flag and the length.
const PREFIX: usize = 5;
/// Largest request: tonic's default limit.
const REQUEST_MAX: usize = PREFIX + (4 << 20);
/// How long a caller that does not wait for the task still waits for an early error.
const EARLY: Duration = Duration::from_secs(2);
/// Response frames buffered for a caller.
const BUFFER: usize = 16;
/// A caller that reads nothing for this long loses its stream, so that the task can end.
const STALLED: Duration = Duration::from_secs(600);

/// How a long method relates to its caller and to cancellation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// It outlives its caller. The handler observes [`crate::cancellation`] where it can.
    Detached,
    /// It outlives its caller. Cancellation drops the handler, which must be safe at any point.
    Abortable,
    /// Like [`Self::Detached`], but a waiting caller that disconnects cancels it.
    CancelledWithCaller,
    /// The caller streams its data and always waits. Cancellation ends that stream.
    Upload,
}

/// A daemon's table of long methods. `method` is `Service/Method`, without the package.
#[tonic::async_trait]
pub trait Methods: Send + Sync + 'static {
    /// `None` for a method that is not a task.
    fn style(&self, method: &str) -> Option<Style>;

    /// The task for an encoded request, which is empty for [`Style::Upload`]. `None` if the request cannot be decoded.
    async fn describe(&self, method: &str, request: Bytes) -> Option<Spec>;

    /// Sees each encoded response message, to log what it reports.
    ///
    /// # Errors
    /// A failure that the last message reports. It becomes the task's result, but not the status of the call.
    fn observe(&self, _method: &str, _task: &Task, _response: Bytes) -> Result<(), Status> {
        Ok(())
    }

    /// Passes a request for cancellation on to an operation that does not observe [`crate::cancellation`].
    async fn cancel(&self, _task: &Task) {}
}

/// A gRPC service whose long methods are tasks. Its other methods run in the name of their [user](crate::user).
#[derive(Clone)]
pub struct Recorded<S> {
    inner: S,
    recorder: Recorder,
    methods: Arc<dyn Methods>,
}

impl Recorder {
    /// Wraps a generated gRPC server.
    pub fn wrap<S>(&self, methods: Arc<dyn Methods>, inner: S) -> Recorded<S> {
        Recorded { inner, recorder: self.clone(), methods }
    }
}

impl<S: NamedService> NamedService for Recorded<S> {
    const NAME: &'static str = S::NAME;
}

type Reply = BoxFuture<'static, Result<Response<Body>, Infallible>>;
type Handler = Box<dyn FnOnce(Request<Body>) -> Reply + Send>;

impl<S> Service<Request<Body>> for Recorded<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = Reply>
        + Clone
        + Send
        + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Reply;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Reply {
        let mut inner = self.inner.clone();
        serve(&self.recorder, &self.methods, Box::new(move |request| inner.call(request)), request)
    }
}

// Not generic, so that it is compiled once.
fn serve(recorder: &Recorder, methods: &Arc<dyn Methods>, handler: Handler, request: Request<Body>) -> Reply {
    let metadata = MetadataMap::from_headers(request.headers().clone());
    let origin = match Origin::of(&tonic::Request::from_parts(metadata, request.extensions().clone(), ())) {
        Ok(origin) => origin,
        Err(status) => return Box::pin(std::future::ready(Ok(status.into_http()))),
    };
    let (path, seen) = (request.uri().path(), SeenGuests::of(request.headers()));
    let method = path.rsplit('.').next().unwrap_or_default();
    let Some(style) = methods.style(method) else {
        return Box::pin(seen.scope(as_user(origin.user, handler(request))));
    };
    let call = Call {
        recorder: recorder.clone(),
        methods: methods.clone(),
        method: method.to_owned(),
        is_unary: !is_stream(path),
        is_async: origin.is_async && style != Style::Upload,
        user: origin.user,
        style,
    };
    Box::pin(
        seen.scope(async move { Ok(call.start(handler, request).await.unwrap_or_else(Status::into_http)) }),
    )
}

/// One call of a long method.
struct Call {
    recorder: Recorder,
    methods: Arc<dyn Methods>,
    method: String,
    user: String,
    style: Style,
    is_unary: bool,
    is_async: bool,
}

/// Where the response goes.
enum Client {
    /// It waits for the response headers.
    Waiting(oneshot::Sender<Response<Body>>),
    /// It reads the response body.
    Reading(mpsc::Sender<Frame<Bytes>>),
    Gone,
}

impl Call {
    async fn start(self, handler: Handler, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (parts, mut body) = request.into_parts();
        let mut message = Bytes::new();
        if self.style != Style::Upload {
            let whole = Limited::new(body, REQUEST_MAX).collect().await.map_err(|error| {
                match error.downcast::<Status>() {
                    Ok(status) => *status,
                    Err(_) => Status::out_of_range(format!(
                        "the request is too large: the limit is {} bytes",
                        REQUEST_MAX - PREFIX
                    )),
                }
            })?;
            let whole = whole.to_bytes();
            message = whole.slice(PREFIX.min(whole.len())..);
            body = Body::new(Full::new(whole));
        }
        let request = Request::from_parts(parts, body);
        let Some(spec) = self.methods.describe(&self.method, message).await else {
            let Ok(response) = handler(request).await;
            return Ok(response);
        };
        let parent = CancellationToken::new();
        let is_tied = self.style == Style::CancelledWithCaller && !self.is_async;
        let guard: Option<DropGuard> = is_tied.then(|| parent.clone().drop_guard());
        let (reply, response) = oneshot::channel();
        let run = self.run(Spec { parent, ..spec }, handler, request, Client::Waiting(reply));
        tokio::spawn(SeenGuests::current().scope(run).in_current_span());
        let response = response.await.map_err(|_| Status::internal("the task ended without a result"))?;
        Ok(response.map(|body| {
            // The body lives as long as the caller reads.
            Body::new(body.map_frame(move |frame| {
                let _ = &guard;
                frame
            }))
        }))
    }

    async fn run(self, spec: Spec, handler: Handler, mut request: Request<Body>, mut client: Client) {
        let task = self.recorder.begin(spec, &self.user).await;
        if self.style == Style::Upload {
            request = request.map(|body| metered(body, task.clone()));
        }
        if !self.is_async {
            let result = self.exchange(&task, handler(request), &mut client).await;
            let status = match (result, &client) {
                (Err(error), Client::Waiting(_)) => task.fail(error).await,
                (result, _) => {
                    task.finish(result.as_ref().copied()).await;
                    result.err().unwrap_or_else(|| Status::ok(""))
                }
            };
            return client.end(status).await;
        }
        if let Err(error) = task.recorded().await {
            return client.end(error).await;
        }
        let mut nobody = Client::Gone;
        let mut work = pin!(self.exchange(&task, handler(request), &mut nobody));
        let early = tokio::select! {
            biased;
            result = &mut work => Some(result),
            _ = tokio::time::timeout(EARLY, task.accepted()) => None,
        };
        match early {
            Some(Err(error)) if !task.is_accepted() => client.end(task.fail(error).await).await,
            Some(result) => {
                task.finish(result.as_ref().copied()).await;
                self.hand_over(&task, client).await;
            }
            None => {
                self.hand_over(&task, client).await;
                let result = work.await;
                task.finish(result.as_ref().copied()).await;
            }
        }
    }

    /// Replies with the UPID and nothing else.
    async fn hand_over(&self, task: &Task, mut client: Client) {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
        client.begin(task, headers);
        if self.is_unary {
            client.send(Frame::data(Bytes::from_static(&[0; PREFIX]))).await;
        }
        client.end(Status::ok("")).await;
    }

    /// Runs the handler and relays its response, except for the status, which it returns.
    async fn exchange(&self, task: &Task, handler: Reply, client: &mut Client) -> Result<(), Status> {
        let cancel = async {
            task.cancellation().cancelled().await;
            self.methods.cancel(task).await;
            std::future::pending().await
        };
        tokio::select! {
            result = self.relay(task, handler, client) => result,
            never = cancel => never,
        }
    }

    async fn relay(&self, task: &Task, handler: Reply, client: &mut Client) -> Result<(), Status> {
        let result_of = |status: Status| if status.code() == Code::Ok { Ok(()) } else { Err(status) };
        let abort =
            if self.style == Style::Abortable { task.cancellation() } else { CancellationToken::new() };
        let Ok(response) = abort.run_until_cancelled(task.scope(handler)).await.ok_or_else(cancelled)?;
        let (parts, mut body) = response.into_parts();
        if let Some(status) = Status::from_header_map(&parts.headers) {
            return result_of(status);
        }
        client.begin(task, parts.headers);
        while let Some(frame) = body.frame().await {
            let frame = frame?;
            if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
                return result_of(status);
            }
            // tonic's encoder puts whole messages into a frame.
            let mut data = frame.data_ref().cloned().unwrap_or_default();
            while let Some(message) = next_message(&mut data) {
                if let Err(error) = self.methods.observe(&self.method, task, message) {
                    task.accept();
                    task.finish(Err(&error)).await;
                }
            }
            client.send(frame).await;
        }
        Err(Status::internal("the task ended without a result"))
    }
}

impl Client {
    fn begin(&mut self, task: &Task, headers: HeaderMap) {
        let Self::Waiting(reply) = std::mem::replace(self, Self::Gone) else { return };
        let (frames, body) = mpsc::channel(BUFFER);
        let mut response =
            Response::new(Body::new(StreamBody::new(ReceiverStream::new(body).map(Ok::<_, Status>))));
        let mut metadata = MetadataMap::from_headers(headers);
        task.identify(&mut metadata);
        *response.headers_mut() = metadata.into_headers();
        let _ = reply.send(response);
        *self = Self::Reading(frames);
    }

    async fn send(&mut self, frame: Frame<Bytes>) {
        if let Self::Reading(frames) = self
            && frames.send_timeout(frame, STALLED).await.is_err()
        {
            *self = Self::Gone;
        }
    }

    async fn end(mut self, status: Status) {
        if let Self::Waiting(reply) = self {
            let _ = reply.send(status.into_http());
            return;
        }
        let mut trailers = HeaderMap::new();
        if status.add_header(&mut trailers).is_ok() {
            self.send(Frame::trailers(trailers)).await;
        }
    }
}

/// Splits the first gRPC message off a frame's data.
fn next_message(data: &mut Bytes) -> Option<Bytes> {
    let length = u32::from_be_bytes(data.get(1..PREFIX)?.try_into().ok()?) as usize;
    (data.len() - PREFIX >= length).then(|| data.split_to(PREFIX + length).split_off(PREFIX))
}

/// The body of an upload: counts its bytes as progress, and ends when the task is cancelled.
fn metered(body: Body, task: Task) -> Body {
    let (cancellation, mut bytes) = (task.cancellation(), 0);
    let frames = BodyStream::new(body).take_until(cancellation.cancelled_owned()).inspect(move |frame| {
        bytes += frame.as_ref().ok().and_then(Frame::data_ref).map_or(0, |data| data.len() as u64);
        task.progress(bytes, 0);
    });
    Body::new(StreamBody::new(frames))
}
