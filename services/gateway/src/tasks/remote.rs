//! A client of another node's `TaskService`. Its calls are forwarded like the caller's own, so that node checks the privileges.

use std::convert::Infallible;

use quorate_proto::task::v1::task_service_client::TaskServiceClient;
use quorate_types::NodeName;
use tonic::{Response, Status, body::Body};
use tower::{service_fn, util::BoxService};

use crate::{auth::Caller, proxy::remote::Peers};

/// Largest response, in bytes.
const RESPONSE_MAX: usize = 64 << 20;

/// Sends calls to one node for one caller.
pub(super) type Client = TaskServiceClient<BoxService<http::Request<Body>, http::Response<Body>, Infallible>>;

pub(super) fn client(peers: &Peers, node: NodeName, caller: &Caller) -> Client {
    let (peers, caller) = (peers.clone(), caller.clone());
    let forward = service_fn(move |request: http::Request<Body>| {
        let (peers, node, caller) = (peers.clone(), node.clone(), caller.clone());
        async move { Ok::<_, Infallible>(peers.forward(&node, request, &caller).await) }
    });
    TaskServiceClient::new(BoxService::new(forward)).max_decoding_message_size(RESPONSE_MAX)
}

/// The other node's response, without its headers.
pub(super) fn relayed<T>(response: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
    response.map(|response| Response::new(response.into_inner()))
}
