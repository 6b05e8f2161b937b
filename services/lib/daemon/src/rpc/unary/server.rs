//! The server: one task for each connection, and one for each call.

use std::{
    collections::HashMap,
    future::poll_fn,
    io,
    pin::pin,
    task::{Poll, ready},
};

use axum::Router;
use http::{Method, Request, Uri, Version};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::{
    body::Body,
    transport::server::{Connected as _, UdsConnectInfo},
};
use tower::ServiceExt as _;

use super::{
    body::{Collected, complete},
    frame::{DATA_MAX, Frame, Framed, Message},
};
use crate::{
    accept::Handler,
    local_stream::LocalStream,
    rpc::names,
    timeout::{of_headers, within},
};

pub(crate) fn handler(router: Router) -> Handler {
    Box::new(move |stream, shutdown| Box::pin(serve(stream, router.clone(), shutdown)))
}

/// Serves a connection until `shutdown`, and then waits for the running calls. The end of the connection cancels them.
async fn serve(stream: LocalStream, router: Router, shutdown: CancellationToken) {
    let peer = stream.connect_info();
    let (mut framed, mut stopping) = (Framed::new(stream), pin!(shutdown.cancelled()));
    let (mut tasks, mut running) =
        (JoinSet::<(u64, Option<Frame>)>::new(), HashMap::<u64, AbortHandle>::new());
    let mut is_stopping = false;
    let ended = poll_fn(|context| -> Poll<io::Result<()>> {
        is_stopping = is_stopping || stopping.as_mut().poll(context).is_ready();
        // Backpressure: a client that does not read its responses cannot start calls.
        ready!(framed.poll_flush(context))?;
        while let Poll::Ready(Frame { id, message }) = framed.poll_receive(context)? {
            match message {
                None => running.remove(&id).iter().for_each(AbortHandle::abort),
                Some(_) if is_stopping => framed.queue(&Frame::reset(id)),
                Some(request) => {
                    running.insert(id, tasks.spawn(call(id, request, router.clone(), peer.clone())));
                }
            }
        }
        while let Poll::Ready(Some(joined)) = tasks.poll_join_next(context) {
            let (id, frame) = match joined {
                Ok(ended) => ended,
                Err(error) if error.is_cancelled() => continue,
                Err(panic) => match running.iter().find(|(_, task)| task.id() == panic.id()) {
                    Some((id, _)) => (*id, Some(Frame::reset(*id))),
                    None => continue,
                },
            };
            if let (Some(_), Some(frame)) = (running.remove(&id), frame) {
                framed.queue(&frame);
            }
        }
        ready!(framed.poll_flush(context))?;
        if is_stopping && tasks.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await;
    if let Err(error) = ended {
        tracing::debug!(%error, "unary connection closed");
    }
}

/// An expired call gets no frame: the client's timer started earlier, and reports it.
async fn call(id: u64, request: Message, router: Router, peer: UdsConnectInfo) -> (u64, Option<Frame>) {
    let response = within(of_headers(&request.headers), respond(request, router, peer)).await;
    (id, response.map(|message| Frame { id, message }))
}

/// `None` if the request is not a unary call, or if the response body fails.
async fn respond(message: Message, router: Router, peer: UdsConnectInfo) -> Option<Message> {
    let mut request = Request::new(complete(message.data, message.trailers));
    *request.uri_mut() =
        Uri::from_maybe_shared(message.path).ok().filter(|uri| !names::is_stream(uri.path()))?;
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = message.headers;
    request.extensions_mut().insert(peer);
    let (parts, body) = router.oneshot(request).await.ok()?.into_parts();
    let Collected { data, trailers, remainder } = Collected::read(Body::new(body), DATA_MAX).await.ok()?;
    remainder.is_none().then(|| Message { headers: parts.headers, data, trailers, ..Message::default() })
}
