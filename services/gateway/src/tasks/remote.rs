//! A client of another node's `TaskService`. Its calls are forwarded like the caller's own, so that node checks the privileges.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use quorate_proto::task::v1::task_service_client::TaskServiceClient;
use quorate_types::NodeName;
use tonic::{Response, Status, body::Body};

use crate::{auth::Caller, proxy::remote::Peers};

/// Largest response, in bytes.
const RESPONSE_MAX: usize = 64 << 20;

pub(super) type Client = TaskServiceClient<Forwarder>;

/// Sends calls to one node for one caller.
pub(super) struct Forwarder {
    peers: Peers,
    node: NodeName,
    caller: Caller,
}

pub(super) fn client(peers: &Peers, node: NodeName, caller: &Caller) -> Client {
    let forwarder = Forwarder { peers: peers.clone(), node, caller: caller.clone() };
    TaskServiceClient::new(forwarder).max_decoding_message_size(RESPONSE_MAX)
}

/// The other node's response, without its headers.
pub(super) fn relayed<T>(response: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
    response.map(|response| Response::new(response.into_inner()))
}

impl tower::Service<http::Request<Body>> for Forwarder {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (peers, node, caller) = (self.peers.clone(), self.node.clone(), self.caller.clone());
        Box::pin(async move { Ok(peers.forward(&node, request, &caller).await) })
    }
}
