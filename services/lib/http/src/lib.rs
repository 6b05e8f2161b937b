//! The outbound HTTP/1.1 client, for notifications, ACME and OpenID Connect: one connection per request, and no redirects.
//!
//! It trusts the host's CA certificates, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`. A URL can hold secrets, so errors
//! never repeat it.

#[cfg(test)]
mod tests;

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use rustls::{
    CertificateError, ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::JoinSet,
};
use tokio_rustls::TlsConnector;

/// From the name lookup to the end of the response.
const TIMEOUT: Duration = Duration::from_secs(15);
/// For each address of a host but the last.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const BODY_MAX: usize = 1 << 20;

/// A request that got no complete response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request's URL is unusable.
    #[error("invalid URL: expected http://HOST[:PORT]/PATH or https://HOST[:PORT]/PATH")]
    Url,
    /// The proxy's URL is unusable.
    #[error("invalid http_proxy in datacenter.cfg: expected http://[USER:PASSWORD@]HOST[:PORT]")]
    ProxyUrl,
    /// The additional CA certificates are unusable.
    #[error("invalid CA certificate: expected X.509 certificates in PEM format")]
    Roots,
    /// The server or the proxy is unreachable.
    #[error("cannot connect to the {0}: {1}")]
    Connect(&'static str, io::Error),
    /// The proxy opened no tunnel.
    #[error("the http_proxy of datacenter.cfg responded with {0}")]
    Tunnel(StatusCode),
    /// The handshake failed.
    #[error("the TLS handshake failed: {0}")]
    Tls(String),
    /// The connection broke, or the response is not HTTP.
    #[error("the HTTP request failed: {0}")]
    Http(String),
    /// The response is too long.
    #[error("the response exceeds 1 MiB")]
    TooLarge,
    /// The deadline has passed.
    #[error("no response within {} s", TIMEOUT.as_secs())]
    Timeout,
}

fn http_error(error: impl ToString) -> Error {
    Error::Http(error.to_string())
}

fn tls_error(error: io::Error) -> Error {
    Error::Tls(match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "the server's certificate is not trusted; add its CA with update-ca-certificates".to_owned()
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => {
            "the server's certificate is for another host name".to_owned()
        }
        _ => error.to_string(),
    })
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The server of a URL.
#[derive(Clone)]
struct Origin {
    is_tls: bool,
    /// Without the brackets of an IPv6 address.
    host: String,
    port: u16,
    /// The value of the `Host` header.
    authority: String,
    /// Basic authentication, from `USER:PASSWORD@`.
    credentials: Option<HeaderValue>,
}

impl Origin {
    fn of(url: &Uri, plain_port: u16) -> Option<Self> {
        let is_tls = url.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))? == "https";
        let (host, authority) = (url.host().filter(|host| !host.is_empty())?, url.authority()?.as_str());
        let (user, authority) = authority.rsplit_once('@').unwrap_or(("", authority));
        let default_port = if is_tls { 443 } else { plain_port };
        let decoded: Vec<u8> = percent_encoding::percent_decode_str(user).collect();
        let basic = format!("Basic {}", BASE64_STANDARD.encode(decoded));
        Some(Self {
            is_tls,
            host: host.trim_matches(['[', ']']).to_owned(),
            port: if authority == host { default_port } else { url.port_u16()? },
            authority: authority.to_owned(),
            credentials: basic.parse().ok().filter(|_| !user.is_empty()),
        })
    }

    fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }
}

/// Whether [`Client::send`] accepts this URL.
#[must_use]
pub fn is_valid_url(url: &Uri) -> bool {
    Origin::of(url, 80).is_some()
}

/// Connects to the first address of a host that responds. The caller sets the deadline.
async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut addresses: Vec<_> = tokio::net::lookup_host((host, port)).await?.collect();
    let last = addresses.pop().ok_or(io::ErrorKind::AddrNotAvailable)?;
    for address in addresses {
        if let Ok(Ok(stream)) = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            return Ok(stream);
        }
    }
    TcpStream::connect(last).await
}

/// An HTTP and HTTPS client.
#[derive(Clone)]
pub struct Client {
    proxy: Option<Origin>,
    extra_roots: RootCertStore,
}

