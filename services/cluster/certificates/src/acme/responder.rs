//! HTTP-01: serves key authorizations on port 80 during an order.

use std::{
    collections::HashMap,
    convert::Infallible,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use clusterd_base::{NodeAccess, error::Result};
use http::{Request, Response, StatusCode};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use socket2::{Domain, Socket, Type};
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::failed;

const PORT: u16 = 80;
const CONNECTIONS_MAX: usize = 256;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest request head, in bytes.
const REQUEST_MAX: usize = 8192;

/// Listens on all addresses. A node on a loopback address shares its host, and uses only that address.
pub(super) fn listen(node: &NodeAccess) -> Result<TcpListener> {
    let bound = if node.address.is_loopback() {
        bind(node.address)
    } else {
        bind(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| bind(Ipv4Addr::UNSPECIFIED.into()))
    };
    bound.map_err(|error| {
        failed(format!(
            "node '{}' cannot listen on TCP port {PORT}: {error}; free the port, or use a DNS plugin",
            node.name
        ))
    })
}

fn bind(ip: IpAddr) -> io::Result<TcpListener> {
    let address = SocketAddr::new(ip, PORT);
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    if ip.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(128)?;
    TcpListener::from_std(socket.into())
}

/// Serves the key authorizations, by token. Dropping the future closes the port and all connections.
pub(super) async fn serve(listener: Option<TcpListener>, tokens: HashMap<String, String>) -> Infallible {
    let Some(listener) = listener else { std::future::pending().await };
    let (tokens, mut connections) = (Arc::new(tokens), JoinSet::new());
    loop {
        if connections.len() == CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let tokens = tokens.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let token = request.uri().path().strip_prefix("/.well-known/acme-challenge/");
            let found = token.and_then(|token| tokens.get(token));
            let mut response = Response::new(found.cloned().unwrap_or_default());
            *response.status_mut() = found.map_or(StatusCode::NOT_FOUND, |_| StatusCode::OK);
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(REQUEST_MAX)
            .serve_connection(TokioIo::new(stream), service);
        connections.spawn(timeout(CONNECTION_TIMEOUT, connection));
    }
}
