//! The upgrade of an HTTP/1.1 connection to a WebSocket (RFC 6455).

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderName, HeaderValue, Response, StatusCode, header, request::Parts};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate_daemon::server::Boxed;
use sha1::{Digest as _, Sha1};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::protocol::{Role, WebSocketConfig},
};
use tonic::body::Body;

/// The largest message from a client, in bytes.
pub(crate) const MESSAGE_MAX: usize = 256 << 10;
const READ_BUFFER: usize = 16 << 10;
/// Source: RFC 6455, section 1.3.
const GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const PROTOCOL: &str = "binary";

/// An open WebSocket.
pub(crate) type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// An extension of a 101 response: the work on the upgraded connection. The server runs it after it has sent the response, and
/// drops it to close the connection.
#[derive(Clone, Default)]
pub struct Tunnel(Arc<Mutex<Option<Boxed<()>>>>);

impl Tunnel {
    /// Stores the work, and returns what was stored before.
    pub fn replace(&self, work: Option<Boxed<()>>) -> Option<Boxed<()>> {
        std::mem::replace(&mut self.0.lock(), work)
    }
}

/// A valid request for a WebSocket. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Upgrade {
    connection: OnUpgrade,
    accept: HeaderValue,
    offers_protocol: bool,
    tunnel: Tunnel,
}

impl Upgrade {
    /// `None` for any other request.
    pub(super) fn of(request: &Parts) -> Option<Self> {
        let connection = request.extensions.get::<OnUpgrade>()?.clone();
        let has = |name: HeaderName, token: &str| {
            let values = request.headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
            values.flat_map(|value| value.split(',')).any(|found| found.trim().eq_ignore_ascii_case(token))
        };
        let is_valid = has(header::CONNECTION, "upgrade")
            && has(header::UPGRADE, "websocket")
            && has(header::SEC_WEBSOCKET_VERSION, "13");
        let key = request.headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_valid)?;
        let accept = STANDARD.encode(Sha1::new().chain_update(key).chain_update(GUID).finalize());
        Some(Self {
            connection,
            accept: accept.try_into().ok()?,
            offers_protocol: has(header::SEC_WEBSOCKET_PROTOCOL, PROTOCOL),
            tunnel: Tunnel::default(),
        })
    }

    /// Accepts the request; `serve` gets the socket. The handler must return right after this call.
    pub(crate) fn accept(&self, serve: impl FnOnce(Socket) -> Boxed<()> + Send + 'static) {
        let connection = self.connection.clone();
        self.tunnel.replace(Some(Box::pin(async move {
            let Ok(upgraded) = connection.await else { return };
            let config = WebSocketConfig::default()
                .read_buffer_size(READ_BUFFER)
                .max_frame_size(Some(MESSAGE_MAX))
                .max_message_size(Some(MESSAGE_MAX));
            serve(Socket::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await).await;
        })));
    }

    /// The 101 response, if a handler has accepted the request.
    pub(super) fn response(self) -> Option<Response<Body>> {
        // A tunnel of its own: the work refers to this one, which would keep both alive.
        let tunnel = Tunnel::default();
        tunnel.replace(Some(self.tunnel.replace(None)?));
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.extensions_mut().insert(tunnel);
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, self.accept);
        if self.offers_protocol {
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(PROTOCOL));
        }
        Some(response)
    }
}