impl Client {
    /// A client that reaches all hosts but loopback through `proxy`, the `http_proxy` of datacenter.cfg.
    ///
    /// # Errors
    /// [`Error::ProxyUrl`].
    pub fn new(proxy: Option<&str>) -> Result<Self, Error> {
        // The default scheme and port are those of curl, which reads the same setting for downloads.
        let parse = |url: &str| {
            let scheme = if url.contains("://") { "" } else { "http://" };
            Origin::of(&format!("{scheme}{url}").parse().ok()?, 1080).filter(|proxy| !proxy.is_tls)
        };
        let proxy = proxy.filter(|url| !url.is_empty()).map(|url| parse(url).ok_or(Error::ProxyUrl));
        Ok(Self { proxy: proxy.transpose()?, extra_roots: RootCertStore::empty() })
    }

    /// Also trusts these CA certificates.
    ///
    /// # Errors
    /// [`Error::Roots`].
    pub fn with_roots(mut self, pem: &[u8]) -> Result<Self, Error> {
        for certificate in CertificateDer::pem_slice_iter(pem) {
            self.extra_roots.add(certificate.map_err(|_| Error::Roots)?).map_err(|_| Error::Roots)?;
        }
        if self.extra_roots.is_empty() { Err(Error::Roots) } else { Ok(self) }
    }

    /// Sends a request with an absolute URL, and returns the response whatever its status.
    ///
    /// # Errors
    /// Without a complete response of at most 1 MiB within 15 s.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        tokio::time::timeout(TIMEOUT, Box::pin(self.exchange(request))).await.map_err(|_| Error::Timeout)?
    }

    async fn exchange(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let url = request.uri().clone();
        let origin = Origin::of(&url, 80).ok_or(Error::Url)?;
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let mut target = format!("{}{query}", url.path());
        // Dropping the set closes the connections.
        let mut connections = JoinSet::new();
        let proxy = self.proxy.as_ref().filter(|_| !origin.is_loopback());
        let (role, peer) = proxy.map_or(("server", &origin), |proxy| ("http_proxy of datacenter.cfg", proxy));
        let mut stream: Box<dyn Stream> =
            Box::new(connect(&peer.host, peer.port).await.map_err(|error| Error::Connect(role, error))?);
        if let Some(proxy) = proxy {
            let credentials = proxy.credentials.clone().map(|value| (header::PROXY_AUTHORIZATION, value));
            if origin.is_tls {
                let server = format!("{}:{}", url.host().unwrap_or_default(), origin.port);
                let tunnel = Request::connect(&server).header(header::HOST, &server).body(Bytes::new());
                let mut tunnel = tunnel.map_err(|_| Error::Url)?;
                tunnel.headers_mut().extend(credentials);
                let response = call(stream, tunnel, &mut connections).await?;
                if !response.status().is_success() {
                    return Err(Error::Tunnel(response.status()));
                }
                stream = Box::new(TokioIo::new(hyper::upgrade::on(response).await.map_err(http_error)?));
            } else {
                request.headers_mut().extend(credentials);
                target = format!("http://{}{target}", origin.authority);
            }
        }
        if origin.is_tls {
            let name = ServerName::try_from(origin.host.clone()).map_err(|_| Error::Url)?;
            stream = Box::new(self.connector().await?.connect(name, stream).await.map_err(tls_error)?);
        }
        *request.uri_mut() = target.parse().map_err(|_| Error::Url)?;
        let has_body = [Method::POST, Method::PUT].contains(request.method());
        for (name, default) in [
            (header::HOST, origin.authority.parse::<HeaderValue>().ok()),
            (header::USER_AGENT, concat!("quorate/", env!("CARGO_PKG_VERSION")).parse().ok()),
            (header::AUTHORIZATION, origin.credentials),
            (header::CONTENT_LENGTH, has_body.then_some(request.body().len().into())),
        ] {
            if let Some(default) = default {
                request.headers_mut().entry(name).or_insert(default);
            }
        }
        let (head, body) = call(stream, request, &mut connections).await?.into_parts();
        match Limited::new(body, BODY_MAX).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => Err(Error::TooLarge),
            Err(error) => Err(http_error(error)),
        }
    }

    /// Reads the trust store each time, so that a new CA needs no restart.
    async fn connector(&self) -> Result<TlsConnector, Error> {
        let of_host = tokio::task::spawn_blocking(|| rustls_native_certs::load_native_certs().certs).await;
        let mut roots = self.extra_roots.clone();
        roots.add_parsable_certificates(of_host.map_err(http_error)?);
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but it is the one provider of this project"
        )]
        let builder = ClientConfig::builder();
        Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()).into())
    }
}

async fn call(
    stream: Box<dyn Stream>,
    request: Request<Bytes>,
    connections: &mut JoinSet<hyper::Result<()>>,
) -> Result<Response<Incoming>, Error> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(http_error)?;
    connections.spawn(connection.with_upgrades());
    sender.send_request(request.map(Full::new)).await.map_err(http_error)
}
